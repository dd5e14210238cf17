"""The `Adapter` of Lightning's `Trainer`."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.feed.split_feed import SplitFeed
from anabranch.hosted.site import note_checkpoint, note_saved
from anabranch.integrations.frameworks.adapter import Adapter, SiteOffer
from anabranch.integrations.frameworks.attachment import Attachment, TrainerParts
from anabranch.integrations.frameworks.evaluator import Evaluator
from anabranch.integrations.frameworks.joined import JoinedTrainer, Length, count_steps
from anabranch.integrations.frameworks.lightning.course import LightningCourse
from anabranch.integrations.frameworks.lightning.losses import get_scaler
from anabranch.integrations.frameworks.lightning.packages import find_classes
from anabranch.integrations.frameworks.lightning.site import LightningSite
from anabranch.integrations.frameworks.lightning.split import FirstPass, LightningSplit
from anabranch.loop.progress import LoopProgress
from anabranch.utils.framework_compat import find_averaged_model

if TYPE_CHECKING:
    from anabranch.loop.site.finals import Final


class LightningAdapter(Adapter):
    """The adapter of a `trainer` that begins to fit `module`. If it resumes, `states` has what each rank has stored.

    A hosted trainer has noted its `first_pass`.
    """

    def __init__(
        self, trainer: Any, module: nn.Module, states: list[Tensor] | None, first_pass: FirstPass | None = None
    ) -> None:
        self._trainer = trainer
        self._first_pass = first_pass
        self._states = states or []
        self._split: LightningSplit | None = None
        steps = trainer.num_training_batches / trainer.accumulate_grad_batches
        self.parts = TrainerParts(
            module,
            trainer.optimizers,
            trainer.strategy.model or module,
            get_scaler(trainer),
            trainer.world_size,
            math.ceil(steps) if math.isfinite(steps) else None,
        )
        self.rank = trainer.global_rank
        self.resumes = states is not None
        self.checkpoint = trainer.ckpt_path
        self.steps = trainer.global_step

    def make_offer(self) -> SiteOffer:
        trainer = self._trainer
        batch = getattr(trainer.train_dataloader, "batch_size", None)
        examples = batch and batch * trainer.accumulate_grad_batches * trainer.world_size
        averages = [each for each in map(find_averaged_model, trainer.callbacks) if each is not None]
        return SiteOffer(
            _measure_length(trainer),
            examples,
            averages=averages,
            reloads=trainer.reload_dataloaders_every_n_epochs > 0,
            is_half="16" in str(trainer.precision),
        )

    def offer_course(self, progress: LoopProgress) -> None:
        self._evaluator = Evaluator(progress, LightningCourse(self._trainer))

    def read_state(self, rank: int) -> bytes | None:
        return self._states[rank].cpu().numpy().tobytes() if rank < len(self._states) else None

    def check_loader(self) -> None:
        self._split = LightningSplit(self._trainer)

    def patch(self, attachment: Attachment, progress: LoopProgress | None) -> None:  # noqa: ARG002
        trainer = self._trainer
        module = self.parts.module
        # Callbacks are not called for checkpoints that hold only weights.
        attachment.intercept(trainer, "save_checkpoint", partial(_save, attachment, trainer))
        attachment.before_finishing = partial(_share_averages, attachment, trainer)
        # Lightning calls the hooks that begin and end a phase in the same order, so a hook of our callback could not
        # enclose those of a callback that swaps the weights.
        validation = trainer.fit_loop.epoch_loop.val_loop
        attachment.wrap(validation, "run", attachment.synchronized)
        attachment.wrap(validation, "on_run_start", partial(_averaging_afterwards, attachment, module))
        attachment.finish_in(trainer.fit_loop, "on_run_end", keep_state=True)  # for a checkpoint saved after `fit`
        for callback in trainer.callbacks:
            if isinstance(callback, find_classes("callbacks.StochasticWeightAveraging")):
                attachment.wrap(callback, "transfer_weights", partial(_loading_average, attachment, module))

    def take_share(self, attachment: Attachment, job: JoinedTrainer, feed: SplitFeed) -> None:
        assert self._split is not None
        self._split.take_share(attachment, job, feed)
        first_pass = self._first_pass
        drawn = torch.get_rng_state()
        if first_pass and feed.notes.is_writer and self._split.draws_order:
            first_pass.undo()
        if self.resumes:  # A validation that was due at the checkpoint draws before the next pass.
            feed.notes.note_restored_torch(torch.get_rng_state())
        if first_pass and first_pass.is_reload:  # So does a reload.
            torch.set_rng_state(drawn)

    def follow_job(self, attachment: Attachment, job: JoinedTrainer) -> None:
        LightningSite(attachment, job, self._evaluator, self._trainer, self._split)

    def skip(self, final: "Final") -> None:
        trainer = self._trainer
        course = LightningCourse(trainer)
        course.adopt(final.course)
        loop = trainer.fit_loop
        loop.epoch_progress.current.processed = course.epoch
        loop.epoch_progress.current.completed = course.epoch
        loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.completed = final.steps
        trainer.should_stop = True
        for callback in trainer.checkpoint_callbacks:  # A script may load the last checkpoint too.
            if not getattr(callback, "monitor", True):
                callback.on_train_epoch_end(trainer, self.parts.module)
                callback.on_validation_end(trainer, self.parts.module)


def _measure_length(trainer: Any) -> Length:
    """Return the length that `trainer` would have alone."""
    if not trainer.lightning_module.automatic_optimization:
        raise UsageError(
            "A Lightning module with manual optimization cannot join a job, because its steps cannot be skipped. Use "
            "automatic optimization, or anabranch.spread in your own loop."
        )
    steps = count_steps(trainer.estimated_stepping_batches)
    epoch_steps = count_steps(trainer.num_training_batches, trainer.accumulate_grad_batches)
    return Length(steps, epoch_steps, steps == trainer.max_steps)


def _save(
    attachment: Attachment, trainer: Any, save: Callable[..., None], path: Any, *args: Any, **keywords: Any
) -> None:
    is_whole = not (args[0] if args else keywords.get("weights_only"))
    if is_whole:
        note_checkpoint(path)
    _share_averages(attachment, trainer)
    with attachment.synchronized():
        save(path, *args, **keywords)
    if is_whole and attachment.has_state:
        note_saved(trainer.global_step, path)


def _share_averages(attachment: Attachment, trainer: Any) -> None:
    """Average over all ranks each moving-average model that Lightning's weight-averaging callbacks maintain.

    Each rank computes such a model from its own weights, but a checkpoint stores only one.
    """
    for callback in trainer.callbacks:
        if (average := find_averaged_model(callback)) is not None:
            attachment.average_parameters(average)


@contextmanager
def _averaging_afterwards(attachment: Attachment, module: nn.Module) -> Iterator[None]:
    """Average the parameters of `module` over all ranks when the context exits.

    The context wraps Lightning hooks that may replace the weights with a moving average, which differs between ranks.
    """
    yield
    attachment.average_parameters(module)


@contextmanager
def _loading_average(attachment: Attachment, module: nn.Module) -> Iterator[None]:
    if attachment.is_site and attachment.is_active:  # The remaining epoch only measures the batch-norm statistics.
        attachment.end_training()
    with _averaging_afterwards(attachment, module):
        yield
    module.load_state_dict(module.state_dict())  # so that the strategy does not take the change for an update
