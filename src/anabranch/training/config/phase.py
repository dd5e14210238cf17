"""The options that training and fine-tuning have in common.

A phase is a stage of a run with its own batch size, optimizer and stopping criterion. The options of the fine-tuning
phase have the prefix `finetune_`.
"""

import sys
from dataclasses import dataclass, fields, replace
from math import inf
from typing import Any, TypeVar

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.optim import WEIGHT_DECAY, Decay, Rule, RuleName, Schedule
from anabranch.optim.settings import BETA_2, MUON_MOMENTUM
from anabranch.strategies import Convergence, FixedEpochs, Patience, Stopping
from anabranch.strategies.registry.declaration import Capabilities
from anabranch.strategies.runtime.stopping import UNTIL_END, BySteps
from anabranch.training.config.defaults import (
    Heuristics,
    default_batch_size,
)
from anabranch.training.config.schema import FineTuningOptions, KeepPolicy, StopRule, TrainingOptions, get_epoch_limit
from anabranch.utils.fields import DefaultFloat, DefaultInt
from anabranch.utils.plain_values import to_plain

_MOMENTUM, _EARLY_MOMENTUM = 0.9, 0.5  # Hinton's guide, section 9

Table = TypeVar("Table", TrainingOptions, FineTuningOptions)


@dataclass(frozen=True)
class PhaseOptions:
    """The hyperparameters that training and fine-tuning share, such as epochs and learning rate.

    The field names have no `finetune_` prefix. Fine-tuning has no early momentum.
    """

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
    keep: KeepPolicy = "last"
    warm_up: int = 0
    clip_norm: float | None = None
    accumulate: int = 1
    decay: Decay = "all"
    weight_decay: float = WEIGHT_DECAY
    max_steps: int | None = None
    warm_up_steps: int = 0
    eval_every: int | None = None
    beta2: float = BETA_2
    epoch_steps: int | None = None
    muon_momentum: float = MUON_MOMENTUM

    @classmethod
    def of(cls, table: TrainingOptions | FineTuningOptions) -> "PhaseOptions":
        """Extract the shared hyperparameters from a `TrainingOptions` or `FineTuningOptions` object."""
        return cls(**{name: getattr(table, table_name) for name, table_name in _table_field_names(table).items()})

    def apply_to(self, table: Table) -> Table:
        """Return a copy of `table` (`TrainingOptions` or `FineTuningOptions`) updated with these hyperparameters."""
        changes: dict[str, Any] = {
            table_name: getattr(self, name) for name, table_name in _table_field_names(table).items()
        }
        return replace(table, **changes)

    def with_heuristic_defaults(self, heuristics: Heuristics) -> "PhaseOptions":
        """Return a copy whose unset hyperparameters are chosen by the heuristics."""
        momentum = heuristics.choose_momentum(self.optimizer) if self.momentum is None else self.momentum
        batch = heuristics.choose_batch_size() if self.batch_size is None else self.batch_size
        is_rate_set = not isinstance(self.learning_rate, DefaultFloat)
        return replace(
            self,
            learning_rate=self.learning_rate
            if is_rate_set
            else heuristics.choose_learning_rate(self.optimizer, self.learning_rate, momentum),
            momentum=momentum,
            early_momentum=_resolve_early_momentum(self.early_momentum, momentum),
            batch_size=batch,
            clip_norm=heuristics.choose_clip_norm(batch) if self.clip_norm is None else self.clip_norm,
        )

    def with_fixed_defaults(self, strategy: Capabilities, workers: int, examples: int) -> "PhaseOptions":
        """Return a copy with simple defaults for an unset momentum and batch size, without using the heuristics.

        These are the defaults of `--defaults plain`. The early momentum is at most the later one, so that `--momentum
        0` disables momentum from the first epoch.
        """
        default_momentum = fixed_default_momentum(self.optimizer, strategy)
        momentum = default_momentum if self.momentum is None else self.momentum
        early = _resolve_early_momentum(self.early_momentum, momentum)
        batch_divisor = 1 if strategy.minimises else workers  # Such strategies split each batch themselves.
        batch = default_batch_size(examples, batch_divisor) if self.batch_size is None else self.batch_size
        return replace(self, momentum=momentum, early_momentum=early, batch_size=batch)

    @property
    def batch(self) -> int:
        """The batch size per worker. Raises `ValueError` if the default has not been filled in yet."""
        return _require_resolved(self.batch_size)

    @property
    def epoch_limit(self) -> int | None:
        """The maximum number of epochs, or None if `max_steps` alone decides the length of training."""
        return get_epoch_limit(self.epochs, self.max_steps)

    @property
    def rule(self) -> Rule:
        """The optimizer settings, such as learning rate, momentum and schedule.

        The default momentum must have been filled in.
        """
        if self.epoch_steps:
            return self._count_in_steps(self.epoch_steps).rule
        momentum, early = _require_resolved(self.momentum), _require_resolved(self.early_momentum)
        has_steps = self.max_steps is not None or self.warm_up_steps
        return Rule(
            to_plain(self.optimizer),
            to_plain(self.learning_rate),
            momentum,
            early,
            self.early_epochs,
            self.schedule,
            to_plain(self.epoch_limit),
            beta_2=self.beta2,
            muon_momentum=self.muon_momentum,
            clip_norm=None if self.clip_norm == inf else self.clip_norm,
            warm_up=self.warm_up,
            decay=self.decay,
            weight_decay=self.weight_decay,
            steps=UNTIL_END if has_steps and self.epoch_limit is not None else self.max_steps,
            warm_up_steps=self.warm_up_steps,
        )

    @property
    def stopping(self) -> Stopping:
        """The criterion for ending training: a fixed number of epochs, convergence, or early stopping.

        In DBN pretraining it applies to each layer.
        """
        if self.epoch_steps:
            return self._count_in_steps(self.epoch_steps).stopping
        if self.stop == "convergence" and (self.patience is not None or self.keep == "best"):
            raise UsageError(
                f"{flag('stop', 'convergence')} monitors the training error, so it cannot be combined with "
                f"{flag('patience')} or {flag('keep', 'best')}, which monitor the validation loss. Remove one of the "
                "conflicting options."
            )
        if self.max_steps is None and self.eval_every is None and not self.warm_up_steps:
            return self._make_criterion(to_plain(self.epochs))
        return BySteps(self._make_criterion(sys.maxsize), to_plain(self.epoch_limit), self.max_steps, self.eval_every)

    def _count_in_steps(self, epoch_steps: int) -> "PhaseOptions":
        """Return a copy whose length and warm-up are the steps of as many epochs of another site."""
        steps = min(filter(None, [(self.epoch_limit or 0) * epoch_steps, self.max_steps]), default=0)
        warm_up_steps = self.warm_up_steps or self.warm_up * epoch_steps
        epochs = DefaultInt(self.epochs)  # It no longer limits the run.
        may_stop = self.patience is not None or self.stop == "convergence"  # All sites then evaluate at the same steps.
        options = replace(self, eval_every=epoch_steps) if may_stop and not self.eval_every else self
        return replace(
            options, epochs=epochs, max_steps=steps, warm_up=0, warm_up_steps=warm_up_steps, epoch_steps=None
        )

    def _make_criterion(self, limit: int) -> Stopping:
        if self.patience is not None:
            return Patience(self.patience, limit)
        return Convergence(self.tolerance, limit) if self.stop == "convergence" else FixedEpochs(limit)

    def check_momentum(self) -> None:
        """Reject a momentum for any optimizer other than SGD."""
        momentum = self.momentum or self.early_momentum
        if momentum and self.optimizer != "sgd":
            raise UsageError(
                f"Momentum {momentum} requires the sgd optimizer, not {self.optimizer}. Remove the momentum option."
            )


def _resolve_early_momentum(early_momentum: float | None, momentum: float) -> float:
    return min(_EARLY_MOMENTUM, momentum) if early_momentum is None else early_momentum


def _require_resolved[N: (int, float)](value: N | None) -> N:
    if value is None:
        raise ValueError(
            "A training phase option is still None, because the default batch size or momentum has not been filled "
            "in. Call `resolve_defaults` on the config first."
        )
    return value


def _table_field_names(table: TrainingOptions | FineTuningOptions) -> dict[str, str]:
    """Map each shared hyperparameter to its field name in the options dataclass `table`.

    For example, `epochs` maps to `finetune_epochs` in `FineTuningOptions`. Fields that `table` does not have are
    omitted.
    """
    prefix = "finetune_" if isinstance(table, FineTuningOptions) else ""
    table_fields = {field.name for field in fields(table)}
    return {
        field.name: table_name
        for field in fields(PhaseOptions)
        if (table_name := f"{prefix}{field.name}") in table_fields
    }


def fixed_default_momentum(rule: RuleName, strategy: Capabilities) -> float:
    """Return the fixed default momentum: 0.9 for SGD and 0 for other optimizers.

    It is also 0 if the paper that introduced `strategy` uses no momentum.
    """
    return _MOMENTUM if rule == "sgd" and not strategy.plain else 0.0


@dataclass(frozen=True)
class Draw:
    """The parsed `--draw` option: which RBM units use sampled binary states instead of probabilities.

    Attributes:
        reconstruction: Whether to sample the visible units in the negative phase.
        outputs: Whether to sample the hidden units that the next layer trains on.
    """

    reconstruction: bool = False
    outputs: bool = False

    @classmethod
    def parse(cls, text: str | None) -> "Draw":
        """Parse the comma-separated value of `--draw`. With None or an empty string, all fields are False."""
        known = [field.name for field in fields(cls)]
        names = [name.strip() for name in text.split(",")] if text else []
        for name in names:
            if name not in known:
                raise unknown_name(f"{flag('draw')} value", name, known)
        return cls(**dict.fromkeys(names, True))
