"""A callback that runs a distributed strategy in the `Trainer` of Hugging Face transformers."""

import inspect
import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, has_length

from anabranch.errors import UsageError
from anabranch.integrations.attachment import SHARDING_REMEDY, Attachment, Settings, check_not_sharded
from anabranch.integrations.compat import (
    LAST_LOGGED_STEP,
    LOAD_BEST_MODEL,
    LOG_SAVE_EVALUATE,
    RUN_EPOCH,
    SAVE_CHECKPOINT,
    get_output_folder,
)
from anabranch.integrations.ddp_sites import DDPSite
from anabranch.integrations.spread.arguments import DEFAULT_STRATEGY
from anabranch.integrations.spread.interface import Spread
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.strategies.registry.parser import StrategyLike
from anabranch.utils.files import make_folder, write_bytes
from anabranch.utils.status import logger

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
            arguments that returns the group, which every rank calls when training starts. With
            `store`, this trainer is one site of a job, and skips the steps that the job has taken without it.

    Attributes:
        replica: The result of `anabranch.spread`, or None before training begins.

    Example:
        >>> from anabranch.integrations.transformers import SpreadCallback
        >>> callbacks = [SpreadCallback("diloco", every=100)]
        >>> transformers.Trainer(model, args, train_dataset=data, callbacks=callbacks).train()  # doctest: +SKIP
    """

    def __init__(self, strategy: StrategyLike = DEFAULT_STRATEGY, *, strict: bool = True, **options: Any) -> None:
        self._settings = Settings(strategy, strict, options)
        self._attachment: Attachment | None = None
        self._tokens_seen: int | None = None
        self._last_step: int | None = None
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

    def on_step_end(self, args: Any, state: Any, control: Any, **_objects: Any) -> None:
        """Have the trainer log, evaluate and save if it would have done so in steps that this site has skipped."""
        earlier = self._last_step
        self._last_step = state.global_step
        if earlier is not None and state.global_step > earlier + 1:
            _request_missed(args, state, control, earlier)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_objects: Any) -> None:
        """Do what `on_step_end` does, for steps that were skipped at the end of an epoch or of training."""
        if self._last_step is not None and state.global_step > self._last_step:
            _request_missed(args, state, control, self._last_step)
            self._last_step = state.global_step

    def on_train_begin(self, args: Any, state: Any, *_: Any, **objects: Any) -> None:
        """Attach the distributed strategy to the optimizer, and restore its state when resuming from a checkpoint."""
        trainer, checkpoint, trial = _find_training_call()
        if trainer.is_deepspeed_enabled or trainer.is_fsdp_enabled:
            raise UsageError(
                f"The Trainer has DeepSpeed or FSDP enabled. Remove the deepspeed or fsdp option. {SHARDING_REMEDY}"
            )
        if self._attachment:  # the trainer does not tell callbacks when training fails
            self._attachment.abort(UsageError("Training was started again before it had ended."))
        self._last_step = None
        loader = objects["train_dataloader"]
        scaler = trainer.accelerator.scaler
        settings = self._settings
        if any(settings.options.get(name) is not None for name in ("store", "join", "token")):
            batch = args.train_batch_size * args.gradient_accumulation_steps * args.world_size
            settings = replace(settings, options={"examples_per_step": batch, **settings.options})
        attachment = Attachment(
            settings,
            objects["model"],
            [objects["optimizer"]],
            wrapper=trainer.model_wrapped,
            scaler=scaler,
            size=args.world_size,
            steps_per_epoch=math.ceil(len(loader) / args.gradient_accumulation_steps) if has_length(loader) else None,
        )
        self._attachment = attachment
        replica = attachment.replica
        self.replica = replica
        if checkpoint is not None and state.global_step:
            path = _get_state_path(checkpoint, attachment.rank)
            attachment.resume(path.read_bytes() if path.is_file() else None, checkpoint)

        if attachment.is_site:
            _follow_job(attachment, trainer)

        # The trainer has no event before it evaluates, saves, loads the best model or clips.
        attachment.wrap(trainer, "evaluate", attachment.synchronized)
        attachment.wrap(trainer, "predict", attachment.synchronized)
        attachment.wrap(trainer, "save_model", attachment.synchronized)
        saving = _Saving(attachment, trainer, trial)
        attachment.wrap(trainer, LOG_SAVE_EVALUATE, saving.calling_hooks)
        attachment.wrap(trainer, SAVE_CHECKPOINT, saving.writing)
        attachment.wrap(trainer, LOAD_BEST_MODEL, partial(_finishing_first, attachment))
        attachment.finish_in(trainer.callback_handler, "on_train_end")
        capabilities = capabilities_of(replica.strategy)
        if capabilities.averages_gradients:
            attachment.replace(trainer.accelerator, "clip_grad_norm_", partial(_clip_average, replica, scaler))
        if args.average_tokens_across_devices and replica.comm.size > 1 and not capabilities.shares_gradients:
            for name in ("get_batch_samples", "training_step"):  # evaluation and the saved arguments keep the option
                attachment.wrap(trainer, name, partial(_counting_local_tokens, args))
            if attachment.site:
                counting = partial(_count_site_tokens, attachment.site, trainer.get_batch_samples)
                attachment.replace(trainer, "get_batch_samples", counting)
            elif replica.rank == 0:
                logger.info("Training ignores average_tokens_across_devices, which would communicate in every step.")


def _request_missed(args: Any, state: Any, control: Any, earlier: int) -> None:
    """Ask the trainer for the actions that were due between the step `earlier` and the present one."""
    for action, strategy, every in (
        ("should_log", args.logging_strategy, state.logging_steps),
        ("should_evaluate", args.eval_strategy, state.eval_steps),
        ("should_save", args.save_strategy, state.save_steps),
    ):
        is_last_save = action == "should_save" and state.global_step >= state.max_steps
        if strategy == "steps" and (is_last_save or (every and state.global_step // every > earlier // every)):
            setattr(control, action, True)


def _find_training_call() -> tuple[Any, str | None, Any]:
    """Return the running trainer, the checkpoint that it resumes from, and its hyperparameter search trial.

    The trainer passes none of these to its callbacks, so they are read from the call stack.
    """
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        variables = frame.f_locals
        if isinstance(variables.get("self"), Trainer) and "resume_from_checkpoint" in variables:
            return variables["self"], variables["resume_from_checkpoint"], variables.get("trial")
    raise UsageError(
        "SpreadCallback was not called by transformers.Trainer.train. Use anabranch.spread in other loops."
    )


def _follow_job(attachment: Attachment, trainer: Any) -> None:
    """Patch `trainer`, which may join a distributed job late, to skip the steps that the job has already taken.

    `attachment` provides the job's step count. For each skipped step, the trainer drops the batches and advances the
    learning rate scheduler.
    """
    if not hasattr(trainer, RUN_EPOCH):
        error = UsageError("SpreadCallback with store or survive needs a newer Trainer. Upgrade transformers.")
        attachment.abort(error)
        raise error
    run_epoch = getattr(trainer, RUN_EPOCH)
    get_batch_samples = trainer.get_batch_samples
    replica = attachment.replica

    def skip(steps: int) -> None:
        with warnings.catch_warnings(action="ignore"):  # torch expects a step of the optimizer in between
            for _ in range(steps):
                trainer.lr_scheduler.step()
        trainer.state.global_step += steps
        # The trainer divides its loss by the steps since then.
        setattr(trainer, LAST_LOGGED_STEP, getattr(trainer, LAST_LOGGED_STEP, 0) + steps)
        trainer.control.should_training_stop |= trainer.state.global_step >= trainer.state.max_steps

    def run_or_skip_epoch(**arguments: Any) -> None:
        end = (arguments["epoch"] + 1) * arguments["num_update_steps_per_epoch"]
        if trainer.state.global_step < end <= replica.steps or replica.steps >= trainer.state.max_steps:
            skip(min(end, replica.steps) - trainer.state.global_step)
        else:
            run_epoch(**arguments)

    def get_or_skip_batches(*args: Any, **kwargs: Any) -> Any:
        batches = get_batch_samples(*args, **kwargs)
        if trainer.state.global_step >= replica.steps:
            return ([], None) if trainer.control.should_training_stop else batches
        skip(1)
        return [], None

    attachment.replace(trainer, RUN_EPOCH, run_or_skip_epoch)
    attachment.replace(trainer, "get_batch_samples", get_or_skip_batches)


def _get_state_path(checkpoint: str | Path, rank: int) -> Path:
    return Path(checkpoint, f"anabranch_state_{rank}.safetensors")


class _Saving:
    """Context managers that wrap the trainer's saving of a checkpoint, and its `on_save` hooks after that."""

    def __init__(self, attachment: Attachment, trainer: Any, trial: Any) -> None:
        self._attachment = attachment
        self._trainer = trainer
        self._trial = trial
        self._until_hooks_end: ExitStack | None = None

    @contextmanager
    def calling_hooks(self) -> Iterator[None]:
        """Wrap the trainer's method that saves a checkpoint and then calls the `on_save` hooks.

        If a checkpoint is written, the module retains the synchronized weights until this context exits, so that the
        hooks see the weights that were saved.
        """
        try:
            with ExitStack() as self._until_hooks_end:
                yield
        finally:
            self._until_hooks_end = None

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Wrap the trainer's saving of a checkpoint, and first write this rank's strategy state into its folder.

        The module has the same weights on all ranks inside the context.
        """
        with ExitStack() as stack:
            (self._until_hooks_end or stack).enter_context(self._attachment.synchronized())
            if not self._trainer.args.save_only_model:
                self._write_state()
            yield

    def _write_state(self) -> None:
        attachment = self._attachment
        trainer = self._trainer
        folder = Path(get_output_folder(trainer, self._trial), f"{PREFIX_CHECKPOINT_DIR}-{trainer.state.global_step}")
        try:
            content = attachment.serialize()
            with attachment.connect() as comm:
                make_folder(folder)
                write_bytes(_get_state_path(folder, attachment.rank), content)
                comm.barrier()
        except Exception as error:
            attachment.abort(error)
            raise


@contextmanager
def _counting_local_tokens(args: Any) -> Iterator[None]:
    previous = args.average_tokens_across_devices
    args.average_tokens_across_devices = False
    try:
        yield
    finally:
        args.average_tokens_across_devices = previous


def _count_site_tokens(
    site: DDPSite, get_batch_samples: Callable[..., Any], *args: Any, **kwargs: Any
) -> tuple[Any, Any]:
    """Call `get_batch_samples`, and return its batches and its token count averaged over the DDP ranks in `site`.

    Each rank divides its loss by that count, so DDP's average is the mean loss over the tokens of all those ranks.
    """
    batches, tokens = get_batch_samples(*args, **kwargs)
    return batches, None if tokens is None else site.average(torch.as_tensor(tokens, device=site.wrappers[0].device))


@contextmanager
def _finishing_first(attachment: Attachment) -> Iterator[None]:
    attachment.finish()
    yield


def _clip_average(
    replica: Spread, scaler: Any, parameters: Iterable[Tensor], max_norm: float, norm_type: float = 2
) -> Tensor:
    """Replace `clip_grad_norm_`: unscale the gradients, average them over the ranks, clip them and return their norm.

    Clipping after averaging matches DDP. `replica` does the averaging, and `scaler` is the `GradScaler` or None.
    """
    replica.average_gradients(scaler=scaler)
    return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)
