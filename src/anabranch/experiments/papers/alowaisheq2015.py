"""Alowaisheq & Dhami 2015, "Distributed neural networks: a parallel approach": Tables 1 and 2, Figures 3 to 5.

The experiment uses ten random splits of 5,000 digits, with 70% for training and minibatches of 90% of the training set.
Workers average their models after every five line-search iterations (`strategies/sampled_averaging.py`). Settings that
the paper omits are chosen here, and alternative interpretations are run as variants. See docs/papers/alowaisheq2015.md.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import (
    Comparison,
    Entry,
    Findings,
    PartialResults,
    ResultFigure,
    collect_available,
    compute_means_and_stds,
)
from anabranch.experiments.paper import Repeats, Scope
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

EPOCHS = (100, 200, 250, 500)
ROUND = 5  # Iterations between two averaging steps. The paper counts each as an epoch; Anabranch counts the round.
WORKERS = (2, 4, 8)
ACCURACY = {"sequential": (80.67, 86.89, 88.63, 89.9), "parallel": (84.06, 87.28, 86.45, 88.93)}
"""Accuracies in the paper's Table 1, in percent."""
SECONDS = {1: (244, 494, 622, 1225), 2: (211, 337, 406, 790), 4: (209, 318, 398, 746), 8: (217, 345, 431, 807)}
"""Times in the paper's Table 2, keyed by worker count. Key 1 is the sequential program, timed on another machine."""

COMMON: tuple[str, ...] = ("--data", "coursera-digits", "--test-fraction", "0.3", "--activation", "sigmoid")
SPLITS = Repeats(10, "splits")
DTYPE: Precision = "float64"
COMMON += ("--outputs", "logistic", "--penalty", "0.6987", "--strategy", "sampled-averaging", "--dtype", DTYPE)
COMMON += ("--threads", "1", "--checkpoint-seconds", "60", "--test-each-epoch")
CLUSTER = ("--cluster", "ethernet-25g", "--trace", "0")


@dataclass(frozen=True)
class Variant:
    """A configuration to test: hidden layer sizes, weight initialization and line-search direction."""

    name: str
    hidden: str
    start: str
    directions: str

    @property
    def options(self) -> tuple[str, ...]:
        """Command-line arguments that select this variant."""
        return ("--model", f"mlp:400-{self.hidden}-10", "--mlp-start", self.start, "--directions", self.directions)


MAIN = Variant("main", "100-32", "glorot", "gradient")
OTHERS = (
    Variant("weights from 0 to 1", "100-32", "unit-interval", "gradient"),
    Variant("weights from 0 to 1, conjugate gradients", "100-32", "unit-interval", "conjugate-gradient"),
    Variant("conjugate gradients", "100-32", "glorot", "conjugate-gradient"),
    Variant("25 hidden units", "25", "glorot", "gradient"),
)


NOTES = (
    "The data is an 8-bit copy of the original digits, clipped to [0, 1].",
    "The paper does not specify its network. The two hidden layers of 100 and 32 units come from an example published "
    "with a similar program. That example draws weights uniformly from [0, 1], with which steepest descent stays at "
    "chance level here. We use Glorot initialization, the best of four scales at matching the paper's sequential "
    "accuracy.",
    "Each worker draws its own minibatches. With identical minibatches, the parallel and sequential results would be "
    "equal.",
    "Times are ratios because the paper ran its sequential and parallel programs on different machines. MPI times are "
    "relative to one process. Simulated times (ethernet-25g, two nodes) are relative to one simulated worker.",
)


@dataclass(frozen=True)
class Alowaisheq2015:
    """Reproduction of Alowaisheq & Dhami 2015: accuracy and time of model averaging on handwritten digits."""

    title: str = "Alowaisheq & Dhami 2015, Distributed neural networks: a parallel approach"
    quick_differences: tuple[str, ...] = (
        "two splits instead of ten",
        "100 and 200 epochs instead of up to 500",
        "2 and 4 workers instead of 2, 4 and 8",
        "one variant of the paper's setup instead of four",
    )
    repeats: Repeats | None = SPLITS
    fixed_dtype: Precision | None = DTYPE

    def cells(self, scope: Scope) -> list[Cell]:
        """Return the runs that reproduce the paper: sequential and parallel training on each data split.

        Sequential training is also run with alternative settings.

        Two more runs are timed on this machine.
        """
        quick, cells = scope.quick, []
        for split in _splits(scope):
            cells.append(_make_sequential_cell(MAIN, split, quick))
            cells += [_make_parallel_cell(workers, split, quick) for workers in _workers(quick)]
            cells += [_make_sequential_cell(variant, split, quick) for variant in _select_variants(quick)]
        return cells + _make_timed_cells(quick) if scope.measured else cells

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Build the paper's Tables 1 and 2 and Figures 3 to 5."""
        quick = scope.quick
        tables = collect_available(
            lambda: [self._build_accuracy_table(outcomes, scope)],
            lambda: [self._build_variants_table(outcomes, scope)],
            lambda: [self._build_time_table(outcomes, scope)],
        )
        by_name = PartialResults((table.name, table) for table in tables)
        figures = collect_available(
            lambda: [_build_accuracy_figure(by_name["Table 1"], quick)],
            lambda: [_build_time_figure(by_name["Table 2"], quick)],
        )
        return Findings(tuple(tables), tuple(figures), NOTES)

    def _build_accuracy_table(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
        quick, entries = scope.quick, []
        for index, epochs in enumerate(_epochs(quick)):
            sequential = _accuracies(
                [outcomes[_make_sequential_cell(MAIN, split, quick).name] for split in _splits(scope)], 1, epochs
            )
            entries.append(Entry(f"{epochs} epochs", "sequential", ACCURACY["sequential"][index], sequential))
            for workers in _workers(quick):
                runs = [outcomes[_make_parallel_cell(workers, split, quick).name] for split in _splits(scope)]
                parallel = _accuracies(runs, workers, epochs)
                entries.append(Entry("", f"parallel ({workers})", ACCURACY["parallel"][index], parallel, "simulated"))
        return Comparison("Table 1", "Test accuracy (30% held out)", "%", tuple(entries))

    def _build_variants_table(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
        quick, entries = scope.quick, []
        for variant in _select_variants(quick):
            runs = [outcomes[_make_sequential_cell(variant, split, quick).name] for split in _splits(scope)]
            for index, epochs in enumerate(_epochs(quick)):
                label = f"{epochs} epochs"
                accuracies = _accuracies(runs, 1, epochs)
                entries.append(Entry(label, variant.name, ACCURACY["sequential"][index], accuracies))
        return Comparison("Table 1, variants", "Sequential accuracy with other settings", "%", tuple(entries))

    def _build_time_table(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
        entries = []
        for index, epochs in enumerate(_epochs(scope.quick)):
            rows = [(2, self._compute_measured_ratio(outcomes, epochs), "measured on MPI")] if scope.measured else []
            for workers in _workers(scope.quick):
                rows.append((workers, self._compute_simulated_ratios(outcomes, workers, epochs, scope), "simulated"))
            for row, (workers, ours, note) in enumerate(rows):
                label = "" if row else f"{epochs} epochs"
                entries.append(Entry(label, f"parallel ({workers})", _compute_paper_ratio(workers, index), ours, note))
        title = "Training time relative to the sequential program"
        return Comparison("Table 2", title, "times", tuple(entries))

    def _compute_measured_ratio(self, outcomes: Mapping[str, Outcome], epochs: int) -> tuple[float, ...]:
        """Return the wall time of two MPI workers divided by the wall time of one process."""
        parallel, sequential = (
            _get_elapsed_seconds(outcomes[f"timed-{workers}"], workers, epochs, "seconds") for workers in (2, 1)
        )
        return (parallel / sequential,)

    def _compute_simulated_ratios(
        self, outcomes: Mapping[str, Outcome], workers: int, epochs: int, scope: Scope
    ) -> tuple[float, ...]:
        """Return the simulated training time with `workers` workers divided by the time with one worker.

        There is one ratio for each data split.
        """
        pairs = [
            (
                outcomes[_make_parallel_cell(workers, split, scope.quick).name],
                outcomes[_make_sequential_cell(MAIN, split, scope.quick).name],
            )
            for split in _splits(scope)
        ]
        return tuple(
            _get_elapsed_seconds(parallel, workers, epochs, "virtual_clock")
            / _get_elapsed_seconds(sequential, 1, epochs, "virtual_clock")
            for parallel, sequential in pairs
        )


def _make_timed_cells(quick: bool) -> list[Cell]:
    """Return the two runs that are timed on this machine: one process, and two MPI workers."""
    arguments = ("--epochs", str(_epochs(quick)[-1] // ROUND), "--seed", "0", *COMMON, *MAIN.options)
    return [
        Cell("timed-1", ("train", "--backend", "single", *arguments), 1, exclusive=True),
        Cell("timed-2", ("train", "--backend", "mpi", "--workers", "2", *arguments), 2, exclusive=True),
    ]


def _make_sequential_cell(variant: Variant, split: int, quick: bool) -> Cell:
    return _make_cell(variant, 1, split, quick)


def _make_parallel_cell(workers: int, split: int, quick: bool) -> Cell:
    return _make_cell(MAIN, workers, split, quick)


def _make_cell(variant: Variant, workers: int, split: int, quick: bool) -> Cell:
    name = f"{variant.name.replace(' ', '-').replace(',', '')}-{workers}-split-{split}"
    placement = (*CLUSTER, "--workers", str(workers), "--tasks-per-node", str(-(-workers // 2)))
    length = ("--epochs", str(_epochs(quick)[-1] // ROUND), "--seed", str(split))
    return Cell(name, ("simulate", *placement, *length, *COMMON, *variant.options), workers)


def _accuracies(runs: Sequence[Outcome], workers: int, epochs: int) -> tuple[float, ...]:
    return tuple(100 * (1 - run.epochs[str(workers)][epochs // ROUND - 1]["test_error"]) for run in runs)


def _get_elapsed_seconds(run: Outcome, workers: int, epochs: int, clock: str) -> float:
    return float(run.epochs[str(workers)][epochs // ROUND - 1][clock])


def _compute_paper_ratio(workers: int, index: int) -> float:
    return SECONDS[workers][index] / SECONDS[1][index]


def _splits(scope: Scope) -> range:
    return range(scope.repeats or (2 if scope.quick else SPLITS.count))


def _workers(quick: bool) -> tuple[int, ...]:
    return WORKERS[:2] if quick else WORKERS


def _epochs(quick: bool) -> tuple[int, ...]:
    return EPOCHS[:2] if quick else EPOCHS


def _select_variants(quick: bool) -> tuple[Variant, ...]:
    return OTHERS[:1] if quick else OTHERS


def _build_accuracy_figure(table: Comparison, quick: bool) -> ResultFigure:
    """Build the paper's Figure 3: accuracy against epochs."""
    epochs = _epochs(quick)
    lines = [
        Series(f"paper, {name}", epochs, values[: len(epochs)], reference=True) for name, values in ACCURACY.items()
    ]
    for name in dict.fromkeys(entry.series for entry in table.entries):
        means, spreads = compute_means_and_stds([entry.ours for entry in table.entries if entry.series == name])
        lines.append(Series(name, epochs, means, spreads))
    return ResultFigure(
        "figure-3", "Accuracy against epochs", (ChartSpec(tuple(lines), Axis("epochs"), Axis("accuracy (%)")),)
    )


def _build_time_figure(table: Comparison, quick: bool) -> ResultFigure:
    """Build the paper's Figures 4 and 5: relative time against epochs and against workers."""
    epochs = _epochs(quick)
    by_epochs: list[Series] = []
    by_workers: list[Series] = []
    for workers in _workers(quick):
        paper = tuple(_compute_paper_ratio(workers, index) for index in range(len(epochs)))
        by_epochs.append(Series(f"paper, {workers} workers", epochs, paper, reference=True))
        ratios = [e.ours for e in table.entries if e.series == f"parallel ({workers})" and e.note == "simulated"]
        by_epochs.append(Series(f"{workers} workers, simulated", epochs, *compute_means_and_stds(ratios)))
    counts = _workers(quick)
    for index, number in enumerate(epochs):
        by_workers.append(
            Series(f"paper, {number}", counts, tuple(_compute_paper_ratio(n, index) for n in counts), reference=True)
        )
        ours = tuple(line.y[index] for line in by_epochs if not line.reference)
        by_workers.append(Series(f"{number} epochs", counts, ours))
    unit = "time relative to sequential"
    panels = (
        ChartSpec(tuple(by_epochs), Axis("epochs"), Axis(unit, from_zero=True)),
        ChartSpec(tuple(by_workers), Axis("workers"), Axis(unit, from_zero=True)),
    )
    return ResultFigure("figures-4-and-5", "Time against epochs, and against workers", panels)
