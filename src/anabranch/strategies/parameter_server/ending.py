"""The end of a task: why it came, and what compressed pushes have left out.

What workers' compressed pushes have left out, which the first rank has in the checkpoints of stops and ends for all.

A worker that is killed takes it along, as it does the examples that it has not pushed.
"""

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from anabranch.comm.abilities import offstage
from anabranch.comm.base import Communicator
from anabranch.errors import PeerLost, flag
from anabranch.strategies.parameter_server.messages import Tag
from anabranch.strategies.task import Task

UNSENT = "unsent"


def share_ending(task: Task, comm: Communicator, why: int) -> int:
    """Give all ranks of `comm` the errors that rank 0's `task` has, and return rank 0's `why`. Collective."""
    head = torch.tensor([why, len(task.errors)])
    comm.broadcast(head, root=0)
    errors = torch.tensor(task.errors, dtype=torch.float64)
    if comm.rank != 0:
        errors = torch.zeros(int(head[1]), dtype=torch.float64)
    comm.broadcast(errors, root=0)
    task.errors[:] = errors.tolist()
    return int(head[0])


def without_workers(task: Task, ranks: Iterable[int]) -> PeerLost:
    """The error where all workers, of these `ranks`, have died, and the servers have saved what there was."""
    return PeerLost(
        ranks,
        f"no worker of {task.name} lives any more: start again with {flag('resume')}, which goes on from the "
        "checkpoint that was just written.",
    )


def handed_back(task: Task, comm: Communicator, numbers: Sequence[int]) -> Tensor:
    """What this worker has to send of an earlier run, [P]. Collective.

    There may have been more workers, or fewer.

    Args:
        task: of this rank.
        comm: of all, the first of whom has the checkpoint.
        numbers: of each rank among the workers; below 0 of a server.
    """
    comm, own = offstage(comm), torch.zeros_like(task.objective.weights)
    saved = task.kept(UNSENT).get("", own[:0])  # [workers, P]
    there = torch.tensor([len(saved)])
    comm.broadcast(there, root=0)
    workers = [rank for rank, number in enumerate(numbers) if number >= 0]
    if int(there) and comm.rank == 0:
        for place, rank in enumerate(workers):
            comm.send(saved[place :: len(workers)].sum(0).to(own), rank, Tag.UNSENT)
    elif int(there) and comm.rank in workers:
        comm.recv(own, 0, Tag.UNSENT)
    return own


def handed_in(comm: Communicator, workers: Sequence[int], own: Tensor) -> list[Tensor]:
    """To the first rank, which is none of the `workers`, what each of them has not sent, [P]. Collective."""
    comm = offstage(comm)
    if comm.rank in workers:
        comm.send(own, 0, Tag.UNSENT)
    found = [torch.empty_like(own) for _ in workers if comm.rank == 0]
    for worker, room in zip(workers, found, strict=False):  # nothing elsewhere
        comm.recv(room, worker, Tag.UNSENT)
    return found


def keep_unsent(task: Task, unsent: Sequence[Tensor]) -> None:
    """Have in the next checkpoints what each worker has not sent, [P]."""
    if unsent:
        task.keep_all("", {UNSENT: torch.stack(list(unsent))})
