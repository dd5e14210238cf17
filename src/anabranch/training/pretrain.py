"""Greedy layer-wise pretraining: a deep belief network is a loop of strategy runs over its layers.

Hinton, Osindero & Teh 2006; parallel as in De Filippo De Grazia, Stoianov & Zorzi 2012, Table 1. Steps (1*) to (7) are
the strategy's. Here are

    (8)  out_j of rank j's layer          `propagate`
    (9*) D = ∪ out_j; next layer          the outputs become the next layer's data

Deviation: the paper's master gathers the outputs and splits them anew; ours stay on the rank that computed them.

The outputs are probabilities, or binary states (Ma 2014, Algorithm 2), which are drawn once and not for every step.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import Dataset, Examples
from anabranch.data.examples import Rows
from anabranch.kernels import numbered_states
from anabranch.models import DBN, RBM
from anabranch.objectives import Accumulated, Objective, Precision
from anabranch.objectives.contrastive import check_settings
from anabranch.objectives.denoising import check_corruption
from anabranch.objectives.evaluation.partition import likelihood
from anabranch.objectives.layerwise import contrastive_divergence, denoising
from anabranch.objectives.likelihood import start_at
from anabranch.seeding import derive_seed
from anabranch.strategies import (
    Journal,
    Shard,
    Staged,
    Stopping,
    Strategy,
    Task,
    TaskState,
    as_it_is,
    carry_out,
)
from anabranch.strategies.shard import Renewed, rows_in, taken_each
from anabranch.strategies.task import Measure
from anabranch.training.callbacks.base import Callback, Epoch
from anabranch.training.config.phase import Draw
from anabranch.training.placed import placed
from anabranch.types import Batch
from anabranch.utils.status import logger

_ROUGHLY = {"steps": 1000, "most_exact": 20, "checked": False}


class LikelihoodWatch(Callback):
    """A callback that estimates the log-likelihood after a layer's first and last epoch, and every `each` epochs."""

    def __init__(self, dbn: DBN, dataset: Dataset, each: int, epochs: int) -> None:
        self._dbn, self._dataset, self._each, self._epochs = dbn, dataset, each, epochs
        self._layers = 1

    def begin(self, number: int, restored: TaskState | None, *, leads: bool) -> Measure | None:
        """Layer `number` is trained now. If there is a validation part, its error, which the rank that `leads` finds.

        Between two estimates that error stays as it was, so that no other epoch is the best.
        """
        self._layers, validation = number + 1, self._dataset.validation
        if validation is None:
            return None
        errors = list(restored.errors) if restored else []

        def measure() -> tuple[float, int]:
            if not leads:
                return 0.0, 0
            errors.append(-self._of(validation) if self._due(len(errors) + 1) else errors[-1])
            return errors[-1], 1

        return measure

    def evaluate(self, epoch: Epoch) -> Epoch:
        value = self._of(self._dataset.test) if epoch.last or self._due(epoch.number) else math.nan
        if math.isnan(value):
            return epoch
        logger.info(f"{epoch.task}: epoch {epoch.number}, log-likelihood {value:.2f}")
        return replace(epoch, log_likelihood=value)

    def _due(self, epoch: int) -> bool:
        return epoch in (1, self._epochs) or epoch % self._each == 0

    def _of(self, examples: Examples) -> float:
        found = likelihood(DBN.of(self._dbn.layers[: self._layers]), {"": examples}, **_ROUGHLY)["log_likelihood"]
        return math.nan if found is None else float(found)


CHUNK = 4096  # rows of one matrix product when a whole shard is propagated
_OUTPUTS = int.from_bytes(b"outputs")


@dataclass(frozen=True)
class Pretraining:
    """How each layer is trained.

    Attributes:
        strategy: of every layer.
        stopping: of every layer.
        k: Gibbs steps of contrastive divergence.
        chains: persistent chains per rank; 0 for plain contrastive divergence.
        weight_cost: L2 penalty on the weights.
        precision: of the arithmetic.
        seed: of the noise.
        accumulate: minibatches of an update.
        draw: which units are binary where they may as well be probabilities.
        corruption: of denoising autoencoders, which take the place of RBMs; None: contrastive divergence.
        centred: as of `MaximumLikelihood`.
        temperatures: likewise.
        biased: whether visible biases begin at the data's means.
        keep_best: whether a layer keeps the weights of its epoch with the lowest error.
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
    biased: bool = False
    keep_best: bool = False

    def __post_init__(self) -> None:
        check_settings(self.k, self.chains, self.weight_cost)
        if self.corruption is not None:
            check_corruption(self.corruption)

    @property
    def quantity(self) -> str:
        """What a layer's loss is called."""
        return "reconstruction error" if self.corruption is None else "reconstruction loss"


def pretrain(
    dbn: DBN,
    shard: Shard,
    plan: Pretraining,
    comm: Communicator,
    journal: Journal,
    staged: Staged = as_it_is,
    watch: LikelihoodWatch | None = None,
) -> None:
    """Train the RBMs of `dbn` in place, lowest first. Every rank calls it with its own shard and an equal `dbn`.

    What is trained is `staged` of each layer's objective. A `watch` that has a validation part decides when each ends.

    Raises:
        DivergedError: a layer's loss or weights are no longer finite.
        Interrupted: a signal came; a checkpoint was written.
    """
    rows = shard.members
    for number, rbm in enumerate(dbn.layers):
        name = layer_name(number, rbm)
        if not journal.is_finished(name):
            restored = journal.restored(name)
            if plan.biased and restored is None:
                start_at(rbm, _mean(shard.whole or shard.source).to(rbm.weight), centred=plan.centred)
            measure = watch.begin(number, restored, leads=comm.rank == 0) if watch else None
            task = Task(
                staged(_objective(rbm, plan), name, comm),
                shard,
                plan.stopping,
                seed=layer_seed(plan, number, shard.rank),
                name=name,
                restored=restored,
                monitor=journal,
                measure=measure,
                quantity="negative log-likelihood" if measure else plan.quantity,
                keep_best=plan.keep_best,
            )
            carry_out(plan.strategy, task, comm, journal)  # (1*) to (7)
            if plan.keep_best:
                task.restore_best(comm)
        if number + 1 < len(dbn.layers):
            seed = derive_seed(plan.seed, number, _OUTPUTS) if plan.draw.outputs else None
            shard = propagate(shard, rbm, rows, seed)  # (8), (9*)


def _mean(rows: Rows) -> Tensor:
    """Of some thousand, spread evenly: the same on every rank, without a message."""
    return rows.take(torch.arange(0, len(rows), -(-len(rows) // CHUNK)), torch.float32).x.mean(0)


def layer_seed(plan: Pretraining, number: int, rank: int) -> int:
    """The seed of a rank's noise in layer `number` (from 0)."""
    return derive_seed(plan.seed, number, rank)


def layer_name(number: int, rbm: RBM) -> str:
    """What layer `number` (from 0) is called in messages and records."""
    return f"layer {number + 1} ({rbm.visible}-{rbm.hidden})"


def propagate(shard: Shard, rbm: RBM, rows: Tensor | None = None, seed: int | None = None) -> Shard:
    """The hidden activities of this rank's examples, as the next layer's shard.

    They are kept in memory where the examples are, and computed batch by batch where those are mapped from a file, or
    are others in every epoch: then so are the activities.

    Args:
        shard: the examples, or what the RBMs below make of them.
        rbm: trained.
        rows: [n], the numbers of the shard's examples in the data; its members unless given.
        seed: of binary states; None: the activities are probabilities, as in Hinton & Salakhutdinov 2006.
    """
    whole = Hidden(shard.whole or shard.source, rbm, seed)
    if isinstance(shard.source, Renewed) or (isinstance(shard.source, Examples) and shard.source.mapped):
        return replace(shard, source=Hidden(shard.source, rbm, seed), whole=whole if shard.whole else None)
    out = torch.empty(len(shard), rbm.hidden, dtype=shard.dtype)
    numbers = shard.members if rows is None else rows
    for number, batch in enumerate(shard.in_order(CHUNK, rbm.weight.dtype)):
        part = slice(number * CHUNK, (number + 1) * CHUNK)
        out[part] = whole.activities(batch.x, numbers[part])
    source = placed(Examples(out), rbm.weight.device)
    return replace(shard, source=source, members=torch.arange(len(shard)), whole=whole)


@dataclass(frozen=True)
class Hidden:
    """Rows of hidden activities, computed when they are read: for data larger than memory.

    With a `seed` they are binary states, the same whenever a row is read.
    """

    source: Rows
    rbm: RBM
    seed: int | None = None

    def __len__(self) -> int:
        return len(self.source)

    @property
    def in_turn(self) -> bool:
        """No: of a stream no layer is pretrained."""
        return False

    def in_epoch(self, epoch: int) -> "Hidden":
        """Those of the examples as they are in `epoch`."""
        return replace(self, source=rows_in(epoch, self.source))

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """The hidden activities of the examples at `index` [batch]."""
        return self._up(self.source.take(index, self.rbm.weight.dtype), index, dtype)

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """As `take`, where all `indices` are known: the examples may be made ahead, but the activities are not."""
        batches = taken_each(self.source, indices, self.rbm.weight.dtype)
        return (self._up(batch, index, dtype) for index, batch in zip(indices, batches, strict=True))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them, in order."""
        at = 0
        for batch in self.source.chunks(size, self.rbm.weight.dtype):
            yield self._up(batch, torch.arange(at, at + len(batch)), dtype)
            at += len(batch)

    def activities(self, below: Tensor, index: Tensor) -> Tensor:
        """Those that `below` [batch, visible] gives the rows at `index` [batch]."""
        probability: Tensor = self.rbm(below)
        return probability if self.seed is None else numbered_states(probability, index, self.seed)

    def _up(self, batch: Batch, index: Tensor, dtype: torch.dtype) -> Batch:
        return Batch(self.activities(batch.x, index).to(dtype), batch.y)


def _objective(rbm: RBM, plan: Pretraining) -> Objective:
    objective = _of_minibatch(rbm, plan)
    return Accumulated(objective, plan.accumulate) if plan.accumulate > 1 else objective


def _of_minibatch(rbm: RBM, plan: Pretraining) -> Objective:
    if plan.corruption is not None:
        return denoising(rbm, corruption=plan.corruption, weight_cost=plan.weight_cost, precision=plan.precision)
    return contrastive_divergence(
        rbm,
        k=plan.k,
        chains=plan.chains,
        centred=plan.centred,
        temperatures=plan.temperatures,
        sampled=plan.draw.reconstruction or (plan.chains > 0 and rbm.units == "bernoulli"),
        weight_cost=plan.weight_cost,
        precision=plan.precision,
    )
