"""A callback that runs a distributed strategy in the `Trainer` of Hugging Face transformers."""

import inspect
from collections.abc import Mapping
from typing import Any

import transformers
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import has_length

from anabranch.errors import UsageError
from anabranch.integrations.attachment import (
    SHARDING_REMEDY,
    Attachment,
    Settings,
    check_not_sharded,
    names_sites,
    read_header,
)
from anabranch.integrations.compat import RUN_EPOCH
from anabranch.integrations.joined import JoinedTrainer, Length, count_steps
from anabranch.integrations.spread.arguments import DEFAULT_STRATEGY, yielding_to_fields
from anabranch.integrations.spread.interface import Spread, spread
from anabranch.integrations.trainer_patches import TrainerSite, TrainingCall, get_state_path, patch_trainer
from anabranch.integrations.trainer_split import TrainerSplit
from anabranch.strategies.registry.parser import StrategyLike

__all__ = ["SpreadCallback"]


class SpreadCallback(TrainerCallback):
    """A callback that makes transformers' `Trainer` synchronize its ranks with a strategy instead of DDP.

    Evaluation, checkpoints and `save_model` use the synchronized model (see `Spread.synchronized`). Each rank adds a
    file `anabranch_state_RANK.safetensors` to every checkpoint, from which `resume_from_checkpoint` continues exactly.

    Args:
        strategy: The name of a strategy, such as "diloco", or a strategy object. See `anabranch.spread`.
        strict: Whether to raise a `CheckpointError` if a checkpoint has no usable strategy state, for example because
            it was saved without this callback or by another number of ranks. If false, the strategy restarts from the
            checkpoint's model, with a warning.
        options: Other arguments of `anabranch.spread`, such as `every=100` or `compress="int8"`. With a
            `process_group` that has one rank of each site, DDP runs inside the sites. It may be a function without
            arguments that returns the group, which every rank calls when training starts. With `join` or `token`,
            this trainer is one site of a job. It then reads its data in an order of its own, ends with the longest
            site, skips the steps that it has missed, and evaluates with the mean over all sites. With
            `split_batches=True`, the sites instead divide the first one's batches, and so end its steps sooner.

    Attributes:
        replica: The result of `anabranch.spread`, or None before training begins.

    Example:
        >>> from anabranch.integrations.transformers import SpreadCallback
        >>> callbacks = [SpreadCallback("diloco", every=100)]
        >>> transformers.Trainer(model, args, train_dataset=data, callbacks=callbacks).train()  # doctest: +SKIP
    """

    @yielding_to_fields(spread)
    def __init__(self, strategy: StrategyLike = DEFAULT_STRATEGY, *, strict: bool = True, **options: Any) -> None:
        self._settings = Settings(strategy, strict, options)
        if names_sites(options) and not hasattr(Trainer, RUN_EPOCH):
            raise UsageError(
                f"A Trainer that is a site needs transformers 5.3 or newer, but {transformers.__version__} is "
                'installed. Run: pip install "transformers>=5.3"'
            )
        self._attachment: Attachment | None = None
        self._tokens_seen: int | None = None
        self._site: TrainerSite | None = None
        self.replica: Spread | None = None

    def on_init_end(self, *_: Any, **objects: Any) -> None:
        """Reject a sharded model before the trainer fails to wrap it in DDP."""
        check_not_sharded(objects["model"])

    def on_log(self, _args: Any, state: Any, *_: Any, logs: Mapping[str, Any] | None = None, **_objects: Any) -> None:
        """Pass the training loss on to the job's status, with the tokens if the trainer counts them."""
        if self.replica and logs and "loss" in logs:
            earlier = state.num_input_tokens_seen if self._tokens_seen is None else self._tokens_seen
            self._tokens_seen = state.num_input_tokens_seen
            self.replica.report_progress(float(logs["loss"]), tokens=max(0, state.num_input_tokens_seen - earlier))

    def on_step_end(self, *_: Any, **_objects: Any) -> None:
        """Have a site log, evaluate and save when the other sites do, and for steps that it has skipped."""
        if self._site:
            self._site.request_actions()

    def on_epoch_end(self, *_: Any, **_objects: Any) -> None:
        """Do what `on_step_end` does, for steps that were skipped at the end of an epoch or of training."""
        if self._site:
            self._site.request_actions(ends_epoch=True)

    def on_train_begin(self, args: Any, state: Any, *_: Any, **objects: Any) -> None:
        """Attach the distributed strategy to the optimizer, and restore its state when resuming from a checkpoint."""
        call = _find_training_call()
        trainer = call.trainer
        checkpoint = call.checkpoint if state.global_step else None
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            raise UsageError(
                f"The Trainer has DeepSpeed or FSDP enabled. Remove the deepspeed or fsdp option. {SHARDING_REMEDY}"
            )
        if self._attachment:  # the trainer does not tell callbacks when training fails
            self._attachment.abort(UsageError("Training was started again before it had ended."))
        self._site = None
        loader = objects["train_dataloader"]
        scaler = trainer.accelerator.scaler
        settings = self._settings
        epoch_steps = count_steps(len(loader), args.gradient_accumulation_steps) if has_length(loader) else 0
        job = None
        split = None
        if names_sites(settings.options):
            header = read_header(_read_state(checkpoint, args.process_index))
            job = JoinedTrainer(Length(state.max_steps, epoch_steps, args.max_steps > 0), header)
            split = TrainerSplit(trainer, loader) if settings.options.get("split_batches") else None
            batch = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            settings = settings.with_defaults(
                steps=job.make_plan(objects.get("processing_class")), examples_per_step=None if split else batch
            )
        attachment = Attachment(
            settings,
            objects["model"],
            [objects["optimizer"]],
            wrapper=trainer.model_wrapped,
            scaler=scaler,
            size=args.world_size,
            steps_per_epoch=epoch_steps or None,
            describe_job=job.describe if job else None,
        )
        self._attachment = attachment
        self.replica = attachment.replica
        if checkpoint is not None:
            attachment.resume(_read_state(checkpoint, attachment.rank), checkpoint)
        patch_trainer(attachment, call)
        if job:
            with attachment.aborting():
                if split:
                    split.attach(attachment, job.stored_divisor)
                job.enter(attachment.replica)
                self._site = TrainerSite(attachment, job, call, loader, split)


def _read_state(checkpoint: str | None, rank: int) -> bytes | None:
    path = get_state_path(checkpoint, rank) if checkpoint else None
    return path.read_bytes() if path and path.is_file() else None


def _find_training_call() -> TrainingCall:
    """Return the running trainer, and the arguments with which it was started.

    The trainer passes none of these to its callbacks, so they are read from the call stack.
    """
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        variables = frame.f_locals
        if isinstance(variables.get("self"), Trainer) and "resume_from_checkpoint" in variables:
            names = ("self", "resume_from_checkpoint", "trial", "ignore_keys_for_eval")
            values: list[Any] = [variables.get(name) for name in names]
            return TrainingCall(*values)
    raise UsageError(
        "SpreadCallback was not called by transformers.Trainer.train. Use anabranch.spread in other loops."
    )
