"""Checkpoints of release 0.1.0, which did not train the parameters of a loss."""

from collections.abc import Mapping

from torch import Tensor


def add_loss_parameters(saved: Mapping[str, Tensor], model: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
    """Return the `saved` tensors for a `model` that is bundled with its loss, or None unless they lack just that."""
    of_loss = {name: x for name, x in model.items() if name.startswith("loss.")}
    completed = {f"module.{name}": x for name, x in saved.items()} | of_loss
    return completed if of_loss and completed.keys() == model.keys() else None
