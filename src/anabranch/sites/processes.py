"""The processes of one site, and the collectives by which they reach the same decisions."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from anabranch.comm.base import Op
from anabranch.sites.log.job import make_site_id


@dataclass(frozen=True)
class SiteProcesses:
    """The processes that train one copy of the model together. All must call the same collectives in the same order.

    Attributes:
        rank: The number of this process.
        size: The number of processes.
        allreduce: Function that reduces a CPU tensor over them.
        is_sharded: Whether several processes would each hold a part of the model, and not a copy.
    """

    rank: int = 0
    size: int = 1
    allreduce: Callable[[Tensor, Op], None] = lambda *_: None
    is_sharded: bool = False

    @property
    def has_shards(self) -> bool:
        """Whether there are several processes, each with a part of the model."""
        return self.size > 1 and self.is_sharded

    @property
    def has_copies(self) -> bool:
        """Whether there are several processes, each with the whole model."""
        return self.size > 1 and not self.is_sharded

    def make_site_id(self, name: str, token: str, *, is_central: bool = False) -> str:
        """Return the ID of a site of these processes."""
        return make_site_id(name, token, self.size, is_sharded=self.is_sharded, is_central=is_central)

    def max(self, *numbers: int) -> list[int]:
        """Return the maximum of each of the `numbers` over the processes."""
        values = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        self.allreduce(values, "max")
        return values.tolist()

    def any(self, flag: bool) -> bool:
        """Return whether `flag` is true on any of the processes."""
        return self.max(flag) == [1]

    def sum(self, *numbers: float) -> list[float]:
        """Return the sum of each of the `numbers` over the processes."""
        values = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        self.allreduce(values, "sum")
        return values.tolist()

    def broadcast(self, *numbers: int) -> list[int]:
        """Return the `numbers` of the first process."""
        values = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        if self.rank != 0:
            values.zero_()
        self.allreduce(values, "sum")
        return values.tolist()

    def broadcast_text(self, text: str) -> str:
        """Return the `text` of the first process."""
        [length] = self.broadcast(len(text))
        if not length:
            return ""
        codes = map(ord, text[:length].ljust(length))
        return "".join(map(chr, self.broadcast(*codes)))

    def join_copies(self, x: Tensor) -> None:
        """Complete the flat CPU tensor `x`, if each process holds the model, and has filled in its cells.

        The rest of `x` must be zero.
        """
        if self.has_copies and x.numel():
            self.allreduce(x.view(torch.uint8), "sum")  # A sum of numbers would lose the sign of a zero.
