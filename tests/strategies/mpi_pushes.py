"""MPI program in which four ranks push ones, with every kind of parameter hosting.

`mpirun -n 4 python mpi_pushes.py OUT.json` writes the resulting sums.
"""

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Request
from anabranch.comm.mpi import MpiCommunicator
from anabranch.data import Examples, shard
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.strategies import FixedEpochs, Hosting, NullJournal, Shard, Task
from anabranch.strategies.parameter_server.client import Client
from anabranch.strategies.parameter_server.messages import Kind, RequestHeader
from anabranch.strategies.parameter_server.plan import Plan
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.run import asynchronous
from anabranch.strategies.parameter_server.update import Add, Put, Update
from anabranch.types import Batch, Step

TIMES, LENGTH, EXAMPLES = 200, 3000, 64
LONG = 3 * 2**18  # gives hashed shards of 1 MB, which MPI does not send before the receive is posted


class ZeroGradient(Objective):
    """Objective with a zero gradient, and a buffer that holds the rank of its owner."""

    def __init__(self, length: int, rank: int) -> None:
        self._weights, self.owner = torch.zeros(length), torch.tensor(rank)

    @property
    def weights(self) -> Tensor:
        return self._weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return 0.0, torch.zeros_like(self._weights)

    def start_epoch(self, seed: int) -> None:
        """Do nothing: this objective is deterministic."""

    def buffers(self) -> list[Tensor]:
        return [self.owner]

    def state(self) -> dict[str, Tensor]:
        return {}


class TrafficJournal(NullJournal):
    def __init__(self) -> None:
        self.staleness: dict[str, int] = {}

    def on_traffic(self, traffic: dict[str, object]) -> None:
        staleness = traffic["staleness"]
        assert isinstance(staleness, dict)
        self.staleness = staleness


def add_ones(task: Task, replica: Replica) -> Iterator[Step]:
    x = torch.ones_like(replica.weights)
    for _ in range(TIMES):
        x = replica.push(x.fill_(1.0))
    return iter(())


def put_one_more(task: Task, replica: Replica) -> Iterator[Step]:
    """Fetch the weights, add one and put them back, as in Ma's Algorithm 4 with an update of one."""
    x = torch.zeros_like(replica.weights)
    for _ in range(TIMES):
        replica.fetch()
        x = replica.push(torch.add(replica.weights, 1.0, out=x))
    return iter(())


def run_pushes(
    comm: Communicator, hosting: Hosting, update: Update, length: int = LENGTH
) -> tuple[list[float], dict[str, int], int]:
    """Run the pushes, and return the range of the final weights, the staleness histogram and the buffers' owner."""
    number = comm.rank - hosting.servers
    workers = comm.size - hosting.servers
    rows = Examples(torch.zeros(EXAMPLES, 1))
    members = shard(EXAMPLES, number, workers, 0) if number >= 0 else torch.empty(0, dtype=torch.int64)
    part = Shard(rows, members, EXAMPLES, max(number, -1), workers, 4, 0)
    journal, objective = TrafficJournal(), ZeroGradient(length, comm.rank)
    task = Task(objective, part, FixedEpochs(1), monitor=journal)
    work = put_one_more if isinstance(update, Put) else add_ones
    for _ in asynchronous(task, comm, Plan(hosting, update, Rule()), work):
        pass
    w = objective.weights
    return [float(w.min()), float(w.max())], journal.staleness, int(objective.owner)


def send_with_crossed_delays(client: Client, server: int, header: RequestHeader) -> Request:
    """Send like `Client`, but delay the first worker at the second server, and the second worker at the first."""
    if header.kind == Kind.FINISH and (client._comm.rank, server) in ((2, 1), (3, 0)):
        time.sleep(0.6 if server else 0.2)
    return send_header(client, server, header)


send_header = Client.send_header


def main(path: Path) -> None:
    comm = MpiCommunicator.world()
    results: dict[str, object] = {}

    def add(hosting: Hosting, update: Update, length: int = LENGTH) -> None:
        name = f"{hosting} {hosting.placing} {type(update).__name__}"
        results[name], staleness, results[name + " buffers"] = run_pushes(comm, hosting, update, length)
        results[name + " pushes"] = sum(staleness.values())
        if comm.rank == 0:
            path.write_text(json.dumps(results))

    for hosting in (Hosting(), Hosting("window", placing="hashed"), Hosting("ranks", 1), Hosting("shared")):
        for update in (Add(), Put()):
            add(hosting, update)
    # Servers that finish with each worker in order of arrival would deadlock here.
    with patch.object(Client, "send_header", send_with_crossed_delays):
        add(Hosting("ranks", 2, "hashed"), Add(), LONG)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
