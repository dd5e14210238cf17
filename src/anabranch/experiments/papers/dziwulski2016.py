"""Dziwulski 2016, "Distributed neural network training": the experiment proposed in its sections 5 and 6.

The paper proposes to split a five-layer network between two machines and to couple the halves with ADMM
(`strategies/admm.py`), but reports no results. This experiment compares the method with three baselines:
back-propagation for the same number of epochs, the same network with a frozen random lower half, and logistic
regression, which papers in this field have omitted.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from torch import nn

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import (
    Comparison,
    Entry,
    Findings,
    ResultFigure,
    collect_available,
    compute_means_and_stds,
)
from anabranch.experiments.paper import Repeats, Scope
from anabranch.models import mlp
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.formatting import format_count

SIZES = (784, 300, 100, 100, 10)
NETWORK = f"mlp:{'-'.join(map(str, SIZES))}"
ROUNDS, FOUR_PART_ROUNDS = 10, 20
SEEDS = Repeats(3, "seeds")

OPTIMIZER = ("--optimizer", "adam", "--learning-rate", "0.001", "--schedule", "cosine")
PLACEMENT = ("--workers", "1", "--tasks-per-node", "1", "--trace", "0", "--threads", "1")
COMMON = ("--data", "mnist", *OPTIMIZER, *PLACEMENT)
HALVES = "two halves, ADMM"
PLAIN = "back-propagation"
METHODS: dict[str, tuple[str, ...]] = {
    HALVES: ("--model", NETWORK, "--strategy", "admm"),
    PLAIN: ("--model", NETWORK, "--strategy", "allreduce"),
    "lower half left at random": ("--model", f"{__name__}:half_at_random", "--strategy", "allreduce"),
    "logistic regression": ("--model", "mlp:784-10", "--strategy", "allreduce"),
}
PENALTY_SCHEDULES: dict[str, tuple[str, ...]] = {
    "0.01, x 10 a round, as in the document": ("--copy-growth", "10", "--copy-cap", "1e6"),
    "always 0.01": ("--copy-growth", "1"),
    "0.01, x 10, at most 0.5": ("--copy-growth", "10"),
    "always 0.5": ("--copy-penalty", "0.5"),
}
DEFAULT_SCHEDULE = "x1.5 per epoch from 0.01, up to 0.5 (default)"
LABELS = {
    "lower half left at random": "frozen random lower half",
    "0.01, x 10 a round, as in the document": "x10 per epoch from 0.01 (paper)",
    "0.01, x 10, at most 0.5": "x10 per epoch from 0.01, up to 0.5",
    "ADMM, in turns": "ADMM, alternating",
}
"""Display labels for names that cannot change, because the names of stored runs are derived from them."""

CLUSTERS = {"ethernet-1g": "1 Gbit/s", "distant-1g": "1 Gbit/s, 10 ms latency"}
TARGETS = {2: 2.0, 4: 5.0}
"""Target test error in percent for the timing comparison, keyed by the number of machines."""

NOTES = (
    "The paper reports no experiment, so there are no published values to compare with.",
    "One ADMM round is one epoch. For each minibatch, the upper half of the network makes three updates and the lower "
    "half makes one.",
    "Test errors are measured on the reassembled network. Pipeline parallelism and allreduce have the same test error "
    "as back-propagation, up to rounding.",
)


def half_at_random() -> nn.Module:
    """Return a baseline MLP in which the first half of the layers is frozen at random initial weights."""
    # Stored command lines refer to this function by name.
    network = mlp(SIZES)
    for layer in list(network)[: len(SIZES) - 1]:
        layer.requires_grad_(False)
    return network


@dataclass(frozen=True)
class Candidate:
    """One entry in the time-to-target comparison: a distributed training method on a number of machines.

    Attributes:
        name: Name of the method, from which the name of its timing run is derived.
        machines: Number of machines.
        arguments: Command-line arguments of the timing-only run.
        training_cell: Run that provides the test errors. It may use another method that is equal up to rounding.
    """

    name: str
    machines: int
    arguments: tuple[str, ...]
    training_cell: Cell


@dataclass(frozen=True)
class Dziwulski2016:
    """Evaluation of the ADMM method proposed in Dziwulski 2016 against back-propagation baselines."""

    title: str = "Dziwulski 2016, Distributed neural network training"
    quick_differences: tuple[str, ...] = (
        "one seed instead of three",
        "one alternative penalty schedule instead of four",
        "two machines instead of two and four",
    )
    repeats: Repeats | None = SEEDS
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """Return the runs of the experiment: training with each method and seed, and timing simulations.

        Runs with alternative ADMM penalty schedules are included.
        """
        cells = [_make_training_cell(name, seed) for seed in _seeds(scope) for name in METHODS]
        cells += [_make_schedule_cell(name) for name in _select_schedules(scope)]
        candidates = [candidate for machines in _machines(scope) for candidate in _list_candidates(machines)]
        cells += [candidate.training_cell for candidate in candidates if candidate.training_cell not in cells]
        return cells + [_make_timing_cell(candidate, cluster) for candidate in candidates for cluster in CLUSTERS]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Build the tables of test errors, penalty schedules and time to target, and the figure of error per epoch."""
        tables = collect_available(
            lambda: [_build_error_table(outcomes, scope)],
            lambda: [_build_penalty_table(outcomes, scope)],
            *(partial(_build_time_table, outcomes, machines) for machines in _machines(scope)),
        )
        return Findings(tuple(tables), tuple(collect_available(lambda: [_build_error_figure(outcomes, scope)])), NOTES)


def _seeds(scope: Scope) -> range:
    return range(scope.repeats or (1 if scope.quick else SEEDS.count))


def _name(*parts: str) -> str:
    return "-".join(re.findall(r"\w+", " ".join(parts)))


def _make_cell(name: str, arguments: tuple[str, ...], rounds: int, seed: int, cost: float) -> Cell:
    settings = ("--cluster", "ethernet-1g", "--epochs", str(rounds), "--seed", str(seed), "--test-each-epoch")
    return Cell(name, ("simulate", *COMMON, *settings, *arguments), cost)


def _make_training_cell(method: str, seed: int) -> Cell:
    return _make_cell(_name(method, str(seed)), METHODS[method], ROUNDS, seed, 4 if method == HALVES else 1)


def _make_schedule_cell(name: str) -> Cell:
    return _make_cell(_name("penalty", name), (*METHODS[HALVES], *PENALTY_SCHEDULES[name]), ROUNDS, 0, 4)


def _select_schedules(scope: Scope) -> tuple[str, ...]:
    return tuple(PENALTY_SCHEDULES)[: 1 if scope.quick else None]


def _machines(scope: Scope) -> tuple[int, ...]:
    return (2,) if scope.quick else (2, 4)


def _list_candidates(machines: int) -> tuple[Candidate, ...]:
    """Return the training methods to compare on `machines` machines, all with the same global batch size."""
    plain, halves = ("--model", NETWORK, "--strategy", "allreduce"), _make_training_cell(HALVES, 0)
    data_parallel = ("--workers", str(machines), "--batch-size", str(100 // machines))
    local_sgd = ("--model", NETWORK, "--strategy", "averaging", "--every", "32", *data_parallel)
    averaging = _make_cell(f"averaging-{machines}", local_sgd, ROUNDS, 0, 1.5)
    pipeline = (*plain, "--model-parallel", str(machines), "--parallelism", "pipeline", "--microbatches", "4")
    baselines = (
        Candidate("pipeline", machines, pipeline, _make_training_cell(PLAIN, 0)),
        Candidate("allreduce", machines, (*plain, *data_parallel), _make_training_cell(PLAIN, 0)),
        Candidate("averaging every 32 steps", machines, local_sgd, averaging),
    )
    if machines == 2:
        alternating = (*METHODS[HALVES], "--copy-groups", "1")
        return (
            Candidate("ADMM", machines, METHODS[HALVES], halves),
            Candidate("ADMM, in turns", machines, alternating, halves),
            *baselines,
        )
    parts = (*METHODS[HALVES], "--parts", str(machines), "--copy-stride", "0.5")
    return Candidate("ADMM", machines, parts, _make_cell("four-parts", parts, FOUR_PART_ROUNDS, 0, 12)), *baselines


def _make_timing_cell(candidate: Candidate, cluster: str) -> Cell:
    """Return the timing-only run of one epoch of `candidate` on `cluster`."""
    settings = ("--cluster", cluster, "--epochs", "1", "--timing-only")
    return Cell(
        _name("time", candidate.name, str(candidate.machines), cluster),
        ("simulate", *COMMON, *settings, *candidate.arguments),
        0.5,
    )


def _test_errors(outcome: Outcome) -> tuple[float, ...]:
    return tuple(100 * line["test_error"] for line in next(iter(outcome.epochs.values())))


def _build_error_table(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    runs = {method: [outcomes[_make_training_cell(method, seed).name] for seed in _seeds(scope)] for method in METHODS}
    entries = [
        Entry(LABELS.get(method, method), f"{ROUNDS} epochs", None, tuple(_test_errors(run)[-1] for run in method_runs))
        for method, method_runs in runs.items()
    ]
    return Comparison("Errors", f"Test error of {NETWORK} on MNIST", "%", tuple(entries))


def _build_penalty_table(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    entries = []
    for name, cell in (
        (DEFAULT_SCHEDULE, _make_training_cell(HALVES, 0)),
        *((name, _make_schedule_cell(name)) for name in _select_schedules(scope)),
    ):
        last = next(iter(outcomes[cell.name].epochs.values()))[-1]
        note = f"copy distance {last['figures']['distance of copies']:.2f}"
        entries.append(Entry(LABELS.get(name, name), f"{ROUNDS} epochs", None, (100 * last["test_error"],), note))
    return Comparison("Penalty", "Test error of ADMM by penalty schedule", "%", tuple(entries))


def _build_time_table(outcomes: Mapping[str, Outcome], machines: int) -> list[Comparison]:
    """Build the table of simulated time to the target error: epochs needed multiplied by the time per epoch."""
    entries, target = [], TARGETS[machines]
    for cluster, link_label in CLUSTERS.items():
        for candidate in _list_candidates(machines):
            errors = _test_errors(outcomes[candidate.training_cell.name])
            epochs = next((n for n, error in enumerate(errors, 1) if error <= target), None)
            row = outcomes[_make_timing_cell(candidate, cluster).name].rows[0]
            sent = row["bytes_per_worker"] * row["workers"] / 1e6
            progress = format_count(epochs, "epoch") if epochs else f"not reached in {len(errors)} epochs"
            note = f"{progress}; {row['virtual_seconds']:.1f} s and {sent:,.0f} MB per epoch"
            seconds = (epochs * row["virtual_seconds"],) if epochs else ()
            entries.append(Entry(LABELS.get(candidate.name, candidate.name), link_label, None, seconds, note))
    title = f"Simulated time to {target:g}% test error on {machines} machines"
    return [Comparison(f"Time, {machines} machines", title, "s", tuple(entries), 1)]


def _build_error_figure(outcomes: Mapping[str, Outcome], scope: Scope) -> ResultFigure:
    epochs = tuple(float(number) for number in range(1, ROUNDS + 1))
    lines = []
    for method in METHODS:
        runs = [_test_errors(outcomes[_make_training_cell(method, seed).name]) for seed in _seeds(scope)]
        lines.append(Series(LABELS.get(method, method), epochs, *compute_means_and_stds(list(zip(*runs, strict=True)))))
    panel = ChartSpec(tuple(lines), Axis("epochs"), Axis("test error (%)", log=True))
    return ResultFigure("errors", "Test error after each epoch", (panel,))
