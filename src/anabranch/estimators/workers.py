"""The workers that train an estimator: simulated ones, or the processes of a group."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator, Feature
from anabranch.comm.multiplexed import carried_by
from anabranch.comm.processes import PROCESSES, joined
from anabranch.comm.tensors import gather_all, share_tensors
from anabranch.data import Examples
from anabranch.data.examples import Rows
from anabranch.data.sketch import ROWS, Sketch, sketch
from anabranch.errors import DataError, UsageError
from anabranch.estimators.inputs import rows_of
from anabranch.estimators.parameters import RandomState, get_parameter, seed_of, whole
from anabranch.strategies import Shard, Strategy
from anabranch.strategies.declaration import capabilities_of
from anabranch.training.config.schema import Config, ParallelOptions, World
from anabranch.training.device import using_device
from anabranch.training.partitions import check_partitioned, check_uncarried, partition_sizes
from anabranch.training.world import check_started, joins_nobody, own_cores, with_world
from anabranch.utils.cores import useful_threads
from anabranch.utils.launch_info import group_ranks, in_pool, on_its_own, started_ranks, torch_ranks
from anabranch.utils.notices import notice

R = TypeVar("R")


@dataclass(frozen=True)
class Workers:
    """Those of one fit.

    Attributes:
        count: how many.
        shuffle: whether every epoch has an order of its own; else it is that of the data.
        cores: for this process.
        comm: of the processes that carry them, if there are such.
        sizes: examples of each, where each has brought its own.
    """

    count: int
    shuffle: bool
    cores: int
    comm: Communicator | None = None
    sizes: tuple[int, ...] = ()

    @classmethod
    def alone(cls) -> "Workers":
        """This process by itself."""
        return cls(1, shuffle=False, cores=own_cores(None))

    @property
    def local_ranks(self) -> range:
        """The ranks of the workers in this process."""
        return carried_by(self.comm.rank, self.comm.size, self.count) if self.comm else range(self.count)

    @property
    def first(self) -> int:
        """The first worker of this process."""
        return self.local_ranks.start

    @property
    def carried(self) -> bool:
        """Whether they are more than their processes."""
        return self.comm is not None and self.count > self.comm.size

    def examples(self, here: int) -> int:
        """How many all train on, where this process has so many."""
        return sum(self.sizes) or here

    def everyones(self, value: R) -> list[R]:
        """Each process's `value`, as JSON carries it. Collective."""
        return gather_all(self.comm, value) if self.comm else [value]

    def share(self, tensors: Iterable[Tensor]) -> None:
        """Give all processes the first one's. Collective."""
        if self.comm:
            share_tensors(self.comm, tensors)

    def seed(self, random_state: RandomState) -> RandomState:
        """`random_state`; or a seed that the first process draws from its own, where there are several. Collective."""
        return self.everyones(seed_of(random_state))[0] if self.comm else random_state

    def on(self, x: Any, labels: Tensor | None, *, partitioned: bool) -> "Workers":
        """These workers, about to train on x [n, features]. Collective."""
        if self.comm is None:
            return self
        if len(set(self.everyones(f"{x.shape[1]} {x.dtype}"))) > 1:
            raise DataError("X differs between the ranks in its features or its dtype: make them alike.")
        if partitioned:
            check_uncarried(self.count, self.comm)
            return replace(self, sizes=partition_sizes(self.comm, x.shape[0]))
        some = rows_of(x, labels).take(
            torch.linspace(0, x.shape[0] - 1, ROWS, dtype=torch.float64).long(), torch.float64
        )
        own = replace(sketch(rows := Examples(some.x, some.y), rows, 0), examples=x.shape[0])
        if difference := Sketch.from_json(self.everyones(own.as_json())[0]).difference(own):
            raise DataError(
                f"X and y are not rank 0's ({difference}): give all ranks the same, or say partitioned=True."
            )
        return self

    def check(self, strategy: Strategy) -> Strategy:
        """`strategy`, if these workers can follow it."""
        if self.sizes:
            check_partitioned(strategy)
        if (
            self.comm
            and capabilities_of(strategy).asynchronous
            and (self.carried or Feature.WINDOW not in self.comm.provides)
        ):
            raise UsageError("here this strategy needs a rank that serves: use anabranch.fit, or strategy='averaging'.")
        return strategy

    def shard(self, rows: Rows, comm: Communicator, batch: int, seed: int, dtype: torch.dtype) -> Shard:
        """A worker's part of `rows`."""
        if self.sizes:
            return replace(Shard.own(rows, comm, self.sizes, batch, seed, dtype), ordered=not self.shuffle)
        shard = Shard.of(rows, comm, batch, seed, dtype)
        return shard if self.shuffle else replace(shard, members=shard.members.sort().values, ordered=True)

    def threads(self, model: nn.Module, batch: int) -> int:
        """As `anabranch.fit` chooses them, but no more than the program has given torch."""
        parameters = sum(p.numel() for p in model.parameters())
        return min(useful_threads(parameters, batch, self.cores), torch.get_num_threads())


@contextmanager
def workers_of(estimator: Any) -> Iterator[Workers]:
    """Those that its parameters ask for. Collective where they are processes, all of which fail if one does.

    Without a `world` it joins nobody: ranks often fit an estimator each, or one fits it while the others wait.
    """
    count, shuffle = whole(estimator, "workers", 1), bool(estimator.shuffle)
    backend = get_parameter(estimator, "world")
    world: World = backend or ("auto" if estimator.partitioned else "simulated")
    check_started(world, count)
    around = group_ranks() or torch_ranks() or started_ranks()
    if around > 1 and not (backend or estimator.partitioned or in_pool()):
        notice(
            f"this process is one of {around}, and trains its {type(estimator).__name__} alone: say world='auto' to "
            "train one together, or world='simulated' if that is meant."
        )
    with using_device(estimator.device), on_its_own(joins_nobody(world)):
        decided = with_world(Config(parallel=ParallelOptions(world=world, workers=count))).parallel
        with joined(decided.world) if decided.world in PROCESSES else nullcontext() as comm:
            workers = Workers(decided.workers, shuffle, own_cores(comm), comm)
            if comm:
                _check_same(estimator, workers)
            yield workers


def _check_same(estimator: Any, workers: Workers) -> None:
    mine = {name: re.sub(r" at 0x\w+", "", repr(value)) for name, value in estimator.get_params().items()}
    first = workers.everyones(mine)[0]
    for name in sorted(mine.keys() - {"verbose", "device"}):
        if mine[name] != first.get(name):
            raise UsageError(f"{name} is {mine[name]}, but {first.get(name)} on rank 0: give all ranks the same.")
