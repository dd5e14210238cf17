"""The scale of a `Trainer`'s losses.

The Trainer usually divides each loss by the number of microbatches. If it has counted the labels of the step, it leaves
that to the model, which may or may not divide by the count. BERT's classifiers do not, so a step of the first site is
the sum of its microbatches' means.

A site learns which it is from the job's check, from another site, or from the graph of a real pass. Only if none of
those tells, it runs a trial pass, and up to three more if that one's graph shows nothing either.
"""

import math
from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch import Tensor

from anabranch.feed.notes import JobMeasurements
from anabranch.feed.reduction import Kind, Reduction, is_divided_by, read_reduction
from anabranch.hosted.measurements import Counting, LossScale
from anabranch.sites import SiteProcesses
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice

_ROUNDING = 1e-6
_HALF_ROUNDING = 0.01
_MORE_MICROBATCHES = 4  # A power of two rounds nothing, even in half precision.
_READ_PASSES = 3  # The first may have no labels.


class SeenPass:
    """A training step that has got that `count` of labels, as one of that many `microbatches`.

    Attributes:
        result: The value that it has returned.
        loss: That of the loss that it has computed, or NaN unless there was exactly one.
        reduction: The top of that loss's graph.
        is_divided: Whether that divides by the count.
    """

    def __init__(self, count: Any, microbatches: int) -> None:
        self.count = count
        self.microbatches = microbatches
        self.result = math.nan
        self.loss = math.nan
        self.reduction = Reduction()
        self.is_divided = False
        self._losses = 0

    def add_loss(self, loss: Any) -> None:
        """Read a `loss` of this step, before its backward pass."""
        self._losses += 1
        self.loss = math.nan
        if self._losses == 1 and isinstance(loss, Tensor):
            self.loss = float(loss.detach()) if loss.numel() == 1 else math.nan
            self.reduction = read_reduction(loss)
            self.is_divided = isinstance(self.count, Tensor) and is_divided_by(loss, self.count)


class ScaleFinder:
    """The scale of the losses of a `trainer` that is a site of these `processes`. The methods are collective.

    Args:
        trainer: The trainer.
        processes: Its processes.
        measured: What its job knows.
        run_trial: Function that runs a pass on a microbatch's inputs, and leaves no trace.
    """

    def __init__(
        self,
        trainer: Any,
        processes: SiteProcesses,
        measured: JobMeasurements,
        run_trial: Callable[[Any, SeenPass], None],
    ) -> None:
        self._trainer = trainer
        self._processes = processes
        self._measured = measured
        self._run_trial = run_trial
        self._passes_to_read = _READ_PASSES
        known = measured.known
        self._scale = known.scale if known.is_checked or known.trainer == self._describe_trainer() else None

    def _describe_trainer(self) -> str:
        trainer = self._trainer
        settings = (trainer.args.average_tokens_across_devices, trainer.model_accepts_loss_kwargs)
        return f"{transformers.__version__} {type(trainer).__name__:.60} {settings}"

    def _is_left_to_loss(self, tokens: Any) -> bool:
        """Return whether the trainer expects a loss with that count of `tokens` to scale itself."""
        trainer = self._trainer
        if (is_scaled := getattr(trainer, "loss_is_scaled_for_ga", None)) is not None:
            return bool(is_scaled)
        return tokens is not None or trainer.compute_loss_func is not None

    def assume(self, tokens: Any) -> LossScale:
        """Return the scale that the trainer expects of a loss for which it has counted those `tokens`."""
        is_counted = read_loss_tokens(self._trainer, tokens) is not None
        return LossScale(Counting.DIVIDES if is_counted else Counting.IGNORES, is_mean=not is_counted)

    def get(self, tokens: Any) -> LossScale:
        """Return the scale of such a loss, as far as it is known."""
        return self._scale if self._scale and self._is_left_to_loss(tokens) else self.assume(tokens)

    def find(self, inputs: Any, tokens: Any) -> LossScale:
        """Like `get`, but first measure an unknown scale on a microbatch's `inputs`, unless the job was checked."""
        if self._scale or self._measured.known.is_checked or not self._is_left_to_loss(tokens):
            return self.get(tokens)
        try:
            if scale := self._measure(inputs, tokens):
                self._keep(scale)
        except Exception as error:  # A user's code may raise anything.
            if is_out_of_memory(error):  # Training on the same microbatch would fail too.
                raise
            self._scale = self.assume(tokens)
            notice(
                f"A trial pass has failed ({type(error).__name__}), so the sites assume that the loss is divided "
                "by the Trainer's count of labels, or else by its accumulation."
            )
        return self.get(tokens)

    def _keep(self, scale: LossScale) -> None:
        self._scale = scale
        self._passes_to_read = 0
        self._measured.add_scale(scale, self._describe_trainer())

    # Real passes.

    def wants_pass(self, microbatches: int, tokens: Any) -> bool:
        """Return whether `learn` would use a pass of a step with that many `microbatches` and `tokens`."""
        return bool(self._passes_to_read) and microbatches > 1 and self._is_left_to_loss(tokens)

    def learn(self, seen: SeenPass) -> None:
        """Take the scale from a pass of training, if that shows it. It may contradict what another site has found."""
        self._passes_to_read -= 1
        if not (scale := self._read(seen)):
            return
        used = self.get(seen.count)
        needs_factor = scale.counting is Counting.IGNORES and count_devices(self._trainer) > 1
        is_new = scale != (used if needs_factor else used._replace(is_multiplied=scale.is_multiplied))
        if is_new and (self._scale or self._measured.known.is_checked) and self._processes.rank == 0:
            notice(
                "This site's loss has another scale than the job has measured, so its last step had a wrong weight. "
                "Later ones are right. Give all sites the same release of transformers, and the same program."
            )
        self._keep(scale)

    def _read(self, seen: SeenPass) -> LossScale | None:
        """Return the scale that the pass `seen` shows for certain in all processes, or None."""
        reduction = seen.reduction
        is_plain = reduction.factors in ((), (count_devices(self._trainer),))
        divides = reduction.kind in (Kind.SUM, Kind.TOTAL) and seen.is_divided and len(reduction.divisors) == 1
        ignores = reduction.kind is Kind.MEAN and not reduction.divisors
        is_whole = math.isclose(seen.result, seen.loss, rel_tol=_HALF_ROUNDING)
        is_mean = math.isclose(seen.result * seen.microbatches, seen.loss, rel_tol=_HALF_ROUNDING)
        if self._processes.any(not (is_plain and (divides or ignores) and is_whole != is_mean)):
            return None
        return LossScale(Counting.DIVIDES if divides else Counting.IGNORES, is_mean, self._is_multiplied(seen))

    def _is_multiplied(self, seen: SeenPass) -> bool:
        is_averaged = self._trainer.args.average_tokens_across_devices and seen.count is not None
        return bool(is_averaged and seen.reduction.factors[:1] == (count_devices(self._trainer),))

    # Trial passes.

    def _measure(self, inputs: Any, tokens: Any) -> LossScale | None:
        """Return the scale of the loss on `inputs`, or None if that is 0 or not finite in any process."""

        def run(count_factor: int, microbatches: int) -> SeenPass:
            seen = SeenPass(None if tokens is None else count_factor * tokens, microbatches)
            self._run_trial(inputs, seen)
            return seen

        with_both = run(2, _MORE_MICROBATCHES)
        if self._processes.any(not (with_both.result and math.isfinite(with_both.result))):
            return None
        if scale := self._read(with_both):
            return scale
        loss = run(1, 1).result
        # The one pass shows both effects, unless the count divides only a part of the loss.
        plain = [(loss / a, loss / b) for a in (1, 2) for b in (1, _MORE_MICROBATCHES)]
        fitting = [(a, b) for a, b in plain if loss and math.isclose(a * b / loss, with_both.result, rel_tol=_ROUNDING)]
        if self._processes.any(not fitting):
            fitting = [(run(2, 1).result, run(1, _MORE_MICROBATCHES).result)]
        with_more_tokens, with_more_microbatches = fitting[0]
        counting = Counting.MIXES
        if not self._processes.any(not math.isclose(2 * with_more_tokens, loss, rel_tol=_ROUNDING)):
            counting = Counting.DIVIDES
        elif not self._processes.any(not math.isclose(with_more_tokens, loss, rel_tol=_ROUNDING)):
            counting = Counting.IGNORES
        is_mean = abs(_MORE_MICROBATCHES * with_more_microbatches - loss) < abs(with_more_microbatches - loss)
        return LossScale(counting, is_mean, self._is_multiplied(with_both))


def count_devices(trainer: Any) -> int:
    """Return the number of devices in all processes of `trainer`."""
    return int(trainer.args.world_size * max(1, trainer.args.n_gpu))


def read_loss_tokens(trainer: Any, tokens: Any) -> float | None:
    """Return the `tokens` that `trainer` has counted for a step, or None unless it leaves its losses to those."""
    if tokens is None or getattr(trainer, "loss_is_scaled_for_ga", None) is False:
        return None
    return float(torch.as_tensor(tokens).flatten()[0])
