"""The results of a trainer's evaluations, in the form in which it passes them on to another site.

Only tensors and JSON travel. The other site writes a checkpoint of its own with them, so it takes no foreign file.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from numbers import Integral, Real
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from anabranch.utils.copy_on_write import is_identical

_FACTS = "facts"
_PLATEAU_FIELDS = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch")


class Best(NamedTuple):
    """A best model. Of two, the smaller is better, and so the earlier one wins a tie.

    Attributes:
        loss: Its metric, negated if more of that is better.
        step: The step of its weights.
        epoch: The epoch of that.
        name: The name of its file, if that is not known from the step.
    """

    loss: float
    step: int
    epoch: int = 0
    name: str = ""


class Course(ABC):
    """The course of a trainer's evaluations. It may have several best models, each chosen by another metric.

    Attributes:
        metrics: Those of the last evaluation.
    """

    def __init__(self) -> None:
        self.metrics = dict[str, float]()

    @abstractmethod
    def list_best(self) -> list[Best | None]:
        """Return each best model, or None where this site has no checkpoint of one."""

    @abstractmethod
    def read_best(self, number: int) -> dict[str, Tensor]:
        """Return the weights of the best model with that `number`, apart from those that no training changes."""

    @abstractmethod
    def write_best(self, number: int, best: Best, weights: Mapping[str, Tensor]) -> None:
        """Save the model with these `weights` in place of its own, and make that the `best`. Collective."""

    @abstractmethod
    def describe_patience(self) -> Any:
        """Return the state of early stopping and of the schedulers that follow a metric, as plain values."""

    @abstractmethod
    def restore_patience(self, description: Any) -> None:
        """Take the result of `describe_patience`."""

    @abstractmethod
    def describe_history(self) -> Any:
        """Return what else the script may read of the training so far, as plain values."""

    @abstractmethod
    def restore_history(self, description: Any) -> None:
        """Take the result of `describe_history`."""

    def export(self, best: Sequence[Best | None]) -> dict[str, Tensor]:
        """Return the whole course, with these of the `best` models."""
        facts = [best, self.metrics, self.describe_patience(), self.describe_history()]
        tensors = {_FACTS: torch.frombuffer(bytearray(json.dumps(facts, default=str).encode()), dtype=torch.uint8)}
        for number in (number for number, each in enumerate(best) if each):
            tensors |= {f"{number}.{name}": x for name, x in self.read_best(number).items()}
        return tensors

    def adopt(self, tensors: Mapping[str, Tensor]) -> None:
        """Take the result of another site's `export`, but keep each better model of this one. Collective."""
        best, self.metrics, patience, history = json.loads(tensors[_FACTS].numpy().tobytes())
        self.restore_patience(patience)
        for number, (local_best, values) in enumerate(zip(self.list_best(), best, strict=False)):
            if values and (local_best is None or Best(*values)[:2] < local_best[:2]):
                prefix = f"{number}."
                weights = {name.removeprefix(prefix): x for name, x in tensors.items() if name.startswith(prefix)}
                self.write_best(number, Best(*values), weights)
        self.restore_history(history)


def keep_numbers(metrics: Mapping[str, object]) -> dict[str, float]:
    """Return those of the `metrics` that are single numbers, as plain values."""
    values = {name: x.item() if isinstance(x, Tensor) and x.numel() == 1 else x for name, x in metrics.items()}
    return {name: int(x) if isinstance(x, Integral) else float(x) for name, x in values.items() if isinstance(x, Real)}


def drop_constants(weights: Mapping[str, Tensor], module: nn.Module) -> dict[str, Tensor]:
    """Return the `weights` of a checkpoint without the frozen parameters that `module` has too, such as a base."""
    frozen = {name: p for name, p in module.named_parameters() if not p.requires_grad and type(p.data) is Tensor}
    return {name: x for name, x in weights.items() if not is_identical(frozen.get(name), x)}


def overlay(own: Mapping[str, Any], weights: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the entries of this site's `own` checkpoint, with the values of those that are among the `weights`."""
    return {name: weights[name].to(x.dtype) if name in weights else x for name, x in own.items()}


def describe_plateaus(schedulers: Iterable[Any]) -> list[Any]:
    """Return the counts and the rates of those of the `schedulers` that follow a metric."""
    return [
        [keep_numbers({name: getattr(x, name, None) for name in _PLATEAU_FIELDS}), _list_rates(x)]
        for x in schedulers
        if hasattr(x, "patience")
    ]


def restore_plateaus(schedulers: Iterable[Any], description: Iterable[Any]) -> None:
    """Take the result of `describe_plateaus`."""
    plateaus = [each for each in schedulers if hasattr(each, "patience")]
    for scheduler, (counts, rates) in zip(plateaus, description, strict=False):
        vars(scheduler).update({name: counts[name] for name in _PLATEAU_FIELDS if name in counts})
        for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=False):
            group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate


def _list_rates(scheduler: Any) -> list[float]:
    return [float(group["lr"]) for group in scheduler.optimizer.param_groups]
