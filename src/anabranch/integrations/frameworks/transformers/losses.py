"""The passes that compute the gradient of a site's part at the scale of a `Trainer`. `scale.py` finds that scale."""

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from anabranch.feed.cutting import StepPart, weigh_by_tokens
from anabranch.feed.notes import JobMeasurements
from anabranch.feed.recipe import FirstSite
from anabranch.feed.reduction import read_reduction
from anabranch.feed.weighing import PartWeights
from anabranch.hosted.measurements import Counting, LossScale
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.transformers.scale import (
    ScaleFinder,
    SeenPass,
    count_devices,
    read_loss_tokens,
)
from anabranch.models.trial import training_on_trial, without_noise
from anabranch.sites import SiteProcesses
from anabranch.utils.torch_compat import is_compiled

_IGNORED_LABEL = -100
_COUNT = "num_items_in_batch"
_MAX_DEPTH = 16  # The division comes last, so the search need not go through the model.


class TrainerLosses:
    """The passes of a `trainer` that is a site of these `processes`, in a job with that `first` site.

    Construction patches the trainer for as long as `attachment` lasts. It is the trainer's `Trainee`.

    Attributes:
        scales: The finder of the losses' scale, which shares it with the job's other sites as `measured`.
        reads_prepared_count: Whether the trainer may count the tokens only as it prepares its inputs, as GRPO's does.
    """

    def __init__(
        self,
        attachment: Attachment,
        trainer: Any,
        processes: SiteProcesses,
        first: FirstSite,
        measured: JobMeasurements,
    ) -> None:
        self.owners: Sequence[object] = [trainer]
        self._attachment = attachment
        self._trainer = trainer
        self._processes = processes
        self._first = first
        self._training_step = trainer.training_step
        self._get_batch_samples = trainer.get_batch_samples
        self.scales = ScaleFinder(trainer, processes, measured, self._run_for_scale)
        self._on_loss: Callable[[Any], None] = lambda _: None
        self._is_trial = False
        self._prepared_count: float | None = None  # by which the last loss was divided
        self.reads_prepared_count = False
        attachment.intercept(trainer, "compute_loss", self._compute_loss)

    def _compute_loss(self, compute_loss: Any, *args: Any, **kwargs: Any) -> Any:
        inputs = args[1] if self.reads_prepared_count and args[1:] and torch.is_grad_enabled() else None
        count = inputs.get(_COUNT) if isinstance(inputs, Mapping) else None
        if inputs and isinstance(count, Tensor):  # Only some kinds of loss use it, and the graph then shows that.
            count = count.detach().float().requires_grad_()
            args = (args[0], {**inputs, _COUNT: count}, *args[2:])
        result = compute_loss(*args, **kwargs)
        loss = result[0] if isinstance(result, tuple) else result
        self._prepared_count = count.item() if isinstance(count, Tensor) and _depends_on(loss, count) else None
        self._on_loss(loss)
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

    # The passes.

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
            return self._first.gpus * part.origins / (count * count_devices(self._trainer))
        return part.origins / (count * self._first.processes)

    def train(self, model: Any, part: StepPart, tokens: Any, scale: LossScale, weights: PartWeights) -> Tensor:
        """Compute the gradient of `part`, which `weigh` has returned with `tokens`. Return the process's loss."""
        trainer = self._trainer
        accelerator = trainer.accelerator
        trainer.current_gradient_accumulation_steps = len(part.microbatches)
        factor = self._compute_factor(part, scale)
        is_mixed = scale.counting is Counting.MIXES and tokens is not None
        losses = list[Tensor]()
        for microbatch in part.microbatches:
            is_last = microbatch is part.microbatches[-1]
            if not self._is_trial:
                accelerator.sync_gradients = is_last
            weights.begin_microbatch(microbatch, factor)
            count = tokens * microbatch.fraction if is_mixed and 0 < microbatch.fraction < 1 else tokens
            is_read = not (losses or self._is_trial) and self.scales.wants_pass(len(part.microbatches), count)
            seen = SeenPass(count, len(part.microbatches)) if is_read else None
            with (
                nullcontext() if is_last or self._is_trial else accelerator.no_sync(model),
                self._seeing_losses(partial(self._weigh_loss, part, weights, seen)),
            ):
                losses.append(self._training_step(model, microbatch.inputs, count))
            if seen:
                seen.result = float(losses[-1])
                self.scales.learn(seen)
        total = torch.zeros((), device=trainer.args.device)
        for weight, loss in zip(weights.weights, losses, strict=True):
            if weight:
                total += weight * factor * loss
        return total

    def _weigh_loss(self, part: StepPart, weights: PartWeights, seen: SeenPass | None, loss: Any) -> None:
        if seen:
            seen.add_loss(loss)
        if self._prepared_count is not None:
            weights.add_terms(self._prepared_count)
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

    @property
    def loss_scale(self) -> float:
        scaler = self._trainer.accelerator.scaler
        return float(scaler.get_scale()) if scaler else 1.0

    @contextmanager
    def silenced(self) -> Iterator[None]:
        trainer = self._trainer
        with ExitStack() as undo:
            self._attachment.replace(self, "_is_trial", True, undo)
            self._attachment.replace(trainer, "log", lambda *_, **__: None, undo)
            self._attachment.replace(trainer.accelerator, "scaler", None, undo)
            yield

    def _run_for_scale(self, inputs: Any, seen: SeenPass) -> None:
        """Run the pass `seen` on `inputs`. Compiled code stays so, since that may be what lets it fit in memory."""
        trainer = self._trainer
        # Other modes would compile them again.
        has_compiled_layers = any(map(is_compiled, trainer.model_wrapped.modules()))
        with (
            self.silenced(),
            training_on_trial(trainer.model, trainer),
            nullcontext() if has_compiled_layers else without_noise(trainer.model),
            self._seeing_losses(seen.add_loss),
        ):
            trainer.current_gradient_accumulation_steps = seen.microbatches
            seen.result = float(self._training_step(self._get_model(), copy.deepcopy(inputs), seen.count))

    def run_trial(self, part: StepPart, weights: PartWeights, whole: Callable[[], Any], loss_scale: float) -> None:
        part, tokens = self.load(part)
        scale = self.scales.get(tokens)
        part, tokens = self.weigh(part, tokens, scale, lambda: [whole()])
        weights.begin_part(part)
        device = self._trainer.args.device.type
        self._trainer.accelerator.scaler = torch.amp.GradScaler(device, loss_scale) if loss_scale != 1 else None
        self.train(self._get_model(), part, tokens, scale, weights)


def _depends_on(loss: object, leaf: Tensor) -> bool:
    nodes = {getattr(loss, "grad_fn", None)} - {None}
    for _ in range(_MAX_DEPTH):
        if any(getattr(node, "variable", None) is leaf for node in nodes):
            return True
        nodes = {following for node in nodes for following, _ in getattr(node, "next_functions", ())} - {None}
    return False


def _without_labels(inputs: Any) -> Any:
    if not isinstance(inputs, Mapping):
        return inputs
    names = [name for name in ("labels", "shift_labels") if isinstance(inputs.get(name), Tensor)]
    return {**inputs, **{name: torch.full_like(inputs[name], _IGNORED_LABEL, dtype=torch.int64) for name in names}}
