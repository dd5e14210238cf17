"""A callback that runs a distributed strategy in the `Trainer` of Hugging Face transformers."""

from collections.abc import Mapping
from typing import Any

import transformers
from transformers import Trainer, TrainerCallback

from anabranch.errors import UsageError
from anabranch.integrations.frameworks.attach import attach
from anabranch.integrations.frameworks.attachment import (
    Attachment,
    Settings,
    check_not_sharded,
    make_wrong_callback_error,
    names_sites,
)
from anabranch.integrations.frameworks.transformers.adapter import TrainerAdapter
from anabranch.integrations.frameworks.transformers.site import TrainerSite
from anabranch.loop.arguments import DEFAULT_STRATEGY, yielding_to_fields
from anabranch.loop.interface import Spread, spread
from anabranch.strategies.registry.parser import StrategyLike
from anabranch.utils.framework_compat import RUN_EPOCH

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
        self.replica = self._attachment.replica
