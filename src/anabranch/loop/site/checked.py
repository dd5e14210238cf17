"""The feed that a loop gets under `anabranch check`, with the facts from which its speed is predicted."""

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial

from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.check.buffers import list_state
from anabranch.check.feed import CheckedFeed
from anabranch.check.shown_sums import MarkingFeed
from anabranch.hosted.check_report import CheckedJob
from anabranch.hosted.site import HostedSite, process
from anabranch.loop.arguments import name_optimizers
from anabranch.loop.averages import Averages
from anabranch.loop.scaler import watching_scaler
from anabranch.loop.site.backward_clock import BackwardClock
from anabranch.loop.site.exact import find_obstacle, needs_exact, suits_auto
from anabranch.sites import SiteProcesses
from anabranch.utils.torch_compat import is_dtensor

_hooks = ExitStack()  # They last as long as the checked process.


def make_checked_feed(
    processes: SiteProcesses,
    module: nn.Module,
    declared: str | None,
    optimizers: Sequence[Optimizer],
    steps: int,
    averages: Averages | None,
) -> CheckedFeed | MarkingFeed:
    """Return the feed of a checked loop with that many `steps`, or 0 if it names none."""
    if HostedSite.read().check == "sums":
        return MarkingFeed(processes, module, declared, optimizers)
    trained = [p for p in module.parameters() if p.requires_grad]
    job = CheckedJob(
        sum(p.numel() for p in trained),
        steps,
        name_optimizers(optimizers),
        processes.size,
        trained[0].is_cpu,
        suits_auto(module, optimizers),
        needs_exact(optimizers),
        strategy=process.own_strategy,
        compress=process.own_compress,
        obstacle=find_obstacle(module, optimizers),
    )
    feed = CheckedFeed(processes, module, declared, optimizers, job)
    averaged = {id(each.value) for each in averages.list_entries().values()} if averages else set()
    feed.course.averaged = [name for name, x in list_state(module).items() if id(x) in averaged]
    for optimizer in optimizers:
        _hooks.enter_context(watching_scaler(optimizer, lambda _: setattr(feed, "has_scaler", True)))
    if processes.size == 1 and trained[0].device.type in ("cpu", "cuda") and not any(map(is_dtensor, trained)):
        feed.measure_overlap = _time_backward_passes(feed, trained)  # Only such a site sends early.
    return feed


def _time_backward_passes(feed: CheckedFeed, parameters: Sequence[Tensor]) -> Callable[[], float]:
    """Return a function that tells the seconds of sending which a site's last backward pass would have hidden."""
    clock = BackwardClock([p.numel() for p in parameters], parameters[0].device)

    def note_gradient(index: int, _: Tensor) -> None:
        if feed.may_complete_gradient:
            clock.note_gradient(index)

    def measure() -> float:
        seconds = clock.measure()
        clock.reset()
        return seconds

    for index, parameter in enumerate(parameters):
        parameter.register_post_accumulate_grad_hook(partial(note_gradient, index))  # type: ignore[no-untyped-call]
    return measure
