"""Exact steps across sites in a user's loop.

The loop itself clips, steps and keeps its averages, so it runs for every step of the job. While the site has no
examples of its own, as when it catches up, the mean of the others replaces a gradient that does not count.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.errors import DivergedError, UsageError
from anabranch.feed.loop_losses import measure_gradients
from anabranch.loop.adapters import UserLoop
from anabranch.loop.site.early_buckets import EarlyBuckets, can_send_early
from anabranch.models.flat import FlatParameters
from anabranch.optim.factories import step_needs_arguments, switches_weights
from anabranch.optim.group_settings import Group, encode_settings, iter_differences
from anabranch.optim.sharing import adopt_optimizers, describe_optimizer, share_optimizers
from anabranch.strategies import Task
from anabranch.strategies.multisite.contribution import Contribution, StepNotes
from anabranch.strategies.multisite.elastic_group import ElasticGroup
from anabranch.types import Batch, Step
from anabranch.utils.notices import notice


def describe_optimizers(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return the setting by which sites make sure that they can share the state of their `optimizers`."""
    sizes = [sum(p.requires_grad for p in group["params"]) for each in optimizers for group in each.param_groups]
    return {"the optimizer": f"{' and '.join(map(describe_optimizer, optimizers))}, with groups of {sizes} parameters"}


def needs_exact(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether a loop with these `optimizers` cannot take local steps."""
    return any(map(switches_weights, optimizers))


def suits_exact(module: nn.Module, optimizers: Sequence[Optimizer]) -> bool:
    """Return whether auto may choose exact steps for a loop that trains `module` with these `optimizers`."""
    embeddings = [each for each in module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
    writes_weights = any(each.max_norm is not None for each in embeddings)
    # Several optimizers may each have a backward pass of their own.
    return len(optimizers) == 1 and not (step_needs_arguments(optimizers[0]) or writes_weights)


class LoopStepper:
    """The `Stepper` of a user's `loop` among these `sites`. Its `optimizers` train the parameters `flat` of `module`.

    Attributes:
        task: The strategy's present task.
        scaler: The loop's `GradScaler`, if it has one.
        is_spare: Whether the gradient of the next step must not count.
        early: The sender of its gradients during the backward pass.
    """

    task: Task

    def __init__(
        self,
        sites: ElasticGroup,
        loop: UserLoop,
        module: nn.Module,
        flat: FlatParameters,
        optimizers: Sequence[Optimizer],
    ) -> None:
        self._sites = sites
        self._loop = loop
        self._flat = flat
        self._optimizers = optimizers
        self._received_weights: Tensor | None = None
        self._own_settings = list[tuple[Group, str, Any, Any]]()  # each with the value that has replaced it
        self._result: tuple[Tensor | None, StepNotes] = (None, StepNotes())
        self._gradient: Tensor | None = None
        self._is_counted = False
        self._has_reported = False
        self.scaler: Any = None
        self.is_spare = False
        self.early = EarlyBuckets(sites, flat, self._is_collecting, lambda: self.scaler)
        self._exact_hooks = ExitStack()
        self.needs_exact = needs_exact(optimizers)
        self.suits_exact = suits_exact(module, optimizers)

    @contextmanager
    def hooked(self, has_stepped: Callable[[], bool]) -> Iterator[None]:
        """Install the hooks of exact steps for the duration of the context.

        They refuse a backward pass once an optimizer `has_stepped` and others have not, since no round would follow.
        """

        def check(_: Tensor) -> None:
            if self._loop.updating and self._sites.is_exact and has_stepped():
                raise UsageError(
                    "Sites average their gradients once in a step, but this loop has another backward pass between "
                    "the steps of its optimizers. Step all of them after the last one, or use 'auto'."
                )

        with ExitStack() as stack:
            stack.callback(self.restore_settings)
            stack.enter_context(self._exact_hooks)
            if self._sites.is_exact:
                self._hook_gradients()
            for parameter in self._flat.parameters if len(self._optimizers) > 1 and self._sites.is_exact else ():
                stack.enter_context(parameter.register_post_accumulate_grad_hook(check))  # type: ignore[no-untyped-call]
            yield

    def _hook_gradients(self) -> None:
        flat = self._flat
        # On a GPU, a lasting flat gradient would add to the peak of the forward pass.
        if flat.weights.is_cpu and not (self._loop.in_place or flat.is_separate):
            self._exact_hooks.enter_context(self._loop.gradients.capturing())
        if can_send_early(self._sites, flat):
            self._exact_hooks.enter_context(self.early.hooked())

    def _is_collecting(self) -> bool:
        return self._sites.is_exact and not (self._loop.updating or self._loop.finishing or self.is_spare)

    def end_exact_steps(self) -> None:
        """Remove the hooks and free the memory that local steps do not need."""
        self._exact_hooks.close()
        self._loop.gradients.release()

    # The step.

    def compute(self, batch: Batch) -> Contribution:  # noqa: ARG002
        loop = self._loop
        self._is_counted = self._sites.steps.has_examples and not self.is_spare
        self.is_spare = False
        overflow = self._sites.membership.processes.any(loop.overflow and self._is_counted)
        unused = [index for index, is_used in enumerate(loop.used) if not is_used]
        settings = [*encode_settings(self._optimizers), self.scaler.get_scale() if self.scaler else 0.0]
        overlap_seconds = self.early.end_passes()
        is_lasting = loop.in_place or self._flat.weights.is_cpu
        self._gradient = loop.gradients.gather() if is_lasting else loop.gradients.copy()
        return Contribution(
            self._gradient,
            StepNotes(unused, overflow, settings),
            self._is_counted and not overflow,
            checks_gradient=True,
            overlap_seconds=overlap_seconds,
        )

    def apply(self, batch: Batch, mean: Tensor | None, notes: StepNotes) -> Step:
        membership = self._sites.membership
        self.early.end_round(is_counted=self._is_counted and not (notes.overflow or membership.is_left_out))
        scale = notes.settings[-1]
        if self.scaler and scale not in (0, self.scaler.get_scale()):  # A newcomer's would overflow for a while.
            self.scaler.load_state_dict(self.scaler.state_dict() | {"scale": scale})
        self._result = (self._gradient if notes.is_undefined else mean, notes)
        self._gradient = None
        self._give_result()
        self._loop.wait_for_update(replaced=True)
        self._result = (None, StepNotes())
        self.restore_settings()
        return self.task.step(0.0, batch)

    def repeat(self) -> None:
        """Give the loop the open step's mean again, in place of the gradient that it has computed since. Collective."""
        self.is_spare = False
        self._sites.exact.exchange.restore()
        self._give_result()

    def _give_result(self) -> None:
        loop = self._loop
        mean, notes = self._result
        unused = set(() if notes.is_undefined else notes.unused)
        loop.overflow = notes.overflow
        loop.used = [mean is not None and index not in unused for index in range(len(loop.used))]
        for parameter, is_used in zip(self._flat.parameters, loop.used, strict=True):
            if not (is_used or (notes.overflow and self.scaler)):
                parameter.grad = None
        self._use_settings(notes.settings[:-1])
        if mean is not None:
            loop.set_gradients(mean.fill_(math.nan) if notes.is_undefined else mean)

    def check_gradient(self) -> None:
        """Raise a `DivergedError` if the optimizer is about to apply a gradient that no site had a finite part of."""
        if not self._result[1].is_undefined:
            return
        norm = measure_gradients(self._flat.parameters)
        if self._sites.membership.processes.any(norm is not None and not norm.isfinite()):
            raise DivergedError(
                f"The gradients of all sites were not finite at step {self.task.steps + 1:,}. To fix this, "
                f"{DivergedError.remedy}, or skip such a step after replica.average_gradients()."
            )

    def _use_settings(self, settings: Sequence[float]) -> None:
        for group, slot, value in iter_differences(self._optimizers, settings):
            local_value = slot.read(group)
            earlier = group[slot.key]
            slot.write(group, value)
            self._own_settings.append((group, slot.key, earlier, group[slot.key]))
            if self._is_counted and not (self._has_reported or math.isclose(local_value, value, rel_tol=1e-6)):
                self._has_reported = True
                notice(
                    f"At step {self.task.steps + 1:,}, this site has {slot}={local_value:.4g}. All sites must take the "
                    f"same step, so it follows the oldest, which has {value:.4g}. Give all the same settings, and pass "
                    "the scheduler to spread."
                )

    def restore_settings(self) -> None:
        """Give the optimizers this site's own settings back, unless something has changed them since the round."""
        while self._own_settings:
            group, key, local_value, used = self._own_settings.pop()
            if group[key] is used:
                group[key] = local_value

    # The state of the optimizers.

    def export_optimizer(self) -> Mapping[str, Tensor]:
        received = self._sites.exact.received_optimizer
        return share_optimizers(self._optimizers, self._flat.parameters) if received is None else received

    def note_start(self) -> None:
        """Note that the strategy has just started, perhaps from the state of another site."""
        # The loop's `optimizer.train()` may yet move the weights by a state that does not belong to them.
        keeps_weights = self.needs_exact and self._sites.exact.received_optimizer is not None
        self._received_weights = self._flat.weights.to("cpu", copy=True) if keeps_weights else None

    def adopt_received(self) -> None:
        """Give the optimizers a state that has come from another site, now that the loop has loaded any of its own."""
        if (received := self._sites.exact.take_received()) is None:
            return
        adopt_optimizers(self._optimizers, self._flat.parameters, received)
        if self._received_weights is not None:
            self._flat.is_outdated = False
            self._flat.weights.copy_(self._received_weights)
            self._flat.push()
            self._received_weights = None
        for optimizer in filter(switches_weights, self._optimizers):
            optimizer.train()  # type: ignore[attr-defined]
