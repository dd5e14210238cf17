"""Dziwulski 2016, "Distributed neural network training": the experiment that its sections 5 and 6 call for.

The document proposes to cut a network of five layers between two machines, and to hold the halves together by ADMM
(`strategies/admm.py`), and tries nothing. So the figures are all ours, beside what such a method must be compared with:
back-propagation with as many passes over the data, the same network whose lower half stays as it was drawn, and
logistic regression, which papers of this field have left out.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from torch import nn

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, Picture, averages, whole
from anabranch.experiments.paper import Repeats, Scope
from anabranch.models import mlp
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

SIZES = (784, 300, 100, 100, 10)
NETWORK = f"mlp:{'-'.join(map(str, SIZES))}"
ROUNDS, MORE = 10, 20
SEEDS = Repeats(3, "seeds")

RULE = ("--optimizer", "adam", "--learning-rate", "0.001", "--schedule", "cosine")
WHERE = ("--workers", "1", "--tasks-per-node", "1", "--trace", "0", "--threads", "1")
COMMON = ("--data", "mnist", *RULE, *WHERE)
HALVES = "two halves, ADMM"
PLAIN = "back-propagation"
WAYS: dict[str, tuple[str, ...]] = {
    HALVES: ("--model", NETWORK, "--strategy", "admm"),
    PLAIN: ("--model", NETWORK, "--strategy", "allreduce"),
    "lower half left at random": ("--model", f"{__name__}:half_at_random", "--strategy", "allreduce"),
    "logistic regression": ("--model", "mlp:784-10", "--strategy", "allreduce"),
}
COURSES: dict[str, tuple[str, ...]] = {
    "0.01, x 10 a round, as in the document": ("--copy-growth", "10", "--copy-cap", "1e6"),
    "always 0.01": ("--copy-growth", "1"),
    "0.01, x 10, at most 0.5": ("--copy-growth", "10"),
    "always 0.5": ("--copy-penalty", "0.5"),
}
USUAL = "0.01, x 1.5, at most 0.5: as usual"

CLUSTERS = {"ethernet-1g": "1 Gbit/s", "distant-1g": "1 Gbit/s, 10 ms apart"}
TARGETS = {2: 2.0, 4: 5.0}
"""Test errors, %, to which so many machines are timed."""

NOTES = (
    "The document has no experiment: its columns are empty.",
    "A round of ADMM is a pass over the data, in which the upper half makes three updates with each minibatch, and the "
    "lower one makes one.",
    "Errors are those of the joined network. That of a pipeline, or of workers that share out each minibatch, is back-"
    "propagation's, within rounding.",
)


def half_at_random() -> nn.Module:
    """The network whose lower half is not trained."""
    network = mlp(SIZES)
    for layer in list(network)[: len(SIZES) - 1]:
        layer.requires_grad_(False)
    return network


@dataclass(frozen=True)
class Racer:
    """A way to employ some machines.

    Attributes:
        name: in the table.
        machines: how many.
        words: options of a pass that is timed without the mathematics.
        learns: the cell that has its errors: its own, or one that learns the same within rounding.
    """

    name: str
    machines: int
    words: tuple[str, ...]
    learns: Cell


@dataclass(frozen=True)
class Dziwulski2016:
    """The experiment."""

    title: str = "Dziwulski 2016, Distributed neural network training"
    cuts: tuple[str, ...] = (
        "one seed instead of three",
        "one other course of the penalty instead of four",
        "two machines, and not four",
    )
    repeats: Repeats | None = SEEDS
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """All runs: each way to train, other courses of the penalty, and what a pass takes machines."""
        found = [_trained(name, seed) for seed in _seeds(scope) for name in WAYS]
        found += [_course(name) for name in _courses(scope)]
        racers = [racer for machines in _machines(scope) for racer in _racers(machines)]
        found += [racer.learns for racer in racers if racer.learns not in found]
        return found + [_timed(racer, where) for racer in racers for where in CLUSTERS]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """Errors, courses of the penalty, and the time that some machines take; errors round by round."""
        tables = whole(
            lambda: [_errors(outcomes, scope)],
            lambda: [_penalties(outcomes, scope)],
            *(partial(_race, outcomes, machines) for machines in _machines(scope)),
        )
        return Findings(tuple(tables), tuple(whole(lambda: [_curves(outcomes, scope)])), NOTES)


def _seeds(scope: Scope) -> range:
    return range(scope.repeats or (1 if scope.quick else SEEDS.count))


def _name(*parts: str) -> str:
    return "-".join(re.findall(r"\w+", " ".join(parts)))


def _run(name: str, words: tuple[str, ...], rounds: int, seed: int, cost: float) -> Cell:
    where = ("--cluster", "ethernet-1g", "--epochs", str(rounds), "--seed", str(seed), "--test-each-epoch")
    return Cell(name, ("simulate", *COMMON, *where, *words), cost)


def _trained(way: str, seed: int) -> Cell:
    return _run(_name(way, str(seed)), WAYS[way], ROUNDS, seed, 4 if way == HALVES else 1)


def _course(name: str) -> Cell:
    return _run(_name("penalty", name), (*WAYS[HALVES], *COURSES[name]), ROUNDS, 0, 4)


def _courses(scope: Scope) -> tuple[str, ...]:
    return tuple(COURSES)[: 1 if scope.quick else None]


def _machines(scope: Scope) -> tuple[int, ...]:
    return (2,) if scope.quick else (2, 4)


def _racers(machines: int) -> tuple[Racer, ...]:
    """What so many machines could do, with as many examples in each update."""
    plain, halves = ("--model", NETWORK, "--strategy", "allreduce"), _trained(HALVES, 0)
    shared = ("--workers", str(machines), "--batch-size", str(100 // machines))
    rarely = ("--model", NETWORK, "--strategy", "averaging", "--every", "32", *shared)
    averaging = _run(f"averaging-{machines}", rarely, ROUNDS, 0, 1.5)
    pipeline = (*plain, "--split", str(machines), "--cut", "layers", "--microbatches", "4")
    same = (
        Racer("pipeline", machines, pipeline, _trained(PLAIN, 0)),
        Racer("allreduce", machines, (*plain, *shared), _trained(PLAIN, 0)),
        Racer("averaging every 32 steps", machines, rarely, averaging),
    )
    if machines == 2:
        in_turns = (*WAYS[HALVES], "--copy-groups", "1")
        return Racer("ADMM", machines, WAYS[HALVES], halves), Racer("ADMM, in turns", machines, in_turns, halves), *same
    parts = (*WAYS[HALVES], "--parts", str(machines), "--copy-stride", "0.5")
    return Racer("ADMM", machines, parts, _run("four-parts", parts, MORE, 0, 12)), *same


def _timed(racer: Racer, cluster: str) -> Cell:
    """One pass."""
    where = ("--cluster", cluster, "--epochs", "1", "--timing-only")
    return Cell(
        _name("time", racer.name, str(racer.machines), cluster), ("simulate", *COMMON, *where, *racer.words), 0.5
    )


def _test_errors(outcome: Outcome) -> tuple[float, ...]:
    return tuple(100 * line["test_error"] for line in next(iter(outcome.epochs.values())))


def _errors(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    runs = {way: [outcomes[_trained(way, seed).name] for seed in _seeds(scope)] for way in WAYS}
    entries = [
        Entry(way, f"{ROUNDS} passes", None, tuple(_test_errors(run)[-1] for run in found))
        for way, found in runs.items()
    ]
    return Comparison("Errors", f"Test error of {NETWORK} on MNIST", "%", tuple(entries))


def _penalties(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    entries = []
    for name, cell in ((USUAL, _trained(HALVES, 0)), *((name, _course(name)) for name in _courses(scope))):
        last = next(iter(outcomes[cell.name].epochs.values()))[-1]
        apart = f"copies {last['figures']['distance of copies']:.2f} apart"
        entries.append(Entry(name, f"{ROUNDS} passes", None, (100 * last["test_error"],), apart))
    return Comparison("Penalty", "Test error of both halves by the course of the penalty", "%", tuple(entries))


def _race(outcomes: Mapping[str, Outcome], machines: int) -> list[Comparison]:
    """Passes until the error is reached, times what one takes."""
    entries, target = [], TARGETS[machines]
    for where, told in CLUSTERS.items():
        for racer in _racers(machines):
            errors = _test_errors(outcomes[racer.learns.name])
            passes = next((n for n, error in enumerate(errors, 1) if error <= target), None)
            row = outcomes[_timed(racer, where).name].rows[0]
            sent = row["bytes_per_worker"] * row["workers"] / 1e6
            note = f"{passes or f'not in {len(errors)}'} x {row['virtual_seconds']:.1f} s, {sent:,.0f} MB a pass"
            entries.append(Entry(racer.name, told, None, (passes * row["virtual_seconds"],) if passes else (), note))
    title = f"Virtual time to a test error of {target:g} % on {machines} machines"
    return [Comparison(f"Time, {machines} machines", title, "s", tuple(entries), 1)]


def _curves(outcomes: Mapping[str, Outcome], scope: Scope) -> Picture:
    passes = tuple(float(number) for number in range(1, ROUNDS + 1))
    lines = []
    for way in WAYS:
        runs = [_test_errors(outcomes[_trained(way, seed).name]) for seed in _seeds(scope)]
        lines.append(Series(way, passes, *averages(list(zip(*runs, strict=True)))))
    panel = ChartSpec(tuple(lines), Axis("passes over the data"), Axis("test error, %", log=True))
    return Picture("errors", "Test error after each pass", (panel,))
