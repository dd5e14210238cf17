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

from anabranch.feed import loaders
from anabranch.feed.loaders import find_length, get_loader_options, iter_samplers, list_seed_names
from anabranch.feed.pass_state import JobGenerators, PassState
from anabranch.seeding import get_script_seed, private_generators, seed_global_generators

_PLAIN_SAMPLERS = (SequentialSampler, RandomSampler, SubsetRandomSampler, WeightedRandomSampler, DistributedSampler)
_SAMPLED_EXAMPLES = 4


class _Stream(IterableDataset[Any]):
    def __init__(self, batches: Any) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        batches: Iterable[Any] = self._batches
        return iter(batches)

    def __len__(self) -> int:
        return find_length(self._batches)

    def set_epoch(self, epoch: int) -> None:
        for owner in (self._batches, getattr(self._batches, "dataset", None)):
            if set_epoch := getattr(owner, "set_epoch", None):
                set_epoch(epoch)


class ExampleSource:
    """The examples of `loader`, which is that of one of a site's `processes`.

    If it has batches that are already collated, each of those counts as one example. So it does if the loader
    `is_opaque`, as any is that has an `__iter__` of its own.

    Attributes:
        loader: That loader.
        dataset: The whole data of the site.
        is_stream: Whether `iter_pass` yields the examples themselves, and not their indices.
        is_collated: Whether the examples are whole batches.
        has_own_batches: Whether `iter_pass` yields the lists of a custom batch sampler, which must not be merged.
        has_own_order: Whether a custom sampler of either kind arranges the examples.
        is_opaque: Whether only running the loader itself gives its batches.
        has_begun: Whether that has happened in this process.
        rewind: Function that gives the loader's generators the state that they had before any example was drawn here.
        is_disturbed: Whether looking at its first batch has changed its order for good.
        microbatch: The examples that a process computes at once.
        drops_last: Whether a pass leaves out an incomplete microbatch.
        length: The number of items that `iter_pass` yields, or 0 if that is not known.
        seed: The seed from which the order follows if the site is alone.
    """

    def __init__(self, loader: Any, processes: int = 1, *, is_opaque: bool = False) -> None:
        inner = loaders.unwrap_loader(loader)
        has_own_iter = inner is loader and getattr(type(loader), "__iter__", None) is not DataLoader.__iter__
        self.loader = loader
        self.is_opaque = is_opaque or (has_own_iter and not isinstance(loader, Sequence | Tensor))
        self.has_begun = False
        is_opaque |= has_own_iter
        if is_opaque:
            batches: Any = _Stream(loader) if self.is_opaque else loader
            inner = DataLoader(batches, batch_size=None, collate_fn=lambda batch: batch)
        self._inner = inner
        self.options = get_loader_options(inner)
        self.dataset = inner.dataset.dataset if loaders.is_shard(inner.dataset) else inner.dataset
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
        self.rewind = self.make_pass_state().keep_own()
        self.is_disturbed = False
        self.microbatch = 1 if self.is_collated else getattr(sampler, "batch_size", None) or self._measure_batch()
        if loaders.divides_batches(loader):
            self.microbatch //= processes

    @property
    def needs_generator(self) -> bool:
        """Whether a sampler shuffles with a generator and no integer seed, so that a job gives it another."""
        return any(list_seed_names(sampler) == ["generator"] for sampler in self._samplers)

    @property
    def is_seeded(self) -> bool:
        """Whether the order follows from the number of the pass alone, as that of transformers' Trainer does."""
        is_plain = not (self.is_stream or self.has_own_order)
        return is_plain and not self.needs_generator and isinstance(self._sampler, _PLAIN_SAMPLERS)

    @property
    def is_fixed(self) -> bool:
        """Whether all passes have the same order."""
        return not self.is_stream and type(self._sampler) is SequentialSampler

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
        self.seed_samplers(seed, turn)
        yield from self._iter_stream() if self.is_stream else self._iter_sampler(self._sampler)

    def seed_samplers(self, seed: int, turn: int) -> None:
        """Let the next pass be that with the number `turn`, in the order of a site with that `seed`."""
        self.close()
        # The random samplers of torch, DDP and Accelerate then give the same order.
        for sampler, name, _ in self._seeds:
            if name == "generator":
                sampler.generator = torch.Generator().manual_seed(seed + turn)
        self.shift_seeds(seed)
        self.set_epoch(turn)

    def shift_seeds(self, seed: int) -> None:
        """Give the samplers that have an integer seed that of a site with that `seed`."""
        for sampler, name, original in self._seeds:
            if name != "generator":
                setattr(sampler, name, abs(original - self.seed + seed))

    def set_epoch(self, turn: int) -> None:
        """Tell the samplers and the dataset the number of the next pass, as a trainer does."""
        for owner in (*self._samplers, self.dataset):
            if hasattr(owner, "set_epoch"):
                owner.set_epoch(turn)

    def follow_epoch(self) -> None:
        """Give the copies of the samplers the epoch that the script has set in their originals."""
        original = self._inner.sampler if self.is_collated else self._inner.batch_sampler
        for divided, whole in zip(_list_distributed(original), _list_distributed(self._sampler), strict=False):
            whole.epoch = divided.epoch

    def make_pass_state(self, job: JobGenerators | None = None) -> PassState:
        """Return the random state on which the order of `iter_own_pass` depends, with the generators of any `job`."""
        if self.is_stream:
            return PassState([self.loader if self.is_opaque else self._inner], is_plain=False, job=job)
        # The dataset may draw for each example, and each site loads other ones.
        is_plain = type(self._sampler) in _PLAIN_SAMPLERS
        return PassState([self._inner.generator, self._sampler], is_plain=is_plain, avoided=self.dataset, job=job)

    def iter_own_pass(self, *, is_first: bool) -> Iterator[Any]:
        """Like `iter_pass`, with the draws and the order of `iter(loader)`, in the `is_first` pass or a later one."""
        self.has_begun = True
        if self.is_stream:
            yield from self.loader if self.is_opaque else self._iter_stream(self._inner.generator)
            return
        items = iter(self._sampler) if self.has_own_batches else self._sampler
        if is_first or not self.options["persistent_workers"]:  # A loader draws the seed of its workers, or of none.
            torch.empty((), dtype=torch.int64, device="cpu").random_(generator=self._inner.generator)
        yield from self._iter_sampler(self._sampler if self.options["num_workers"] else items)

    def start_workers(self) -> None:
        """Start an opaque loader's lasting workers, for which the first site has drawn a seed only in pass 0."""
        inner = [x for x in loaders.list_parts(self.loader) if isinstance(x, DataLoader)]
        if self.is_opaque and not self.has_begun and any(x.persistent_workers for x in inner):
            with private_generators(0):
                next(iter(self.loader), None)

    def _iter_stream(self, generator: torch.Generator | None = None) -> Iterator[Any]:
        options: dict[str, Any] = self.options | {"collate_fn": list, "pin_memory": False, "persistent_workers": False}
        return chain.from_iterable(DataLoader(self.dataset, self.microbatch, generator=generator, **options))

    def _iter_sampler(self, sampler: Iterable[Any]) -> Iterable[Any]:
        return map(list, sampler) if self.has_own_batches else sampler

    def get_sample(self, items: list[Any]) -> Any:
        """Return the part of these `items` of a pass by which two sites can tell whether they have the same."""
        return items[:_SAMPLED_EXAMPLES] if self.is_stream else [b"", ascii(items).encode()]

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
        has_workers = self.options["num_workers"] > 0
        options: dict[str, Any] = self.options | {"generator": generator, "persistent_workers": has_workers}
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
        workers = min(1, self.options["num_workers"])
        options: dict[str, Any] = self.options | {"num_workers": workers, "persistent_workers": False}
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


def _list_distributed(sampler: Any) -> list[Any]:
    return [x for x in (sampler, *iter_samplers(sampler)) if isinstance(x, DistributedSampler)]


def _undivide(sampler: Any) -> Any:
    """Return `sampler` as it would be in a single process."""
    if loaders.is_shard(sampler):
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
