"""Groups of Potts units of any sizes, side by side in one row, and as a table in which each has a row of its own."""

from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor
from torch.nn import functional as F


class PottsGroups:
    """Groups of these `sizes`. One of a single unit has a second state, in which that is off.

    Attributes:
        alone: [units] bool, whether a unit is such.
    """

    def __init__(self, sizes: tuple[int, ...], device: torch.device) -> None:
        off, never, width = sum(sizes), sum(sizes) + 1, max(2, *sizes)
        rows = [[*range(end - n, end), *[off] * (n == 1)] for n, end in zip(sizes, accumulate(sizes), strict=True)]
        table = torch.tensor([row + [never] * (width - len(row)) for row in rows])
        self._table, self._units = table.to(device), (table.flatten() < off).nonzero()[:, 0].to(device)
        self.alone = torch.tensor([n == 1 for n in sizes for _ in range(n)]).to(device)

    def padded(self, field: Tensor) -> Tensor:
        """[batch, units] to [batch, groups, states], with -∞ for states that a group has not."""
        return F.pad(F.pad(field, (0, 1)), (0, 1), value=-torch.inf)[:, self._table]

    def flat(self, table: Tensor) -> Tensor:
        """The reverse."""
        return table.flatten(1)[:, self._units]

    def drawn(self, field: Tensor, generator: torch.Generator) -> Tensor:
        """One state of each group, [batch, units]."""
        below = self.padded(field).softmax(2).cumsum(2)
        total = below[:, :, -1:]
        chosen = (below < torch.empty_like(total).uniform_(generator=generator) * total).sum(2, keepdim=True)
        return self.flat(torch.zeros_like(below).scatter_(2, chosen, 1))


potts_groups = lru_cache(8)(PottsGroups)
