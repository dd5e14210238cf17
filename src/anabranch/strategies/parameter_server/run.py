"""An asynchronous task from its start to its end, wherever its parameters are."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Json
from anabranch.strategies.judged import lent
from anabranch.strategies.parameter_server.epochs import EpochTracker, Paces, Totals, share_ending
from anabranch.strategies.parameter_server.onesided import OneSided, opened
from anabranch.strategies.parameter_server.partition import partition
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.replicated.run import run_replicated
from anabranch.strategies.parameter_server.served import run_served
from anabranch.strategies.parameter_server.transport import SIGNALLED, WorkerTotals, gathered
from anabranch.strategies.parameter_server.update import Descend
from anabranch.strategies.task import Task
from anabranch.types import Step

# An asynchronous task whose parameters lie in windows of its workers, or in memory that they share.
#
# Every rank works. Rank 0 tracks the epochs besides, between its own steps.


def windowed(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Run `task`: see `run.py`."""
    w = task.objective.weights  # [P]
    centre, squares = w.clone(), _squares(plan, w)
    task.keep("weights", centre)
    if squares is not None:
        task.keep("squares", squares)
    task.optimizer(plan.rule, torch.zeros(0))  # tells the learning rate
    task.advance(task.epoch)

    def rest(conclude: Callable[[], None], _epochs: int, save: bool) -> None:
        way.snapshot(centre, squares)
        totals, ages, pushes = _totals(way)
        task.tell(paces.since(totals), paces.staleness(ages, pushes))
        with lent(w, centre):
            conclude()
        task.advance(task.epoch)
        if save and tracker and not tracker.stop:
            task.save(comm.alone())

    tracker = EpochTracker(task, rest) if comm.rank == 0 else None
    totals = _agree(comm, tracker, centre, squares)
    w.copy_(centre)
    owners = 1 if plan.hosting.kind == "shared" else comm.size
    shards = partition(len(w), owners, plan.hosting.placing, w.element_size())
    paces = Paces(comm.clock)
    racing = comm.shared(centre) if plan.hosting.kind == "shared" else nullcontext()
    length = task.shard.total, task.stopping.limit
    with racing as memory, opened(comm, shards, plan.update, centre, squares, *length, totals, memory) as way:
        shape = range(comm.size), len(shards.pieces)
        replica = Replica(task, way, comm, *shape, overlap=plan.overlaps(comm.size), clip_norm=plan.clip_norm)
        for step in work(task, replica):
            if tracker:
                tracker.count(*way.used())
                if tracker.stop:
                    way.wish(tracker.stop)
            yield step
        replica.end()
        comm.barrier()
        if tracker:
            tracker.count(*way.used())
        way.snapshot(centre, squares)
        comm.barrier()
    w.copy_(centre)
    _end(task, comm, tracker, replica.labour, way.staleness)


def _totals(way: OneSided) -> tuple[dict[int, Totals], int, int]:
    """Of every worker; the ages of all pushes, and how many those are."""
    accounts = way.accounts()
    each = {number: Totals(int(row[1]), row[2]) for number, row in enumerate(accounts.tolist())}
    return each, int(accounts[:, 3].sum()), int(accounts[:, 4].sum())


def _squares(plan: Plan, w: Tensor) -> Tensor | None:
    adagrad = isinstance(plan.update, Descend) and plan.update.rule.name == "adagrad"
    return torch.zeros_like(w) if adagrad else None


def _agree(
    comm: Communicator, tracker: EpochTracker | None, centre: Tensor, squares: Tensor | None
) -> tuple[int, float]:
    """Give everybody rank 0's parameters and counts, which may come from a checkpoint."""
    comm.broadcast(centre, root=0)
    if squares is not None:
        comm.broadcast(squares, root=0)
    used = torch.tensor(tracker.totals if tracker else (0, 0.0), dtype=torch.float64)
    comm.broadcast(used, root=0)
    return int(used[0]), float(used[1])


def _end(
    task: Task, comm: Communicator, tracker: EpochTracker | None, labour: WorkerTotals, staleness: Counter[int]
) -> None:
    """Bring the traffic of all together, save, and agree on how the task has ended."""
    task.check_finite()
    record: Json = {
        "labour": list(labour.numbers()),
        "staleness": [[age, times] for age, times in staleness.items()],
        "signal": task.signal(),
    }
    records = cast(list[dict[str, Any]] | None, comm.gather(record))
    signal_number = 0
    if tracker and records is not None:
        traffic = gathered(
            (WorkerTotals.of(each["labour"]) for each in records),
            (Counter(dict(each["staleness"])) for each in records),
        )
        task.report(traffic.as_json(comm.size))
        signal_number = 0 if task.is_done else max(tracker.stop - SIGNALLED, *(each["signal"] for each in records), 0)
        task.save(comm.alone())
    signal_number = share_ending(task, comm, signal_number)  # it is saved by then
    if signal_number:
        raise task.interrupted(signal_number)


def asynchronous(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Run `task` as `plan` says: every worker does its `work`, at its own pace; then all have the same weights.

    Raises:
        Interrupted: a signal came; a checkpoint was written.
        PeerLost: a rank died that cannot be done without.
    """
    task.at_own_pace()
    if plan.hosting.copies > 1:
        return run_replicated(task, comm, plan, work)
    return (run_served if plan.hosting.servers else windowed)(task, comm, plan, work)
