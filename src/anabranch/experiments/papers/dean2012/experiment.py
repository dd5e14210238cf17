"""Dean et al. 2012, "Large scale distributed deep networks": error against time, and time to an error against machines.

The paper trains a speech network with plain SGD, Downpour SGD, the same with Adagrad, and Sandblaster L-BFGS, all from
one warm start. Ours is a small network on simulated machines, so that what can be compared is the order of the methods.
What one replica gains from several machines is in `model_parallelism`.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, Picture, whole
from anabranch.experiments.paper import Repeats, Scope
from anabranch.experiments.papers.dean2012 import model_parallelism, warm_start
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

# The runs of Dean et al. 2012: methods with their options and rates, machines, and the command of each cell.


TARGET = 0.04
FEW, MANY, MOST = 4, 16, 64
"""Machines that stand for the paper's 20, 200 and 2000 replicas."""

WHERE = ("--cluster", "mixed-speeds", "--tasks-per-node", "1", "--trace", "0")
WHAT: tuple[str, ...] = ("--data", warm_start.DATA, "--model", f"{warm_start.__name__}:{warm_start.network.__name__}")
WHAT += ("--batch-size", "100", "--target-error", str(TARGET), "--threads", "1", "--checkpoint-seconds", "60")
ONE_SERVER = ("--server", "ranks:1")


@dataclass(frozen=True)
class Method:
    """A way of training with its options.

    Attributes:
        name: in tables and pictures.
        options: but for the rate.
        rates: learning rates, each up to so many machines; none where line searches find the step.
        epochs: after which a run ends, likewise: some more than the target took in trials.
        machines: that compute, in the full experiment.
        quick_machines: in the quick one.
    """

    name: str
    options: tuple[str, ...]
    rates: Mapping[int, float]
    epochs: Mapping[int, int]
    machines: tuple[int, ...]
    quick_machines: tuple[int, ...]

    def of(self, *, quick: bool) -> tuple[int, ...]:
        """The numbers of machines of that form."""
        return self.quick_machines if quick else self.machines


# Each method has the setting with the least error on 6000 held-out examples, of two to four on each number of machines:
# after four epochs from 1, 2, 4 for SGD; 0.3, 1 (4 machines) and 0.1, 0.3 (16, equal: the one that fell faster) for
# Downpour; 0.01, 0.02, 0.05, 0.1 (4) and 0.02, 0.05 (16) with Adagrad, which has one between them on 8. Sandblaster's
# samples were 0.05, 0.1, 0.2 and 1: on 16 machines the first two were equally fast, and the larger one has work for
# more machines.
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


def run(method: Method, machines: int) -> Cell:
    """From the warm start until some epochs after the target."""
    rate = next((rate for most, rate in method.rates.items() if machines <= most), None)
    how = (*method.options, *(() if rate is None else ("--learning-rate", str(rate))))
    epochs = next(epochs for most, epochs in method.epochs.items() if machines <= most)
    length = ("--workers", str(machines), "--epochs", str(epochs))
    name = f"{method.name.lower().replace(', ', '-').replace(' ', '-')}-{machines}"
    return Cell(name, ("simulate", *WHERE, *length, *WHAT, *how), epochs)


ORDER: tuple[tuple[str, Method, int], ...] = (
    ("Downpour with Adagrad, 200 replicas", ADAGRAD, MANY),
    ("Sandblaster L-BFGS, 2000 replicas", SANDBLASTER, MOST),
    ("Downpour with Adagrad, 20 replicas", ADAGRAD, FEW),
    ("Downpour, 20 replicas", DOWNPOUR, FEW),
    ("SGD", SGD, 1),
)
"""The paper's methods, the fastest first, and what stands for them here."""

GOAL = f"{100 * TARGET:g} %"
NOTES = (
    "The paper trains a speech network of 42 million parameters. Ours has two layers of 100 sigmoid units and learns "
    "MNIST, so that neither errors nor seconds can be compared: the order of the methods can.",
    f"{FEW}, {MANY} and {MOST} machines stand for the paper's 20, 200 and 2000 replicas. One or two more hold the "
    "parameters; the time of the warm start, the same for all, is not counted.",
    "All times are those of the simulated cluster mixed-speeds, where half of the machines are slower than the others; "
    "SGD is on one of the fast ones. Nothing is measured on MPI.",
    "Errors are measured after epochs, so that times come in steps of an epoch. Every run is one run with one seed.",
    "Model parallelism is timed, not computed, on the simulated cluster distbelief-2012. Its machines' speed is fitted "
    "to the paper's speech network on 8 machines; the networks for pictures are ours, one as large as the paper's.",
)


@dataclass(frozen=True)
class Dean2012:
    """The experiment."""

    title: str = "Dean et al. 2012, Large scale distributed deep networks"
    cuts: tuple[str, ...] = ("Downpour on 4 machines alone, and with Adagrad on 4 and 16 alone",)
    repeats: Repeats | None = None
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """All runs: each method on each number of machines; and the networks that machines share."""
        runs = [run(method, machines) for method in METHODS for machines in method.of(quick=scope.quick)]
        return [*runs, *(one.cell for one in model_parallelism.SHARED)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """The order of the methods, the time to the target on so many machines, what a replica gains; and pictures."""
        found = _Found(outcomes, scope.quick)
        shared = model_parallelism
        tables = whole(lambda: [found.order()], lambda: [found.times()], lambda: [shared.speed_ups(outcomes)])
        pictures = whole(lambda: [found.curves()], lambda: [found.machines()], lambda: [shared.picture(outcomes)])
        return Findings(tuple(tables), tuple(pictures), NOTES)


@dataclass(frozen=True)
class _Found:
    """What the runs come to."""

    outcomes: Mapping[str, Outcome]
    quick: bool

    def order(self) -> Comparison:
        """The places of the methods by their time to the target; none for what did not get there."""
        times = [self._time(method, machines) for _, method, machines in ORDER]
        reached = sorted(time for time in times if time is not None)
        entries = [
            Entry(
                name,
                _said(method, machines),
                place,
                () if time is None else (reached.index(time) + 1,),
                self._how(method, machines) if time is None else f"simulated, {time:.1f} s",
            )
            for place, ((name, method, machines), time) in enumerate(zip(ORDER, times, strict=True), 1)
        ]
        return Comparison("Order", f"The fastest first; ours by the time to {GOAL}", "place", tuple(entries), digits=0)

    def times(self) -> Comparison:
        """Seconds to the target of every method on all of its numbers of machines."""
        entries = []
        for method in METHODS:
            for machines in method.of(quick=self.quick):
                time = self._time(method, machines)
                ours = () if time is None else (time,)
                entries.append(Entry(_count(machines), method.name, None, ours, self._how(method, machines)))
        return Comparison("Time against machines", f"Seconds to a test error of {GOAL}", "s", tuple(entries))

    def curves(self) -> Picture:
        """Error against time."""
        lines = []
        for _, method, machines in reversed(ORDER):
            epochs = self._epochs(method, machines)
            seconds = tuple(float(epoch["virtual_clock"]) for epoch in epochs)
            errors = tuple(100 * float(epoch["test_error"]) for epoch in epochs)
            lines.append(Series(_said(method, machines), seconds, errors))
        panel = ChartSpec(
            tuple(lines),
            Axis("seconds since the warm start", log=True),
            Axis("test error, %", log=True, from_zero=True),
        )
        return Picture("error-against-time", "Error against time", (panel,))

    def machines(self) -> Picture:
        """Time to the target against machines."""
        lines = []
        for method in METHODS:
            times = {machines: self._time(method, machines) for machines in method.of(quick=self.quick)}
            reached = {machines: time for machines, time in times.items() if time is not None}
            lines.append(Series(method.name, tuple(reached), tuple(reached.values())))
        panel = ChartSpec(
            tuple(lines), Axis("machines that compute", log=True), Axis(f"seconds to {GOAL}", log=True, from_zero=True)
        )
        return Picture("time-against-machines", f"Time to a test error of {GOAL}", (panel,))

    def _how(self, method: Method, machines: int) -> str:
        """How long it took to the target, or how far it came without."""
        errors = [epoch["test_error"] for epoch in self._epochs(method, machines)]
        reached = next((number for number, error in enumerate(errors, 1) if error <= TARGET), None)
        if reached is None:
            return f"simulated, {100 * errors[-1]:.1f} % after epoch {len(errors)}"
        return f"simulated, in epoch {reached}"

    def _time(self, method: Method, machines: int) -> float | None:
        seconds: float | None = self.outcomes[run(method, machines).name].rows[0]["seconds_to_target"]
        return seconds

    def _epochs(self, method: Method, machines: int) -> list[dict[str, float]]:
        return self.outcomes[run(method, machines).name].epochs[str(machines)]


def _said(method: Method, machines: int) -> str:
    return f"{method.name}, {_count(machines)}"


def _count(machines: int) -> str:
    return "1 machine" if machines == 1 else f"{machines} machines"
