"""Entries without any examples, which let a step of transformers' `Trainer` have fewer microbatches than it counts.

Before transformers 5.27.1, only that count ends a step.
"""

from typing import Any

import torch

from anabranch.integrations import compat
from anabranch.integrations.frameworks.attachment import Attachment

_PADDING = object()


def pad_step(entries: list[Any], count: int) -> list[Any]:
    """Return the `entries` of a step, after as much padding as makes them `count`."""
    return [_PADDING] * (count - len(entries)) + entries


def ignore_padding(attachment: Attachment, trainer: Any) -> None:
    """Keep the padding from the methods of `trainer`, for as long as `attachment` lasts."""

    def train(training_step: Any, model: Any, entry: Any, *args: Any, **kwargs: Any) -> Any:
        if entry is not _PADDING:
            return training_step(model, entry, *args, **kwargs)
        trainer.current_gradient_accumulation_steps -= 1  # The trainer divides its losses by this.
        return torch.zeros((), device=trainer.args.device)

    attachment.intercept(trainer, "training_step", train)
    for name in ("floating_point_ops", compat.COUNT_INPUT_TOKENS):
        attachment.intercept(trainer, name, lambda count, entry: 0 if entry is _PADDING else count(entry))
