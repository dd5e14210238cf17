"""The scale of a `Trainer`'s losses, and the passes that compute the gradient of a site's part at that scale.

The Trainer usually divides each loss by the number of microbatches. If it has counted the labels of the step, it leaves
that to the model, which may or may not divide by the count. BERT's classifiers do not, so a step of the first site is
the sum of its microbatches' means. Two or three trial passes find out which it is.
"""

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from anabranch.integrations.feed.cutting import StepPart, weigh_by_tokens
from anabranch.integrations.feed.recipe import FirstSite
from anabranch.integrations.feed.reduction import read_reduction
from anabranch.integrations.feed.weighing import PartWeights
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.models.trial import training_on_trial
from anabranch.seeding import private_generators
from anabranch.sites import SiteProcesses
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice

_IGNORED_LABEL = -100
_ROUNDING = 1e-6
_MORE_MICROBATCHES = 4  # A power of two rounds nothing, even in half precision.


class Counting(Enum):
    """The use that a loss makes of the Trainer's count of the step's labels."""

    DIVIDES = auto()
    IGNORES = auto()
    MIXES = auto()  # It divides one term, and adds another, such as that of a router.


class LossScale(NamedTuple):
    """The behavior of a Trainer's loss.

    Attributes:
        counting: Its use of the count.
        is_mean: Whether it is divided by the number of microbatches.
        is_multiplied: Whether it is multiplied by the number of devices, so that their mean becomes a sum.
    """

    counting: Counting
    is_mean: bool
    is_multiplied: bool = False


class TrainerLosses:
    """The passes of a `trainer` that is a site of these `processes`, in a job with that `first` site.

    Construction patches the trainer for as long as `attachment` lasts. It is the trainer's `Trainee`.
    """

    def __init__(self, attachment: Attachment, trainer: Any, processes: SiteProcesses, first: FirstSite) -> None:
        self.owners: Sequence[object] = [trainer]
        self._attachment = attachment
        self._trainer = trainer
        self._processes = processes
        self._first = first
        self._training_step = trainer.training_step
        self._get_batch_samples = trainer.get_batch_samples
        self._measured: LossScale | None = None
        self._on_loss: Callable[[Any], None] = lambda _: None
        self._is_trial = False
        attachment.intercept(trainer, "compute_loss", self._compute_loss)

    def _compute_loss(self, compute_loss: Any, *args: Any, **kwargs: Any) -> Any:
        result = compute_loss(*args, **kwargs)
        self._on_loss(result[0] if isinstance(result, tuple) else result)
        return result

    @contextmanager
    def _seeing_losses(self, on_loss: Callable[[Any], None]) -> Iterator[None]:
        self._on_loss = on_loss
        try:
            yield
        finally:
            self._on_loss = lambda _: None

    # The count of the labels.

    def load(self, part: StepPart) -> tuple[StepPart, Any]:
        """Return `part` as the trainer prepares its microbatches, and its count of their labels. Collective."""
        counted = (each.inputs if each.weight else _without_labels(each.inputs) for each in part.microbatches)
        batches, tokens = self._count(list(counted), is_local=self._is_trial)
        pairs = zip(part.microbatches, batches, strict=True)
        return part.with_inputs([x if each.weight else each.inputs for each, x in pairs]), tokens

    def _count(self, batches: Sequence[Any], *, is_local: bool) -> tuple[list[Any], Any]:
        """Call the trainer's `get_batch_samples`. A count that `is_local` leaves out its other processes."""
        args = self._trainer.args
        with ExitStack() as undo:
            if is_local and args.world_size > 1:
                self._attachment.replace(args, "average_tokens_across_devices", False, undo)
            prepared, tokens = self._get_batch_samples(iter(batches), len(batches), args.device)
        return prepared, tokens

    def _count_labels(self, part: StepPart) -> StepPart:
        """Return `part` with the labels of each microbatch, which stand in for a denominator that cannot be read."""
        counts = (self._count([each.inputs], is_local=True)[1] for each in part.microbatches)
        pairs = zip(part.microbatches, counts, strict=True)
        labeled = (each._replace(labels=read_loss_tokens(self._trainer, count)) for each, count in pairs)
        return replace(part, microbatches=tuple(labeled))

    def weigh(
        self, part: StepPart, tokens: Any, scale: LossScale, load_whole: Callable[[], Sequence[Any]]
    ) -> tuple[StepPart, Any]:
        """Return `part` with the weights for a loss of that `scale`, and the count to pass in place of `tokens`.

        `load_whole` returns the microbatches of the whole batch.
        """
        own_tokens = read_loss_tokens(self._trainer, tokens)
        if own_tokens is None:
            return part, tokens
        if scale.counting is Counting.MIXES:  # Only the count of the whole step gives both terms their weights.
            return part, self._count(load_whole(), is_local=True)[1]
        if scale.counting is Counting.IGNORES:
            return self._count_labels(part) if part.is_cut else part, tokens
        if self._trainer.args.average_tokens_across_devices or self._is_trial:
            return weigh_by_tokens(part, own_tokens, own_tokens), tokens
        processes = self._processes
        return weigh_by_tokens(part, own_tokens, processes.sum(own_tokens)[0], processes.size), tokens

    # The scale.

    def find_scale(self, part: StepPart, tokens: Any, *, is_alone: bool) -> LossScale:
        """Return the scale of the losses of `part`, which has that many `tokens`. Collective.

        A site that `is_alone` and trains just as the first one needs no weights, and so no trial.
        """
        trainer = self._trainer
        is_counted = read_loss_tokens(trainer, tokens) is not None
        is_scaled = getattr(trainer, "loss_is_scaled_for_ga", None)
        if is_scaled is None:
            is_scaled = is_counted or trainer.compute_loss_func is not None
        assumed = LossScale(Counting.DIVIDES if is_counted else Counting.IGNORES, is_mean=not is_counted)
        if is_alone or not is_scaled:
            return assumed
        if self._measured is None:
            try:
                self._measured = self._measure_scale(part.microbatches[0].inputs, tokens)
            except Exception as error:  # A user's code may raise anything.
                if is_out_of_memory(error):  # Training on the same microbatch would fail too.
                    raise
                self._measured = assumed
                notice(
                    f"A trial pass has failed ({type(error).__name__}), so the sites assume that the loss is divided "
                    "by the Trainer's count of labels, or else by its accumulation."
                )
        return self._measured or assumed

    def _measure_scale(self, inputs: Any, tokens: Any) -> LossScale | None:
        """Return the scale of the loss on `inputs`, or None if that is 0 or not finite in any process."""
        trainer = self._trainer
        factors = list[float]()

        def run(count_factor: int, microbatches: int) -> float:
            trainer.current_gradient_accumulation_steps = microbatches
            count = None if tokens is None else count_factor * tokens
            with private_generators(0, trainer.args.device):
                return float(self._training_step(self._get_model(), copy.deepcopy(inputs), count))

        with self._on_trial(), self._seeing_losses(lambda loss: factors.extend(read_reduction(loss).factors[:1])):
            loss = run(1, 1)
            with_both = run(2, _MORE_MICROBATCHES)
            # The one pass shows both effects, unless the count divides only a part of the loss.
            plain = [(loss / a, loss / b) for a in (1, 2) for b in (1, _MORE_MICROBATCHES)]
            fitting = [(a, b) for a, b in plain if loss and math.isclose(a * b / loss, with_both, rel_tol=_ROUNDING)]
            if self._processes.any(not fitting):
                fitting = [(run(2, 1), run(1, _MORE_MICROBATCHES))]
            with_more_tokens, with_more_microbatches = fitting[0]
        if self._processes.any(not (loss and math.isfinite(loss))):
            return None
        counting = Counting.MIXES
        if not self._processes.any(not math.isclose(2 * with_more_tokens, loss, rel_tol=_ROUNDING)):
            counting = Counting.DIVIDES
        elif not self._processes.any(not math.isclose(with_more_tokens, loss, rel_tol=_ROUNDING)):
            counting = Counting.IGNORES
        is_mean = abs(_MORE_MICROBATCHES * with_more_microbatches - loss) < abs(with_more_microbatches - loss)
        is_averaged = trainer.args.average_tokens_across_devices and tokens is not None
        return LossScale(counting, is_mean, is_averaged and factors[:1] == [self._devices])

    @property
    def _devices(self) -> int:
        args = self._trainer.args
        return int(args.world_size * max(1, args.n_gpu))

    def _compute_factor(self, part: StepPart, scale: LossScale) -> float:
        """Return the factor that gives the gradient of `part` the first site's scale."""
        count = len(part.microbatches)
        if part.terms is not None:
            return count / part.origins if scale.is_mean else 1.0
        if scale.is_mean:
            return 1.0
        if self._is_trial:
            return 1 / count
        if scale.is_multiplied:
            return self._first.gpus * part.origins / (count * self._devices)
        return part.origins / (count * self._first.processes)

    # The passes.

    def train(self, model: Any, part: StepPart, tokens: Any, scale: LossScale, weights: PartWeights) -> Tensor:
        """Compute the gradient of `part`, which `weigh` has returned with `tokens`. Return the process's loss."""
        trainer = self._trainer
        accelerator = trainer.accelerator
        trainer.current_gradient_accumulation_steps = len(part.microbatches)
        factor = self._compute_factor(part, scale)
        is_mixed = scale.counting is Counting.MIXES and tokens is not None
        losses = []
        for microbatch in part.microbatches:
            is_last = microbatch is part.microbatches[-1]
            if not self._is_trial:
                accelerator.sync_gradients = is_last
            weights.begin_microbatch(microbatch, factor)
            count = tokens * microbatch.fraction if is_mixed and 0 < microbatch.fraction < 1 else tokens
            with (
                nullcontext() if is_last or self._is_trial else accelerator.no_sync(model),
                self._seeing_losses(lambda loss: self._weigh_loss(loss, part, weights)),
            ):
                losses.append(self._training_step(model, microbatch.inputs, count))
        total = torch.zeros((), device=trainer.args.device)
        for weight, loss in zip(weights.weights, losses, strict=True):
            if weight:
                total += weight * factor * loss
        return total

    def _weigh_loss(self, loss: Any, part: StepPart, weights: PartWeights) -> None:
        if weights.wants_loss:
            weights.read(read_reduction(loss))
        gpus = self._trainer.args.n_gpu
        # The trainer multiplies a sum by all its GPUs, but takes the mean over those that had any examples.
        if gpus > 1 and part.terms is not None and part.is_cut and isinstance(loss, Tensor) and loss.dim() == 1:
            weights.multiply(len(loss) / gpus)

    # The trials.

    def _get_model(self) -> Any:
        model = self._trainer.model_wrapped
        return model.module if isinstance(model, DistributedDataParallel) else model

    @contextmanager
    def silenced(self) -> Iterator[None]:
        trainer = self._trainer
        with ExitStack() as undo:
            self._attachment.replace(self, "_is_trial", True, undo)
            self._attachment.replace(trainer, "log", lambda *_, **__: None, undo)
            self._attachment.replace(trainer.accelerator, "scaler", None, undo)  # Its first scales overflow.
            yield

    @contextmanager
    def _on_trial(self) -> Iterator[None]:
        """Let passes leave no trace. A comparison has already copied the weights for that."""
        model = self._trainer.model
        with ExitStack() as stack:
            if self._is_trial:
                stack.callback(model.zero_grad, set_to_none=True)
            else:
                stack.enter_context(self.silenced())
                stack.enter_context(training_on_trial(model, self._trainer))
            yield

    def run_trial(self, part: StepPart, weights: PartWeights, whole: Callable[[], Any]) -> None:
        part, tokens = self.load(part)
        scale = self.find_scale(part, tokens, is_alone=False)
        part, tokens = self.weigh(part, tokens, scale, lambda: [whole()])
        weights.begin_part(part)
        self.train(self._get_model(), part, tokens, scale, weights)


def read_loss_tokens(trainer: Any, tokens: Any) -> float | None:
    """Return the `tokens` that `trainer` has counted for a step, or None unless it leaves its losses to those."""
    if tokens is None or getattr(trainer, "loss_is_scaled_for_ga", None) is False:
        return None
    return float(torch.as_tensor(tokens).flatten()[0])


def _without_labels(inputs: Any) -> Any:
    if not isinstance(inputs, Mapping):
        return inputs
    names = [name for name in ("labels", "shift_labels") if isinstance(inputs.get(name), Tensor)]
    return {**inputs, **{name: torch.full_like(inputs[name], _IGNORED_LABEL, dtype=torch.int64) for name in names}}
