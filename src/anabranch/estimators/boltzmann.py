"""How `BernoulliRBM` trains: whole epochs under a strategy, or one step."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data.examples import Rows
from anabranch.data.tensors import moved
from anabranch.errors import DivergedError
from anabranch.estimators.notes import Notes
from anabranch.estimators.workers import Workers
from anabranch.models import RBM
from anabranch.objectives import Objective
from anabranch.objectives.layerwise import contrastive_divergence
from anabranch.objectives.numerics import Numerics
from anabranch.optim import Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import EpochReport, FixedEpochs, Strategy, Task, carry_out
from anabranch.training.device import with_products
from anabranch.training.placed import placed
from anabranch.types import Batch
from anabranch.utils.cores import using_threads


@dataclass(frozen=True)
class Learner:
    """An RBM's way to learn.

    Attributes:
        strategy: of whole epochs.
        rule: of one step.
        workers: of whole epochs.
        batch_size: of each worker.
        k: Gibbs steps.
        chains: persistent chains of each worker, with binary visible units; 0: the chains start at the data.
        weight_cost: L2 penalty on the weights.
        numerics: of the arithmetic, and where it is done.
        centred: as of `MaximumLikelihood`.
        temperatures: likewise.
    """

    strategy: Strategy
    rule: Rule
    workers: Workers
    batch_size: int
    k: int
    chains: int
    weight_cost: float
    numerics: Numerics
    centred: bool
    temperatures: int

    def silent(self, rbm: RBM) -> Tensor:
        """Hidden states of the chains [chains, hidden], before the first step: all zero."""
        return torch.zeros(self.chains, rbm.hidden, dtype=rbm.weight.dtype)

    def fit(
        self, start: RBM, rows: Rows, epochs: int, seed: int, say: Callable[[RBM, EpochReport, float], None] | None
    ) -> tuple[RBM, Tensor]:
        """What becomes of `start` in so many epochs, and the hidden states of the first worker's chains.

        Raises:
            DivergedError: its loss or weights became infinite or NaN.
        """
        shown = placed(rows, self.numerics.device)

        def program(comm: Communicator) -> tuple[RBM, Tensor]:
            rbm = RBM.of(start.weight, start.visible_bias, start.hidden_bias).to(self.numerics.device)
            objective = self._objective(rbm)
            notes = Notes(say=partial(say, rbm) if say and comm.rank == 0 else None)
            shard = self.workers.shard(shown, comm, self.batch_size, seed, self.numerics.patterns)
            task = Task(objective, shard, FixedEpochs(epochs), seed=derive_seed(seed, comm.rank), monitor=notes)
            carry_out(self.strategy, task, comm, notes)
            return rbm.cpu(), _states(objective, rbm)[: self.chains]

        return self.workers.run(program, self.numerics, start, len(rows), self.batch_size)[0]

    def step(
        self, rbm: RBM, batch: Batch, states: Tensor, velocity: Tensor | None, seed: int
    ) -> tuple[Tensor, Tensor | None]:
        """Train `rbm` in place with one batch, its chains at the hidden `states`; their new states, and the velocity.

        Raises:
            DivergedError: its weights became infinite or NaN.
        """
        device = self.numerics.device
        with with_products(self.numerics, rbm, len(batch), len(batch)).in_force():
            objective = self._objective(rbm.to(device))
        objective.start_epoch(derive_seed(derive_seed(seed, 0), 0))  # the noise of the first epoch of `fit`
        for chains in objective.state().values():
            chains.copy_(states)
        optimizer = self.rule.build(objective.weights)
        optimizer.restore({} if velocity is None else {"momentum_buffer": velocity})
        with self.numerics.in_force(), using_threads(self.workers.threads(rbm, len(batch))):
            objective.descend(moved(batch, device), optimizer)
        if not objective.is_finite():
            raise DivergedError("the weights became infinite or NaN")
        velocity = optimizer.state().get("momentum_buffer") if self.rule.momentum else None
        rbm.cpu()
        return _states(objective, rbm), None if velocity is None else velocity.cpu()

    def _objective(self, rbm: RBM) -> Objective:
        persistent = self.chains > 0
        return contrastive_divergence(
            rbm,
            k=self.k,
            centred=self.centred,
            temperatures=self.temperatures,
            chains=self.chains,
            sampled=persistent,
            watched=not persistent,
            weight_cost=self.weight_cost,
            precision=self.numerics.precision,
        )


def _states(objective: Objective, rbm: RBM) -> Tensor:
    """Of the persistent chains [chains, hidden], in the weights' type; of none, no rows."""
    return objective.state().get("chains", torch.empty(0, rbm.hidden)).to("cpu", rbm.weight.dtype)
