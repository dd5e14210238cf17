"""The batch-norm statistics of all sites together. They travel beside the rounds, so no evaluation waits for them."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from anabranch.comm.base import SizedTag
from anabranch.objectives.sharing import find_statistics
from anabranch.sites import Attachment, SiteProcesses
from anabranch.utils.torch_compat import is_dtensor

_TAG = SizedTag(113)
_NAME = "statistics"


def list_statistics(module: nn.Module) -> list[Tensor]:
    """Return the running means of `module`, and then their variances."""
    buffers = {name: x.detach() for name, x in module.named_buffers() if not is_dtensor(x)}
    pairs = [(buffers[mean], buffers[other]) for mean, other in find_statistics(buffers) if other in buffers]
    return [pair[index] for index in range(2) for pair in pairs if pair[0].shape == pair[1].shape]


def pool_statistics(rows: Tensor, weights: Tensor) -> Tensor | None:
    """Return the means and variances [2, n] of a mixture, from those of its parts [parts, 2, n], if any is usable."""
    is_usable = (weights > 0) & rows.flatten(1).isfinite().all(1)
    if not is_usable.any():
        return None
    rows = rows[is_usable].double()
    shares = weights[is_usable].double()[:, None] / weights[is_usable].double().sum()
    shifts = rows - rows[0]  # Statistics that are frozen, and so equal, keep their bits.
    mean = (shares * shifts[:, 0]).sum(0)
    variance = (shares * (shifts[:, 1] + (shifts[:, 0] - mean).square())).sum(0)
    return rows[0] + torch.stack([mean, variance])


class SiteStatistics:
    """The pooled statistics for `module`. Its own buffers still follow the site's own data."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._is_needed = bool(list_statistics(module))
        self._pooled: Tensor | None = None

    def attach(self, processes: SiteProcesses, weight: float | None = None) -> dict[str, Attachment]:
        """Return the attachment with the statistics of the `processes`, if the module has any. Collective over those.

        They count with `weight`, or by default as the site's update does.
        """
        if not self._is_needed:
            return {}
        statistics = torch.cat([x.flatten() for x in list_statistics(self._module)]).cpu()
        statistics = statistics.to(torch.promote_types(statistics.dtype, torch.float32))
        if processes.size > 1:  # They read the same kind of data.
            processes.allreduce(total := statistics.double(), "sum")
            statistics.copy_(total / processes.size)

        def make_message(update_weight: float) -> Tensor:
            return torch.cat([statistics.new_tensor([update_weight if weight is None else weight]), statistics])

        return {_NAME: Attachment(_TAG, make_message, is_forwarded=False)}

    def read(self, attached: Mapping[str, Tensor]) -> None:
        """Keep any statistics that were `attached` to a committed round."""
        if (rows := attached.get(_NAME)) is not None:
            is_shared = len(rows) > 1
            self._pooled = pool_statistics(rows[:, 1:].reshape(len(rows), 2, -1), rows[:, 0]) if is_shared else None

    def forget(self) -> None:
        """Drop the statistics, because the weights have been replaced."""
        self._pooled = None

    def load(self) -> None:
        """Give the module the statistics of the last round, if that had several sites."""
        if self._pooled is not None:
            buffers = list_statistics(self._module)
            values = self._pooled.flatten().split_with_sizes([x.numel() for x in buffers])
            for buffer, x in zip(buffers, values, strict=True):
                buffer.copy_(x.view(buffer.shape).to(buffer.dtype))

    @contextmanager
    def loaded(self) -> Iterator[None]:
        """Like `load`, but give the module its own statistics back afterwards."""
        originals = [(x, x.clone()) for x in list_statistics(self._module)] if self._pooled is not None else []
        self.load()
        try:
            yield
        finally:
            for buffer, x in originals:
                buffer.copy_(x)
