"""The training loops behind `BernoulliRBM.fit` (whole epochs) and `BernoulliRBM.partial_fit` (one update)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data.examples import Rows
from anabranch.data.tensors import batch_to_device
from anabranch.errors import DivergedError
from anabranch.estimators.workers import Workers
from anabranch.estimators.workload import EpochPrinter, EstimatorWorkload
from anabranch.models import RBM
from anabranch.objectives import Objective
from anabranch.objectives.layerwise import build_contrastive_divergence
from anabranch.objectives.numerics import Numerics
from anabranch.optim import FlatOptimizer, Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import FixedEpochs, Shard, Strategy, Task, run_task
from anabranch.strategies.registry.declaration import Capabilities
from anabranch.training.backend import make_backend
from anabranch.training.callbacks.base import Epoch
from anabranch.training.device import resolve_matmul
from anabranch.training.journal import RunJournal
from anabranch.training.plans import Phase
from anabranch.training.pretrain import Pretraining
from anabranch.training.trainer import Trainer
from anabranch.training.workload import RankPhases
from anabranch.types import Batch
from anabranch.utils.cores import using_threads

_MAX_BATCH_SIZES = 2  # A stream has one size, and another for its last batch.


class RBMState(NamedTuple):
    """The CPU tensors that an update of an RBM reads and returns.

    Attributes:
        parameters: The weights, the visible biases and the hidden biases.
        chains: Hidden states of the persistent Gibbs chains, of shape [chains, hidden].
        velocity: The momentum buffer [P], or None if there is none.
    """

    parameters: Sequence[Tensor]
    chains: Tensor
    velocity: Tensor | None = None


@dataclass(frozen=True)
class RBMLearner:
    """The settings with which an RBM is trained, and its training for whole epochs.

    Attributes:
        strategy: Distributed strategy that `fit` uses.
        capabilities: Features that the strategy supports.
        rule: Optimizer settings that an `RBMStepper` uses.
        workers: Workers that `fit` uses.
        batch_size: Minibatch size per worker.
        k: Number of Gibbs steps per update.
        chains: Number of persistent chains per worker, with binary visible units. With 0, the chains start at the data.
        weight_cost: Coefficient of the L2 penalty on the weights.
        numerics: Precision, matmul backend and device.
        centred: Whether to center the units at their means.
        temperatures: Number of temperatures for parallel tempering.
    """

    strategy: Strategy
    capabilities: Capabilities
    rule: Rule
    workers: Workers
    batch_size: int
    k: int
    chains: int
    weight_cost: float
    numerics: Numerics
    centred: bool
    temperatures: int

    def make_zero_states(self, weight: Tensor) -> Tensor:
        """Return all-zero states [chains, hidden] for the persistent Gibbs chains of an RBM with this `weight`."""
        return weight.new_zeros(self.chains, len(weight))

    def fit(
        self, start: RBM, rows: Rows, epochs: int, seed: int, describe: Callable[[RBM, Epoch, float], str] | None
    ) -> tuple[RBM, Tensor]:
        """Train a copy of the initial RBM `start`, and return the trained RBM and its persistent Gibbs chain states.

        The chains are those of the first worker.

        `describe` returns the progress line to print after each epoch.
        """
        plan = Pretraining(self.strategy, FixedEpochs(epochs), seed=seed)
        phase = Phase(plan, self.batch_size, self.workers.count, 0, self.capabilities, lambda: self.strategy)
        workload = _RBMWorkload(self, phase, start, rows)
        printer = [EpochPrinter(lambda epoch, seconds: describe(workload.rbm, epoch, seconds))] if describe else []
        Trainer(workload, make_backend(self.workers.comm), callbacks=printer).train()
        return workload.rbm.cpu(), _get_chain_states(workload.objective, workload.rbm)[: self.chains]

    def make_objective(self, rbm: RBM) -> Objective:
        """Return the contrastive divergence objective of `rbm`."""
        persistent = self.chains > 0
        return build_contrastive_divergence(
            rbm,
            k=self.k,
            centred=self.centred,
            temperatures=self.temperatures,
            chains=self.chains,
            sampled=persistent,
            track_reconstruction=not persistent,
            weight_cost=self.weight_cost,
            precision=self.numerics.precision,
        )


class RBMStepper:
    """An RBM with its objective and optimizer, which `partial_fit` keeps from one update to the next.

    Args:
        learner: The settings.
        rbm: An RBM of the right size and dtype, whose weights each step overwrites.
    """

    def __init__(self, learner: RBMLearner, rbm: RBM) -> None:
        self.learner, self._rbm = learner, rbm.to(learner.numerics.device)
        self._parameters = list(self._rbm.parameters())
        self._updates: dict[int, tuple[Objective, FlatOptimizer]] = {}  # by batch size, which decides the buffers

    def step(self, state: RBMState, batch: Batch, seed: int) -> RBMState:
        """Return the state after one update on `batch`. It shares no memory with `state` or with later results."""
        learner, (objective, optimizer) = self.learner, self._prepare_update(len(batch))
        for parameter, values in zip(self._parameters, state.parameters, strict=True):
            parameter.copy_(values)
        objective.start_epoch(derive_seed(derive_seed(seed, 0), 0))  # Use the same seed as the first epoch of `fit`.
        for chains in objective.state().values():
            chains.copy_(state.chains)
        sgd = optimizer.momentum
        assert sgd is not None
        if state.velocity is None:
            sgd.velocity.zero_()
        else:
            sgd.velocity.copy_(state.velocity)
        with learner.numerics.activate(), using_threads(learner.workers.choose_threads(self._rbm, len(batch))):
            objective.descend(batch_to_device(batch, learner.numerics.device), optimizer)
        if not objective.is_finite():
            raise DivergedError("Training diverged: the weights became infinite or NaN. Lower the learning rate.")
        return RBMState(
            [parameter.to("cpu", copy=True) for parameter in self._parameters],
            _get_chain_states(objective, self._rbm),
            sgd.velocity.to("cpu", copy=True) if learner.rule.momentum else None,
        )

    def _prepare_update(self, rows: int) -> tuple[Objective, FlatOptimizer]:
        if rows not in self._updates:
            if len(self._updates) >= _MAX_BATCH_SIZES:
                self._updates.clear()
            with resolve_matmul(self.learner.numerics, self._rbm, rows, rows).activate():
                objective = self.learner.make_objective(self._rbm)
            self._updates[rows] = objective, self.learner.rule.build(objective.weights)
        return self._updates[rows]


class _RBMWorkload(EstimatorWorkload):
    """The training job that `BernoulliRBM.fit` passes to the `Trainer`.

    `rbm` and `objective` belong to the first rank in this process.
    """

    rbm: RBM
    objective: Objective

    def __init__(self, learner: RBMLearner, phase: Phase[Pretraining], start: RBM, rows: Rows) -> None:
        super().__init__(learner.workers, learner.numerics, start, rows, phase.batch, phase.plan.seed)
        self._learner, self._phase, self._start = learner, phase, start

    def _make_phases(self, comm: Communicator, journal: RunJournal) -> RankPhases:
        rbm = RBM.from_parameters(self._start.weight, self._start.visible_bias, self._start.hidden_bias).to(
            self.numerics.device
        )
        objective = self._learner.make_objective(rbm)
        if comm.rank == self.workers.first_local_rank:
            self.rbm, self.objective = rbm, objective
        shard = self.make_shard(comm, self._phase.batch, self.numerics.matmul_dtype)
        return _RBMPhases(comm, self._phase, objective, shard, journal)


class _RBMPhases(RankPhases):
    def __init__(
        self, comm: Communicator, phase: Phase[Pretraining], objective: Objective, shard: Shard, journal: RunJournal
    ) -> None:
        super().__init__(comm, phase, None)
        self._objective, self._shard, self._journal = objective, shard, journal

    def train(self, name: str, phase: Phase[Any], comm: Communicator) -> None:
        plan, seed = phase.plan, derive_seed(phase.plan.seed, comm.rank)
        task = Task(self._objective, self._shard, plan.stopping, seed=seed, name=name, monitor=self._journal)
        run_task(plan.strategy, task, comm, self._journal)


def _get_chain_states(objective: Objective, rbm: RBM) -> Tensor:
    """Return a CPU tensor with the hidden states of the persistent Gibbs chains, of shape [chains, hidden].

    The tensor has no rows if there are no persistent chains.
    """
    return objective.state().get("chains", torch.empty(0, rbm.hidden)).to("cpu", rbm.weight.dtype, copy=True)
