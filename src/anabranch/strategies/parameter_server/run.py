"""The entry point for asynchronous training, and its implementation without dedicated server ranks."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any, cast

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Json
from anabranch.strategies.parameter_server.epochs import (
    EpochTracker,
    ThroughputMeter,
    WorkerProgress,
    broadcast_task_outcome,
)
from anabranch.strategies.parameter_server.onesided import OneSided, open_windows
from anabranch.strategies.parameter_server.partition import partition
from anabranch.strategies.parameter_server.plan import Plan, Work
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.served import run_with_servers
from anabranch.strategies.parameter_server.transport import SIGNALLED, WorkerTotals, combine_traffic
from anabranch.strategies.parameter_server.update import Descend
from anabranch.strategies.runtime.evaluation_weights import swap_weights
from anabranch.strategies.runtime.task import Task
from anabranch.types import Step


def run_one_sided(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Run `task` with the parameters in the workers' MPI windows or in shared memory.

    Every rank is a worker. Rank 0 also tracks the epochs, between its own steps.
    """
    w = task.objective.weights  # [P]
    global_weights, squares = w.clone(), _init_adagrad_sums(plan, w)
    task.keep("weights", global_weights)
    if squares is not None:
        task.keep("squares", squares)
    task.optimizer(plan.rule, torch.zeros(0))  # only for the task to report the learning rate
    task.advance(task.epoch)

    def on_epoch_end(conclude: Callable[[], None], _epochs: int, save: bool) -> None:
        transport.snapshot(global_weights, squares)
        totals, staleness_sum, pushes = _read_progress(transport)
        task.report_throughput(meter.measure_throughput(totals), meter.measure_staleness(staleness_sum, pushes))
        with swap_weights(w, global_weights):
            conclude()
        task.advance(task.epoch)
        if save and tracker and not tracker.stop:
            task.save(comm.alone())

    tracker = EpochTracker(task, on_epoch_end) if comm.rank == 0 else None
    totals = _broadcast_initial_state(comm, tracker, global_weights, squares)
    w.copy_(global_weights)
    owners = 1 if plan.hosting.kind == "shared" else comm.size
    shards = partition(len(w), owners, plan.hosting.placing, w.element_size())
    meter = ThroughputMeter(comm.clock)
    shared_memory = comm.shared(global_weights) if plan.hosting.kind == "shared" else nullcontext()
    length = task.shard.total, task.stopping.limit
    with (
        shared_memory as memory,
        open_windows(comm, shards, plan.update, global_weights, squares, *length, totals, memory) as transport,
    ):
        shape = range(comm.size), len(shards.pieces)
        replica = Replica(task, transport, comm, *shape, overlap=plan.overlaps(comm.size), clip_norm=plan.clip_norm)
        for step in work(task, replica):
            if tracker:
                tracker.update_totals(*transport.read_totals())
                if tracker.stop:
                    transport.request_stop(tracker.stop)
            yield step
        replica.end()
        comm.barrier()
        if tracker:
            tracker.update_totals(*transport.read_totals())
        transport.snapshot(global_weights, squares)
        comm.barrier()
    w.copy_(global_weights)
    _finish_task(task, comm, tracker, replica.totals, transport.staleness)


def _read_progress(transport: OneSided) -> tuple[dict[int, WorkerProgress], int, int]:
    """Return each worker's progress, the total staleness of all pushed updates, and the number of pushes.

    Pushes are counted per shard.
    """
    stats = transport.read_stats()
    progress = {number: WorkerProgress(int(row[1]), row[2]) for number, row in enumerate(stats.tolist())}
    return progress, int(stats[:, 3].sum()), int(stats[:, 4].sum())


def _init_adagrad_sums(plan: Plan, w: Tensor) -> Tensor | None:
    adagrad = isinstance(plan.update, Descend) and plan.update.rule.name == "adagrad"
    return torch.zeros_like(w) if adagrad else None


def _broadcast_initial_state(
    comm: Communicator, tracker: EpochTracker | None, global_weights: Tensor, squares: Tensor | None
) -> tuple[int, float]:
    """Broadcast rank 0's parameters and progress, and return the number of examples and summed loss so far.

    The state may come from a checkpoint.
    """
    comm.broadcast(global_weights, root=0)
    if squares is not None:
        comm.broadcast(squares, root=0)
    totals = torch.tensor(tracker.totals if tracker else (0, 0.0), dtype=torch.float64)
    comm.broadcast(totals, root=0)
    return int(totals[0]), float(totals[1])


def _finish_task(
    task: Task, comm: Communicator, tracker: EpochTracker | None, worker_totals: WorkerTotals, staleness: Counter[int]
) -> None:
    """Gather the workers' statistics, write a checkpoint, and raise on all ranks if a signal stopped training."""
    task.check_finite()
    record: Json = {
        "totals": list(worker_totals.to_list()),
        "staleness": [[age, count] for age, count in staleness.items()],
        "signal": task.stop_signal(),
    }
    records = cast(list[dict[str, Any]] | None, comm.gather(record))
    signal_number = 0
    if tracker and records is not None:
        traffic = combine_traffic(
            (WorkerTotals.from_list(entry["totals"]) for entry in records),
            (Counter(dict(entry["staleness"])) for entry in records),
        )
        task.report_traffic(traffic.as_json(comm.size))
        signal_number = 0 if task.is_done else max(tracker.stop - SIGNALLED, *(entry["signal"] for entry in records), 0)
        task.save(comm.alone())
    signal_number = broadcast_task_outcome(task, comm, signal_number)  # no rank raises before the checkpoint is written
    if signal_number:
        raise task.interrupted(signal_number)


def asynchronous(task: Task, comm: Communicator, plan: Plan, work: Work) -> Iterator[Step]:
    """Train `task` asynchronously against a parameter server. Call it on every rank of `comm`.

    Each worker runs `work` without waiting for the others. When the returned iterator is exhausted, all ranks have the
    same weights.

    Args:
        task: This rank's task.
        comm: Communicator of all ranks, with any server ranks first.
        plan: Parameter placement, server-side update and communication settings.
        work: Training loop of one worker, which fetches and pushes through a `Replica`.

    Raises:
        Interrupted: If a signal stopped the task. A checkpoint has been written.
        PeerLost: If a rank has failed and the task cannot continue without it.
    """
    task.mark_asynchronous()
    if plan.hosting.copies > 1:
        from anabranch.strategies.parameter_server.replicated.run import run_replicated  # Few runs need to load it.

        return run_replicated(task, comm, plan, work)
    return (run_with_servers if plan.hosting.servers else run_one_sided)(task, comm, plan, work)
