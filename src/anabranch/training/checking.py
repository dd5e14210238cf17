"""The course of `anabranch check`, for a run of `anabranch train`."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import NoReturn

import torch
from torch import Tensor, nn

from anabranch.check.buffers import sample_state
from anabranch.check.course import Course, end_for_added_batches
from anabranch.check.findings import explain_trainer
from anabranch.check.patches import without_dropout
from anabranch.check.requests import Gradient, Outcome, Request
from anabranch.check.shift import WeightShift
from anabranch.comm.base import Communicator
from anabranch.hosted.check_report import CheckedJob
from anabranch.hosted.site import process
from anabranch.job.task_steps import WRITES_WEIGHTS
from anabranch.models.batch_statistics import uses_batch_statistics
from anabranch.models.state import preserving
from anabranch.models.trial import without_compiling
from anabranch.objectives.wrapped import find_counted
from anabranch.optim import DEFAULT_RULE
from anabranch.sites import SiteProcesses
from anabranch.strategies import Strategy, Task, TaskState
from anabranch.strategies.registry.declaration import AUTO, OF_LOCAL_STEPS, rule_of
from anabranch.strategies.runtime.task import name_optimizer
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.training.config.schema import Config
from anabranch.utils.shares import Parts

_UNEVEN = (
    "Some batches have microbatches that differ by one example. One machine weights those equally, and sites that cut "
    "them weight their examples equally."
)


def check_task(
    config: Config,
    strategy: Strategy,
    ranks: Communicator | None,
    module: nn.Module,
    make_task: Callable[[TaskState | None], Task],
    *,
    has_gradients: bool = True,
) -> NoReturn:
    """Check the first task of a run, which trains `module` on all its `ranks`, and end the process.

    A task without `has_gradients`, as that of an RBM, takes no exact steps.
    """
    task = make_task(None)
    objective = task.objective
    shard = task.shard
    if shard.share is None:
        end_for_added_batches()
    rule = rule_of(strategy) or DEFAULT_RULE
    optimizer = task.optimizer(rule, objective.weights)
    counted = find_counted(objective)
    processes = SiteProcesses(ranks.rank, ranks.size, ranks.allreduce) if ranks else SiteProcesses()
    writes_weights = find_lockstep_scope(objective) != "replicated"
    job = CheckedJob(
        round(processes.sum(len(objective.weights))[0]),
        task.total_steps,
        name_optimizer(task, rule),
        processes.size,
        objective.weights.is_cpu,
        may_be_exact=has_gradients and not writes_weights,
        strategy=_name_strategy(config, has_gradients=has_gradients),
        compress=config["compress"] or "",
        obstacle=WRITES_WEIGHTS if writes_weights else "",
        microbatch=shard.share.batch // config.training.accumulate,
    )
    course = Course(module, shard.share, processes, job, lambda x: explain_trainer(x, is_cut=course.is_cut))
    if config.training.dtype not in ("float32", "float64"):
        course.sampler.expect_half_precision()
    course.length = max(1, len(shard) // shard.share.batch)
    order = shard.shuffle(0, shard.seed)[: course.length * shard.share.batch]
    microbatches = config.training.accumulate
    if any(shard.count_examples(number) % microbatches for number in (0, shard.steps - 1)):
        course.warnings[Parts.UNKNOWN].append(_UNEVEN)
    shift = WeightShift([objective.weights])
    objective.start_epoch(shard.seed)
    requests = course.run()
    request = next(requests)
    while True:
        batch = next(shard.iter_batches(0, order, course.length, request.start % course.length))
        began = time.perf_counter()
        gradients = []
        state = []
        has_batch_statistics = False
        if request.is_compared or request.is_undone:
            with _comparing(request, module, objective.weights, shift):
                gradient = objective.gradient(batch)[1]
                sample = course.sampler.sample(gradient)
                if request.samples_state and has_gradients:
                    state.append(sample_state(module))
                    has_batch_statistics = uses_batch_statistics(module)
            if request.sets_direction:
                shift.aim([gradient])
            examples = len(shard.share.positions) if shard.share.has_microbatches else len(batch)
            gradients.append(Gradient(sample, counted.count(batch) if counted else examples))
        elif shard.share.fraction == 1:  # Only a lone site can use the fused kernels.
            objective.descend(batch, optimizer)
        else:
            optimizer.step(objective.gradient(batch)[1])
        if not objective.weights.is_cpu:
            torch.accelerator.synchronize(objective.weights.device)
        seconds = time.perf_counter() - began
        request = requests.send(Outcome(gradients, seconds, state=state, has_batch_statistics=has_batch_statistics))


def _name_strategy(config: Config, *, has_gradients: bool) -> str:
    """Return the `CheckedJob.strategy` of the job that would begin with `config`."""
    name = process.own_strategy
    if name in ("", AUTO) and any(config[option] is not None for option in OF_LOCAL_STEPS):
        return "averaging" if config["every"] and not name else "streaming-diloco"
    return name or ("" if has_gradients else "averaging")


@contextmanager
def _comparing(request: Request, module: nn.Module, weights: Tensor, shift: WeightShift) -> Iterator[None]:
    """Prepare `module` and its flat `weights` for a compared `request`, and restore both when the context exits."""
    original = weights.to("cpu", copy=True)
    with preserving(module, on_host=True), without_compiling():
        shift.apply(request.distance, request.nudge)
        with without_dropout(module) if request.is_compared and request.is_silenced else nullcontext():
            yield
    weights.copy_(original)
