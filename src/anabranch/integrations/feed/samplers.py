"""The parts of users' loaders and samplers, by the conventions of torch and Accelerate."""

from collections.abc import Iterator, Mapping, Sequence, Sized
from typing import Any

import torch

_LOADER_OPTIONS = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    *("prefetch_factor", "persistent_workers"),
)
END_OF_DATA = object()
"""The mark that `BatchOrder.iter_batches` yields after each pass over the data."""


def iter_samplers(owner: object) -> Iterator[Any]:
    """Yield the samplers inside `owner`, at any depth."""
    samplers = [getattr(owner, name, None) for name in ("sampler", "batch_sampler")]
    for name, value in getattr(owner, "__dict__", {}).items():
        if name.endswith("samplers") and isinstance(value, Sequence | Mapping):
            samplers += value.values() if isinstance(value, Mapping) else value
    for sampler in samplers:
        if sampler is not None and sampler is not owner:
            yield sampler
            yield from iter_samplers(sampler)


def list_seed_names(sampler: object) -> list[str]:
    """Return the attributes that decide the order of `sampler`."""
    if not getattr(sampler, "shuffle", True):
        return []
    names = [name for name in ("initial_seed", "seed") if isinstance(getattr(sampler, name, None), int)][:1]
    source = getattr(sampler, "generator", "")
    # TRL's samplers have a seed, but read it only once.
    if isinstance(source, torch.Generator) or (source is None and not names):
        names.append("generator")
    return names


def find_length(loader: object) -> int:
    """Return the length of `loader`, or 0 if it has none."""
    try:
        return len(loader) if isinstance(loader, Sized) else 0
    except (TypeError, NotImplementedError):  # a stream, or a DataLoader of one
        return 0


def get_loader_options(loader: object) -> dict[str, Any]:
    """Return the arguments of a `DataLoader` that loads and collates its examples as `loader` does."""
    return {name: getattr(loader, name) for name in _LOADER_OPTIONS}


def count_rows(batch: object) -> int:
    """Return the length of the first axis if all tensors of `batch` agree on it, and otherwise 0."""
    parts = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, list | tuple) else [batch]
    lengths = {len(x) for x in parts if isinstance(x, torch.Tensor) and x.dim()}
    return lengths.pop() if len(lengths) == 1 else 0
