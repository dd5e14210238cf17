"""What training and fine-tuning say alike: one class of options, in [finetuning] and on the command line with a prefix.

A phase is a part of a run that has minibatches, an update rule and an end of its own.
"""

from dataclasses import dataclass, fields, replace
from math import inf
from typing import Any, TypeVar

from anabranch.data.config import CURRENT, Behavior
from anabranch.errors import UsageError, flag, unknown_name
from anabranch.optim import WEIGHT_DECAY, Decay, Rule, RuleName, Schedule
from anabranch.strategies import Convergence, FixedEpochs, Patience, Stopping
from anabranch.strategies.declaration import Capabilities
from anabranch.training.config.defaults import (
    StepRules,
    fitting_batch,
)
from anabranch.training.config.schema import FineTuningOptions, Kept, StopRule, TrainingOptions
from anabranch.utils.fields import Usual

_MOMENTUM, _EARLY_MOMENTUM = 0.9, 0.5  # Hinton's guide, section 9

Table = TypeVar("Table", TrainingOptions, FineTuningOptions)
N = TypeVar("N", int, float)


@dataclass(frozen=True)
class PhaseOptions:
    """The options of a phase, by their names in [training]; fine-tuning has no early momentum."""

    epochs: int
    batch_size: int | None
    optimizer: RuleName
    learning_rate: float
    momentum: float | None
    schedule: Schedule
    stop: StopRule
    tolerance: float
    early_momentum: float | None = 0.0
    early_epochs: int = 0
    patience: int | None = None
    keep: Kept = "last"
    warm_up: int = 0
    clip_norm: float | None = None
    accumulate: int = 1
    decay: Decay = "all"
    weight_decay: float = WEIGHT_DECAY

    @classmethod
    def of(cls, table: TrainingOptions | FineTuningOptions) -> "PhaseOptions":
        """What `table` says."""
        return cls(**{name: getattr(table, told) for name, told in _names(table).items()})

    def within(self, table: Table) -> Table:
        """`table` with these values."""
        changes: dict[str, Any] = {told: getattr(self, name) for name, told in _names(table).items()}
        return replace(table, **changes)

    def suited(self, trained: StepRules) -> "PhaseOptions":
        """With what was left open as it suits what is `trained`."""
        momentum = trained.momentum(self.optimizer) if self.momentum is None else self.momentum
        batch = trained.batch() if self.batch_size is None else self.batch_size
        named = not isinstance(self.learning_rate, Usual)
        return replace(
            self,
            learning_rate=self.learning_rate if named else trained.rate(self.optimizer, self.learning_rate, momentum),
            momentum=momentum,
            early_momentum=_early(self.early_momentum, momentum),
            batch_size=batch,
            clip_norm=trained.clipping(batch) if self.clip_norm is None else self.clip_norm,
        )

    def settled(
        self, strategy: Capabilities, workers: int, examples: int, behavior: Behavior = CURRENT
    ) -> "PhaseOptions":
        """With the momenta and the batch size that were left open, for `workers` that share so many examples.

        The early momentum is at most the later one, so that `--momentum 0` is plain descent from the first epoch on.
        """
        usual = usual_momentum(self.optimizer, strategy)
        momentum = usual if self.momentum is None else self.momentum
        early = _early(self.early_momentum, momentum)
        sharing = 1 if strategy.minimises else workers  # a batch of which all compute portions is not shared out
        batch = fitting_batch(examples, sharing, behavior) if self.batch_size is None else self.batch_size
        return replace(self, momentum=momentum, early_momentum=early, batch_size=batch)

    @property
    def batch(self) -> int:
        """Examples of a minibatch on each worker, once that is settled."""
        return _known(self.batch_size)

    @property
    def rule(self) -> Rule:
        """The update rule, once the momenta are settled."""
        momentum, early = _known(self.momentum), _known(self.early_momentum)
        return Rule(
            self.optimizer,
            self.learning_rate,
            momentum,
            early,
            self.early_epochs,
            self.schedule,
            self.epochs,
            clip_norm=None if self.clip_norm == inf else self.clip_norm,
            warm_up=self.warm_up,
            decay=self.decay,
            weight_decay=self.weight_decay,
        )

    @property
    def stopping(self) -> Stopping:
        """When the phase ends; of a DBN's training each layer's part."""
        if self.stop == "convergence" and (self.patience is not None or self.keep == "best"):
            raise UsageError(
                f"{flag('stop')} convergence watches the error of training, but {flag('patience')} and {flag('keep')} "
                "best the loss on a validation part: choose one."
            )
        if self.patience is not None:
            return Patience(self.patience, self.epochs)
        return Convergence(self.tolerance, self.epochs) if self.stop == "convergence" else FixedEpochs(self.epochs)

    def check_momenta(self) -> None:
        """Refuse a momentum that the update rule does not have."""
        asked = self.momentum or self.early_momentum
        if asked and self.optimizer != "sgd":
            raise UsageError(
                f"momentum {asked} is for sgd, but the update rule is {self.optimizer}: leave momentum out."
            )


def _early(asked: float | None, momentum: float) -> float:
    return min(_EARLY_MOMENTUM, momentum) if asked is None else asked


def _known(value: N | None) -> N:
    if value is None:
        raise ValueError("an option is still open: decide it first (anabranch.training.config.settled).")
    return value


def _names(table: TrainingOptions | FineTuningOptions) -> dict[str, str]:
    """What `table` calls the options of a phase that it has."""
    prefix = "finetune_" if isinstance(table, FineTuningOptions) else ""
    own = {field.name for field in fields(table)}
    return {field.name: told for field in fields(PhaseOptions) if (told := f"{prefix}{field.name}") in own}


def usual_momentum(rule: RuleName, strategy: Capabilities) -> float:
    """Return the default momentum: that of sgd, but 0 for a strategy whose paper uses none."""
    return _MOMENTUM if rule == "sgd" and not strategy.plain else 0.0


@dataclass(frozen=True)
class Draw:
    """Binary states in place of probabilities.

    Attributes:
        reconstruction: of the visible units in the negative phase.
        outputs: of the hidden units that the next layer learns from.
    """

    reconstruction: bool = False
    outputs: bool = False

    @classmethod
    def parse(cls, text: str | None) -> "Draw":
        """What the option says: names with commas between; None and an empty text: nothing."""
        known = [field.name for field in fields(cls)]
        names = [name.strip() for name in text.split(",")] if text else []
        for name in names:
            if name not in known:
                raise unknown_name(f"part of {flag('draw')}", name, known)
        return cls(**dict.fromkeys(names, True))
