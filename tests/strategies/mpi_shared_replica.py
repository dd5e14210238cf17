"""MPI program with one server and three workers that share a replica.

Run it with `mpirun --with-ft ulfm -n 4 python mpi_shared_replica.py DIR`. It trains three tasks: with one active
worker, with all workers until the first is killed, and with the survivors. Each surviving rank writes its results.
"""

import json
import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from anabranch.comm.mpi import MpiCommunicator
from anabranch.comm.mpi.world import leave
from anabranch.optim import Rule
from anabranch.strategies import Downpour, FixedEpochs, Hosting, Task
from anabranch.strategies.parameter_server import Replica
from anabranch.testing.tasks import TrafficJournal, make_shard, train_on
from anabranch.types import Step

WORKERS, EPOCHS = 3, 15


@dataclass(frozen=True)
class ScriptedDownpour(Downpour):
    """Downpour in which only the `active` workers train, and worker 0 is killed at step `kill_step`."""

    active: tuple[int, ...] = tuple(range(WORKERS))
    kill_step: int | None = None

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        for number, step in enumerate(super()._work(task, replica) if task.shard.rank in self.active else ()):
            yield step
            if (task.shard.rank, number) == (0, self.kill_step):
                os.kill(os.getpid(), signal.SIGKILL)


def make_strategy(
    active: tuple[int, ...] = ScriptedDownpour.active, kill_step: int | None = None, *, group_size: int = WORKERS
) -> ScriptedDownpour:
    """Return the strategy with at most `group_size` workers per replica."""
    return ScriptedDownpour(
        Rule("sgd", 0.1),
        hosting=Hosting("ranks", 1),
        workers_per_replica=group_size,
        active=active,
        kill_step=kill_step,
    )


def main(folder: Path) -> None:
    world, results = MpiCommunicator.world(), []
    for strategy in (make_strategy((2,)), make_strategy(kill_step=20), make_strategy()):
        journal, part = TrafficJournal(), make_shard(world.rank - 1, WORKERS)
        outcome = train_on(world, strategy, stopping=FixedEpochs(EPOCHS), part=part, journal=journal)
        results.append({"weights": outcome.weights.tolist(), "traffic": journal.traffic})
    (folder / f"{world.rank}.json").write_text(json.dumps(results))
    world.shrink().barrier()
    leave()  # MPI_Finalize would wait a minute for the killed rank


if __name__ == "__main__":
    main(Path(sys.argv[1]))
