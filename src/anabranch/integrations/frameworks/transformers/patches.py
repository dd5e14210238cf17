"""The patches of any `Trainer` of transformers, which has no event before it evaluates, saves or clips."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from anabranch.hosted.site import note_saved
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.ddp_sites import DDPSite
from anabranch.loop.interface import Spread
from anabranch.loop.progress import LoopProgress
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.utils.framework_compat import (
    LOAD_BEST_MODEL,
    LOG_SAVE_EVALUATE,
    SAVE_CHECKPOINT,
    get_output_folder,
)
from anabranch.utils.status import logger


class TrainingCall(NamedTuple):
    """A running `trainer`, and the arguments of its method `train`."""

    trainer: Any
    checkpoint: str | None
    trial: Any
    ignored_keys: list[str] | None


def patch_trainer(attachment: Attachment, call: TrainingCall, progress: LoopProgress | None) -> None:
    """Make the trainer evaluate and save the synchronized model, and clip and count tokens as the strategy needs."""
    trainer = call.trainer
    args = trainer.args
    replica = attachment.replica
    scaler = trainer.accelerator.scaler
    attachment.wrap(trainer, "evaluate", attachment.synchronized)
    attachment.wrap(trainer, "predict", attachment.synchronized)
    attachment.wrap(trainer, "save_model", attachment.synchronized)
    saving = _Saving(attachment, trainer, call.trial)
    attachment.wrap(trainer, LOG_SAVE_EVALUATE, saving.calling_hooks)
    attachment.wrap(trainer, SAVE_CHECKPOINT, saving.writing)
    attachment.wrap(trainer, LOAD_BEST_MODEL, partial(_finishing_first, attachment))
    attachment.finish_in(trainer.callback_handler, "on_train_end")
    capabilities = capabilities_of(replica.strategy)
    if capabilities.averages_gradients:
        attachment.replace(trainer.accelerator, "clip_grad_norm_", partial(_clip_average, replica, scaler))
    elif progress:
        attachment.intercept(
            trainer.accelerator, "clip_grad_norm_", partial(_clip_as_chosen, progress, replica, scaler)
        )
    if args.average_tokens_across_devices and replica.comm.size > 1 and not capabilities.shares_gradients:
        for name in ("get_batch_samples", "training_step"):  # evaluation and the saved arguments keep the option
            attachment.wrap(trainer, name, partial(_counting_local_tokens, args))
        if attachment.site:
            attachment.intercept(trainer, "get_batch_samples", partial(_count_site_tokens, attachment.site))
        elif replica.rank == 0:
            logger.info("Training ignores average_tokens_across_devices, which would communicate in every step.")


def get_state_path(checkpoint: str | Path, rank: int) -> Path:
    """Return the file in `checkpoint` that has the state of `rank`."""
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
            folder = None if self._trainer.args.save_only_model else self._write_state()
            yield
            if folder:
                note_saved(self._trainer.state.global_step, folder)

    def _write_state(self) -> Path:
        attachment = self._attachment
        trainer = self._trainer
        folder = Path(get_output_folder(trainer, self._trial), f"{PREFIX_CHECKPOINT_DIR}-{trainer.state.global_step}")
        with attachment.aborting():
            attachment.save(get_state_path(folder, attachment.rank))
        return folder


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


def _clip_as_chosen(progress: LoopProgress, replica: Spread, scaler: Any, clip: Any, *args: Any) -> Any:
    return _clip_average(replica, scaler, *args) if progress.is_exact else clip(*args)


def _clip_average(
    replica: Spread, scaler: Any, parameters: Iterable[Tensor], max_norm: float, norm_type: float = 2
) -> Tensor:
    """Replace `clip_grad_norm_`: unscale the gradients, average them over the ranks, clip them and return their norm.

    Clipping after averaging matches DDP. `replica` does the averaging, and `scaler` is the `GradScaler` or None.
    """
    replica.average_gradients(scaler=scaler)
    return torch.nn.utils.clip_grad_norm_(parameters, max_norm, norm_type)
