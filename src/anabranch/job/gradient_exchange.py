"""The exchange of the gradients of exact steps, whose buffers last for as long as the same sites train together."""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from anabranch.comm.compression import NONE, make_codec
from anabranch.comm.compression.streamed_mean import StreamedMean
from anabranch.job.checksums import Sums, compute_sums, has_kernel, summarize
from anabranch.job.early_gradient import EarlyGradient
from anabranch.job.mean_parts import (
    MeanPart,
    RoundMean,
    Staged,
    allocate_zeros,
    compress_alone,
    iter_overlaps,
    make_mean,
    weigh_slices,
)
from anabranch.sites import Arrival, Mean, Membership, Mesh, Replay, RoundFunction, Route
from anabranch.utils.portable import allocate_on_host


class SealedGradient(NamedTuple):
    """A gradient that is complete: its host memory, its `sums`, and the functions of its `Proposal`."""

    staged: Staged
    sums: Sums
    exchange: RoundFunction
    forward: Callable[[Sequence[MeanPart]], Mean]


class _Buffers(NamedTuple):
    """The means of the links of one `mesh`, by the bounds of their slices.

    An attempt that fails ends its mesh. So a thread that is left of it never writes to the buffers of the next.
    """

    mesh: Mesh
    compress: str
    is_pair: bool
    means: dict[tuple[tuple[int, int], ...], StreamedMean]


class GradientExchange:
    """The exchanges of the site with that `membership`, for gradients of that `span` of the unsharded weights.

    A step calls `begin_early` if it can, then `seal`, and after the commit `store`. Until then, its gradient and the
    codec's residual are unchanged.

    `get_compress` names the codec of the next step. Its `residual` [P] is in host memory. Each step gives that tensor
    other memory, so keep no view of it.
    """

    def __init__(self, membership: Membership, span: range, residual: Tensor, get_compress: Callable[[], str]) -> None:
        self._membership = membership
        self._span = span
        self._residual = residual
        self._get_compress = get_compress
        self._buffers: _Buffers | None = None
        self._early: EarlyGradient | None = None
        self._stream: torch.cuda.Stream | None = None
        self._lacks_pinned_memory = False  # The gradient then leaves at the step.
        self._restore: Callable[[], None] | None = None

    def release(self) -> None:
        """Give up the present step and free the buffers, because the site's state or its kind of steps changes."""
        if self._early:
            self._early.abandon()
        self._early = None
        self._buffers = None
        self._restore = None

    # The stages of a step.

    def begin_early(
        self, arrival: Arrival, like: Tensor, device: torch.device, scale: Tensor | None
    ) -> EarlyGradient | None:
        """Begin to send a gradient such as `like` [P] that is being computed on `device`, if the job allows that.

        `arrival` is that of `Membership.prepare_early`, and `scale` that of `EarlyGradient`.
        """
        if self._early or self._lacks_pinned_memory:
            return None
        exchange = self._membership.prepare_early(arrival)
        if exchange is None or exchange.mesh.layout:
            return None
        if device.type == "cuda" and self._stream is None:
            self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        buffers = self._find_buffers(exchange.mesh, self._get_compress())
        [mean] = exchange.mesh.map(lambda route: self._find_mean(buffers, route, [slice(0, len(like))], like.dtype))
        if self._stream and not mean.values.is_pinned():  # Each copy would hold the backward pass up.
            self._lacks_pinned_memory = True
            self._stream = None
            return None
        self._early = EarlyGradient(exchange, mean, self._residual, scale, self._stream)
        return self._early

    def seal(self, gradient: Tensor) -> SealedGradient:
        """Take the step's complete `gradient` [P], and check any buckets that have left. Collective."""
        is_sending = self._membership.processes.any(self._membership.is_sending)
        early = self._early
        self._early = None
        staged = Staged(gradient)
        if early:
            staged.start()
            sums = early.seal(staged.wait())
        else:
            sums = summarize(gradient, by_kernel=True)[1] if has_kernel(gradient) else compute_sums(gradient)
            staged.start()
        exchange = partial(self._average, staged=staged, compress=self._get_compress(), is_sending=is_sending)
        return SealedGradient(staged, sums, exchange, partial(self._forward, length=len(gradient)))

    def store(self, sealed: SealedGradient, outcome: Sequence[MeanPart] | Replay, weight: float) -> None:
        """Replace the `sealed` gradient with the `outcome` of its round, which has that mean `weight`. Collective."""
        if not outcome:
            return
        codec = make_codec(self._get_compress())
        mean = RoundMean(outcome, sealed.staged, self._span, codec, self._membership.processes)

        def store_mean() -> None:
            mean.store(weight)
            sealed.staged.send_back()

        store_mean()
        self._restore = store_mean
        if codec and not (mean.is_whole and self._swap_residual(mean.parts[0])):
            mean.store_residual(self._residual)

    def restore(self) -> None:
        """Store the present step's mean in its gradient again. Collective."""
        if self._restore:
            self._restore()

    def end_step(self) -> None:
        """Forget the gradient of the step that has just been taken."""
        self._restore = None

    # The round's thread.

    def _average(
        self, mesh: Mesh | None, weight: float, *, staged: Staged, compress: str, is_sending: bool
    ) -> list[MeanPart]:
        if mesh:
            return mesh.map(partial(self._average_route, self._find_buffers(mesh, compress), staged.wait(), weight))
        self._buffers = None
        if not is_sending:  # A lone site keeps the bits of its gradient, although its weight is not 1.
            return []
        slices = [slice(0, len(staged.host))]
        values = weigh_slices(staged.wait(), slices, weight)
        codec = make_codec(compress)
        return [compress_alone(slices, values, self._residual, codec) if codec else MeanPart(slices, values)]

    def _average_route(self, buffers: _Buffers, x: Tensor, weight: float, route: Route) -> MeanPart:
        slices = route.locate(self._span, len(x))
        bounds = list(pairwise(accumulate((each.stop - each.start for each in slices), initial=0)))
        if not (bounds and bounds[-1][1]):
            return MeanPart(slices, x[:0], x[:0])
        mean = self._find_mean(buffers, route, slices, x.dtype)
        residual = self._residual if len(mean.residual) else x[:0]

        def read(number: int) -> tuple[Tensor, Tensor]:
            bucket = mean.buckets[number]
            sources = [
                slice(slices[index].start + start - bounds[index][0], slices[index].start + stop - bounds[index][0])
                for index, start, stop in iter_overlaps(bounds, bucket.start, bucket.stop)
            ]
            return _join_slices(x, sources), _join_slices(residual, sources)

        mean.run(weight, read)
        return MeanPart(slices, mean.values, mean.residual, mean.messages)

    def _forward(self, parts: Sequence[MeanPart], length: int) -> Mean:
        """Return the mean for a newcomer's backlog, which outlasts the content of the buffers."""
        copies = []
        for part in parts:
            messages = {start: (count, message.clone()) for start, (count, message) in part.messages.items()}
            copies.append(MeanPart(part.slices, part.values if messages else part.values.clone(), None, messages))
        return make_mean(copies, self._span, length)

    # The buffers.

    def _find_buffers(self, mesh: Mesh, compress: str) -> _Buffers:
        # A newcomer can catch up only if the mean itself is compressed.
        is_pair = len(mesh.sites) == 2 and (compress == NONE or not mesh.has_followers)
        buffers = self._buffers
        if buffers is None or buffers[:3] != (mesh, compress, is_pair):
            buffers = _Buffers(mesh, compress, is_pair, {})
            self._buffers = buffers
        return buffers

    def _find_mean(self, buffers: _Buffers, route: Route, slices: Sequence[slice], dtype: torch.dtype) -> StreamedMean:
        key = tuple((each.start, each.stop) for each in slices)
        mean = buffers.means.get(key)
        if mean is None or (self._stream and not mean.values.is_pinned()):
            length = sum(stop - start for start, stop in key)
            if self._stream:
                values = allocate_on_host([length], dtype, for_device=self._stream.device)
            else:
                values = allocate_zeros(length, dtype)
            mean = StreamedMean(route.link, values, make_codec(buffers.compress), is_pair=buffers.is_pair)
            buffers.means[key] = mean
        return mean

    def _swap_residual(self, part: MeanPart) -> bool:
        """Make the new residual in `part` the site's own without a copy. Return False unless the buffers have it."""
        means = self._buffers.means.values() if self._buffers else ()
        if (mean := next((each for each in means if each.residual is part.residual), None)) is None:
            return False
        earlier = self._residual.detach()
        self._residual.set_(mean.residual)  # type: ignore[call-overload]
        mean.residual = earlier
        return True


def _join_slices(x: Tensor, slices: Sequence[slice]) -> Tensor:
    return x[slices[0]] if len(slices) == 1 else torch.cat([x[each] for each in slices])
