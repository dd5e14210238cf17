"""A callback that runs a distributed strategy in the `Trainer` of Hugging Face transformers."""

import inspect
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import transformers
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import has_length

from anabranch.errors import UsageError
from anabranch.feed.split_feed import SplitFeed
from anabranch.integrations.frameworks.adapter import Adapter, SiteOffer
from anabranch.integrations.frameworks.attach import attach
from anabranch.integrations.frameworks.attachment import (
    SHARDING_REMEDY,
    Attachment,
    Settings,
    TrainerParts,
    check_not_sharded,
    make_wrong_callback_error,
    names_sites,
)
from anabranch.integrations.frameworks.evaluator import Evaluator
from anabranch.integrations.frameworks.joined import JoinedTrainer, Length, count_steps
from anabranch.integrations.frameworks.transformers.course import TrainerCourse, skip_training
from anabranch.integrations.frameworks.transformers.patches import TrainingCall, get_state_path, patch_trainer
from anabranch.integrations.frameworks.transformers.site import TrainerSite
from anabranch.integrations.frameworks.transformers.split import TrainerSplit
from anabranch.loop.arguments import DEFAULT_STRATEGY
from anabranch.loop.interface import Spread
from anabranch.loop.progress import LoopProgress
from anabranch.strategies.registry.parser import StrategyLike
from anabranch.utils.framework_compat import RUN_EPOCH

if TYPE_CHECKING:
    from anabranch.loop.site.finals import Final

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

    def setup(self, *_: Any, **__: Any) -> None:
        """Reject a trainer of Lightning, which alone has these hooks."""
        raise make_wrong_callback_error("lightning")

    on_exception = setup
    state_key = "SpreadCallback"  # Lightning reads it before it calls a hook.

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

    def on_train_begin(self, args: Any, state: Any, *_: Any, **objects: Any) -> None:  # noqa: ARG002
        """Attach the distributed strategy to the optimizer, and restore its state when resuming from a checkpoint."""
        adapter = TrainerAdapter(objects)
        if self._attachment:  # the trainer does not tell callbacks when training fails
            self._attachment.abort(UsageError("Training was started again before it had ended."))
        self._site = None
        self._attachment = attach(adapter, self._settings)
        self._site = adapter.site
        self.replica = self._attachment.replica if self._attachment else None


class TrainerAdapter(Adapter):
    """The adapter of the trainer that is calling `on_train_begin` with these `objects`.

    Attributes:
        site: The patches of a trainer that is a site, once it follows its job.
    """

    def __init__(self, objects: Mapping[str, Any]) -> None:
        self._call = _find_training_call()
        trainer = self._call.trainer
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            raise UsageError(
                f"The Trainer has DeepSpeed or FSDP enabled. Remove the deepspeed or fsdp option. {SHARDING_REMEDY}"
            )
        args = trainer.args
        self._trainer = trainer
        self._loader = objects["train_dataloader"]
        self._processor = objects.get("processing_class")
        self._split: TrainerSplit | None = None
        self.site: TrainerSite | None = None
        batches = len(self._loader) if has_length(self._loader) else 0
        self.parts = TrainerParts(
            trainer.model,  # A tool may show its callbacks a wrapper of its own.
            [objects["optimizer"]],
            trainer.model_wrapped,
            trainer.accelerator.scaler,
            args.world_size,
            count_steps(batches, args.gradient_accumulation_steps) or None,
        )
        self.rank = args.process_index
        self.checkpoint = self._call.checkpoint if trainer.state.global_step else None
        self.resumes = self.checkpoint is not None
        self.steps = trainer.state.global_step

    def make_offer(self) -> SiteOffer:
        args = self._trainer.args
        length = Length(self._trainer.state.max_steps, self.parts.steps_per_epoch or 0, args.max_steps > 0)
        # `auto_find_batch_size` lowers only the loader's batch.
        has_batch = isinstance(getattr(getattr(self._loader, "batch_sampler", None), "batch_size", None), int)
        batch = getattr(self._loader, "total_batch_size", None) if has_batch else None
        examples = min(batch or math.inf, args.train_batch_size * args.world_size) * args.gradient_accumulation_steps
        return SiteOffer(length, int(examples), self._processor, is_half=bool(args.bf16 or args.fp16))

    def offer_course(self, progress: LoopProgress) -> None:
        self._evaluator = Evaluator(progress, TrainerCourse(self._trainer, self._call.trial))

    def read_state(self, rank: int) -> bytes | None:
        path = get_state_path(self.checkpoint, rank) if self.checkpoint else None
        return path.read_bytes() if path and path.is_file() else None

    def check_loader(self) -> None:
        self._split = TrainerSplit(self._trainer, self._loader)

    def patch(self, attachment: Attachment, progress: LoopProgress | None) -> None:
        patch_trainer(attachment, self._call, progress)

    def take_share(self, attachment: Attachment, job: JoinedTrainer, feed: SplitFeed) -> None:
        assert self._split is not None
        self._split.take_share(attachment, job, feed)

    def follow_job(self, attachment: Attachment, job: JoinedTrainer) -> None:
        self.site = TrainerSite(attachment, job, self._evaluator, self._call, self._loader, self._split)

    def skip(self, final: "Final") -> None:
        skip_training(self._call, final.steps, final.course)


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
