"""The `Course` of transformers' `Trainer`."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from torch import Tensor
from transformers import EarlyStoppingCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from anabranch.integrations.frameworks.attachment import replace_attribute
from anabranch.integrations.frameworks.course import (
    Best,
    Course,
    describe_plateaus,
    drop_constants,
    overlay,
    restore_plateaus,
)
from anabranch.integrations.frameworks.transformers.patches import TrainingCall
from anabranch.utils.framework_compat import FINALIZE_TRAINING, RUN_EPOCH, get_output_folder, set_unlogged_loss
from anabranch.utils.tensorfile import read_tensor_file, write_tensors


class TrainerCourse(Course):
    """The course of a `trainer` in that `trial`.

    Attributes:
        has_ended: Whether the trainer has come to load its best model, if it does so at all.
    """

    def __init__(self, trainer: Any, trial: Any) -> None:
        super().__init__()
        self._trainer = trainer
        self._trial = trial
        self._sign = -1 if trainer.args.greater_is_better else 1
        self.has_ended = False

    def _locate(self, step: int) -> Path:
        return Path(get_output_folder(self._trainer, self._trial), f"{PREFIX_CHECKPOINT_DIR}-{step}")

    def list_best(self) -> list[Best | None]:
        state = self._trainer.state
        if self._trainer.args.metric_for_best_model is None:
            return []
        folder = Path(state.best_model_checkpoint or "")
        is_saved = folder.name == f"{PREFIX_CHECKPOINT_DIR}-{state.best_global_step}" and any(_iter_files(folder))
        return [Best(self._sign * float(state.best_metric), state.best_global_step) if is_saved else None]

    def read_best(self, _number: int) -> dict[str, Tensor]:
        if self.has_ended and self._trainer.args.load_best_model_at_end:
            return {}  # The model itself has those weights.
        files = _iter_files(Path(self._trainer.state.best_model_checkpoint))
        weights = {prefix + name: x for prefix, path in files for name, x in read_tensor_file(path).items()}
        return drop_constants(weights, self._trainer.model)

    def write_best(self, _number: int, best: Best, weights: Mapping[str, Tensor]) -> None:
        trainer = self._trainer
        if trainer.state.best_model_checkpoint and self._sign * trainer.state.best_metric < best.loss:
            return  # Only this site can read its better model.
        folder = self._locate(int(best.step))
        trainer.save_model(str(folder), _internal_call=True)
        for prefix, path in _iter_files(folder) if trainer.args.should_save and weights else ():
            saved = read_tensor_file(path)
            best_weights = {name: weights[prefix + name] for name in saved if prefix + name in weights}
            write_tensors(path, overlay(saved, best_weights), {"format": "pt"})
        trainer.accelerator.wait_for_everyone()
        trainer.state.best_model_checkpoint = str(folder)
        trainer.state.best_global_step = best.step
        trainer.state.best_metric = self._sign * best.loss

    def _list_stoppers(self) -> list[Any]:
        return [x for x in self._trainer.callback_handler.callbacks if isinstance(x, EarlyStoppingCallback)]

    def describe_patience(self) -> Any:
        counts = [each.early_stopping_patience_counter for each in self._list_stoppers()]
        return [counts, describe_plateaus([self._trainer.lr_scheduler])]

    def restore_patience(self, description: Any) -> None:
        counts, plateaus = description
        for callback, count in zip(self._list_stoppers(), counts, strict=False):
            callback.early_stopping_patience_counter = count
        restore_plateaus([self._trainer.lr_scheduler], plateaus)

    def describe_history(self) -> Any:
        state = self._trainer.state
        return [state.log_history, None if state.best_metric is None else float(state.best_metric)]

    def restore_history(self, description: Any) -> None:
        state = self._trainer.state
        entries, best_metric = description
        last = max((entry.get("step", 0) for entry in state.log_history), default=-1)
        state.log_history += [entry for entry in entries if entry.get("step", 0) > last]
        if state.best_model_checkpoint is None:  # Early stopping needs it even if nothing is saved.
            known = [x for x in (state.best_metric, best_metric) if x is not None]
            state.best_metric = min(known, key=lambda x: self._sign * x, default=None)


def skip_training(call: TrainingCall, steps: int, course: Mapping[str, Tensor]) -> None:
    """Let the trainer of `call`, which is about to train, end as the job has after that many `steps` and `course`."""
    trainer = call.trainer
    state = trainer.state
    TrainerCourse(trainer, call.trial).adopt(course)
    summary = state.log_history.pop() if state.log_history and "train_loss" in state.log_history[-1] else {}
    set_unlogged_loss(trainer, summary.get("train_loss", 0.0) * (steps - state.global_step))
    state.global_step = steps
    state.epoch = summary.get("epoch", state.epoch)
    undo = ExitStack()
    finalize = getattr(trainer, FINALIZE_TRAINING)

    def finalize_unpatched(*args: Any, **keywords: Any) -> Any:
        undo.close()
        return finalize(*args, **keywords)

    replace_attribute(trainer, RUN_EPOCH, lambda *_, **__: None, undo)
    replace_attribute(trainer.args, "eval_on_start", False, undo)
    replace_attribute(trainer, FINALIZE_TRAINING, finalize_unpatched, undo)
    trainer.control.should_training_stop = True


def _iter_files(folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield each file of weights in a checkpoint's `folder`, after its subfolder as a prefix for their names."""
    for path in sorted(folder.rglob("*model*.safetensors")):
        yield "".join(f"{part}/" for part in path.relative_to(folder).parts[:-1]), path
