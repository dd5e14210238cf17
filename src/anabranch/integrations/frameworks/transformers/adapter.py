"""The `Adapter` of the `Trainer` of transformers."""

import inspect
import math
from collections.abc import Mapping
from typing import Any

from transformers import Trainer
from transformers.trainer_utils import has_length

from anabranch.errors import UsageError
from anabranch.feed.split_feed import SplitFeed
from anabranch.integrations.frameworks.adapter import Adapter, SiteOffer
from anabranch.integrations.frameworks.attachment import SHARDING_REMEDY, Attachment, TrainerParts
from anabranch.integrations.frameworks.joined import JoinedTrainer, Length, count_steps
from anabranch.integrations.frameworks.transformers.patches import TrainingCall, get_state_path, patch_trainer
from anabranch.integrations.frameworks.transformers.site import TrainerSite
from anabranch.integrations.frameworks.transformers.split import TrainerSplit
from anabranch.loop.progress import LoopProgress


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

    def make_offer(self) -> SiteOffer:
        args = self._trainer.args
        length = Length(self._trainer.state.max_steps, self.parts.steps_per_epoch or 0, args.max_steps > 0)
        # `auto_find_batch_size` lowers only the loader's batch.
        has_batch = isinstance(getattr(getattr(self._loader, "batch_sampler", None), "batch_size", None), int)
        batch = getattr(self._loader, "total_batch_size", None) if has_batch else None
        examples = min(batch or math.inf, args.train_batch_size * args.world_size) * args.gradient_accumulation_steps
        return SiteOffer(length, int(examples), self._processor)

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
        self.site = TrainerSite(attachment, job, self._call, self._loader, self._split)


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
