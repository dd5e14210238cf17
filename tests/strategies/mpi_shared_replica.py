"""A server and three workers of one replica: `mpirun --with-ft ulfm -n 4 python mpi_shared_replica.py DIR`.

Three tasks: one worker alone works; all work, and the first dies; the others work. Who lives writes what it has then.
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
class Crew(Downpour):
    """Downpour, of whose workers only `who` work, and the first one dies after so many steps."""

    who: tuple[int, ...] = tuple(range(WORKERS))
    dies: int | None = None

    def _work(self, task: Task, replica: Replica) -> Iterator[Step]:
        for number, step in enumerate(super()._work(task, replica) if task.shard.rank in self.who else ()):
            yield step
            if (task.shard.rank, number) == (0, self.dies):
                os.kill(os.getpid(), signal.SIGKILL)


def crew(who: tuple[int, ...] = Crew.who, dies: int | None = None, *, most: int = WORKERS) -> Crew:
    """With replicas of at most so many workers."""
    return Crew(Rule("sgd", 0.1), hosting=Hosting("ranks", 1), workers_per_replica=most, who=who, dies=dies)


def main(folder: Path) -> None:
    world, seen = MpiCommunicator.world(), []
    for strategy in (crew((2,)), crew(dies=20), crew()):
        journal, part = TrafficJournal(), make_shard(world.rank - 1, WORKERS)
        outcome = train_on(world, strategy, stopping=FixedEpochs(EPOCHS), part=part, journal=journal)
        seen.append({"weights": outcome.weights.tolist(), "traffic": journal.traffic})
    (folder / f"{world.rank}.json").write_text(json.dumps(seen))
    world.shrink().barrier()
    leave()  # MPI's own end would wait for the dead, for a minute


if __name__ == "__main__":
    main(Path(sys.argv[1]))
