"""The hooks by which a site sends its gradient during the last backward pass of an exact step.

A trainer's feed names its last microbatch, and in other loops the last pass is guessed. The site's weight must be known
by then too. So nothing leaves until a step has shown that the weight at that moment was the final one.
"""

import statistics
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

from torch import Tensor

from anabranch.feed.backward import watching_backward
from anabranch.feed.base import Feed
from anabranch.job.early_gradient import EarlyGradient
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.job_steps import Work
from anabranch.loop.site.backward_clock import BackwardClock
from anabranch.loop.site.pass_guess import PassGuess
from anabranch.models.flat import FlatParameters
from anabranch.sites import Relay
from anabranch.utils.own_time import add_own_time, own_work, read_script_time

_PAUSE = 2  # steps without a guess after a wrong one


def can_send_early(sites: ElasticGroup, flat: FlatParameters) -> bool:
    """Return whether a site can send the gradients of `flat` from their hooks.

    In a site of several processes, the hooks run before its own DDP has averaged. Gloo ends a process that gets an
    unexpected message. Accelerators other than CUDA have no streams on which a copy could wait.
    """
    membership = sites.membership
    is_relayed = isinstance(membership.settings.coordinator, Relay)
    has_streams = flat.parameters[0].device.type in ("cpu", "cuda")
    return is_relayed and has_streams and membership.processes.size == 1 and not flat.is_sharded


class EarlyBuckets:
    """The sender of the gradients of `flat` to the other `sites`.

    Args:
        sites: The sites.
        flat: The parameters.
        is_collecting: Function that tells whether the present gradients count for a step that has yet to begin.
        begin: Function that begins to send the gradient of some work, or returns None if the job does not allow that.

    Attributes:
        feed: The owner of the loop's data, once there is one.
    """

    def __init__(
        self,
        sites: ElasticGroup,
        flat: FlatParameters,
        is_collecting: Callable[[], bool],
        begin: Callable[[Work], EarlyGradient | None],
    ) -> None:
        self.feed: Feed | None = None
        self._sites = sites
        self._flat = flat
        self._is_collecting = is_collecting
        self._begin = begin
        self._clock = BackwardClock([x.numel() for x in flat.parts], flat.parameters[0].device)
        self._spans = self._clock.spans
        self._guess = PassGuess(len(self._spans), _PAUSE)
        self._knows_weight = False  # whether the last step has ended with the work of its last pass
        self._sent: EarlyGradient | None = None  # the gradient whose round is running
        self._has_more_passes = False  # whether that had more than expected
        self._begin_passes()

    def _begin_passes(self) -> None:
        self._clock.reset()
        self._pass_seconds = list[float]()
        self._work: Work | None = None  # as of the last pass, once that has begun
        self._gradient: EarlyGradient | None = None

    @contextmanager
    def hooked(self) -> Iterator[None]:
        """Install the hooks for the duration of the context."""
        with ExitStack() as stack:
            stack.callback(self._begin_passes)
            stack.enter_context(watching_backward(self._timing_pass))
            for index, parameter in enumerate(self._flat.parameters):
                if parameter.requires_grad:
                    hook = partial(self._on_gradient, index)
                    stack.enter_context(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
            yield

    @contextmanager
    def _timing_pass(self, _loss: object) -> Iterator[None]:
        began = read_script_time()
        yield
        seconds = read_script_time() - began
        if self._gradient and self._pass_seconds:  # The exchange may have taken the cores that this pass needed.
            add_own_time(max(0.0, seconds - statistics.fmean(self._pass_seconds)))
        elif self._is_collecting():
            self._pass_seconds.append(seconds)
        self._sites.membership.gain.script.end_pass()

    def _on_gradient(self, index: int, parameter: Tensor) -> None:
        if not (self.feed and self.feed.may_complete_gradient and self._is_collecting()):
            return
        self._clock.note_gradient(index)
        if not self._guess.count(index):
            return
        with own_work:
            if self._work is None:
                self._begin_last_pass(self.feed)
            if self._gradient:
                self._gradient.add(self._spans[index], parameter.grad)

    def _begin_last_pass(self, feed: Feed) -> None:
        sites = self._sites
        self._work = sites.steps.preview_step(*feed.preview_count() or sites.steps.step_count)
        if self._guess.is_paused or not self._knows_weight:
            return
        parameters = self._flat.parameters
        self._gradient = self._begin(self._work)
        for index in self._guess.list_unused() if self._gradient else ():
            assert self._gradient is not None
            self._gradient.add(self._spans[index], parameters[index].grad)

    def end_passes(self) -> float:
        """End the backward passes of the step that now begins, and return their `Arrival.overlap_seconds`."""
        steps = self._sites.steps
        work = steps.preview_step(*steps.step_count)
        if self._work and work.share:  # A step with nothing to count shows nothing about the others.
            self._knows_weight = self._work == work
        overlap = 0.0
        if self._knows_weight and not self._guess.is_paused:
            self._sites.finish_queued_work()
            overlap = self._clock.measure()
        self._sent = self._gradient
        self._has_more_passes = self._guess.is_exceeded
        self._guess.end_step()
        self._begin_passes()
        return round(overlap, 4)

    def report_change(self) -> None:
        """Tell the feed if the loop has changed a bucket of that step after it had left. Its round has yet to begin."""
        if self.feed and self._sent and self._sent.is_changed and not self._has_more_passes:
            self.feed.note_change()

    def end_round(self, *, is_counted: bool) -> None:
        """Learn from the round of that step, in which the site's gradient `is_counted` unless it was of no use."""
        sent = self._sent if is_counted else None
        self._sent = None
        if sent and sent.is_accepted is not None:
            self._guess.note_result(is_right=sent.is_accepted)
        if self.feed:
            self.feed.note_comparison(is_compared=bool(sent and sent.is_accepted))
