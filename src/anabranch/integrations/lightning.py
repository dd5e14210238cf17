"""A callback that runs a distributed strategy in Lightning's `Trainer`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from anabranch.errors import UsageError
from anabranch.integrations.frameworks.attach import attach
from anabranch.integrations.frameworks.attachment import (
    SHARDING_REMEDY,
    Attachment,
    Settings,
    make_wrong_callback_error,
)
from anabranch.integrations.frameworks.lightning.adapter import LightningAdapter
from anabranch.integrations.frameworks.lightning.losses import get_scaler
from anabranch.integrations.frameworks.lightning.packages import find_classes
from anabranch.integrations.frameworks.lightning.split import FirstPass
from anabranch.loop.arguments import DEFAULT_STRATEGY
from anabranch.loop.interface import Spread
from anabranch.strategies.registry.parser import StrategyLike
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.notices import notice

if TYPE_CHECKING:
    from lightning.pytorch import Callback, LightningModule, Trainer
else:

    class Callback(*find_classes("Callback")):
        """A callback of both of Lightning's packages, since a trainer looks for the class of its own."""


__all__ = ["SpreadCallback"]

_KEY = "anabranch"  # the checkpoint's entry: a list with each rank's state, as a uint8 tensor

_PIECE_BYTES = 2**22  # NCCL sends only from the GPU, which may have no room for a whole state.


class SpreadCallback(Callback):
    """A callback that makes Lightning's `Trainer` synchronize its ranks with a strategy such as DiLoCo instead of DDP.

    Validation and checkpoints use the synchronized model (see `Spread.synchronized`). A checkpoint also holds the state
    of every rank, from which `fit(ckpt_path=...)` continues. The trainer may be from `lightning` or from
    `pytorch_lightning`.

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
        >>> from anabranch.integrations.lightning import SpreadCallback
        >>> callbacks = [SpreadCallback("diloco", every=100)]
        >>> lightning.Trainer(devices=2, callbacks=callbacks).fit(module, loader)  # doctest: +SKIP
    """

    def __init__(self, strategy: StrategyLike = DEFAULT_STRATEGY, *, strict: bool = True, **options: Any) -> None:
        self._settings = Settings(strategy, strict, options)
        self._attachment: Attachment | None = None
        self._loaded: list[Tensor] | None = None  # None unless the trainer resumes
        self._first_pass: FirstPass | None = None
        self.replica: Spread | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Return the callback's attributes for pickling or copying, without its communicator and hooks."""
        return vars(self) | {"_attachment": None, "_first_pass": None, "replica": None}

    def setup(self, trainer: Trainer, *_: Any, **__: Any) -> None:
        """Reject Lightning strategies that do not keep the full model on every rank."""
        self._loaded = None
        self._first_pass = FirstPass(trainer) if is_hosted() and trainer.state.fn == "fit" else None
        strategy = trainer.strategy
        supported = find_classes("strategies.DDPStrategy", "strategies.SingleDeviceStrategy")
        if isinstance(strategy, find_classes("strategies.DeepSpeedStrategy")) or not isinstance(strategy, supported):
            raise UsageError(
                f"SpreadCallback does not work with {type(strategy).__name__}. Pass strategy='ddp' to the trainer. "
                + SHARDING_REMEDY
            )

    def on_init_end(self, *_: Any, **__: Any) -> None:
        """Reject a trainer of transformers, which alone has these hooks."""
        raise make_wrong_callback_error("transformers")

    on_train_begin = on_init_end

    def on_load_checkpoint(self, trainer: Trainer, _module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Remember each rank's strategy state from `checkpoint`, so that `on_train_start` can restore it."""
        if trainer.state.fn == "fit" and checkpoint.get("global_step"):
            self._loaded = checkpoint.get(_KEY, [])

    def on_train_start(self, trainer: Trainer, module: LightningModule) -> None:
        """Attach the distributed strategy to the optimizers, and restore its state when resuming from a checkpoint."""
        adapter = LightningAdapter(trainer, module, self._loaded, self._first_pass)
        self._loaded = None
        self._attachment = attach(adapter, self._settings)
        self.replica = self._attachment.replica if self._attachment else None

    def on_train_batch_end(self, trainer: Trainer, _module: LightningModule, outputs: Any, *_: Any) -> None:
        """Pass the training loss on to the job's status, as often as the trainer logs."""
        is_due = trainer.log_every_n_steps and trainer.global_step % trainer.log_every_n_steps == 0
        is_site = self._attachment and self._attachment.is_site
        if self.replica and is_due and is_site and isinstance(outputs, dict) and "loss" in outputs:
            self.replica.report_progress(outputs["loss"] * trainer.accumulate_grad_batches)

    def on_before_optimizer_step(self, trainer: Trainer, module: LightningModule, optimizer: Optimizer) -> None:
        """Average the gradients before Lightning clips them, if the strategy is "allreduce"."""
        if self.replica and module.automatic_optimization:
            self.replica.average_gradients(optimizer, scaler=get_scaler(trainer))

    def on_save_checkpoint(self, trainer: Trainer, _module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Add every rank's optimizer and strategy state to `checkpoint`, so that training can resume exactly."""
        if self._attachment and self._attachment.has_state:
            checkpoint[_KEY] = _gather(self._attachment.serialize(), trainer)
        elif self._attachment:
            notice(
                "Training has failed, so this checkpoint has only rank 0's model and no strategy state. To resume "
                "exactly, use an earlier checkpoint."
            )

    def on_exception(self, _trainer: Trainer, _module: LightningModule, exception: BaseException) -> None:
        """Detach the strategy, and report the exception to the other ranks."""
        if self._attachment:
            self._attachment.abort(exception)


def _gather(content: bytearray, trainer: Trainer) -> list[Tensor]:
    """Return every rank's `content` as a uint8 tensor on rank 0, and an empty list on the other ranks. Collective.

    It uses the trainer's process group, which is still open after training.
    """
    device = trainer.strategy.root_device
    states = [torch.frombuffer(content, dtype=torch.uint8)]
    length = torch.tensor([len(content)], device=device)
    if trainer.global_rank:
        dist.send(length, 0)
        for piece in torch.split(states[0], _PIECE_BYTES):
            dist.send(piece.to(device), 0)
        return []
    for rank in range(1, trainer.world_size):
        dist.recv(length, rank)
        states.append(torch.empty(int(length), dtype=torch.uint8, device="cpu"))
        for piece in torch.split(states[-1], _PIECE_BYTES):
            dist.recv(received := torch.empty_like(piece, device=device), rank)
            piece.copy_(received)
    return states
