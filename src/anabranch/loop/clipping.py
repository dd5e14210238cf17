"""The clipping of a loop's gradients, which sees the workers' mean if it follows a step's last backward pass.

A loop does not say which pass is its last. Where that is not known, the clipping is put off until the next event shows
it: another backward pass gets the worker's own gradients clipped, and the step the mean.
"""

import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from anabranch.feed.backward import watching_backward
from anabranch.loop.clip_calls import ClipCall, watching_clipping
from anabranch.loop.runner import Runner
from anabranch.loop.scaler import watching_scaler
from anabranch.loop.setup import Setup
from anabranch.utils.framework_compat import is_unscaled


class Clipping:
    """The clipping of the loop with that `setup` and these `runners`, until `undo` closes."""

    def __init__(self, setup: Setup, runners: Sequence[Runner], undo: ExitStack) -> None:
        self._setup = setup
        self._runners = {runner: {id(p) for p in runner.flat.parameters} for runner in runners}
        self._thread = threading.current_thread()
        self._scaler: Any = None
        self._postponed = list[tuple[ClipCall, Any]]()  # each with the result that the loop has got for it
        self._passes = 0  # of the present step
        self._most_passes = 0
        self._seen_steps = 0
        self._clips_early = False
        self._has_closure = False  # whether the present step computes its gradients in one
        self._is_running = False
        undo.enter_context(watching_clipping(self))
        undo.enter_context(watching_backward(self._watch))
        for optimizer in setup.optimizers:
            undo.enter_context(optimizer.register_step_pre_hook(self._before_update))  # after the runner's
            undo.enter_context(optimizer.register_step_post_hook(lambda *_: setattr(self, "_has_closure", False)))
            undo.enter_context(watching_scaler(optimizer, lambda step: setattr(self, "_scaler", step.scaler)))

    def concerns(self, parameters: Sequence[Tensor]) -> bool:
        """Return whether the gradients of any of these `parameters` have yet to be averaged."""
        is_own_call = threading.current_thread() is self._thread and not self._is_running
        return is_own_call and bool(self._list_waiting(parameters))

    def _list_waiting(self, parameters: Sequence[Tensor]) -> list[Runner]:
        return [
            runner
            for runner, trained in self._runners.items()
            if runner.awaits_mean and any(id(p) in trained and p.grad is not None for p in parameters)
        ]

    def clip(self, call: ClipCall) -> Any:
        """Make that `call` of the loop at the right moment, and return its result."""
        scaler = call.scaler or self._scaler
        if scaler is not None and scaler.is_enabled() and not is_unscaled(scaler, self._setup.optimizers):
            return self._run(call, call.limit)
        self._report(needs_scaler=scaler is not call.scaler)
        if self._is_last_pass(call):
            self._average(call)
            return self._run(call, call.limit)
        result = self._run(call, float("inf"))
        self._postponed.append((call, result))
        return result

    def _average(self, call: ClipCall) -> None:
        for runner in self._list_waiting(call.parameters):
            runner.average_gradients(call.scaler or self._scaler)

    def _is_last_pass(self, call: ClipCall) -> bool:
        """Return whether the step surely has no further backward pass, and any scaler of the loop is known."""
        feed = self._setup.split
        if self._has_closure:
            return True
        if self._clips_early or self._postponed:
            return False
        if feed and feed.measured.known.clips_last:
            return True
        if feed and feed.is_last_microbatch is not None and (call.knows_scaler or self._seen_steps):
            return feed.is_last_microbatch
        # The first step of a site that has begun later may be the short one at the end of a pass.
        has_seen_all = self._seen_steps >= min(runner.steps for runner in self._runners)
        return self._seen_steps > (0 if has_seen_all else 1) and self._passes >= self._most_passes

    def _run(self, call: ClipCall, limit: float) -> Any:
        self._is_running = True  # One function calls another.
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
    def _before_update(self, _optimizer: Optimizer, args: Sequence[Any], keywords: Mapping[str, Any]) -> None:
        self._has_closure = (args[1] if len(args) > 1 else keywords.get("closure")) is not None
        for call, _ in self._postponed:  # It may also have the parameters of an optimizer that steps later.
            self._average(call)
        self._run_postponed()
        self._most_passes = max(self._most_passes, self._passes)
        self._seen_steps += min(self._passes, 1)
        self._passes = 0

    def _report(self, *, needs_scaler: bool) -> None:
        if self._setup.split:
            self._setup.split.note_clipping(is_early=self._clips_early, needs_scaler=needs_scaler)
