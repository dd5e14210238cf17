"""Reproduction of Ma 2014, "Parallel implementation of deep learning using MPI" (slides).

It covers the timing of a hundred iterations, and Tables 1 and 2.

The slides' Algorithm 4 (get, compute, update, put) is the strategy `fetch-put`. Table 1 uses two nodes and varies the
tasks per node. Table 2 uses two tasks per node and varies the nodes. Both report the time to 90% accuracy on MNIST. The
slides specify no network, batch size or learning rate, so we chose them in preliminary runs. docs/papers/ma2014.md
describes those runs and the strategies that keep scaling beyond 20 cores.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, ResultFigure, collect_available
from anabranch.experiments.paper import Repeats, Scope
from anabranch.experiments.papers.ma2014 import runs as runs
from anabranch.experiments.papers.ma2014.runs import MA, NODES, TARGET, TASKS, Method
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

TABLES: dict[str, dict[int, tuple[float, float]]] = {
    NODES: {
        4: (1413, 3.1552),
        8: (674, 6.6152),
        12: (405, 11.0152),
        16: (314, 14.2152),
        20: (318, 14.0152),
        24: (342, 13.0152),
        28: (428, 10.4152),
        32: (741, 6.0152),
    },
    TASKS: {
        4: (1411, 3.1552),
        8: (728, 6.1254),
        12: (438, 10.1854),
        16: (337, 13.2054),
        20: (337, 13.2054),
        24: (365, 12.2054),
        28: (474, 9.4054),
        32: (856, 5.2054),
    },
}
"""Seconds and speed-up by core count, from the slides' Table 1 (two nodes) and Table 2 (two tasks per node)."""
LAYOUT_LABELS = {NODES: "two nodes", TASKS: "two tasks per node"}
LINEAR_UNTIL = 10  # The slides say that "the speed-up is not increasing linearly" beyond about 10 partitions.

ITERATIONS = 100

NOTES = (
    "The slides specify no network, batch size or learning rate. We use a 784-500 RBM with a classifier and 20 "
    "examples per worker and step. One epoch of contrastive divergence is followed by back-propagation with learning "
    "rate 0.3 until 90% accuracy.",
    "Times are simulated on the cluster ccr-2014 unless marked as measured. Its speed was fitted to a different "
    "network, so speed-ups are comparable with the slides but seconds are not.",
    "Speed-ups are relative to one core without momentum, which reaches 90% in its first fine-tuning epoch. Accuracy "
    "is evaluated after each epoch, so times have a resolution of one epoch. Each result uses one seed.",
    "Ma's algorithm has no momentum, so the other strategies use none unless the row says so. All learning rates are "
    "0.3, selected by the test error of the first epochs on 32 cores.",
    'Ma\'s Algorithm 1 samples binary reconstructions, as do the rows labeled "fetch-put, drawn". All other rows use '
    "the reconstruction probabilities.",
    "We interpret the slides' 100 iterations as 100 epochs over the partitioned data. All epochs take the same time, "
    "so one was simulated in timing-only mode. The slides show these curves without numbers.",
)


@dataclass(frozen=True)
class Ma2014:
    """Reproduction of Ma 2014: scaling of asynchronous SGD with a one-sided parameter server."""

    title: str = "Ma 2014, Parallel implementation of deep learning using MPI"
    quick_differences: tuple[str, ...] = (
        "4, 16 and 32 cores instead of eight core counts",
        "only 4 and 32 cores on two nodes",
        "only the fastest alternative strategy, with and without momentum",
    )
    repeats: Repeats | None = None
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """Return all training and timing runs needed to reproduce Ma 2014.

        They include the single-core baseline, the runs for both published tables, and the other strategies.
        """
        quick = scope.quick
        cells = [runs.make_training_cell(MA, TASKS, 1)]
        cells += [
            runs.make_training_cell(MA, layout, cores)
            for layout in TABLES
            for cores in runs.get_core_counts(MA, layout, quick)
        ]
        for method in runs.select_other_methods(quick):
            cells += [
                runs.make_training_cell(method, TASKS, cores) for cores in runs.get_core_counts(method, TASKS, quick)
            ]
        cells += [
            runs.make_timing_cell(),
            *([runs.make_measured_cell(1), runs.make_measured_cell(2)] if scope.measured else []),
        ]
        return list({cell.name: cell for cell in cells}.values())  # two nodes with two tasks each are in both tables

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Build the time and speed-up tables and figures for Ma's algorithm and the other strategies."""
        builder = _ResultBuilder(outcomes, scope.quick, scope.measured)
        others = runs.select_other_methods(scope.quick)
        tables = collect_available(
            lambda: [builder.build_fixed_work_table()],
            lambda: builder.build_time_and_speed_up_tables("Table 1", "Two nodes", builder.rows(MA, NODES)),
            lambda: builder.build_time_and_speed_up_tables("Table 2", "Two tasks per node", builder.rows(MA, TASKS)),
            lambda: builder.build_time_and_speed_up_tables(
                "Beyond 20 cores",
                "Other strategies, two tasks per node",
                [row for method in others for row in builder.rows(method, TASKS)],
            ),
        )
        figures = collect_available(
            lambda: [builder.build_fixed_work_figure()],
            lambda: [builder.build_scaling_figure("fixed-nodes", "Time to 90% accuracy, two nodes", (NODES,))],
            lambda: [
                builder.build_scaling_figure(
                    "fixed-tasks-per-node", "Time to 90% accuracy, two tasks per node", (TASKS,)
                )
            ],
            lambda: [builder.build_scaling_figure("all", "Time to 90% accuracy, both node layouts", tuple(TABLES))],
            lambda: [builder.build_strategy_figure()],
        )
        return Findings(tuple(tables), tuple(figures), NOTES)


@dataclass(frozen=True)
class _Row:
    """Table row: the configuration of a run, and the time and speed-up that the slides report for it."""

    method: Method
    layout: str
    cores: int
    seconds: float | None
    speed_up: float | None


@dataclass(frozen=True)
class _ResultBuilder:
    """Builder of the tables and figures of Ma 2014 from finished runs."""

    outcomes: Mapping[str, Outcome]
    quick: bool
    measured: bool

    def build_fixed_work_table(self) -> Comparison:
        """Build the table of speed-up against core count when every run trains for the same number of iterations."""
        entries = []
        if self.measured:
            entries.append(
                Entry("2 cores", "", None, (self._compute_measured_speed_up(),), "measured on MPI, this machine")
            )
        entries += [
            Entry(f"{n} cores", "", None, (up,), "simulated") for n, up in self._compute_fixed_work_speed_ups().items()
        ]
        title = f"Speed-up over one core for {ITERATIONS} iterations, two tasks per node"
        return Comparison("Cores vs speed-up", title, "times", tuple(entries))

    def rows(self, method: Method, layout: str) -> list[_Row]:
        """Return the table rows for the training `method`, one per core count.

        `layout` selects how the cores are spread over nodes.

        Only the rows of Ma's algorithm have published values.
        """
        published = TABLES[layout] if method is MA else {}
        return [
            _Row(method, layout, cores, *published.get(cores, (None, None)))
            for cores in runs.get_core_counts(method, layout, self.quick)
        ]

    def build_time_and_speed_up_tables(
        self, name: str, title: str, rows: Sequence[_Row]
    ) -> tuple[Comparison, Comparison]:
        """Build two tables from `rows`: the time to 90% accuracy, and the speed-up over one core."""
        seconds, speed_ups = [], []
        for row in rows:
            label, series, key = f"{row.cores} cores", row.method.name, (row.method, row.layout, row.cores)
            seconds.append(
                Entry(label, series, row.seconds, _to_tuple(self._time(*key)), self._describe_progress(*key))
            )
            speed_ups.append(Entry(label, series, row.speed_up, _to_tuple(self._speed_up(*key)), "simulated"))
        return (
            Comparison(name, f"{title}: time to 90% accuracy", "s", tuple(seconds)),
            Comparison(f"{name}, speed-up", f"{title}: speed-up over one core", "times", tuple(speed_ups)),
        )

    def build_fixed_work_figure(self) -> ResultFigure:
        """Build the figure of time and speed-up against cores for a fixed amount of work."""
        rows = self.outcomes[runs.make_timing_cell().name].rows
        cores = tuple(row["workers"] for row in rows)
        time = Series("simulated", cores, tuple(ITERATIONS * row["virtual_seconds"] for row in rows))
        ours = self._compute_fixed_work_speed_ups()
        reference = Series(
            f"slides: nearly linear to about {LINEAR_UNTIL}", (1, LINEAR_UNTIL), (1, LINEAR_UNTIL), reference=True
        )
        lines = [reference, Series("simulated", tuple(ours), tuple(ours.values()))]
        if self.measured:
            lines.append(Series("measured on MPI", (1, 2), (1, self._compute_measured_speed_up())))
        panels = (
            ChartSpec((time,), Axis("cores"), Axis("seconds", from_zero=True)),
            ChartSpec(tuple(lines), Axis("cores"), Axis("speed-up", from_zero=True)),
        )
        return ResultFigure("hundred-iterations", f"{ITERATIONS} iterations", panels)

    def build_scaling_figure(self, name: str, title: str, layouts: tuple[str, ...]) -> ResultFigure:
        """Build the figure of time to 90% accuracy and speed-up against cores.

        Published and reproduced times get separate panels because they are not comparable.
        """
        published, ours, speed_ups = [], [], []
        for layout in layouts:
            cores, values = tuple(TABLES[layout]), TABLES[layout].values()
            label = LAYOUT_LABELS[layout]
            published.append(Series(f"Ma, {label}", cores, tuple(seconds for seconds, _ in values), reference=True))
            ours.append(self._build_time_series(MA, layout, f"ours, {label}"))
            speed_ups.append(Series(f"Ma, {label}", cores, tuple(up for _, up in values), reference=True))
            speed_ups.append(self._build_speed_up_series(MA, layout, f"ours, {label}"))
        return ResultFigure(name, title, (_time(published), *_panels(ours, speed_ups)))

    def build_strategy_figure(self) -> ResultFigure:
        """Build the figure that compares Ma's algorithm with the other strategies."""
        methods = (MA, *runs.select_other_methods(self.quick))
        times = [self._build_time_series(method, TASKS, method.name) for method in methods]
        speed_ups = [self._build_speed_up_series(method, TASKS, method.name) for method in methods]
        return ResultFigure("beyond-20-cores", "Other strategies, two tasks per node", _panels(times, speed_ups))

    def _speed_up(self, method: Method, layout: str, cores: int) -> float | None:
        """Return the speed-up over serial SGD on one core, or None if either run missed the target accuracy."""
        baseline, seconds = self._time(MA, TASKS, 1), self._time(method, layout, cores)
        return baseline / seconds if baseline and seconds else None

    def _describe_progress(self, method: Method, layout: str, cores: int) -> str:
        """Return a table note with the epoch that reached the target accuracy, or the final accuracy if none did."""
        lines = self._run(method, layout, cores).epochs[str(cores)]
        errors = [line["test_error"] for line in lines if "test_error" in line]
        reached = next((number for number, error in enumerate(errors, 1) if error <= TARGET), None)
        progress = (
            f"reached in epoch {reached}" if reached else f"{100 * (1 - errors[-1]):.1f}% after epoch {len(errors)}"
        )
        return f"simulated, {progress}"

    def _build_time_series(self, method: Method, layout: str, name: str) -> Series:
        return _build_series(
            name, {n: self._time(method, layout, n) for n in runs.get_core_counts(method, layout, self.quick)}
        )

    def _build_speed_up_series(self, method: Method, layout: str, name: str) -> Series:
        return _build_series(
            name, {n: self._speed_up(method, layout, n) for n in runs.get_core_counts(method, layout, self.quick)}
        )

    def _run(self, method: Method, layout: str, cores: int) -> Outcome:
        return self.outcomes[runs.make_training_cell(method, layout, cores).name]

    def _time(self, method: Method, layout: str, cores: int) -> float | None:
        seconds: float | None = self._run(method, layout, cores).rows[0]["seconds_to_target"]
        return seconds

    def _compute_fixed_work_speed_ups(self) -> dict[int, float]:
        rows = self.outcomes[runs.make_timing_cell().name].rows
        return {row["workers"]: rows[0]["virtual_seconds"] / row["virtual_seconds"] for row in rows}

    def _compute_measured_speed_up(self) -> float:
        one_worker, two_workers = (
            self.outcomes[runs.make_measured_cell(workers).name].summary["tasks"][0]["seconds"] for workers in (1, 2)
        )
        return float(one_worker / two_workers)


def _to_tuple(value: float | None) -> tuple[float, ...]:
    return () if value is None else (value,)


def _build_series(name: str, points: Mapping[int, float | None]) -> Series:
    """Build a chart series from `points`, skipping runs that missed the target accuracy."""
    reached = {x: y for x, y in points.items() if y is not None}
    return Series(name, tuple(reached), tuple(reached.values()))


def _panels(times: list[Series], speed_ups: list[Series]) -> tuple[ChartSpec, ChartSpec]:
    return _time(times), ChartSpec(tuple(speed_ups), Axis("cores"), Axis("speed-up", from_zero=True))


def _time(lines: list[Series]) -> ChartSpec:
    return ChartSpec(tuple(lines), Axis("cores"), Axis("seconds to 90% accuracy", from_zero=True))
