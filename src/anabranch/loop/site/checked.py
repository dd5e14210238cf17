"""The feed that a loop gets under `anabranch check`, with the facts from which its speed is predicted."""

import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import accumulate, pairwise

from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.check.feed import CheckedFeed
from anabranch.hosted.check_report import CheckedJob
from anabranch.hosted.site import process
from anabranch.loop.arguments import name_optimizers
from anabranch.loop.scaler import watching_scaler
from anabranch.loop.site.early_buckets import measure_overlap
from anabranch.loop.site.exact import needs_exact, suits_exact
from anabranch.sites import SiteProcesses
from anabranch.utils.torch_compat import is_dtensor

_hooks = ExitStack()  # They last as long as the checked process.


def make_checked_feed(
    processes: SiteProcesses, module: nn.Module, declared: str | None, optimizers: Sequence[Optimizer], steps: int
) -> CheckedFeed:
    """Return the `CheckedFeed` of a loop with that many `steps`, or 0 if it names none."""
    trained = [p for p in module.parameters() if p.requires_grad]
    job = CheckedJob(
        sum(p.numel() for p in trained),
        steps,
        name_optimizers(optimizers),
        processes.size,
        trained[0].is_cpu,
        suits_exact(module, optimizers),
        needs_exact(optimizers),
        strategy=process.own_strategy,
        compress=process.own_compress,
    )
    feed = CheckedFeed(processes, module, declared, optimizers, job)
    for optimizer in optimizers:
        _hooks.enter_context(watching_scaler(optimizer, lambda _: setattr(feed, "has_scaler", True)))
    if processes.size == 1 and trained[0].device.type in ("cpu", "cuda") and not any(map(is_dtensor, trained)):
        feed.measure_overlap = _BackwardClock(feed, trained).measure_overlap  # Only such a site sends early.
    return feed


class _BackwardClock:
    """The times at which the `parameters` of the loop with that `feed` have got their last gradients of a step."""

    def __init__(self, feed: CheckedFeed, parameters: Sequence[Tensor]) -> None:
        self._feed = feed
        self._spans = [slice(*ends) for ends in pairwise(accumulate((p.numel() for p in parameters), initial=0))]
        self._times: list[float | None] = [None] * len(parameters)
        for index, parameter in enumerate(parameters):
            parameter.register_post_accumulate_grad_hook(partial(self._note_gradient, index))  # type: ignore[no-untyped-call]

    def _note_gradient(self, index: int, _: Tensor) -> None:
        if self._feed.may_complete_gradient:
            self._times[index] = time.perf_counter()

    def measure_overlap(self) -> float:
        """Return the seconds of sending that the step's last backward pass would have hidden, as a site would."""
        seconds = measure_overlap(self._spans, self._times, time.perf_counter())
        self._times = [None] * len(self._times)
        return max(0.0, seconds)
