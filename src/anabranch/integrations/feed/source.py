"""The examples behind a user's loader, before it divides them among processes and collates them."""

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from anabranch.integrations.feed import accelerate
from anabranch.integrations.feed.samplers import find_length, get_loader_options, iter_samplers, list_seed_names
from anabranch.seeding import get_script_seed, private_generators, seed_global_generators

_PLAIN_SAMPLERS = (SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler, DistributedSampler)


class _Stream(IterableDataset[Any]):
    def __init__(self, batches: Any) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return iter(self._batches)

    def __len__(self) -> int:
        return find_length(self._batches)

    def set_epoch(self, epoch: int) -> None:
        for owner in (self._batches, getattr(self._batches, "dataset", None)):
            if set_epoch := getattr(owner, "set_epoch", None):
                set_epoch(epoch)


class ExampleSource:
    """The examples of `loader`, which is that of one of a site's `processes`.

    If it has batches that are already collated, each of those counts as one example.

    Attributes:
        dataset: The whole data of the site.
        is_stream: Whether `iter_pass` yields the examples themselves, and not their indices.
        is_collated: Whether the examples are whole batches.
        has_own_batches: Whether `iter_pass` yields the lists of a custom batch sampler, which must not be merged.
        has_own_order: Whether a custom sampler of either kind arranges the examples.
        microbatch: The examples that a process computes at once.
        drops_last: Whether a pass leaves out an incomplete microbatch.
        length: The number of items that `iter_pass` yields, or 0 if that is not known.
        seed: The seed from which the order follows if the site is alone.
    """

    def __init__(self, loader: Any, processes: int = 1) -> None:
        inner = accelerate.unwrap_loader(loader)
        is_opaque = inner is loader and getattr(type(loader), "__iter__", None) is not DataLoader.__iter__
        if is_opaque:
            batches: Any = loader if isinstance(loader, Sequence | Tensor) else _Stream(loader)
            inner = DataLoader(batches, batch_size=None, collate_fn=lambda batch: batch)
        self.options = get_loader_options(inner)
        self.dataset = inner.dataset.dataset if accelerate.is_shard(inner.dataset) else inner.dataset
        self.is_stream = isinstance(self.dataset, IterableDataset)
        self.is_collated = inner.batch_sampler is None
        sampler = _undivide(inner.sampler if self.is_collated else inner.batch_sampler)
        is_regular = type(sampler) is BatchSampler and not self.is_collated
        self.has_own_batches = not (is_regular or self.is_collated)
        self.drops_last = is_regular and sampler.drop_last
        self._sampler = sampler.sampler if is_regular else sampler
        is_plain = self.is_stream or self.is_collated or isinstance(self._sampler, _PLAIN_SAMPLERS)
        self.has_own_order = not is_plain
        self._samplers = [self._sampler, *iter_samplers(loader if is_opaque else self._sampler)]
        self._seeds = [(x, name, getattr(x, name)) for x in self._samplers for name in list_seed_names(x)]
        self._epochs = [(x, "epoch", x.epoch) for x in self._samplers if "epoch" in getattr(x, "__dict__", ())]
        self.length = find_length(self.dataset if self.is_stream else self._sampler)
        self.seed = self._find_seed()
        self.microbatch = 1 if self.is_collated else getattr(sampler, "batch_size", None) or self._measure_batch()
        if accelerate.divides_batches(loader):
            self.microbatch //= processes

    @property
    def needs_generator(self) -> bool:
        """Whether a sampler shuffles with a generator and no integer seed, so that a job gives it another."""
        return any(list_seed_names(sampler) == ["generator"] for sampler in self._samplers)

    def _find_seed(self) -> int:
        seeds = [value for _, _, value in self._seeds if isinstance(value, int)]
        seeds += [value.initial_seed() for _, _, value in self._seeds if isinstance(value, torch.Generator)]
        return seeds[0] if seeds else get_script_seed()

    def _measure_batch(self) -> int:
        with private_generators(0):
            size = len(next(self.iter_pass(0, 0), ()))
        self.close()
        return max(1, size)

    def iter_pass(self, seed: int, turn: int) -> Iterator[Any]:
        """Yield the pass with the number `turn`, in the order of a site with that `seed`."""
        self.close()
        # The random samplers of torch, DDP and Accelerate then give the same order.
        for sampler, name, original in self._seeds:
            if name == "generator":
                sampler.generator = torch.Generator().manual_seed(seed + turn)
            else:
                setattr(sampler, name, abs(original - self.seed + seed))
        for owner in (*self._samplers, self.dataset):
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(turn)
        if self.is_stream:
            options = self.options | {"collate_fn": list, "pin_memory": False, "persistent_workers": False}
            yield from chain.from_iterable(DataLoader(self.dataset, self.microbatch, **options))
        else:
            yield from map(list, self._sampler) if self.has_own_batches else self._sampler

    def collate(self, examples: list[Any]) -> Any:
        """Return the microbatch of these `examples`."""
        return self.options["collate_fn"](examples[0] if self.is_collated else examples)

    def fetch(self, items: list[Any]) -> list[Any]:
        """Return the examples for these `items` of `iter_pass`, under a fixed random augmentation."""
        if self.is_stream:
            return items
        return self._load_aside(_keep, sampler=items, batch_size=None)

    def make_loader(self, indices: Iterable[Any], generator: torch.Generator) -> DataLoader[Any]:
        """Return a loader of the microbatches with these `indices`. Its workers get their seeds from `generator`."""
        # It begins again whenever the site's share changes, which must not cost a start of the workers.
        options = self.options | {"generator": generator, "persistent_workers": self.options["num_workers"] > 0}
        if self.is_collated:
            return DataLoader(self.dataset, batch_size=None, sampler=indices, **options)
        return DataLoader(self.dataset, batch_sampler=indices, **options)

    def summarize(self, indices: list[Any], summarize: Callable[[Any], int], seed: int = 0) -> int:
        """Return what `summarize` makes of the examples with these `indices`, under the augmentation of `seed`."""
        order = {"sampler": indices[:1], "batch_size": None} if self.is_collated else {"batch_sampler": [indices]}
        [result] = self._load_aside(summarize, seed, **order)
        return int(result)

    def _load_aside(self, collate: Callable[[Any], Any], seed: int = 0, **order: Any) -> list[Any]:
        # If the loader has workers, its dataset may open files that this process must not share with them.
        options = self.options | {"num_workers": min(1, self.options["num_workers"]), "persistent_workers": False}
        options |= {"worker_init_fn": partial(_start_seeded_worker, options["worker_init_fn"], seed)}
        options |= {"collate_fn": collate, "generator": torch.Generator(), "pin_memory": False}
        results = iter(DataLoader(self.dataset, **options, **order))
        with private_generators(seed):
            return list(results)

    def close(self) -> None:
        """Give the samplers their own seeds back."""
        for entry in (*self._seeds, *self._epochs):
            setattr(*entry)


def _keep(example: Any) -> Any:
    return example


def _start_seeded_worker(start: Callable[[int], None] | None, seed: int, number: int) -> None:
    if start:
        start(number)
    seed_global_generators(seed)


def _undivide(sampler: Any) -> Any:
    """Return `sampler` as it would be in a single process."""
    if accelerate.is_shard(sampler):
        return _undivide(sampler.batch_sampler)
    if isinstance(sampler, DistributedSampler):
        sampler = copy.copy(sampler)
        sampler.rank = 0
        sampler.num_replicas = 1
        sampler.num_samples = find_length(sampler.dataset)
        sampler.total_size = sampler.num_samples
    elif isinstance(getattr(sampler, "sampler", None), DistributedSampler):
        sampler = copy.copy(sampler)
        sampler.sampler = _undivide(sampler.sampler)
    return sampler
