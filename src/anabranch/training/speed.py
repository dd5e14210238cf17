"""The speed of a run's tasks, and the part it is of what the machine's matrix products alone would allow."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from anabranch.comm.processes import PROCESSES
from anabranch.data.sharding import shard_length, steps_per_epoch
from anabranch.models import DBN, RBM
from anabranch.objectives import Precision
from anabranch.training.limit import (
    Products,
    back_propagation,
    contrastive_divergence,
    denoising,
    of_layers,
    step_seconds,
)
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase
from anabranch.training.pretrain import Pretraining, layer_name
from anabranch.training.run import ResolvedRun
from anabranch.training.supervise import Supervision

WORTH_SECONDS = 1.0  # of training, from where measuring a task's limit is worth its time


@dataclass(frozen=True)
class Work:
    """What a task does over and over.

    Attributes:
        products: of one step of one worker.
        batch: examples of that step.
        processes: how many take steps at the same time.
    """

    products: Products
    batch: int
    processes: int

    def limit(self, precision: Precision) -> float:
        """Examples a second that the products alone would allow, if all processes were as fast as this one is now."""
        return self.processes * self.batch / step_seconds(self.products, self.batch, precision)


def works(run: ResolvedRun, model: nn.Module, network: nn.Module | None) -> dict[str, Work]:
    """The work of each task by its name. What a module of the user's own computes is not known: it has none.

    Args:
        run: whose tasks they are.
        model: what is trained: a DBN, or another network.
        network: what classifies: the fine-tuned copy of a DBN, or `model` itself; None for an unsupervised run.
    """
    plan = run.training.plan
    if isinstance(plan, Pretraining) and isinstance(model, DBN):
        found = {
            layer_name(number, rbm): _work(run, run.training, _of_layer(plan, rbm))
            for number, rbm in enumerate(model.layers)
        }
        if network is not None and run.finetuning is not None:
            found[FINE_TUNING] = _work(run, run.finetuning, back_propagation(_sizes(network)))
        return found
    if run.model.kind == "mlp":
        return {TRAINING: _work(run, run.training, back_propagation(_sizes(model)))}
    if run.model.of_pictures:
        return {TRAINING: _work(run, run.training, of_layers(model, run.dataset.train.width))}
    return {}


def with_speeds(
    tasks: Sequence[dict[str, Any]], works: Mapping[str, Work], precision: Precision
) -> list[dict[str, Any]]:
    """The tasks' summaries with their speeds; the limits are measured now, by this process."""
    return [task | speed(task["examples"], task["seconds"], works.get(task["task"]), precision) for task in tasks]


def speed(examples: int, seconds: float, work: Work | None, precision: Precision) -> dict[str, float | None]:
    """The speed of a task that used `examples` in `seconds`.

    Figures that are not known are None: of a task without `work`, and the limit of one too short to measure it.
    """
    rate = examples / seconds if seconds else None
    limit = work.limit(precision) if work and seconds >= WORTH_SECONDS else None
    return {
        "samples_per_second": round(rate, 1) if rate else None,
        "gflop_per_second": round(rate * work.products.flop / 1e9, 3) if rate and work else None,
        "limit_samples_per_second": round(limit, 1) if limit else None,
        "fraction_of_limit": round(rate / limit, 3) if rate and limit else None,
    }


def _of_layer(plan: Pretraining, rbm: RBM) -> Products:
    if plan.corruption is not None:
        return denoising(rbm.visible, rbm.hidden)
    return contrastive_divergence(rbm.visible, rbm.hidden, plan.k, persistent=plan.chains > 0)


def _work(run: ResolvedRun, phase: Phase[Pretraining] | Phase[Supervision], products: Products) -> Work:
    """What the workers of `phase` do, whose steps are of its batch size or a little less."""
    examples, workers = len(run.dataset.train), phase.workers
    steps = steps_per_epoch(examples, workers, phase.batch)
    batch = -(-shard_length(examples, 0, workers) // (steps * phase.plan.accumulate))
    parallel = run.config.parallel
    return Work(
        products, batch, min(workers * run.span, run.config.layout.processes) if parallel.world in PROCESSES else 1
    )


def _sizes(network: nn.Module) -> list[int]:
    linear = [layer for layer in network.modules() if isinstance(layer, nn.Linear)]
    return [linear[0].in_features, *(layer.out_features for layer in linear)]
