"""Greedy layer-wise pretraining of a deep belief network (DBN), with one run of the strategy per layer.

The method is from Hinton, Osindero & Teh 2006, parallelized as in De Filippo De Grazia, Stoianov & Zorzi 2012, Table 1.
The strategy performs steps (1*) to (7) of that table. This module performs the remaining steps:

    (8)  out_j of rank j's layer          `propagate`
    (9*) D = ∪ out_j; next layer          the outputs become the next layer's data

Deviation: the paper's master gathers the outputs and splits them again. Here they stay on the rank that computed them.

The outputs are probabilities or binary states (Ma 2014, Algorithm 2). States are sampled once, not at every step.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import Dataset, Examples
from anabranch.data.examples import Rows
from anabranch.data.sharding import materialize
from anabranch.data.wrapped_rows import EpochVaryingRows, WrappedRows
from anabranch.kernels import sample_per_example
from anabranch.models import DBN, RBM
from anabranch.objectives import Accumulated, Objective, Precision
from anabranch.objectives.contrastive import check_settings
from anabranch.objectives.denoising import check_corruption
from anabranch.objectives.evaluation.partition import summarize_likelihood
from anabranch.objectives.layerwise import build_contrastive_divergence, build_denoising_autoencoder
from anabranch.objectives.likelihood import init_biases_from_mean
from anabranch.seeding import derive_seed
from anabranch.strategies import (
    Journal,
    ObjectiveWrapper,
    Shard,
    Stopping,
    Strategy,
    Task,
    TaskState,
    identity_wrapper,
    run_task,
)
from anabranch.strategies.registry.declaration import exchange_of
from anabranch.strategies.runtime.task import Measure
from anabranch.strategies.sync.sending import check_runs_on_parts
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.config.phase import Draw
from anabranch.training.inputs.placed import place_on_device
from anabranch.types import Batch
from anabranch.utils.status import logger

_QUICK_ESTIMATE_OPTIONS = {"steps": 1000, "max_exact_units": 20, "checked": False}


class LikelihoodMonitor(Callback):
    """A callback that periodically estimates a DBN's log-likelihood during pretraining.

    It does so after each layer's first and last epoch, and every `each` epochs.
    """

    def __init__(self, dbn: DBN, dataset: Dataset, each: int, epochs: int) -> None:
        self._dbn, self._dataset, self._interval, self._epochs = dbn, dataset, each, epochs
        self._n_layers = 1

    def begin(self, number: int, restored: TaskState | None, *, leads: bool) -> Measure | None:
        """Start monitoring a DBN layer, and return a function that computes its validation error.

        `number` is the zero-based index of the layer. The error is the negative log-likelihood, and only the leader
        computes it. Between two estimates the previous value is repeated, so that an epoch without an estimate is never
        the best. Without a validation set, the result is None.
        """
        self._n_layers, validation = number + 1, self._dataset.validation
        if validation is None:
            return None
        errors = list(restored.errors) if restored else []

        def measure() -> tuple[float, int]:
            if not leads:
                return 0.0, 0
            errors.append(-self._estimate_log_likelihood(validation) if self._is_due(len(errors) + 1) else errors[-1])
            return errors[-1], 1

        return measure

    def evaluate(self, epoch: Epoch) -> Epoch:
        value = (
            self._estimate_log_likelihood(self._dataset.test) if epoch.last or self._is_due(epoch.number) else math.nan
        )
        if math.isnan(value):
            return epoch
        logger.info(f"{epoch.task}: epoch {epoch.number}, log-likelihood {value:.2f}")
        return replace(epoch, log_likelihood=value)

    def _is_due(self, epoch: int) -> bool:
        return epoch in (1, self._epochs) or epoch % self._interval == 0

    def _estimate_log_likelihood(self, examples: Examples) -> float:
        estimate = summarize_likelihood(
            DBN.from_rbms(self._dbn.layers[: self._n_layers]), {"": examples}, **_QUICK_ESTIMATE_OPTIONS
        )["log_likelihood"]
        return math.nan if estimate is None else float(estimate)


CHUNK = 4096  # rows per matmul when a whole shard is propagated through a layer
_OUTPUT_SEED_TAG = int.from_bytes(b"outputs")


@dataclass(frozen=True)
class Pretraining:
    """Settings for pretraining each layer of a DBN.

    Attributes:
        strategy: Training strategy for every layer.
        stopping: Stopping criterion for every layer.
        k: Number of Gibbs steps of contrastive divergence.
        chains: Number of persistent chains per rank, or 0 for plain contrastive divergence.
        weight_cost: L2 penalty on the weights.
        precision: Floating-point precision of the computation.
        seed: Seed for sampling and input corruption.
        accumulate: Number of minibatches accumulated per update.
        draw: Which units are sampled as binary states instead of being used as probabilities.
        corruption: Corruption level for training the layers as denoising autoencoders. None trains them as RBMs.
        centred: Whether to use the centered gradient (see `MaximumLikelihood`).
        temperatures: Number of temperatures for parallel tempering (see `MaximumLikelihood`).
        init_bias_from_data: Whether to initialize the visible biases from the feature means.
        keep_best: Whether each layer keeps the weights of its epoch with the lowest error.
        count_minibatches: Function that returns fewer than `accumulate` while a site has only a part of the batch.
    """

    strategy: Strategy
    stopping: Stopping
    k: int = 1
    chains: int = 0
    weight_cost: float = 0.0
    precision: Precision = "float32"
    seed: int = 0
    accumulate: int = 1
    draw: Draw = field(default_factory=Draw)
    corruption: float | None = None
    centred: bool = False
    temperatures: int = 1
    init_bias_from_data: bool = False
    keep_best: bool = False
    count_minibatches: Callable[[], int] | None = None

    def __post_init__(self) -> None:
        check_settings(self.k, self.chains, self.weight_cost)
        if self.corruption is not None:
            check_corruption(self.corruption)

    @property
    def quantity(self) -> str:
        """The name of the pretraining metric in logs: "reconstruction error" or "reconstruction loss"."""
        return "reconstruction error" if self.corruption is None else "reconstruction loss"


LayerRunner = Callable[[RBM, str, Callable[[TaskState | None], Task], Callable[[], None]], Task]
"""A function that trains a layer, and returns its finished task.

It gets the layer, its name, a function that makes the task from a saved state, and one that sets the first biases.
"""


def pretrain(
    dbn: DBN,
    shard: Shard,
    plan: Pretraining,
    comm: Communicator,
    journal: Journal,
    wrap_objective: ObjectiveWrapper = identity_wrapper,
    likelihood_monitor: LikelihoodMonitor | None = None,
    run: LayerRunner | None = None,
) -> None:
    """Train the RBMs of `dbn` in place, from the lowest layer up.

    Every rank calls this function with its own shard and an identical `dbn`. `wrap_objective` is applied to each
    layer's objective before training. If `likelihood_monitor` has a validation set, the stopping criterion uses the
    validation log-likelihood. `run` replaces the usual run of the strategy.
    """

    def make_task(number: int, objective: Objective, restored: TaskState | None) -> Task:
        measure = likelihood_monitor.begin(number, restored, leads=comm.rank == 0) if likelihood_monitor else None
        return Task(
            objective,
            shard,
            plan.stopping,
            seed=layer_seed(plan, number, shard.rank),
            name=layer_name(number, dbn.layers[number]),
            restored=restored,
            monitor=journal,
            measure=measure,
            quantity="negative log-likelihood" if measure else plan.quantity,
            keep_best=plan.keep_best,
        )

    def set_biases(rbm: RBM) -> None:
        if plan.init_bias_from_data:
            means = _estimate_feature_means(shard.whole or shard.source).to(rbm.weight)
            init_biases_from_mean(rbm, means, centred=plan.centred)

    rows = materialize(shard.members)
    names = [layer_name(number, rbm) for number, rbm in enumerate(dbn.layers)]
    if all(map(journal.is_finished, names)):
        return
    for number, (name, rbm) in enumerate(zip(names, dbn.layers, strict=True)):
        if not journal.is_finished(name):
            restored = journal.restored(name)
            if restored is None and run is None:
                set_biases(rbm)
            make = partial(make_task, number, wrap_objective(_build_objective(rbm, plan), name, comm))
            check_runs_on_parts(exchange_of(plan.strategy), comm)
            if run:
                task = run(rbm, name, make, partial(set_biases, rbm))
            else:
                run_task(plan.strategy, task := make(restored), comm, journal)  # (1*) to (7)
            if plan.keep_best:
                task.restore_best(comm)
        if number + 1 < len(dbn.layers):
            seed = derive_seed(plan.seed, number, _OUTPUT_SEED_TAG) if plan.draw.outputs else None
            shard = propagate(shard, rbm, rows, seed)  # (8), (9*)


def _estimate_feature_means(rows: Rows) -> Tensor:
    """Estimate the mean of each feature from up to `CHUNK` evenly spaced examples.

    The choice of examples is deterministic, so all ranks get the same result without communicating.
    """
    return rows.take(torch.arange(0, len(rows), -(-len(rows) // CHUNK)), torch.float32).x.mean(0)


def layer_seed(plan: Pretraining, number: int, rank: int) -> int:
    """Return the RNG seed that `rank` uses to pretrain layer `number` (from 0)."""
    return derive_seed(plan.seed, number, rank)


def layer_name(number: int, rbm: RBM) -> str:
    """Return the name of the DBN layer with zero-based index `number`, such as "layer 1 (64-30)".

    This is also the name of the task that pretrains the layer.
    """
    return f"layer {number + 1} ({rbm.visible}-{rbm.hidden})"


def propagate(shard: Shard, rbm: RBM, rows: Tensor | None = None, seed: int | None = None) -> Shard:
    """Pass this rank's examples through the trained `rbm` to produce the training data for the next DBN layer.

    The activations of in-memory examples are computed once and stored. If the examples are memory-mapped or change in
    every epoch, the activations are computed batch by batch instead.

    Args:
        shard: Inputs of `rbm`: the examples, or the activations of the layer below.
        rbm: The trained layer.
        rows: Indices [n] of the shard's examples in the dataset. Default: `shard.members`.
        seed: Seed for sampling binary states. With None the activations are probabilities, as in Hinton &
            Salakhutdinov 2006.
    """
    all_activations = HiddenActivations(shard.whole or shard.source, rbm, seed)
    if isinstance(shard.source, EpochVaryingRows) or (isinstance(shard.source, Examples) and shard.source.mapped):
        return replace(
            shard, source=HiddenActivations(shard.source, rbm, seed), whole=all_activations if shard.whole else None
        )
    out = torch.empty(len(shard), rbm.hidden, dtype=shard.dtype)
    row_indices = materialize(shard.members) if rows is None else rows
    for number, batch in enumerate(shard.in_order(CHUNK, rbm.weight.dtype)):
        chunk_rows = slice(number * CHUNK, (number + 1) * CHUNK)
        out[chunk_rows] = all_activations.compute_activations(batch.x, row_indices[chunk_rows])
    source = place_on_device(Examples(out), rbm.weight.device)
    return replace(shard, source=source, members=torch.arange(len(shard)), whole=all_activations)


@dataclass(frozen=True, eq=False)
class HiddenActivations(WrappedRows):
    """A dataset view that computes an RBM's hidden activations for the examples in `rows` on demand.

    The activations are not stored, so the data can exceed the available memory.

    With a `seed`, the activations are sampled binary states, and a row gives the same states every time it is read.
    """

    rbm: RBM
    seed: int | None = None

    @property
    def is_stream(self) -> bool:
        """Always False, because pretraining does not support streaming datasets."""
        return False

    def get_read_dtype(self, dtype: torch.dtype) -> torch.dtype:
        return self.rbm.weight.dtype

    def process(self, batch: Batch, index: Tensor, dtype: torch.dtype) -> Batch:
        return Batch(self.compute_activations(batch.x, index).to(dtype), batch.y)

    def compute_activations(self, inputs: Tensor, index: Tensor) -> Tensor:
        """Compute the RBM's hidden activations for `inputs` of shape [batch, visible].

        `index` holds the examples' indices in the dataset, which seed the sampling.
        """
        probability: Tensor = self.rbm(inputs)
        return probability if self.seed is None else sample_per_example(probability, index, self.seed)


def _build_objective(rbm: RBM, plan: Pretraining) -> Objective:
    objective = _build_minibatch_objective(rbm, plan)
    return Accumulated(objective, plan.count_minibatches or plan.accumulate) if plan.accumulate > 1 else objective


def _build_minibatch_objective(rbm: RBM, plan: Pretraining) -> Objective:
    if plan.corruption is not None:
        return build_denoising_autoencoder(
            rbm, corruption=plan.corruption, weight_cost=plan.weight_cost, precision=plan.precision
        )
    return build_contrastive_divergence(
        rbm,
        k=plan.k,
        chains=plan.chains,
        centred=plan.centred,
        temperatures=plan.temperatures,
        sampled=plan.draw.reconstruction or (plan.chains > 0 and rbm.units == "bernoulli"),
        weight_cost=plan.weight_cost,
        precision=plan.precision,
    )
