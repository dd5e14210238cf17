"""Anabranch with one extra strategy in the catalog, for running commands in a subprocess."""

import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass

from anabranch.comm.base import Communicator
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies import CATALOGUE, Task
from anabranch.strategies.registry.declaration import declaration_of, declared
from anabranch.strategies.runtime.evaluation_weights import mean_of
from anabranch.strategies.sync.rounds import Rounds
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("tethered", "replicas train locally and are pulled toward their mean", plain=True)
@dataclass(frozen=True)
class Tethered:
    """Strategy that periodically moves each replica part of the way to the mean of all replicas."""

    rule: Rule = option(DEFAULT_RULE, "optimizer of each replica", flag=None)
    period: int = option(4, "batches between two pulls", flag="pull_every", least=1, paper="τ")
    strength: float = option(0.5, "fraction of the distance per pull", flag="pull_strength", above=0, most=1)

    def __post_init__(self) -> None:
        check_ranges(self)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        task.evaluate_with(mean_of(w))

        def pull(strength: float = self.strength) -> None:
            comm.allreduce(mean := w.clone(), op="mean")
            w.lerp_(mean, strength)

        rounds = Rounds(task, task.optimizer(self.rule, w), self.period, pull)
        for batches in task.epochs(comm):
            yield from rounds.epoch(batches)
        pull(1.0)


entry = declaration_of(Tethered)
assert entry is not None
# The module below builds its options from the catalog once, at import, so the entry must be added first.
assert "anabranch.training.config.parallel" not in sys.modules
CATALOGUE[entry.name] = entry

from anabranch.cli import preloaded  # noqa: E402, F401 # for the runs of a comparison, which are forked
from anabranch.cli.main import main  # noqa: E402
from anabranch.experiments import process  # noqa: E402

process.PRELOADED = __name__


def run(commands: list[str]) -> None:
    for command in commands:
        code = main(shlex.split(command))
        print(f"\n=== {code}", flush=True)
