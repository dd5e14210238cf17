"""The cache of networks and optimizers for `partial_fit`, whose setup takes longer than an update.

Nothing here is an attribute of the estimator. A copy or a loaded estimator sets up again, and gets the same results.
"""

import weakref
from dataclasses import dataclass, field, replace
from math import isfinite
from typing import Any

from torch import nn

from anabranch.comm.base import Communicator
from anabranch.data.examples import Rows
from anabranch.errors import DivergedError
from anabranch.estimators.parameters import list_parameter_names
from anabranch.estimators.workers import Workers
from anabranch.objectives import back_propagation
from anabranch.objectives.numerics import Numerics
from anabranch.seeding import derive_seed
from anabranch.strategies import Averaging, TaskState
from anabranch.training.backend import Backend
from anabranch.training.plans import Phase
from anabranch.training.supervise import Supervision, supervised_seed

_OPTIMIZER = "optimizer.0."  # The prefix of the optimizer's tensors in a `TaskState`.
_MAX_RECIPES = 256


class SetupCache[Setup]:
    """A store with one setup for each estimator, which lasts until the estimator's parameters change."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[str, Setup, weakref.ref[Any]]] = {}  # by id, since a subclass may have no hash

    def get(self, estimator: object) -> Setup | None:
        """Return the setup of `estimator`, if it has one for its current parameters."""
        entry = self._entries.get(id(estimator))
        return entry[1] if entry and entry[0] == _describe_parameters(estimator) else None

    def put(self, estimator: object, setup: Setup) -> Setup:
        """Store and return `setup`, which must not refer to `estimator`."""
        key = id(estimator)
        reference = weakref.ref(estimator, lambda _: self._entries.pop(key, None))
        self._entries[key] = _describe_parameters(estimator), setup, reference
        return setup


def _describe_parameters(estimator: object) -> str:
    kind: Any = type(estimator)
    # Unlike a comparison of values, the text also shows a list that was edited in place, and 1 that became 1.0.
    return repr([getattr(estimator, name, None) for name in list_parameter_names(kind)])


@dataclass(frozen=True)
class Recipe:
    """The settings with which the `Trainer` has run an epoch of `partial_fit`."""

    phase: Phase[Supervision]
    numerics: Numerics

    @property
    def is_plain(self) -> bool:
        """Whether one worker's epoch consists only of steps of a named optimizer, as `LoneLearner` takes them."""
        strategy = self.phase.plan.strategy
        if not isinstance(strategy, Averaging) or strategy.rule.name == "muon":
            return False
        return strategy == Averaging(strategy.rule) and self.numerics.device.type == "cpu"

    def needs_same_learner(self, other: "Recipe") -> bool:
        """Return whether `other`, a recipe for the same parameters, has the same objective and optimizer."""
        plan, other_plan = self.phase.plan, other.phase.plan
        has_same_loss = bool(plan.loss) == bool(other_plan.loss)
        return has_same_loss and (plan.strategy, self.numerics) == (other_plan.strategy, other.numerics)


class LoneLearner:
    """One worker's network and optimizer, which continue from `state` with the bits of the `Trainer`.

    Attributes:
        state: The state from which the next epoch starts, or None after a failed one.
    """

    def __init__(self, network: nn.Module, recipe: Recipe, state: TaskState) -> None:
        plan = recipe.phase.plan
        assert isinstance(plan.strategy, Averaging)
        self.network, self.recipe = network, recipe
        self.state: TaskState | None = state
        with recipe.numerics.activate():
            self._objective = objective = back_propagation(
                network, outputs=plan.outputs, penalty=plan.penalty, precision=plan.precision, loss=plan.loss
            )
            self._optimizer = plan.strategy.rule.build(objective.weights, objective.shapes(), objective.length)
        self._has_dropout = any(isinstance(layer, nn.Dropout) for layer in network.modules())
        self._is_scheduled = self._optimizer.is_scheduled or bool(plan.strategy.rule.early_epochs)
        self._optimizer.restore(
            {name.removeprefix(_OPTIMIZER): x for name, x in state.tensors.items() if name.startswith(_OPTIMIZER)}
        )

    def train_epoch(self, rows: Rows, batch_size: int, seed: int, workers: Workers) -> TaskState:
        """Train the network for one epoch on `rows`, and return the new state."""
        state, self.state = self.state, None
        assert state is not None
        objective, optimizer, numerics = self._objective, self._optimizer, self.recipe.numerics
        epoch = len(state.errors)
        objective.weights.copy_(state.tensors["weights"])  # A regressor rescales the network after each epoch.
        if self._has_dropout:
            objective.start_epoch(derive_seed(supervised_seed(seed, 0), epoch))
        if self._is_scheduled:
            optimizer.advance(epoch)

        def descend(comm: Communicator) -> tuple[float, int]:
            shard, total = workers.make_shard(rows, comm, batch_size, seed, numerics.weight_dtype), 0.0
            with numerics.activate():
                for number, batch in enumerate(shard.batches(epoch)):
                    total += objective.descend(batch, optimizer, again=number > 0) * len(batch)
            return total / len(rows), shard.steps

        ((loss, steps),) = Backend().run(descend, 1, workers.choose_threads(self.network, batch_size))
        if not (isfinite(loss) and objective.is_finite()):
            raise DivergedError("Training diverged: the loss or the weights became infinite or NaN.")
        tensors = {"weights": objective.weights, "common": objective.weights}
        tensors |= {_OPTIMIZER + name: x for name, x in optimizer.state().items()}
        copies = {name: x.clone() for name, x in tensors.items()}
        self.state = replace(state, errors=(*state.errors, loss), steps=state.steps + steps, tensors=copies)
        return self.state


@dataclass
class NetworkSetup:
    """The setup of a network estimator with one worker.

    Attributes:
        workers: That worker.
        layout: The fitted architecture to which the recipes apply.
        recipes: The recipes so far, by the properties of the data on which the defaults depend.
        learner: The learner of the last epoch that did without the `Trainer`.
    """

    workers: Workers
    layout: object
    recipes: dict[object, Recipe] = field(default_factory=dict)
    learner: LoneLearner | None = None

    def add_recipe(self, data: object, recipe: Recipe) -> None:
        """Keep `recipe` for later calls with such `data`, if a `LoneLearner` can follow it."""
        if len(self.recipes) >= _MAX_RECIPES:
            self.recipes.clear()
        if recipe.is_plain:
            self.recipes[data] = recipe
