"""Chilimbi et al. 2014, "Project Adam": asynchronous training against the same system in step, on equal terms.

The paper reports that on MNIST its system errs less when its machines do not wait for each other, from one pair of
runs. Here are several pairs, each with the same network, first weights, pictures and number of examples; and what more
workers and more parameter servers are good for. The paper names neither its filters nor its layers' widths, and says
nothing of what was done to the pictures: the network is ours, with as many weights.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from scipy.stats import ttest_1samp

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, Picture, averages, whole
from anabranch.experiments.paper import Repeats, Scope
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series
from anabranch.utils.formatting import counted

NETWORK = "cnn:conv32@5-max2-conv64@5-max2-2000-dropout0.5-200-10"
MACHINES, BATCH = 2, 50
EPOCHS, FEW = 13, 3
SEEDS = Repeats(5, "seeds")

ASYNCHRONOUS, IN_STEP = "asynchronous", "in step"
WAYS: dict[str, tuple[str, ...]] = {
    ASYNCHRONOUS: ("--strategy", "project-adam", "--learning-rate", "0.15"),
    IN_STEP: ("--strategy", "allreduce", "--learning-rate", "0.05", "--momentum", "0.9"),
}
"""Machines that do not wait for each other need no momentum: what comes late acts as one (Mitliagkas et al. 2016)."""
COURSE = ("--schedule", "cosine", "--warm-up", "2")
ERRORS = {ASYNCHRONOUS: 0.37, IN_STEP: 0.61}

WHERE = ("--cluster", "ethernet-25g", "--tasks-per-node", "1", "--trace", "0", "--threads", "1")
SERVERS = (1, 4, 16)
WORKERS = (1, 4, 16, 48)

NOTES = (
    "The paper's errors are remembered, not read: check them before you cite them. It gives one run of each kind.",
    "Its machines have several threads, and images come from data servers; here a machine is one simulated worker.",
    "Speed-ups are timed, not computed, on the simulated cluster ethernet-25g, one worker or server a node.",
)


@dataclass(frozen=True)
class Chilimbi2014:
    """The experiment."""

    title: str = "Chilimbi et al. 2014, Project Adam"
    cuts: tuple[str, ...] = (f"one seed instead of five, and {FEW} epochs instead of {EPOCHS}",)
    repeats: Repeats | None = SEEDS
    fixed_dtype: Precision | None = None

    def cells(self, scope: Scope) -> list[Cell]:
        """All runs: pairs that learn, and sweeps over workers with so many servers."""
        return [*(_trained(way, seed, scope) for seed in _seeds(scope) for way in WAYS), *map(_timed, SERVERS)]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Errors and their difference, speed-ups; errors epoch by epoch."""
        tables = whole(lambda: [_errors(outcomes, scope)], lambda: [_speed_ups(outcomes)])
        return Findings(tuple(tables), tuple(whole(lambda: [_curves(outcomes, scope)])), NOTES)


def _seeds(scope: Scope) -> range:
    return range(scope.repeats or (1 if scope.quick else SEEDS.count))


def _epochs(scope: Scope) -> int:
    return FEW if scope.quick else EPOCHS


def _trained(way: str, seed: int, scope: Scope) -> Cell:
    data = ("--data", "mnist", "--augment", "digits", "--model", NETWORK, "--test-each-epoch")
    size = ("--workers", str(MACHINES), "--batch-size", str(BATCH), "--epochs", str(_epochs(scope)))
    words = ("simulate", *WHERE, *data, *size, *COURSE, "--seed", str(seed), "--dtype", scope.dtype, *WAYS[way])
    return Cell(f"{way.replace(' ', '-')}-{_epochs(scope)}-{seed}", words, _epochs(scope))


def _timed(servers: int) -> Cell:
    """An epoch of so many servers with each number of workers."""
    size = ("--workers", ",".join(map(str, WORKERS)), "--server", f"ranks:{servers}", "--epochs", "1")
    words = ("--data", "mnist", "--model", NETWORK, "--batch-size", str(BATCH), "--strategy", "project-adam")
    return Cell(f"servers-{servers}", ("simulate", *WHERE, *words, *size, "--timing-only"), 0.5)


def _test_errors(outcomes: Mapping[str, Outcome], way: str, scope: Scope) -> list[tuple[float, ...]]:
    """Of each seed, epoch by epoch, %."""
    runs = [outcomes[_trained(way, seed, scope).name] for seed in _seeds(scope)]
    return [tuple(100 * line["test_error"] for line in next(iter(run.epochs.values()))) for run in runs]


def _errors(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    last = {way: tuple(run[-1] for run in _test_errors(outcomes, way, scope)) for way in WAYS}
    entries = [Entry(way, f"{_epochs(scope)} epochs", ERRORS[way], found) for way, found in last.items()]
    apart = tuple(round(one - other, 6) for one, other in zip(last[ASYNCHRONOUS], last[IN_STEP], strict=True))
    note = ""
    if len(set(apart)) > 1:
        low, high = ttest_1samp(apart, 0).confidence_interval(0.95)
        note = f"95 % interval: {low:+.2f} to {high:+.2f}"
    difference = Entry("difference", "seed by seed", ERRORS[ASYNCHRONOUS] - ERRORS[IN_STEP], apart, note)
    return Comparison("Errors", f"Test error on MNIST, {MACHINES} machines", "%", (*entries, difference))


def _speed_ups(outcomes: Mapping[str, Outcome]) -> Comparison:
    """Against one worker with one server."""
    alone = outcomes[_timed(SERVERS[0]).name].rows[0]["seconds_per_epoch"]
    entries = [
        Entry(
            counted(row["workers"], "worker"),
            counted(servers, "server"),
            None,
            (alone / row["seconds_per_epoch"],),
            "simulated",
        )
        for servers in SERVERS
        for row in outcomes[_timed(servers).name].rows
    ]
    return Comparison("Speed-up", "Examples a second, against one worker with one server", "times", tuple(entries), 1)


def _curves(outcomes: Mapping[str, Outcome], scope: Scope) -> Picture:
    epochs = tuple(float(number) for number in range(1, _epochs(scope) + 1))
    runs = {way: _test_errors(outcomes, way, scope) for way in WAYS}
    lines = tuple(Series(way, epochs, *averages(list(zip(*found, strict=True)))) for way, found in runs.items())
    panel = ChartSpec(lines, Axis("epochs"), Axis("test error, %", log=True))
    return Picture("errors", "Test error after each epoch", (panel,))
