"""The baseline of every speed-up: ordinary training on one worker.

A strategy on one worker is a slower baseline, because it may pay for work that only serves communication, such as the
separate optimizer step of allreduce.
"""

import warnings
from dataclasses import replace
from typing import Any

from anabranch.data import Dataset
from anabranch.simulation.cluster import Cluster
from anabranch.simulation.rows import count_epochs
from anabranch.simulation.stage import ClusterBackend, make_simulation_context
from anabranch.simulation.sweep import BASELINE, Row
from anabranch.simulation.timing import TimingTrainer
from anabranch.strategies import FixedEpochs
from anabranch.training.callbacks.progress import Display
from anabranch.training.config.parallel import ParallelOptions
from anabranch.training.config.schema import Config
from anabranch.training.plans import Phase
from anabranch.training.resolve import resolve
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import Notice
from anabranch.utils.status import hiding_status

# These options describe the inside of a worker, so the baseline keeps them.
_WORKER_OPTIONS = ("model_parallel", "parallelism", "microbatches", "recompute", "data_servers")


def make_baseline_config(config: Config) -> Config:
    """Return the configuration that trains the model of `config` on one worker, for a fixed number of epochs.

    If steps are counted, that worker accumulates the minibatches of all workers, so that it sees the same examples.
    """
    worker_options = {name: config[name] for name in _WORKER_OPTIONS}
    alone = replace(config, parallel=ParallelOptions(backend="simulated", **worker_options), user_strategy=None)
    if config.training.max_steps is not None:
        alone = alone.with_options(accumulate=config.training.accumulate * config.parallel.workers)
    return alone.with_options(
        finetune_strategy=None,
        finetune_workers="all",
        partition="shuffled",
        stop="epochs",
        finetune_stop="epochs",
        patience=None,
        out="",
    )


def time_baseline(config: Config, dataset: Dataset, cluster: Cluster, tasks_per_node: int | None) -> dict[str, float]:
    """Return the seconds per epoch of each task of the baseline `config`, on `cluster` without its failures."""
    # The run itself has already reported the same messages.
    with hiding_status(), exclusive(warnings.catch_warnings(action="ignore", category=Notice)):
        run = resolve(config, dataset, 1)
        if not (cluster.stragglers or run.data_servers or config.training.max_steps):  # All epochs take equally long.
            finetuning = run.finetuning and _limit_to_one_epoch(run.finetuning)
            run = replace(run, training=_limit_to_one_epoch(run.training), finetuning=finetuning)
        backend = ClusterBackend(make_simulation_context(run, replace(cluster, failures=()), tasks_per_node))
        tasks = TimingTrainer(run, backend=backend, display=Display()).train()["tasks"]
    return {task["task"]: task["virtual_seconds"] / count_epochs(task) for task in tasks if task["epochs"]}


def _limit_to_one_epoch(phase: Phase[Any]) -> Phase[Any]:
    return replace(phase, plan=replace(phase.plan, stopping=FixedEpochs(1)))


def add_baseline(row: Row, epoch_seconds: dict[str, float]) -> Row:
    """Return `row` with the baseline's seconds per epoch, given those of each task.

    The tasks are weighted by their epochs in `row`, which early stopping may have changed.
    """
    tasks = [task for task in row["tasks"] if task["epochs"]]
    if not tasks or any(task["task"] not in epoch_seconds for task in tasks):
        return row
    seconds = sum(task["epochs"] * epoch_seconds[task["task"]] for task in tasks)
    return row | {BASELINE: seconds / sum(task["epochs"] for task in tasks)}
