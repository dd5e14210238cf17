"""The comparison of a user's loss on a minibatch with that on its parts, for a run that splits its batches."""

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn

from anabranch.data import Examples
from anabranch.data.tensors import batch_to_device
from anabranch.errors import flag
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss
from anabranch.objectives.comparison import COMPARED_SIZES, compare_parts
from anabranch.objectives.label_counts import LabelCounter
from anabranch.objectives.model_loss import call_module, zero_if_unlabeled
from anabranch.objectives.wrapped import weigh_minibatches
from anabranch.seeding import generator
from anabranch.types import Batch
from anabranch.utils.shares import Parts
from anabranch.utils.torch_compat import is_batch_norm

_LEAST_WITH_BATCH_NORM = 4  # It needs two examples, and a batch of an epoch may have only half the full size.


class PartFinding(NamedTuple):
    """The way in which a minibatch's `parts` add up, and the `warning` that is due if one is cut all the same.

    `difference` describes a measured one between a minibatch and its parts.
    """

    parts: Parts = Parts.UNKNOWN
    warning: str = ""
    difference: str = ""


def count_least_examples(module: nn.Module) -> int:
    """Return the smallest share of a batch that `module` can train on."""
    return _LEAST_WITH_BATCH_NORM if any(map(is_batch_norm, module.modules())) else 1


def compare_minibatches(
    module: nn.Module, loss: Loss, train: Examples, counter: LabelCounter | None, size: int
) -> PartFinding:
    """Compare a few minibatches of that `size` from `train` with their parts, as `counter` weights those."""
    size = min(size, len(train))
    if size < 2:
        return PartFinding()
    parameter = next(module.parameters())

    def take(rows: Tensor) -> Batch:
        return batch_to_device(train.take(rows, parameter.dtype), parameter.device)

    def differentiate(batch: Batch) -> None:
        value = loss(call_module(module, batch, loss), batch.y)  # type: ignore[arg-type]
        torch.autograd.backward(zero_if_unlabeled(value, batch.y))

    def run_parts(rows: Tensor) -> Iterator[float]:
        middle = max(1, len(rows) * 3 // 8)
        parts = [take(rows[:middle]), take(rows[middle:])]
        for part, weight in zip(parts, weigh_minibatches(parts, counter, is_by_size=True) or (), strict=True):
            differentiate(part)
            yield weight

    function = getattr(loss, "function", None) or loss
    trained = nn.ModuleList([module, function]) if isinstance(function, nn.Module) else module
    try:
        with leaving_no_trace(trained):
            comparison = compare_parts(module, _choose_rows(train, size), lambda x: differentiate(take(x)), [run_parts])
    except Exception as error:  # A user's code may raise anything.
        return PartFinding(
            Parts.DIFFERENT, f"A minibatch could not be compared with its parts ({type(error).__name__})."
        )
    if comparison.way is not None:
        return PartFinding(Parts.EVEN)
    return PartFinding(
        Parts.DIFFERENT,
        f"{comparison.describe()} Use a loss that is a mean over its examples, or {flag('accumulate')} at least one "
        "minibatch for each site, so that they take whole ones.",
        comparison.describe(),
    )


def _choose_rows(train: Examples, size: int) -> list[Tensor]:
    """Return the examples of a few minibatches. They are random, since the data may be sorted, except in a stream."""
    count = min(len(COMPARED_SIZES), len(train) // size)
    if getattr(train, "is_stream", False):
        rows = torch.arange(count * size, device="cpu").view(count, size)
    else:
        rows = torch.randint(len(train), (count, size), generator=generator(0), device="cpu")
    return [each[:limit] for each, limit in zip(rows, COMPARED_SIZES[-1:] if count == 1 else COMPARED_SIZES)]  # noqa: B905
