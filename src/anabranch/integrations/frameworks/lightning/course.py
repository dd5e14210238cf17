"""The `Course` of Lightning's `Trainer`."""

import re
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from anabranch.integrations.frameworks.attachment import replace_attribute
from anabranch.integrations.frameworks.course import (
    Best,
    Course,
    describe_plateaus,
    drop_constants,
    keep_numbers,
    overlay,
    restore_plateaus,
)
from anabranch.utils import framework_compat as compat

_PLAIN_NAME = re.compile(r"\w[\w=,+.-]{0,200}")


class LightningCourse(Course):
    """The course of `trainer`. Each of its `ModelCheckpoint` callbacks with a monitor has a best model.

    Attributes:
        epoch: That of the site whose course this one has adopted.
    """

    def __init__(self, trainer: Any) -> None:
        super().__init__()
        self.epoch = 0
        self._trainer = trainer
        self._callbacks = [each for each in trainer.checkpoint_callbacks if getattr(each, "monitor", None)]

    def list_best(self) -> list[Best | None]:
        return list(map(_find_best, self._callbacks))

    def read_best(self, number: int) -> dict[str, Tensor]:
        state = _read_checkpoint(self._callbacks[number].best_model_path)["state_dict"]
        tensors = {name: x for name, x in state.items() if isinstance(x, Tensor) and x.layout is torch.strided}
        return drop_constants(tensors, self._trainer.lightning_module)

    def write_best(self, number: int, best: Best, weights: Mapping[str, Tensor]) -> None:
        trainer = self._trainer
        callback = self._callbacks[number]
        if callback.best_model_score is not None and _get_sign(callback) * float(callback.best_model_score) < best.loss:
            return  # Only this site can read its better model.
        save = trainer.strategy.save_checkpoint

        def save_best(content: dict[str, Any], *args: Any, **keywords: Any) -> None:
            place = {"global_step": best.step, "epoch": best.epoch}
            save(content | place | {"state_dict": overlay(content["state_dict"], weights)}, *args, **keywords)

        score = torch.tensor(_get_sign(callback) * best.loss)
        values = {callback.monitor: score, "step": torch.tensor(best.step), "epoch": torch.tensor(best.epoch)}
        with ExitStack() as undo:
            replace_attribute(trainer.strategy, "save_checkpoint", save_best, undo)
            replace_attribute(callback, "save_weights_only", True, undo)  # The optimizer's state is of another step.
            if _PLAIN_NAME.fullmatch(best.name):
                replace_attribute(callback, "filename", best.name, undo)
            compat.save_as_best(callback, trainer, values)

    def show_metrics(self) -> None:
        """Give the trainer's callbacks and schedulers the `metrics`, as if it had just validated."""
        device = self._trainer.lightning_module.device
        self._trainer.callback_metrics.update(
            {name: torch.tensor(x, device=device) for name, x in self.metrics.items()}
        )

    def _list_schedulers(self) -> list[Any]:
        return [each.scheduler for each in self._trainer.lr_scheduler_configs]

    def describe_patience(self) -> Any:
        counts = [[each.wait_count, float(each.best_score)] for each in self._trainer.early_stopping_callbacks]
        return [counts, describe_plateaus(self._list_schedulers())]

    def restore_patience(self, description: Any) -> None:
        counts, plateaus = description
        for callback, (count, score) in zip(self._trainer.early_stopping_callbacks, counts, strict=False):
            callback.wait_count = count
            callback.best_score = torch.tensor(score)
        restore_plateaus(self._list_schedulers(), plateaus)

    def describe_history(self) -> Any:
        return [self._trainer.current_epoch, keep_numbers(self._trainer.callback_metrics)]

    def restore_history(self, description: Any) -> None:
        self.epoch, self.metrics = description
        self.show_metrics()


def _get_sign(callback: Any) -> int:
    return -1 if callback.mode == "max" else 1


def _find_best(callback: Any) -> Best | None:
    if not (callback.best_model_path and callback.best_model_score is not None):
        return None
    with suppress(Exception):  # A plugin may have written it elsewhere, or in another format.
        content = _read_checkpoint(callback.best_model_path)
        loss = _get_sign(callback) * float(callback.best_model_score)
        return Best(loss, content["global_step"], content["epoch"], Path(callback.best_model_path).stem)
    return None


class _Unread:
    """A stand-in for any object in a checkpoint that is no tensor or plain value, such as a hyperparameter."""

    def __init__(self, *_: object) -> None:
        pass

    def __setstate__(self, _state: object) -> None:
        pass


def _read_checkpoint(path: str) -> dict[str, Any]:
    """Return the content of the checkpoint at `path`, whose tensors are read when needed. None of its code runs."""
    names = torch.serialization.get_unsafe_globals_in_checkpoint(path)
    with torch.serialization.safe_globals([(_Unread, name) for name in names]):
        return dict(torch.load(path, "cpu", weights_only=True, mmap=True))
