"""ADMM: a network in parts, of which each is trained by itself, held together by copies of the layers between them.

Dziwulski, "Distributed neural network training", sections 5 and 6: the network is cut between machines, and both sides
have the layer at the cut, as x and y. Equation 5.5 is minimised over both, in turns:

    1. fix y, λ and β, and update x    the part above a cut: its weights, and its copy of the activities  `Tie.nearer`
    2. fix x, λ and β, and update y    the part below: its weights, and so what it gives                  `Tie.cost`
    3. fix x, y and β, and update λ    both sides, alike                                                  `Tie.pull`
    4. β ← growth · β                                                                                     `Course`

A part between two others does the first for the cut below it, and the second for the one above.

No gradient crosses a cut, and no part waits for another within a minibatch. The document leaves open, and ours are:
that activities are tied, and not weights; the "gradient method" of steps 1 and 2, which is the update rule for weights,
and a proximal step for copies, as in pdADMM (Wang et al. 2020); and that lower parts have no loss but their tie.

Deviations: β has a cap, and grows by less than 10, which would freeze all after a few rounds. The penalty is β/2. A
copy begins each round as what the part below gives. All parts work at once, each with another group of examples
(`admm_parts.py`), where pdADMM has them all work on the same ones, with old copies. With several workers, the weights
of a part follow the mean gradient of all that have it.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.admm_parts import Course, TiedPart
from anabranch.strategies.declaration import declared
from anabranch.strategies.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

_LARGEST = 1e6  # beyond it float32 has no digits left for anything but the penalty


@declared(
    "admm",
    "train parts of the network by themselves, tied by copies of layers",
    plain=True,
    steps="otherwise",
    counted=False,
)
@dataclass(frozen=True)
class ADMM:
    """Train the parts of a network by themselves, and pull their copies of the layers between them together."""

    rule: Rule = option(DEFAULT_RULE, "the update rule of the weights", flag=None)
    parts: int = option(2, "parts of the network, one after another, each on a rank of its own", least=1)
    penalty: float = option(
        0.01,
        "penalty on the distance between copies, in the first round",
        flag="copy_penalty",
        above=0,
        most=_LARGEST,
        paper="β",
    )
    growth: float = option(1.5, "times which the penalty grows in a round (the paper: 10)", flag="copy_growth", least=1)
    cap: float = option(0.5, "the most that the penalty grows to", flag="copy_cap", above=0, most=_LARGEST)
    steps: int = option(3, "updates of the copies of a minibatch, and of the weights", flag="copy_steps", least=1)
    stride: float = option(
        0.2, "how far copies go in an update, as a part of their size", flag="copy_stride", above=0, most=10
    )
    groups: int | None = option(
        None,
        "groups in which examples go from part to part (1: the parts take turns)",
        flag="copy_groups",
        usual="4 for each part",
        least=1,
    )

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.penalty > self.cap:
            raise UsageError(
                f"{flag('copy_penalty')} {self.penalty:g} is above the most that it may grow to: use "
                f"{flag('copy_cap')} {self.penalty:g} or more."
            )

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train this rank's part of the network."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        part = task.objective.part()
        if part.count != self.parts:
            raise UsageError(
                f"{type(self).__name__} trains {self.parts} parts of a network, which is here in {part.count}: use "
                f"{flag('strategy')} admm, or an anabranch.ADMM as it is."
            )
        course = Course(self.penalty, self.growth, self.cap)  # β, which step 4 makes larger
        own = TiedPart(task, comm, task.optimizer(self.rule, w), course, self.steps, self.stride, self.groups)
        for _ in task.epochs(comm):
            for turn in own.turns(task.epoch):
                losses = own.improve(turn)  # step 1 for the cut below this part, step 2 for the one above
                own.exchange(turn)
                own.pull(turn)  # step 3
                for loss, examples in own.told(turn, losses):
                    yield task.tally(loss, examples)
            task.note(own.figures())
