"""Dean et al. 2012, "Large scale distributed deep networks": test error against time, and time against machines.

The paper trains a speech network from one warm start with plain SGD, Downpour SGD with and without Adagrad, and
Sandblaster L-BFGS. This experiment trains a small network on simulated machines, so only the ranking of the methods is
comparable. The model-parallel speed-ups are in `model_parallelism`.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, ResultFigure, collect_available
from anabranch.experiments.paper import Repeats, Scope
from anabranch.experiments.papers.dean2012 import model_parallelism, warm_start
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

TARGET = 0.04
FEW, MANY, MOST = 4, 16, 64
"""Machine counts that represent the paper's 20, 200 and 2000 replicas."""

CLUSTER_ARGUMENTS = ("--cluster", "mixed-speeds", "--tasks-per-node", "1", "--trace", "0")
TRAINING_ARGUMENTS: tuple[str, ...] = (
    "--data",
    warm_start.DATA,
    "--model",
    f"{warm_start.__name__}:{warm_start.network.__name__}",
)
TRAINING_ARGUMENTS += (
    "--batch-size",
    "100",
    "--target-error",
    str(TARGET),
    "--threads",
    "1",
    "--checkpoint-seconds",
    "60",
)
ONE_SERVER = ("--server", "ranks:1")


@dataclass(frozen=True)
class Method:
    """A training method compared in the paper, with its learning rate and epochs for each number of machines.

    Attributes:
        name: Display name, from which the names of the stored runs are derived.
        options: Command-line arguments, except the learning rate.
        rates: Learning rates, keyed by the largest machine count they apply to. Empty for line-search methods.
        epochs: Run lengths, keyed by the largest machine count they apply to. Each is slightly more than preliminary
            runs needed to reach the target.
        machines: Worker machine counts in the full experiment.
        quick_machines: Worker machine counts in the quick version.
    """

    name: str
    options: tuple[str, ...]
    rates: Mapping[int, float]
    epochs: Mapping[int, int]
    machines: tuple[int, ...]
    quick_machines: tuple[int, ...]

    def get_machine_counts(self, *, quick: bool) -> tuple[int, ...]:
        """Return the machine counts of the quick or the full experiment."""
        return self.quick_machines if quick else self.machines


# Each setting had the lowest error on 6,000 validation examples among two to four candidates per machine count.
# Learning rates were compared after four epochs:
# - SGD: 1, 2 and 4.
# - Downpour: 0.3 and 1 on 4 machines; 0.1 and 0.3 on 16 (a tie, decided by the faster decrease).
# - Adagrad: 0.01, 0.02, 0.05 and 0.1 on 4 machines; 0.02 and 0.05 on 16. The rate for 8 lies between the two winners.
# Sandblaster's sample fractions were 0.05, 0.1, 0.2 and 1. The first two were equally fast on 16 machines, and the
# larger one can keep more machines busy.
SGD = Method("SGD", ("--strategy", "allreduce", "--momentum", "0"), {1: 2.0}, {1: 5}, (1,), (1,))
DOWNPOUR = Method(
    "Downpour",
    ("--strategy", "downpour", "--momentum", "0", *ONE_SERVER),
    {FEW: 1.0, MANY: 0.3},
    {MANY: 8},
    (FEW, MANY),
    (FEW,),
)
ADAGRAD = Method(
    "Downpour, Adagrad",
    ("--strategy", "downpour", "--optimizer", "adagrad", *ONE_SERVER),
    {FEW: 0.1, 8: 0.05, MANY: 0.02},
    {FEW: 12, MANY: 16},
    (FEW, 8, MANY),
    (FEW, MANY),
)
SANDBLASTER = Method(
    "Sandblaster L-BFGS",
    ("--strategy", "sandblaster", "--warm-start", "0", "--sample", "0.1", "--server", "ranks:2"),
    {},
    {MOST: 20},
    (MANY, MOST),
    (MANY, MOST),
)
METHODS = (SGD, DOWNPOUR, ADAGRAD, SANDBLASTER)


def make_training_cell(method: Method, machines: int) -> Cell:
    """Return the run that trains with `method` on `machines` machines, starting from the shared pretrained network.

    The run lasts a few epochs longer than it needs to reach the target error.
    """
    rate = next((rate for max_machines, rate in method.rates.items() if machines <= max_machines), None)
    arguments = (*method.options, *(() if rate is None else ("--learning-rate", str(rate))))
    epochs = next(epochs for max_machines, epochs in method.epochs.items() if machines <= max_machines)
    length = ("--workers", str(machines), "--epochs", str(epochs))
    name = f"{method.name.lower().replace(', ', '-').replace(' ', '-')}-{machines}"
    return Cell(name, ("simulate", *CLUSTER_ARGUMENTS, *length, *TRAINING_ARGUMENTS, *arguments), epochs)


ORDER: tuple[tuple[str, Method, int], ...] = (
    ("Downpour with Adagrad, 200 replicas", ADAGRAD, MANY),
    ("Sandblaster L-BFGS, 2000 replicas", SANDBLASTER, MOST),
    ("Downpour with Adagrad, 20 replicas", ADAGRAD, FEW),
    ("Downpour, 20 replicas", DOWNPOUR, FEW),
    ("SGD", SGD, 1),
)
"""The paper's methods, fastest first, each with the method and machine count that represent it here."""

GOAL = f"{100 * TARGET:g}%"
NOTES = (
    "The paper trains a speech network with 42 million parameters. We train two layers of 100 sigmoid units on MNIST, "
    "so only the ranking of the methods is comparable, not errors or times.",
    f"{FEW}, {MANY} and {MOST} machines represent the paper's 20, 200 and 2000 replicas. One or two more machines are "
    "parameter servers. The time of the warm start is the same for all methods and is not counted.",
    "All times are simulated on the cluster mixed-speeds, in which half of the machines are slower. SGD runs on a fast "
    "machine. No runs are timed with MPI.",
    "The test error is evaluated after each epoch, so times have a resolution of one epoch. Each result uses one seed.",
    "Model-parallel speed-ups come from timing-only simulations of the cluster distbelief-2012. Its machine speed is "
    "fitted to the paper's speech network on 8 machines. We chose the image networks; one is as large as the paper's.",
)


@dataclass(frozen=True)
class Dean2012:
    """Reproduction of Dean et al. 2012: Downpour SGD, Sandblaster L-BFGS and model parallelism."""

    title: str = "Dean et al. 2012, Large scale distributed deep networks"
    quick_differences: tuple[str, ...] = ("Downpour only on 4 machines, and with Adagrad only on 4 and 16",)
    repeats: Repeats | None = None
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """Return a training run for each method and machine count, and the model-parallel timing runs."""
        runs = [
            make_training_cell(method, machines)
            for method in METHODS
            for machines in method.get_machine_counts(quick=scope.quick)
        ]
        return [*runs, *(benchmark.cell for benchmark in model_parallelism.BENCHMARKS)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Build the tables and figures of method ranking, time to the target error and model-parallel speed-up."""
        builder = _ResultBuilder(outcomes, scope.quick)
        tables = collect_available(
            lambda: [builder.build_ranking_table()],
            lambda: [builder.build_time_table()],
            lambda: [model_parallelism.build_speed_up_table(outcomes)],
        )
        figures = collect_available(
            lambda: [builder.build_error_figure()],
            lambda: [builder.build_time_figure()],
            lambda: [model_parallelism.build_speed_up_figure(outcomes)],
        )
        return Findings(tuple(tables), tuple(figures), NOTES)


@dataclass(frozen=True)
class _ResultBuilder:
    """Builder of the tables and figures of Dean et al. 2012 from finished runs."""

    outcomes: Mapping[str, Outcome]
    quick: bool

    def build_ranking_table(self) -> Comparison:
        """Build the table that ranks the methods by time to the target error. Methods that miss it get no rank."""
        times = [self._time(method, machines) for _, method, machines in ORDER]
        reached = sorted(time for time in times if time is not None)
        entries = [
            Entry(
                name,
                _format_run_label(method, machines),
                place,
                () if time is None else (reached.index(time) + 1,),
                self._describe_progress(method, machines) if time is None else f"simulated, {time:.1f} s",
            )
            for place, ((name, method, machines), time) in enumerate(zip(ORDER, times, strict=True), 1)
        ]
        return Comparison("Order", f"Ranking by time to {GOAL} test error", "place", tuple(entries), digits=0)

    def build_time_table(self) -> Comparison:
        """Build the table of seconds to the target error for every method and machine count."""
        entries = []
        for method in METHODS:
            for machines in method.get_machine_counts(quick=self.quick):
                time = self._time(method, machines)
                ours = () if time is None else (time,)
                entries.append(
                    Entry(
                        _format_machines(machines), method.name, None, ours, self._describe_progress(method, machines)
                    )
                )
        return Comparison("Time against machines", f"Seconds to a test error of {GOAL}", "s", tuple(entries))

    def build_error_figure(self) -> ResultFigure:
        """Build the figure of test error against simulated time."""
        lines = []
        for _, method, machines in reversed(ORDER):
            epochs = self._epochs(method, machines)
            seconds = tuple(float(epoch["virtual_clock"]) for epoch in epochs)
            errors = tuple(100 * float(epoch["test_error"]) for epoch in epochs)
            lines.append(Series(_format_run_label(method, machines), seconds, errors))
        panel = ChartSpec(
            tuple(lines),
            Axis("seconds since the warm start", log=True),
            Axis("test error (%)", log=True, from_zero=True),
        )
        return ResultFigure("error-against-time", "Test error against time", (panel,))

    def build_time_figure(self) -> ResultFigure:
        """Build the figure of time to the target error against the number of machines."""
        lines = []
        for method in METHODS:
            times = {machines: self._time(method, machines) for machines in method.get_machine_counts(quick=self.quick)}
            reached = {machines: time for machines, time in times.items() if time is not None}
            lines.append(Series(method.name, tuple(reached), tuple(reached.values())))
        panel = ChartSpec(
            tuple(lines), Axis("worker machines", log=True), Axis(f"seconds to {GOAL}", log=True, from_zero=True)
        )
        return ResultFigure("time-against-machines", f"Time to a test error of {GOAL}", (panel,))

    def _describe_progress(self, method: Method, machines: int) -> str:
        """Return a table note with the epoch that reached the target error, or the final error if none did."""
        errors = [epoch["test_error"] for epoch in self._epochs(method, machines)]
        reached = next((number for number, error in enumerate(errors, 1) if error <= TARGET), None)
        if reached is None:
            return f"simulated, {100 * errors[-1]:.1f}% after epoch {len(errors)}"
        return f"simulated, reached in epoch {reached}"

    def _time(self, method: Method, machines: int) -> float | None:
        seconds: float | None = self.outcomes[make_training_cell(method, machines).name].rows[0]["seconds_to_target"]
        return seconds

    def _epochs(self, method: Method, machines: int) -> list[dict[str, float]]:
        return self.outcomes[make_training_cell(method, machines).name].epochs[str(machines)]


def _format_run_label(method: Method, machines: int) -> str:
    return f"{method.name}, {_format_machines(machines)}"


def _format_machines(machines: int) -> str:
    return "1 machine" if machines == 1 else f"{machines} machines"
