"""Loading of a run directory for its HTML report. Missing files result in None or empty values."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from safetensors import SafetensorError, safe_open

from anabranch.training.run_directory import RunDirectory, name_strategy, read_json, unreadable_error

Json = dict[str, Any]
MAX_LOSS_POINTS = 100  # Maximum number of points in a curve of minibatch losses.


@dataclass(frozen=True)
class Run:
    """The contents of a run directory.

    Attributes:
        folder: Path of the run directory.
        name: Display name of the run.
        config: All options, by group.
        summary: Final results, or None if the run has not finished.
        epochs: Epoch records, in order.
        steps: Up to `MAX_LOSS_POINTS` pairs (step, mean loss) for each task.
        traffic: Push, fetch and staleness statistics for each asynchronous task.
        environment: Software versions and hardware.
        evaluation: Evaluation results on the held-out set.
        simulation_metrics: Virtual-time metrics, if the run is part of a simulation.
        gradient_norms: Up to `MAX_LOSS_POINTS` pairs (step, highest gradient norm) for each task that recorded them.
        membership: The entries of a site's membership log.
        changes: The changes of the run's plan.
        last_step: The number of the last step that was logged, or 0 if the steps were not read.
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
    simulation_metrics: Json | None = None
    gradient_norms: dict[str, list[tuple[float, float]]] = field(default_factory=dict)
    membership: list[Json] = field(default_factory=list)
    changes: list[Json] = field(default_factory=list)
    last_step: int = 0

    @property
    def tasks(self) -> list[str]:
        """The names of the run's training phases, such as DBN layers and fine-tuning, in order."""
        return list(dict.fromkeys([line["task"] for line in self.epochs] + list(self.steps)))

    @property
    def counts_steps(self) -> bool:
        """Whether the run's length was given in steps."""
        return bool(self.config.get("training", {}).get("max_steps"))

    @property
    def strategy(self) -> str:
        """The name of the training strategy, followed by the fine-tuning strategy if one was set."""
        finetuning = self.config.get("finetuning", {}).get("finetune_strategy")
        training = name_strategy(self.config).removeprefix("python:")
        return f"{training}, then {finetuning}" if finetuning else training

    @property
    def eval_split(self) -> str:
        """The dataset split on which the run was evaluated: "test" or "validation"."""
        training = self.config.get("training", {})
        # Early stopping and best-checkpoint selection use up the validation set, so the test set is reported.
        selects_on_validation = "patience" in training or training.get("keep") == "best"
        return "validation" if self.config["data"].get("validation_fraction") and not selects_on_validation else "test"

    def get_epochs(self, task: str) -> list[Json]:
        """Return the per-epoch log entries of the training phase named `task`."""
        return [line for line in self.epochs if line["task"] == task]


def get_common_split(runs: Sequence[Run]) -> str:
    """Return the split on which `runs` were evaluated: "test", "validation", or "held-out" if the runs differ."""
    splits = {run.eval_split for run in runs}
    return splits.pop() if len(splits) == 1 else "held-out"


def read_run(folder: Path, name: str = "", *, steps: bool = True) -> Run:
    """Read a finished or unfinished run. Pass `steps=False` to skip the per-step losses, which is faster."""
    directory = RunDirectory(folder)
    epochs, numbers, losses, norms, traffic = _group_record(directory, steps=steps)
    return Run(
        folder,
        name or folder.resolve().name,
        directory.read_config_tables(),
        read_json(directory.summary),
        epochs,
        {task: bin_losses(values, numbers[task]) for task, values in losses.items()},
        traffic,
        read_json(directory.environment),
        read_json(directory.evaluation),
        read_json(directory.simulation),
        {task: points for task, values in norms.items() if (points := bin_norms(values, numbers[task]))},
        directory.read_membership() if steps else [],
        directory.read_changes(),
        max((of_task[-1] for of_task in numbers.values() if of_task), default=0),
    )


def _group_record(
    directory: RunDirectory, *, steps: bool
) -> tuple[list[Json], dict[str, list[int]], dict[str, list[float]], dict[str, list[float]], dict[str, Json]]:
    """Read the run's log, and return its per-epoch entries, each step's number, loss and norm, and the traffic.

    The last four are keyed by training phase. A gradient norm that was not recorded is NaN.
    """
    epochs, losses, traffic = list[Json](), dict[str, list[float]](), dict[str, Json]()
    numbers, norms = dict[str, list[int]](), dict[str, list[float]]()
    for line in directory.read_record(steps=steps):
        if line["kind"] == "step":
            # A site skips the steps that it has missed, and a rank that takes over the log may be behind.
            earlier = numbers.setdefault(line["task"], [])
            earlier.append(max(line["step"], earlier[-1] if earlier else 0) + 1)
            losses.setdefault(line["task"], []).append(line["loss"])
            norms.setdefault(line["task"], []).append(line.get("gradient_norm", np.nan))
        elif line["kind"] == "epoch":
            epochs.append(line)
        elif line["kind"] == "traffic":
            traffic[line["task"]] = line
    return epochs, numbers, losses, norms, traffic


def bin_losses(losses: Sequence[float], steps: Sequence[int] = ()) -> list[tuple[float, float]]:
    """Downsample per-step losses to at most `MAX_LOSS_POINTS` points by averaging consecutive steps.

    Return (last step, mean loss) for each bin. The bins have about equal sizes. By default, `steps` count from 1.
    """
    return [(end, float(values.mean())) for end, values in _split_into_bins(losses, steps) if len(values)]


def bin_norms(norms: Sequence[float], steps: Sequence[int] = ()) -> list[tuple[float, float]]:
    """Downsample gradient norms like `bin_losses`, but keep each bin's maximum, so that spikes stay visible."""
    return [
        (end, float(np.nanmax(values))) for end, values in _split_into_bins(norms, steps) if not np.isnan(values).all()
    ]


def _split_into_bins(values: Sequence[float], steps: Sequence[int]) -> list[tuple[float, NDArray[np.float64]]]:
    bins = np.array_split(np.asarray(values, dtype=np.float64), min(MAX_LOSS_POINTS, len(values)) or 1)
    ends = np.cumsum([len(each) for each in bins])
    return [(float(steps[end - 1] if steps else end), each) for end, each in zip(ends, bins, strict=True)]


def read_tensors(path: Path, endings: Sequence[str] = ("",)) -> dict[str, NDArray[Any]]:
    """Return the tensors whose names end in one of `endings`, sorted by name. Return {} if the file is missing."""
    if not path.is_file():
        return {}
    try:
        with safe_open(path, "np") as file:
            return {name: file.get_tensor(name) for name in sorted(file.keys()) if name.endswith(tuple(endings))}
    except (OSError, SafetensorError) as error:
        raise unreadable_error(path) from error
