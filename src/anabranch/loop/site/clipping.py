"""The clipping of a hosted loop's gradients, which sees the sites' mean if it follows a step's last backward pass.

A loop does not say which pass is its last. Where that is not known, the clipping is put off until the next event shows
it: another backward pass gets the site's own gradients clipped, and the step the mean.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from anabranch.feed.backward import watching_backward
from anabranch.hosted.site import ClipCall
from anabranch.loop.progress import LoopProgress
from anabranch.loop.scaler import watching_scaler
from anabranch.loop.setup import Setup
from anabranch.utils.framework_compat import is_unscaled
from anabranch.utils.launch_info import is_checked


class Clipping:
    """The clipping of the loop with that `setup` and `progress`, until `undo` closes.

    `average` gives the loop the sites' mean gradient. It gets the loop's `GradScaler`, or None.
    """

    def __init__(self, setup: Setup, progress: LoopProgress, average: Callable[[Any], None], undo: ExitStack) -> None:
        self._setup = setup
        self._progress = progress
        self._average = average
        self._trained = {id(p) for each in setup.optimizers for group in each.param_groups for p in group["params"]}
        self._scaler: Any = None
        self._postponed = list[tuple[ClipCall, Any]]()  # each with the result that the loop has got for it
        self._passes = 0  # of the present step
        self._most_passes = 0
        self._seen_steps = 0
        self._clips_early = False
        self._is_running = False
        undo.enter_context(watching_backward(self._watch))
        for optimizer in setup.optimizers:
            undo.enter_context(optimizer.register_step_pre_hook(self._before_update))  # after the runner's
            undo.enter_context(watching_scaler(optimizer, lambda step: setattr(self, "_scaler", step.scaler)))

    def clip(self, call: ClipCall) -> Any:
        """Make that `call` of the loop at the right moment, and return its result."""
        if self._is_running:  # One function calls another.
            return call.run(call.limit)
        scaler = call.scaler or self._scaler
        is_scaled = scaler is not None and scaler.is_enabled() and not is_unscaled(scaler, self._setup.optimizers)
        if is_scaled or not self._concerns_mean(call.parameters):
            return self._run(call, call.limit)
        self._report(needs_scaler=scaler is not call.scaler)
        if self._is_last_pass(call):
            self._average(scaler)
            return self._run(call, call.limit)
        result = self._run(call, float("inf"))
        self._postponed.append((call, result))
        return result

    def _concerns_mean(self, parameters: Sequence[Tensor]) -> bool:
        progress = self._progress
        is_open = progress.is_in_loop_thread and not (progress.has_ended or progress.has_mean)
        return is_open and (progress.is_exact or is_checked()) and any(id(p) in self._trained for p in parameters)

    def _is_last_pass(self, call: ClipCall) -> bool:
        """Return whether the step surely has no further backward pass, and any scaler of the loop is known."""
        feed = self._setup.split
        if self._clips_early or self._postponed:
            return False
        if feed and feed.measured.known.clips_last:
            return True
        if feed and feed.is_last_microbatch is not None and (call.knows_scaler or self._seen_steps):
            return feed.is_last_microbatch
        # The first step of a site that has begun later may be the short one at the end of a pass.
        is_known = self._seen_steps > (0 if self._progress.own_steps == self._progress.steps else 1)
        return is_known and self._passes >= self._most_passes

    def _run(self, call: ClipCall, limit: float) -> Any:
        self._is_running = True
        try:
            return call.run(limit)
        finally:
            self._is_running = False

    def _run_postponed(self) -> None:
        postponed = self._postponed
        self._postponed = []
        for call, earlier in postponed:
            result = self._run(call, call.limit)
            if isinstance(earlier, Tensor):  # The loop may log the norm after its step.
                earlier.copy_(result)

    @contextmanager
    def _watch(self, _loss: object) -> Iterator[None]:
        if any(p.grad is not None for call, _ in self._postponed for p in call.parameters):
            self._clips_early = True
            self._report(needs_scaler=False)
            self._run_postponed()
        self._postponed = []
        self._passes += 1
        yield

    @torch.no_grad()
    def _before_update(self, *_: object) -> None:
        self._run_postponed()
        self._most_passes = max(self._most_passes, self._passes)
        self._seen_steps += min(self._passes, 1)
        self._passes = 0

    def _report(self, *, needs_scaler: bool) -> None:
        if self._setup.split:
            self._setup.split.note_clipping(is_early=self._clips_early, needs_scaler=needs_scaler)
