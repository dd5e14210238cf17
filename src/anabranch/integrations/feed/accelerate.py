"""The conventions of Accelerate's loaders. That package is optional, so they are recognized without importing it."""

import math
import sys
from collections.abc import Iterator
from typing import Any


def unwrap_loader(loader: Any) -> Any:
    """Return the `DataLoader` inside Accelerate's wrapper, or any other `loader` itself."""
    return getattr(loader, "base_dataloader", loader)


def is_shard(owner: object) -> bool:
    """Return whether `owner` is the batch sampler or the stream with which Accelerate divides one among processes."""
    module = sys.modules.get("accelerate.data_loader")  # Other tools have classes with the same names.
    return module is not None and isinstance(owner, module.BatchSamplerShard | module.IterableDatasetShard)


def divides_batches(loader: Any) -> bool:
    """Return whether the batch size of `loader` is that of all processes, by Accelerate's own `split_batches`."""
    sampler = getattr(unwrap_loader(loader), "batch_sampler", None)
    return any(getattr(each, "split_batches", False) for each in (loader, sampler))


def is_prepared(loader: object) -> bool:
    """Return whether `loader` has come from `Accelerator.prepare`."""
    return hasattr(loader, "gradient_state")


def get_accumulation(loader: Any) -> int:
    """Return the number by which `Accelerator.backward` divides each loss, or 0 unless `loader` is prepared."""
    return loader.gradient_state.num_steps if is_prepared(loader) else 0


def count_drawn_batches(loader: Any, length: int, steps: int) -> int | None:
    """Return the batches of that many `steps` over passes of `length`, or None unless Accelerate accumulates them."""
    if not (length and is_prepared(loader) and loader.gradient_state.num_steps > 1):
        return None
    pace: int = loader.gradient_state.num_steps
    if not loader.gradient_state.sync_with_dataloader:
        return steps * pace
    passes, rest = divmod(steps, math.ceil(length / pace))
    return passes * length + rest * pace


def yield_as_loader(loader: Any, batch: Any, *, ends_pass: bool) -> Iterator[Any]:
    """Yield `batch` as the prepared `loader` would: on its device, and so that `accumulate` sees the end of a pass."""
    from accelerate.utils import send_to_device

    device = getattr(loader, "state", loader).device
    loader.begin()
    loader.end_of_dataloader = ends_pass
    loader.remainder = -1  # `gather_for_metrics` has no padding to drop.
    try:
        yield batch if device is None else send_to_device(batch, device)
    finally:
        loader.end()
