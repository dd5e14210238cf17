"""The workers that train an estimator."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TypeVar

import torch
from torch import nn

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.objectives.numerics import Numerics
from anabranch.records.progress import Silence
from anabranch.strategies import Shard
from anabranch.strategies.shard import Rows
from anabranch.system.launch import cores, useful_threads
from anabranch.training.drive import on_ranks

R = TypeVar("R")


@dataclass(frozen=True)
class Workers:
    """Those of one fit.

    Attributes:
        count: how many.
        shuffle: whether every epoch has an order of its own; else it is that of the data.
    """

    count: int
    shuffle: bool

    def shard(self, rows: Rows, comm: Communicator, batch: int, seed: int, dtype: torch.dtype) -> Shard:
        """A worker's part of `rows`."""
        shard = Shard.of(rows, comm, batch, seed, dtype)
        return shard if self.shuffle else replace(shard, members=shard.members.sort().values, ordered=True)

    def threads(self, model: nn.Module, batch: int) -> int:
        """As `anabranch.fit` chooses them, but no more than the program has given torch."""
        parameters = sum(p.numel() for p in model.parameters())
        return min(useful_threads(parameters, batch, cores()), torch.get_num_threads())

    def run(self, program: Callable[[Communicator], R], numerics: Numerics, threads: int) -> list[R]:
        """What `program` returns on each worker of this process."""
        with numerics.in_force():
            return on_ranks(program, SimulatedWorld(self.count), threads, Silence())
