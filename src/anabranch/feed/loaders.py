"""The parts of users' loaders and samplers, by the conventions of torch and Accelerate.

Accelerate is optional, so its objects are recognized without importing it.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from types import FunctionType, MethodType, ModuleType
from typing import Any

import torch

_LOADER_OPTIONS = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn", "multiprocessing_context"),
    *("prefetch_factor", "persistent_workers"),
)
_MAX_ITEMS = 16  # A longer list holds examples.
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


def list_parts(loader: object, depth: int = 4, avoided: object = None) -> list[Any]:
    """Return `loader` and the objects in its attributes, such as inner loaders and samplers, the outermost first."""
    parts = {id(loader): loader}
    level = [loader]
    for _ in range(depth):
        level = [x for owner in level for x in _list_attributes(owner) if id(x) not in parts and x is not avoided]
        parts |= {id(x): x for x in level}
    return list(parts.values())


def _list_attributes(owner: object) -> list[Any]:
    if isinstance(owner, type | ModuleType | FunctionType | torch.nn.Module | torch.Tensor):
        return []
    if isinstance(owner, MethodType):
        return [owner.__self__]
    if type(owner) in (list, tuple, dict) and isinstance(owner, list | tuple | dict):
        values = owner.values() if isinstance(owner, dict) else owner
        return list(values) if len(owner) <= _MAX_ITEMS else []
    # A loader's iterator exists only at a site that has begun to read.
    return [x for x in getattr(owner, "__dict__", {}).values() if not isinstance(x, Iterator)]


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


# Accelerate.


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


def find_whole_accumulation(loader: object, length: int) -> int:
    """Return the batches in each of Accelerate's steps on a `loader` of that `length`, or 1 if they cross passes."""
    module = sys.modules.get("accelerate.state")
    if module is None:
        return 1
    state = module.GradientState()
    steps: int = state.num_steps
    ends_step = state.sync_with_dataloader and any(map(_is_accelerated, list_parts(loader)))
    return steps if ends_step or (length and length % steps == 0) else 1


def _is_accelerated(part: object) -> bool:
    return "gradient_state" in getattr(part, "__dict__", ())


@contextmanager
def handing_to_accelerate(loader: Any, batch: Any, *, ends_pass: bool, ends_step: bool = False) -> Iterator[Any]:
    """Yield `batch` as a prepared `loader` would: on its device, and so that `accumulate` sees whether it `ends_pass`.

    A batch that `ends_step` poses as the last of a pass, since nothing else makes Accelerate step before its count.
    """
    from accelerate.data_loader import DataLoaderStateMixin
    from accelerate.state import GradientState
    from accelerate.utils import send_to_device

    device = getattr(loader, "state", loader).device if is_prepared(loader) else None
    active = DataLoaderStateMixin()
    active.gradient_state = GradientState()
    active.begin()
    active.end_of_dataloader = ends_pass or ends_step
    active.remainder = -1  # `gather_for_metrics` has no padding to drop.
    syncs = active.gradient_state.sync_with_dataloader
    active.gradient_state.plugin_kwargs["sync_with_dataloader"] = syncs or ends_step
    try:
        yield batch if device is None else send_to_device(batch, device)
    finally:
        active.gradient_state.plugin_kwargs["sync_with_dataloader"] = syncs
        active.end()
