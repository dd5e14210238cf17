"""The losses of a Lightning module whose batches are split: their reading in training, and its trial passes."""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from anabranch.integrations import compat
from anabranch.integrations.feed.cutting import StepPart
from anabranch.integrations.feed.reduction import read_reduction
from anabranch.integrations.feed.weighing import PartWeights
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.lightning.packages import find_classes


class LightningLosses:
    """The `Trainee` of `trainer`. Its `weights` see each loss, for as long as `attachment` lasts."""

    owners: Sequence[object] = ()

    def __init__(self, attachment: Attachment, trainer: Any, weights: PartWeights) -> None:
        self._attachment = attachment
        self._trainer = trainer
        self._weights = weights
        self._training_step = trainer.lightning_module.training_step
        attachment.intercept(trainer.lightning_module, "training_step", self._train)

    def _train(self, training_step: Any, *args: Any, **kwargs: Any) -> Any:
        output = training_step(*args, **kwargs)
        if self._weights.wants_loss:
            self._weights.read(read_reduction(_get_loss(output)))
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

    def run_trial(self, part: StepPart, weights: PartWeights, whole: Callable[[], Any]) -> None:  # noqa: ARG002
        trainer = self._trainer
        module = trainer.lightning_module
        takes_index = len(inspect.signature(self._training_step).parameters) > 1
        index = [trainer.fit_loop.epoch_loop.batch_idx + 1] if takes_index else []
        weights.begin_part(part)
        for microbatch in part.microbatches:
            weights.begin_microbatch(microbatch, 1 / len(part.microbatches))
            batch = trainer.precision_plugin.convert_input(microbatch.inputs)
            batch = trainer.strategy.batch_to_device(compat.prepare_transfer(module, batch), dataloader_idx=0)
            with trainer.precision_plugin.train_step_context():
                loss = _get_loss(self._training_step(batch, *index))
            weights.read(read_reduction(loss))
            if loss is not None:
                module.backward(loss)


def _get_loss(output: Any) -> Any:
    return output.get("loss") if isinstance(output, Mapping) else output
