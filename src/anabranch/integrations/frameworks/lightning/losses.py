"""The losses of a Lightning module whose batches are split: their reading in training, and its trial passes."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

from anabranch.feed.cutting import StepPart
from anabranch.feed.reduction import read_reduction
from anabranch.feed.weighing import PartWeights
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.lightning.packages import find_classes
from anabranch.utils import framework_compat as compat


class LightningLosses:
    """The `Trainee` of `trainer`. Its `weights` see each loss, for as long as `attachment` lasts."""

    def __init__(self, attachment: Attachment, trainer: Any, weights: PartWeights) -> None:
        self._attachment = attachment
        self._trainer = trainer
        self._weights = weights
        self._training_step = trainer.lightning_module.training_step
        attachment.intercept(trainer.strategy, "training_step", self._train)  # A patched module could not be pickled.

    @property
    def owners(self) -> Sequence[object]:
        trainer = self._trainer  # The training step may move the schedule.
        return [SimpleNamespace(optimizers=trainer.optimizers), *trainer.lr_scheduler_configs]

    @property
    def loss_scale(self) -> float:
        scaler = get_scaler(self._trainer)
        return float(scaler.get_scale()) if scaler else 1.0

    def _train(self, training_step: Any, *args: Any, **kwargs: Any) -> Any:
        output = training_step(*args, **kwargs)
        if self._weights.wants_loss:
            self._weights.read(read_reduction(get_loss(output)))
        return output

    @contextmanager
    def silenced(self) -> Iterator[None]:
        trainer = self._trainer
        with ExitStack() as undo:
            for name in ("log", "log_dict", "print"):
                self._attachment.replace(trainer.lightning_module, name, lambda *_, **__: None, undo)
            undo.callback(setattr, trainer, "loggers", trainer.loggers)
            trainer.loggers = [find_classes("loggers.logger.DummyLogger")[0]() for _ in trainer.loggers]
            yield

    def run_trial(self, part: StepPart, weights: PartWeights, whole: Callable[[], Any], loss_scale: float) -> None:  # noqa: ARG002
        trainer = self._trainer
        module = trainer.lightning_module
        weights.begin_part(part)
        for microbatch in part.microbatches:
            weights.begin_microbatch(microbatch, 1 / len(part.microbatches))
            arguments = self.list_arguments(microbatch.inputs, trainer.fit_loop.epoch_loop.batch_idx + 1)
            with trainer.precision_plugin.train_step_context():
                loss = get_loss(self._training_step(*arguments))
            weights.read(read_reduction(loss))
            if loss is not None:
                module.backward(loss * loss_scale)

    def list_arguments(self, inputs: Any, index: int) -> list[Any]:
        """Return the arguments of `training_step` for a microbatch with those `inputs`, as Lightning prepares them."""
        trainer = self._trainer
        batch = compat.prepare_transfer(trainer.lightning_module, trainer.precision_plugin.convert_input(inputs))
        takes_index = len(inspect.signature(self._training_step).parameters) > 1
        return [trainer.strategy.batch_to_device(batch, dataloader_idx=0), *([index] if takes_index else [])]


def get_scaler(trainer: Any) -> Any:
    """Return the `GradScaler` of `trainer`, or None."""
    return getattr(trainer.precision_plugin, "scaler", None)


def get_loss(output: Any) -> Any:
    """Return the loss in the `output` of a training step, or None if it has none."""
    return output.get("loss") if isinstance(output, Mapping) else output
