"""Exact steps across sites in a user's loop.

The loop itself clips, steps and keeps its averages, so it runs for every step of the job. While the site has no
examples of its own, as when it catches up, the mean of the others replaces a gradient that does not count.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.errors import DivergedError, UsageError
from anabranch.feed.base import Feed
from anabranch.feed.loop_losses import measure_gradients
from anabranch.job.contribution import Contribution, StepNotes
from anabranch.job.early_gradient import EarlyGradient
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.exact_steps import ExactSteps
from anabranch.job.handover import SHARED_OPTIMIZER
from anabranch.job.job_steps import Work
from anabranch.job.site_steps import SiteSteps
from anabranch.loop.adapters import UserLoop, UserLoopTask
from anabranch.loop.averages import Averages
from anabranch.loop.found_schedulers import FoundSchedulers
from anabranch.loop.scaler import ScalerStep, is_fused
from anabranch.loop.site.early_buckets import EarlyBuckets, can_send_early
from anabranch.loop.site.void_step import VoidStep
from anabranch.models.flat import FlatParameters
from anabranch.optim import FlatOptimizer
from anabranch.optim.factories import step_needs_arguments, switches_weights
from anabranch.optim.group_settings import Group, encode_settings, iter_differences
from anabranch.optim.sharing import adopt_optimizers, describe_optimizer, share_optimizers
from anabranch.strategies.allreduce import Allreduce
from anabranch.strategies.auto import Auto
from anabranch.utils.framework_compat import forget_unscaling, get_inverse_scale
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice


def describe_optimizers(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Return the setting by which sites make sure that they can share the state of their `optimizers`."""
    sizes = [sum(p.requires_grad for p in group["params"]) for each in optimizers for group in each.param_groups]
    return {"the optimizer": f"{' and '.join(map(describe_optimizer, optimizers))}, with groups of {sizes} parameters"}


def needs_exact(optimizers: Sequence[Optimizer]) -> bool:
    """Return whether a loop with these `optimizers` cannot take local steps."""
    return any(map(switches_weights, optimizers))


def find_obstacle(module: nn.Module, optimizers: Sequence[Optimizer]) -> str:
    """Return why a loop that trains `module` with these `optimizers` is sure to be unfit for exact steps, or ""."""
    embeddings = [each for each in module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
    if any(each.max_norm is not None for each in embeddings):
        return "an embedding with max_norm writes to its own weights"
    for optimizer in filter(step_needs_arguments, optimizers):
        return f"{type(optimizer).__name__} may compute several gradients in a step"
    return ""


def suits_auto(module: nn.Module, optimizers: Sequence[Optimizer]) -> bool:
    """Return whether auto may choose exact steps. Several optimizers may each have a backward pass of their own."""
    return len(optimizers) == 1 and not find_obstacle(module, optimizers)


def _make_refusal(obstacle: str, alternative: str = "") -> UsageError:
    option = "`anabranch host --strategy auto`" if is_hosted() else "strategy='auto'"
    return UsageError(
        f"This loop cannot take exact steps, because {obstacle}. Use {option} for local steps, whose result is close "
        f"to that of one machine.{alternative}"
    )


class LoopStepper:
    """The `Stepper` of a user's `loop` among these `sites`. Its `optimizers` train the parameters `flat` of `module`.

    The optimizer's hooks call `before_update` and `after_update` for as long as the site's steps are exact. The
    `averages` are those that the loop has named.

    Attributes:
        steps: The steps of the present task, under allreduce or auto.
        scaler: The loop's `GradScaler`, if it has one.
        is_spare: Whether the gradient of the next step must not count.
        is_outdated: Whether that is so because the site has received a later state within its step.
        early: The sender of its gradients during the backward pass.
        feed: The owner of the loop's data, once there is one.
        must_recompute: Whether the last round of a trainer was void, so that `recompute` must precede the next.
        void: The void step of any other loop, until that has been undone.
    """

    _task: UserLoopTask

    def __init__(
        self,
        sites: ElasticGroup,
        loop: UserLoop,
        module: nn.Module,
        flat: FlatParameters,
        optimizers: Sequence[Optimizer],
        averages: Averages | None,
    ) -> None:
        self._averages = averages
        self._sites = sites
        self._loop = loop
        self._flat = flat
        self._optimizers = optimizers
        self._schedulers = FoundSchedulers(optimizers)
        self._received: Mapping[str, Tensor] | None = None  # the optimizer of another site, until it is adopted
        self._received_weights: Tensor | None = None
        self._first_weights: Tensor | None = None
        self.steps: SiteSteps | None = None
        self._own_settings = list[tuple[Group, str, Any, Any]]()  # each with the value that has replaced it
        self._result: tuple[Tensor | None, StepNotes] = (None, StepNotes())
        self._is_undefined_mean = False  # whether NaNs stand for it, since no site's gradient has travelled
        self._is_counted = False
        self._has_differed = False  # whether the loop's settings have ever been other than the job's
        self.scaler: Any = None
        self.is_spare = False
        self.is_outdated = False
        self.feed: Feed | None = None
        self.must_recompute = False
        self.void: VoidStep | None = None
        self.early = EarlyBuckets(sites, flat, self._is_collecting, self._begin_early)
        self._exact_hooks = ExitStack()
        self.needs_exact = needs_exact(optimizers)
        self.suits_auto = suits_auto(module, optimizers)
        self._obstacle = find_obstacle(module, optimizers)

    @contextmanager
    def hooked(self, has_stepped: Callable[[], bool]) -> Iterator[None]:
        """Install the hooks of exact steps for the duration of the context.

        They refuse a backward pass once an optimizer `has_stepped` and others have not, since no round would follow.
        """

        def check(_: Tensor) -> None:
            if self._loop.updating and self._sites.is_exact and has_stepped():
                self._undo_first_step()
                raise _make_refusal(
                    "it has another backward pass between the steps of its optimizers, as a GAN does",
                    " Or step all of them after the last backward pass.",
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

    def _begin_early(self, work: Work) -> EarlyGradient | None:
        if not (self.steps and self.steps.exact and self.steps.may_send_early):
            return None
        scale = get_inverse_scale(self.scaler) if self.scaler and self.scaler.is_enabled() else None
        return self.steps.exact.begin_early(work, self._flat.parameters[0].device, scale)

    def end_exact_steps(self) -> None:
        """Remove the hooks and free the memory that local steps do not need."""
        self._exact_hooks.close()
        self._loop.gradients.release()

    # The task.

    def begin_task(self, task: UserLoopTask, comm: Communicator, strategy: object) -> None:
        """Follow `task` from now on, which may have the state of another site. `comm` has only this site."""
        self._task = task
        self.must_recompute = False
        self.void = None
        self._received = task.restored_tensors(SHARED_OPTIMIZER) or None
        self.steps = None
        if isinstance(strategy, Allreduce | Auto):
            self.steps = SiteSteps(task, self._sites, comm, strategy, cast(FlatOptimizer, self._loop), self)
        # The loop's `optimizer.train()` may yet move the weights by a state that does not belong to them.
        keeps_weights = self.needs_exact and self._received is not None
        self._received_weights = self._flat.weights.to("cpu", copy=True) if keeps_weights else None

    def enter(self) -> None:
        """Enter the job, and wait until the first exact step may begin."""
        self._task.enter()
        self._wait_for_step()

    def _wait_for_step(self) -> None:
        if not self._sites.is_exact:  # The strategy continues from here.
            return
        if self._loop.finishing:
            self._sites.end()
        else:
            self._task.prepare_step()

    # The step.

    @property
    def _exact(self) -> ExactSteps:
        assert self.steps is not None
        assert self.steps.exact is not None
        return self.steps.exact

    def before_update(self) -> None:
        """Replace the loop's gradient by the mean of the sites, unless the job has just changed to local steps."""
        self._sites.catch_up()
        if not self._sites.is_exact:
            return
        if not self._task.steps:
            self._check_first_step()
        own = self._compute()
        mean, notes = self._exact.average(own)
        is_used = not (notes.is_void or notes.overflow or self._sites.membership.is_left_out)
        self.early.end_round(is_counted=self._is_counted and is_used)
        self.is_spare &= notes.is_void and not own.is_missing  # A loop that lets a step pass does so again.
        if not notes.is_void:
            self._give(own.gradient, mean, notes)
        elif self.feed and self.feed.can_recompute:
            self.must_recompute = True
            self._sites.catch_up()
        else:
            self.void = VoidStep(self._optimizers, self.scaler, self._averages)
            self._loop.overflow = False
            self._loop.updating = True
            self._loop.replaced = True

    def recompute(self) -> bool:
        """Replace a trainer's gradient by that of the site's new part. Return whether its scaler finds an overflow."""
        assert self.feed is not None
        self.must_recompute = False
        with torch.enable_grad():
            self.feed.recompute()
        overflow = False
        for optimizer in self._optimizers if self.scaler else ():
            forget_unscaling(self.scaler, optimizer)
            overflow |= ScalerStep(self.scaler, optimizer, fused=is_fused(optimizer)).unscale()
        return overflow

    def after_update(self) -> None:
        """End the step that the loop has just taken, if any, and get ready for the next or for the end."""
        assert self.steps is not None
        if self._loop.updating:
            self._loop.updating = False
            self._result = (None, StepNotes())
            self._first_weights = None
            self.restore_settings()
            if not self.void:
                self._task.record_step(0.0, 1)
                self.steps.end_exact_step()
        self._wait_for_step()

    def _check_first_step(self) -> None:
        """Refuse a loop that is unfit for the exact steps which it has got by default.

        That waits for this moment, since the loop might have loaded the state of a job with local steps.
        """
        if not (self.steps and self.steps.keeps_exact):
            return
        if self._obstacle:
            raise _make_refusal(self._obstacle)
        groups = [[p for group in each.param_groups for p in group["params"]] for each in self._optimizers]
        if len({any(p.grad is not None for p in group) for group in groups}) > 1:
            raise _make_refusal(
                "its optimizers get their gradients in turn, as those of a GAN do",
                " If one is only idle at first, name the strategy allreduce.",
            )
        if len(groups) > 1:  # Only a second backward pass would show that they take turns.
            self._first_weights = self._flat.weights.to("cpu", copy=True)

    def _undo_first_step(self) -> None:
        if self._first_weights is not None:
            with torch.no_grad():
                self._write_weights(self._first_weights)

    def _write_weights(self, weights: Tensor) -> None:
        self._flat.is_outdated = False
        self._flat.weights.copy_(weights)
        self._flat.push()

    def _compute(self) -> Contribution:
        loop = self._loop
        self._is_counted = self._sites.steps.has_examples and not self.is_spare
        is_missing = self.is_outdated
        self.is_outdated = False
        overflow = self._sites.membership.processes.any(loop.overflow and self._is_counted)
        unused = [index for index, is_used in enumerate(loop.used) if not is_used]
        scale = self.scaler.get_scale() if self.scaler else 0.0
        settings = [*encode_settings(self._optimizers), self._schedulers.read_position(), self._has_differed, scale]
        overlap_seconds = self.early.end_passes()
        is_lasting = loop.in_place or self._flat.weights.is_cpu
        return Contribution(
            loop.gradients.gather() if is_lasting else loop.gradients.copy(),
            StepNotes(unused, overflow, settings),
            self._is_counted and not overflow,
            checks_gradient=True,
            overlap_seconds=overlap_seconds,
            can_repeat=self.feed is not None and self.feed.can_repeat,
            is_missing=is_missing,
            on_sealed=self.early.report_change,
        )

    def _give(self, own: Tensor, mean: Tensor | None, notes: StepNotes) -> None:
        scale = notes.settings[-1]
        if self.scaler and scale not in (0, self.scaler.get_scale()):  # A newcomer's would overflow for a while.
            self.scaler.load_state_dict(self.scaler.state_dict() | {"scale": scale})
        self._is_undefined_mean = mean is None and notes.is_undefined
        if self._is_undefined_mean:
            mean = own.fill_(math.nan)
            notes = notes._replace(unused=())
        self._result = (mean, notes)
        self._give_result()
        self._loop.updating = True
        self._loop.replaced = True

    def repeat(self) -> None:
        """Give the loop the open step's mean again, in place of the gradient that it has computed since. Collective."""
        self.is_spare = False
        self._exact.restore_mean()
        if (mean := self._result[0]) is not None and self._is_undefined_mean:
            mean.fill_(math.nan)
        self._give_result()

    def _give_result(self) -> None:
        loop = self._loop
        mean, notes = self._result
        unused = set(notes.unused)
        loop.overflow = notes.overflow
        loop.used = [mean is not None and index not in unused for index in range(len(loop.used))]
        for parameter, is_used in zip(self._flat.parameters, loop.used, strict=True):
            if not (is_used or (notes.overflow and self.scaler)):
                parameter.grad = None
        self._use_settings(notes.settings[:-1])
        if mean is not None:
            loop.set_gradients(mean)

    def check_gradient(self) -> None:
        """Raise a `DivergedError` if the optimizer is about to apply a gradient that no site had a finite part of."""
        if not self._result[1].is_undefined:
            return
        norm = measure_gradients(self._flat.parameters)
        if self._sites.membership.processes.any(norm is not None and not norm.isfinite()):
            raise DivergedError(
                f"The gradients of all sites were not finite at step {self._task.steps + 1:,}. To fix this, "
                f"{DivergedError.remedy}, or skip such a step after replica.average_gradients()."
            )

    def _use_settings(self, settings: Sequence[float]) -> None:
        *settings, position, has_oldest_differed = settings
        if has_oldest_differed and self._sites.steps.share is not None:  # Added batches have no lone result to keep.
            raise UsageError(
                f"Step {self._task.steps + 1:,} was not taken, because the oldest site has left, and the next one's "
                "optimizer has had other settings, such as the learning rate. Give all sites the same settings, derive "
                "any that the loop changes from replica.steps, and start the job again."
            )
        self._schedulers.catch_up(int(position), settings)
        for group, slot, value in iter_differences(self._optimizers, settings):
            local_value = slot.read(group)
            earlier = group[slot.key]
            slot.write(group, value)
            self._own_settings.append((group, slot.key, earlier, group[slot.key]))
            if self._is_counted and not (self._has_differed or math.isclose(local_value, value, rel_tol=1e-6)):
                self._has_differed = True
                notice(
                    f"At step {self._task.steps + 1:,}, this site has {slot}={local_value:.4g}. All sites must take "
                    f"the same step, so it follows the oldest, which has {value:.4g}. Give all the same settings, "
                    "and derive any that the loop changes from replica.steps."
                )

    def restore_settings(self) -> None:
        """Give the optimizers this site's own settings back, unless something has changed them since the round."""
        while self._own_settings:
            group, key, local_value, used = self._own_settings.pop()
            if group[key] is used:
                group[key] = local_value

    # The state of the optimizers.

    def export_optimizer(self) -> Mapping[str, Tensor]:
        return self._received or share_optimizers(self._optimizers, self._flat.parameters)

    def adopt_received(self) -> None:
        """Give the optimizers a state that has come from another site, now that the loop has loaded any of its own."""
        if self._received is None:
            return
        adopt_optimizers(self._optimizers, self._flat.parameters, self._received)
        self._received = None
        if self._received_weights is not None:
            self._write_weights(self._received_weights)
            self._received_weights = None
        for optimizer in filter(switches_weights, self._optimizers):
            optimizer.train()  # type: ignore[attr-defined]
