"""The content of a run directory, arranged for its report. Missing files give None or empty values."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from anabranch.training.run_directory import RunDirectory, read_json, unreadable_error

Json = dict[str, Any]
BINS = 100  # points of a curve of steps


@dataclass(frozen=True)
class Run:
    """What a run's folder holds.

    Attributes:
        folder: of the run.
        name: of the run, for people.
        config: all options, in groups.
        summary: the results; None of a run that has not ended.
        epochs: the record's lines of epochs, in order.
        steps: of each task, (step, mean loss) of `BINS` parts of its updates at most.
        traffic: of each task whose workers went at their own pace, what that came to.
        environment: versions and machine.
        evaluation: what the classifier made of what was held out.
        row: the figures of virtual time, of a run inside a simulation.
    """

    folder: Path
    name: str
    config: Json
    summary: Json | None = None
    epochs: list[Json] = field(default_factory=list)
    steps: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    traffic: dict[str, Json] = field(default_factory=dict)
    environment: Json | None = None
    evaluation: Json | None = None
    row: Json | None = None

    @property
    def tasks(self) -> list[str]:
        """Their names, in order."""
        return list(dict.fromkeys([line["task"] for line in self.epochs] + list(self.steps)))

    @property
    def strategy(self) -> str:
        """By which it was trained, and fine-tuned if that had its own."""
        then = self.config.get("finetuning", {}).get("finetune_strategy")
        training: str = self.config["parallel"]["strategy"]
        return f"{training}, then {then}" if then else training

    @property
    def held_out(self) -> str:
        """The part of the data on which it was measured: "test" or "validation"."""
        training = self.config.get("training", {})
        watched = "patience" in training or training.get("keep") == "best"  # then training has looked at it
        return "validation" if self.config["data"].get("validation_fraction") and not watched else "test"

    def course(self, task: str) -> list[Json]:
        """The epochs of a task."""
        return [line for line in self.epochs if line["task"] == task]


def held_out(runs: Sequence[Run]) -> str:
    """The part of the data on which runs were measured: "test", "validation", or "held-out" where they differ."""
    parts = {run.held_out for run in runs}
    return parts.pop() if len(parts) == 1 else "held-out"


def read_run(folder: Path, name: str = "", *, steps: bool = True) -> Run:
    """Read a finished or unfinished run. It is faster without the losses of its `steps`."""
    directory = RunDirectory(folder)
    epochs, losses, traffic = _group_record(directory, steps=steps)
    return Run(
        folder,
        name or folder.resolve().name,
        directory.read_config_tables(),
        read_json(directory.summary),
        epochs,
        {task: binned(values) for task, values in losses.items()},
        traffic,
        read_json(directory.environment),
        read_json(directory.evaluation),
        read_json(directory.simulation),
    )


def _group_record(
    directory: RunDirectory, *, steps: bool
) -> tuple[list[Json], dict[str, list[float]], dict[str, Json]]:
    """Return the epoch lines, the step losses of each task, and the traffic line of each task."""
    epochs, losses, traffic = list[Json](), dict[str, list[float]](), dict[str, Json]()
    for line in directory.read_record(steps=steps):
        if line["kind"] == "step":
            losses.setdefault(line["task"], []).append(line["loss"])
        elif line["kind"] == "epoch":
            epochs.append(line)
        elif line["kind"] == "traffic":
            traffic[line["task"]] = line
    return epochs, losses, traffic


def binned(losses: Sequence[float]) -> list[tuple[float, float]]:
    """(number of the last step, mean loss) of parts of about equal size."""
    parts = np.array_split(np.asarray(losses, dtype=np.float64), min(BINS, len(losses)) or 1)
    ends = np.cumsum([len(part) for part in parts])
    return [(float(end), float(part.mean())) for end, part in zip(ends, parts, strict=True) if len(part)]


def read_tensors(path: Path, endings: Sequence[str] = ("",)) -> dict[str, NDArray[Any]]:
    """Return the tensors whose names end in one of `endings`, sorted by name. A missing file has none."""
    if not path.is_file():
        return {}
    try:
        with safe_open(path, "np") as file:
            return {name: file.get_tensor(name) for name in sorted(file.keys()) if name.endswith(tuple(endings))}
    except (OSError, SafetensorError) as error:
        raise unreadable_error(path) from error
