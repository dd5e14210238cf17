"""The few numbers by which sites compare their updates and their common weights, without sending them."""

import zlib
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.compression.codec import uses_numba
from anabranch.kernels import Array
from anabranch.kernels.checksums import summarize_values
from anabranch.sites import Layout, Membership, Position, hash_text
from anabranch.strategies.runtime.roles import TensorRoles
from anabranch.strategies.sync.rate_factor import compute_norm

_CHECKSUMS = 128  # They fit into the first packets of a connection that has been idle.
_MAX_RUN = 1024  # weights per checksum in a sample
_PROJECTIONS = 4
_LARGEST = 1e30
_PIECE = 1 << 22  # Converting more elements at once would need much memory.
_LEAST_FOR_KERNEL = 1 << 20  # elements. Fewer would take long to make up for loading Numba.


class CommonWeights:
    """The global weights among the live `tensors` of a task, which have those `roles` and that `layout`.

    `refresh` makes a span of the flat weights current.
    """

    def __init__(
        self,
        membership: Membership,
        tensors: Mapping[str, Tensor],
        roles: TensorRoles,
        layout: Layout | None,
        refresh: Callable[[slice], None],
    ) -> None:
        self._refresh = refresh
        self._membership = membership
        self._tensors = tensors
        self._roles = roles
        self._layout = layout
        self._expected: tuple[Position | None, list[float]] = (None, [])

    @property
    def fragments(self) -> list[Tensor]:
        """The part of them that this process holds."""
        return self._roles.list_global_weights(self._tensors)

    @property
    def is_noted(self) -> bool:
        """Whether they have been sampled since the last round."""
        return self._expected[0] == self._membership.position

    def sample(self) -> tuple[list[float], float, bool]:
        """Return their checksums and mean square, and whether they have changed since the last sample of this round."""
        position = self._membership.position
        sample, mean_square = sample_weights(self.fragments, position.round, self._layout, self._refresh)
        has_changed = self.is_noted and self._expected[1] != sample
        self._expected = (position, sample)
        return sample, mean_square, has_changed

    def identify(self, fragments: Sequence[Tensor]) -> str:
        """Return 12 hexadecimal digits for any weights, however a site shards them. Collective."""
        sums = self.add_over_shards(*sample_weights(fragments, 0, self._layout)[0])
        # The order of an addition changes only the last digits.
        return self._membership.processes.broadcast_text(hash_text(" ".join(f"{x:z.5e}" for x in sums))[:12])

    def add_over_shards(self, *numbers: float, is_by_position: bool = False) -> list[float]:
        """Return the sums of the `numbers` over the processes that shard the model.

        Those that are taken `is_by_position` in the whole model add up only if the layout is known.
        """
        processes = self._membership.processes
        is_additive = processes.has_shards and (self._layout or not is_by_position)
        return processes.sum(*numbers) if is_additive else list(numbers)


class Sums(NamedTuple):
    """The sum of the squares of an update's elements, and that of the elements themselves."""

    square: float
    total: float


def has_kernel(x: Tensor) -> bool:
    """Return whether `summarize` should use its kernel for the flat tensor `x`, and for slices of it."""
    return len(x) >= _LEAST_FOR_KERNEL and x.dtype in (torch.float32, torch.float64) and uses_numba(x)


def summarize(x: Tensor, *, by_kernel: bool, weight: float = 1.0) -> tuple[int, Sums]:
    """Return a checksum of the flat host tensor `x`, and its sums. The checksum depends on `by_kernel`.

    Afterwards, `x` has been multiplied by `weight`.
    """
    if not by_kernel:
        summary = zlib.crc32(x.view(torch.uint8).numpy().data), compute_sums(x)
        if weight != 1:
            x.mul_(weight)
        return summary
    values = x.numpy()
    checksum, square, total = summarize_values(values, values.view("uint32"), float(weight))
    return checksum, Sums(square, total)


def compute_sums(x: Tensor) -> Sums:
    """Return the sums of the flat tensor `x`, on any device."""
    norm = compute_norm(x)
    return Sums(norm * norm, float(x.sum()))


def sample_weights(
    fragments: Sequence[Tensor],
    turn: int,
    layout: Layout | None = None,
    refresh: Callable[[slice], None] = lambda _: None,
) -> tuple[list[float], float]:
    """Return checksums of a part of the weights in the flat `fragments`, and the mean square of that part.

    Each `turn` selects another part, and successive turns cover all weights. One turn covers a small model. If the
    fragments are a shard with that `layout`, the sums of the results over all shards are those of the whole model.
    `refresh` gets each span of the fragments before that is read.
    """
    layout = layout or Layout([torch.Size([sum(map(len, fragments))])])
    if not (total := len(layout.whole)):
        return [0.0] * _CHECKSUMS, 0.0
    stride = -(-total // _CHECKSUMS)
    run = min(stride, _MAX_RUN)
    starts = (np.arange(_CHECKSUMS, dtype=np.int64) * stride + turn * run % total) % total
    is_whole = len(fragments) == 1 and len(fragments[0]) == total
    if is_whole and run < stride:
        values = _take_runs(fragments[0], starts, run, refresh)
    else:
        refresh(slice(None))
        positions = torch.from_numpy((starts[:, None] + np.arange(run)) % total)
        if is_whole:
            values = fragments[0].cpu().take(positions)
        else:
            values = _take_elements(fragments, layout.find_indices(positions))
    rows = values.cpu().double().numpy()
    with np.errstate(all="ignore"):  # Weights that have diverged are reported elsewhere.
        sums = np.einsum("ij,j", rows, _make_run_factors(run))
        return sums.tolist(), float(np.einsum("ij,ij", rows, rows)) / rows.size


@lru_cache(maxsize=1)
def _make_run_factors(length: int) -> Array:
    """Return unequal factors, which keep changes of opposite signs from canceling out."""
    return np.sin(np.arange(1.0, length + 1) ** 2)


def _take_runs(x: Tensor, starts: Array, length: int, refresh: Callable[[slice], None]) -> Tensor:
    """Return a row of `x` for each of the `starts`, wrapped around its end. It is far faster than an index for each."""
    last = len(x) - length
    for start in starts.tolist():
        refresh(slice(start, start + length))
    rows = x.unfold(0, length, 1).index_select(0, torch.from_numpy(starts.clip(max=last)).to(x.device))
    for number in np.flatnonzero(starts > last).tolist():
        start = int(starts[number])
        refresh(slice(start - last))
        rows[number] = torch.cat([x[start:], x[: start - last]])
    return rows


def _take_elements(fragments: Sequence[Tensor], indices: Tensor) -> Tensor:
    """Return the values at the `indices` of the joined `fragments`, and 0 for a negative index."""
    values = torch.zeros(indices.shape, dtype=torch.float64, device="cpu")
    for x in filter(len, fragments):
        is_inside = (indices >= 0) & (indices < len(x))
        values += x[indices.clamp(0, len(x) - 1).to(x.device)].cpu().where(is_inside, 0)
        indices = indices - len(x)
    return values


def sum_weights(fragments: Sequence[Tensor], layout: Layout | None = None) -> list[float]:
    """Return checksums that cover all weights in the flat `fragments`. `layout` is that of `sample_weights`."""
    layout = layout or Layout([torch.Size([sum(map(len, fragments))])])
    ends = [layout.count(range(len(layout.whole) * number // _CHECKSUMS)) for number in range(_CHECKSUMS + 1)]
    sums = [0.0] * _CHECKSUMS
    for x, offset in zip(fragments, accumulate(map(len, fragments), initial=0), strict=False):
        dtype = torch.promote_types(x.dtype, torch.float32)
        for number, (start, stop) in enumerate(pairwise(ends)):
            if start < offset + len(x) and stop > offset:
                pieces = torch.split(x[max(0, start - offset) : stop - offset], _PIECE)
                sums[number] += sum(float(piece.abs().sum(dtype=dtype)) for piece in pieces)
    return sums


def project_values(x: Tensor, first_row: int) -> Tensor:
    """Return a few weighted sums of `x`, whose rows begin at `first_row` in a larger tensor. Those of its parts add up.

    The weights look random, so the sums of two tensors differ by about the same fraction as the tensors do.
    """
    sums = torch.zeros(_PROJECTIONS, dtype=torch.float64, device="cpu")
    if not x.numel():
        return sums
    x = x.detach().to_dense()
    rows = (torch.view_as_real(x) if x.is_complex() else x).reshape(len(x) if x.dim() else 1, -1)
    by_column = _make_factors(0, rows.shape[1])
    for piece in torch.split(rows, max(1, _PIECE // max(rows.shape[1], _PROJECTIONS))):
        values = piece.cpu().double().nan_to_num(0).clamp(-_LARGEST, _LARGEST)
        sums += ((values @ by_column) * _make_factors(first_row + rows.shape[1], len(piece))).sum(0)
        first_row += len(piece)
    return sums


def _make_factors(start: int, count: int) -> Tensor:
    numbers = torch.arange(start * _PROJECTIONS, (start + count) * _PROJECTIONS, dtype=torch.float64, device="cpu")
    return (numbers + 1).square().sin().view(count, _PROJECTIONS)
