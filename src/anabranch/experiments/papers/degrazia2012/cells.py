"""Run definitions and metric helpers for reproducing De Filippo De Grazia, Stoianov & Zorzi 2012.

Errors and times come from different runs. Training results do not depend on the cluster, so test errors and epochs to
convergence come from `train --backend simulated`. The time per epoch on the paper's cluster does not depend on the
weights, so it is simulated once for all networks with `simulate --timing-only`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import linear_regression
from typing import Any

from anabranch.experiments.cell import Cell, Outcome
from anabranch.objectives import Precision

EPOCHS = 50  # Epochs per layer under the fixed-length stopping criterion.
MAX_WORKERS = 40  # One worker on each core of the paper's cluster.
FINE_TUNING_COST = 0.4  # Cost of a fine-tuning epoch, relative to a pretraining epoch of all three layers.
FIRST_LAYER_COST = 0.25  # Cost of the first layer, relative to all three.
STEP_COST = 20.0  # Fixed cost of the weight update in each step, in examples.

DATA: tuple[str, ...] = ("--data", "mnist")
PRESET: tuple[str, ...] = (*DATA, "--preset", "degrazia")
# The cluster's speeds are fitted to float64, which the paper's Octave code uses.
TIMING: tuple[str, ...] = ("--cluster", "padova-2012", "--dtype", "float64", "--finetune-epochs", "0", "--epochs", "5")

LAYERS = ("layer 1 (784-500)", "layer 2 (500-500)", "layer 3 (500-2000)")
TIMING += ("--timing-only", "--trace", "0")


@dataclass(frozen=True)
class Recipe:
    """An alternative to the paper's hyperparameters: command-line options, batch size and worker count."""

    name: str
    options: tuple[str, ...]
    batch: int
    workers: int = MAX_WORKERS

    @property
    def slug(self) -> str:
        """The name of this training variation without spaces or commas, for use in run directory names."""
        return self.name.replace(",", "").replace(" ", "-")

    @property
    def label(self) -> str:
        """The name of this variation of the training settings, as shown in tables and figures."""
        return self.name.replace("rate falling", "cosine decay")

    @property
    def cost(self) -> float:
        """The estimated time of an epoch at this recipe's batch size, relative to the default batch size."""
        return _estimate_epoch_cost(self.batch)


@dataclass(frozen=True)
class ExperimentSize:
    """Size of the experiment: worker counts, repetitions and training lengths.

    Attributes:
        counts: Worker counts of the runs with a fixed number of epochs.
        networks: Number of networks per setting. Network `i` uses seed `i`.
        epochs: Pretraining epochs per layer.
        finetuning: Fine-tuning epochs.
        convergence_counts: Worker counts of the runs that train until convergence.
        convergence_arguments: Command-line arguments that set the convergence criterion.
        max_epochs: Limit on the epochs per layer when training until convergence.
        batches: Batch sizes of the follow-up study on the first layer.
        follow_up_counts: Worker counts of the follow-up study.
        repeats: Number of networks per setting of the follow-up study.
        recipes: Alternative training settings to try.
        dtype: Training precision.
        measured: Whether one and two workers are also timed with MPI.
    """

    counts: tuple[int, ...]
    networks: int
    epochs: int
    finetuning: int
    convergence_counts: tuple[int, ...]
    convergence_arguments: tuple[str, ...]
    max_epochs: int
    batches: tuple[int, ...]
    follow_up_counts: tuple[int, ...]
    repeats: int
    recipes: tuple[Recipe, ...]
    dtype: Precision = "float32"
    measured: bool = True


def all_cells(extent: ExperimentSize) -> list[Cell]:
    """Return all runs ("cells") of the experiment. `extent` sets the worker counts and repetitions."""
    cells = [make_timing_cell(extent)]
    for network in range(extent.networks):
        cells += [make_fixed_epochs_cell(extent, workers, network) for workers in extent.counts]
        cells += [make_convergence_cell(extent, workers, network) for workers in extent.convergence_counts]
        cells += [make_recipe_cell(extent, recipe, network) for recipe in extent.recipes]
    for network in range(extent.repeats):
        cells += [make_first_layer_cell(extent, b, n, network) for b in extent.batches for n in extent.follow_up_counts]
    cells += [make_recipe_timing_cell(recipe) for recipe in extent.recipes]
    return [*cells, make_mpi_cell(1), make_mpi_cell(2)] if extent.measured else cells


def make_fixed_epochs_cell(extent: ExperimentSize, workers: int, network: int) -> Cell:
    """Return a run for the paper's Figure 1, which trains for a fixed number of epochs."""
    options = (*_make_finetuning_arguments(extent, network), "--workers", str(workers), "--epochs", str(extent.epochs))
    return Cell(f"fixed-{workers}-network-{network}", options, extent.epochs + _finetuning_cost(extent))


def make_convergence_cell(extent: ExperimentSize, workers: int, network: int) -> Cell:
    """Return a run for the paper's Figure 2, which trains until convergence."""
    options = (
        *_make_finetuning_arguments(extent, network),
        "--workers",
        str(workers),
        "--epochs",
        str(extent.max_epochs),
    )
    cost = min(extent.max_epochs, EPOCHS) + _finetuning_cost(extent)
    return Cell(f"convergence-{workers}-network-{network}", (*options, *extent.convergence_arguments), cost)


def make_first_layer_cell(extent: ExperimentSize, batch: int, workers: int, network: int) -> Cell:
    """Return a run that trains only the first DBN layer until convergence, for the follow-up study of batch sizes."""
    size = ("--workers", str(workers), "--batch-size", str(batch), "--epochs", str(extent.max_epochs))
    single_layer = ("--model", "dbn:784-500", "--finetune-epochs", "0", "--seed", str(network))
    cost = min(extent.max_epochs, EPOCHS) * FIRST_LAYER_COST * _estimate_epoch_cost(batch)
    name = f"first-layer-{batch}x{workers}-network-{network}"
    return Cell(name, (*_make_training_arguments(extent), *single_layer, *size, *extent.convergence_arguments), cost)


def make_recipe_cell(extent: ExperimentSize, recipe: Recipe, network: int) -> Cell:
    """Return a run that trains a DBN with the alternative hyperparameters in `recipe`.

    It trains for as many epochs as the runs for the paper's Figure 1.
    """
    size = ("--workers", str(recipe.workers), "--epochs", str(extent.epochs))
    options = (*_make_finetuning_arguments(extent, network), *size, *recipe.options)
    cost = extent.epochs * recipe.cost + _finetuning_cost(extent)
    return Cell(f"recipe-{recipe.slug}-network-{network}", options, cost)


def make_timing_cell(extent: ExperimentSize) -> Cell:
    """Return the timing-only run that simulates the epoch time of each layer on the paper's cluster."""
    counts = ",".join(str(workers) for workers in sorted({*extent.counts, *extent.convergence_counts, 2}))
    return Cell("time", ("simulate", *PRESET, *TIMING, "--workers", counts))


def make_recipe_timing_cell(recipe: Recipe) -> Cell:
    """Return a run that simulates each DBN layer's epoch time with the alternative hyperparameters in `recipe`."""
    options = ("simulate", *PRESET, *TIMING, "--workers", str(recipe.workers), *recipe.options)
    return Cell(f"recipe-{recipe.slug}-time", options)


def make_mpi_cell(workers: int) -> Cell:
    """Return a run that measures real training time with `workers` MPI processes on this machine.

    It uses float32, which is fast on every processor.
    """
    backend = ("--backend", "mpi", "--workers", str(workers))
    length = ("--epochs", "2", "--finetune-epochs", "0", "--seed", "0")
    options = ("train", *PRESET, *backend, *length, "--dtype", "float32", "--threads", "1")
    return Cell(f"measured-{workers}", options, 2 / workers, exclusive=True)


def _make_finetuning_arguments(extent: ExperimentSize, network: int) -> tuple[str, ...]:
    length = ("--finetune-epochs", str(extent.finetuning), "--seed", str(network))
    return (*_make_training_arguments(extent), *length)


def _make_training_arguments(extent: ExperimentSize) -> tuple[str, ...]:
    arguments = ("--backend", "simulated", "--dtype", extent.dtype, "--threads", "1", "--checkpoint-seconds", "60")
    return ("train", *PRESET, *arguments)


def _finetuning_cost(extent: ExperimentSize) -> float:
    return FINE_TUNING_COST * extent.finetuning


def _estimate_epoch_cost(batch: int) -> float:
    return (1 + STEP_COST / batch) / (1 + STEP_COST / 125)


def get_test_error_percent(outcome: Outcome) -> float:
    """Return the test error of a run in percent."""
    return 100 * float(outcome.summary["test_error"])


def get_layer_epochs(outcome: Outcome) -> tuple[int, ...]:
    """Return the number of epochs for which each layer was trained."""
    return tuple(int(task["epochs"]) for task in _layers(outcome.summary))


def reconstruction_errors(outcome: Outcome) -> tuple[float, ...]:
    """Return the final reconstruction error of each layer."""
    return tuple(float(task["error"]) for task in _layers(outcome.summary))


def wall_seconds(outcome: Outcome) -> float:
    """Return the wall time of one pretraining epoch, summed over all layers."""
    return sum(float(task["seconds"]) / int(task["epochs"]) for task in _layers(outcome.summary))


def virtual_seconds(outcome: Outcome) -> dict[int, tuple[float, ...]]:
    """Return the simulated seconds per epoch of each layer, keyed by the number of workers."""
    return {
        int(row["workers"]): tuple(float(t["virtual_seconds"]) / int(t["epochs"]) for t in _layers(row))
        for row in outcome.rows
    }


def fit_power_law_exponent(x: Sequence[float], y: Sequence[float]) -> float:
    """Fit the power law y = c * x**p by least squares on the logarithms, and return p."""
    return linear_regression([math.log(value) for value in x], [math.log(value) for value in y]).slope


def _layers(content: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [task for task in content["tasks"] if task["task"].startswith("layer")]
