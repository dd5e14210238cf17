"""ADMM model-parallel training: the stages of a network train independently, coupled by copies of activations.

Dziwulski, "Distributed neural network training", sections 5 and 6. The network is split across machines, and both
sides of a boundary hold its activations, as x and y. Equation 5.5 is minimized by alternating these steps:

    1. fix y, λ and β, update x    the upper part updates its weights and its copy x     `Tie.update_copy`
    2. fix x, λ and β, update y    the lower part updates its weights, and so its output `Tie.cost`
    3. fix x, y and β, update λ    both parts make the same update                       `Tie.update_multiplier`
    4. β ← growth · β                                                                    `PenaltySchedule`

A middle part does step 1 for its lower boundary and step 2 for its upper one. No gradient crosses a boundary, and no
part waits for another within a minibatch.

The source leaves three choices open. Here, activations are tied rather than weights. The "gradient method" of steps 1
and 2 is the optimizer for weights and a proximal step for copies, as in pdADMM (Wang et al. 2020). The only loss of a
lower part is its coupling term.

Deviations: β is capped, and grows by a factor below 10, because 10 would freeze training after a few rounds. The
penalty is β/2. Each round initializes a copy with the output of the part below. All parts work concurrently on
different groups of examples (`admm_parts.py`), whereas in pdADMM they work on the same examples with stale copies.
With several workers, each part's gradient is averaged over the ranks that hold that part.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.admm_parts import PenaltySchedule, TiedPart
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

_MAX_PENALTY = 1e6  # above this, the penalty swamps all other terms in float32


@declared(
    "admm",
    "train parts of the network independently, coupled by copies of the activations between them",
    plain=True,
    steps="otherwise",
    counted=False,
)
@dataclass(frozen=True)
class ADMM:
    """ADMM training: the stages of a split network train independently, and a penalty aligns their activations."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of the weights", flag=None)
    parts: int = option(2, "number of consecutive parts to split the network into, one per rank", least=1)
    penalty: float = option(
        0.01,
        "initial penalty on the distance between the two copies of a boundary's activations",
        flag="copy_penalty",
        above=0,
        most=_MAX_PENALTY,
        paper="β",
    )
    growth: float = option(
        1.5, "factor by which the penalty grows each round (the paper uses 10)", flag="copy_growth", least=1
    )
    cap: float = option(0.5, "upper limit of the penalty", flag="copy_cap", above=0, most=_MAX_PENALTY)
    steps: int = option(3, "updates of the activation copies and the weights per minibatch", flag="copy_steps", least=1)
    stride: float = option(
        0.2, "step size of the activation copies, relative to their magnitude", flag="copy_stride", above=0, most=10
    )
    groups: int | None = option(
        None,
        "number of groups of examples that are pipelined through the parts (with 1, the parts take turns)",
        flag="copy_groups",
        default_text="4 per part",
        least=1,
    )

    def __post_init__(self) -> None:
        check_ranges(self)
        if self.penalty > self.cap:
            raise UsageError(
                f"{flag('copy_penalty')} {self.penalty:g} exceeds the maximum ADMM penalty, {flag('copy_cap')} "
                f"{self.cap:g}. Use {flag('copy_cap')} {self.penalty:g} or more."
            )

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="neither", by_allreduce=True, round_length=1)  # activations, and sums within a part

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train this rank's stage of the network (a block of consecutive layers) with ADMM."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        part = task.objective.part()
        if part.count != self.parts:
            raise UsageError(
                f"{type(self).__name__} expects a network in {self.parts} parts, but it has {part.count}. The network "
                "is split automatically only for the built-in ADMM class. Pass an anabranch.ADMM object without "
                f"wrapping or subclassing it, or use {flag('strategy')} admm."
            )
        schedule = PenaltySchedule(self.penalty, self.growth, self.cap)  # step 4
        tied_part = TiedPart(task, comm, task.optimizer(self.rule, w), schedule, self.steps, self.stride, self.groups)
        for _ in task.epochs(comm):
            for turn in tied_part.turns(task.epoch):
                losses = tied_part.train_turn(turn)  # step 1 for the lower boundary, step 2 for the upper one
                tied_part.exchange(turn)
                tied_part.update_multipliers(turn)  # step 3
                for loss, examples in tied_part.broadcast_losses(turn, losses):
                    yield task.record_step(loss, examples)
            task.log_metrics(tied_part.collect_metrics())
