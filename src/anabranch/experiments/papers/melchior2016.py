"""Melchior, Fischer & Wiskott 2016, "How to center deep Boltzmann machines": plain and centred RBMs.

A centred machine learns MNIST and its inverse equally well, and a plain one does not. With 16 hidden units log Z is
summed, so the likelihoods are exact. The settings and the figures are those of an example of PyDeep, Melchior's
library.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.findings import Comparison, Entry, Findings, Picture, averages, whole
from anabranch.experiments.paper import Repeats, Scope
from anabranch.objectives import Precision
from anabranch.utils.charts import Axis, ChartSpec, Series

SEEDS = Repeats(5, "seeds")
PRESETS = {"centred": "melchior", "plain": "melchior-plain"}
BINARISED = {"MNIST": "threshold", "inverted": "inverted"}
PYDEEP = {
    ("centred", "MNIST"): -142.56,
    ("plain", "MNIST"): -149.05,
    ("centred", "inverted"): -142.09,
    ("plain", "inverted"): -183.36,
}
"""Test log-likelihoods after 50 epochs, nats."""

NOTES = (
    "The reference figures are those of PyDeep's example, with one seed. We did not open the paper's tables.",
    "Pixels are cut at 0.5: likelihoods of MNIST with sampled pixels cannot be compared with these.",
)


@dataclass(frozen=True)
class Melchior2016:
    """The experiment."""

    title: str = "Melchior, Fischer & Wiskott 2016, How to center deep Boltzmann machines"
    cuts: tuple[str, ...] = ("one seed instead of five",)
    repeats: Repeats | None = SEEDS
    fixed_dtype: Precision | None = "float32"

    def cells(self, scope: Scope) -> list[Cell]:
        """All runs: both machines on both kinds of images, seed after seed."""
        return [_cell(machine, images, seed) for seed in _seeds(scope) for machine, images in PYDEEP]

    def findings(self, outcomes: Mapping[str, Outcome], scope: Scope) -> Findings:
        """The likelihoods in the end, and on the way."""
        tables, pictures = whole(lambda: [_table(outcomes, scope)]), whole(lambda: [_curves(outcomes, scope)])
        return Findings(tuple(tables), tuple(pictures), NOTES)


def _seeds(scope: Scope) -> range:
    return range(scope.repeats or (1 if scope.quick else SEEDS.count))


def _cell(machine: str, images: str, seed: int) -> Cell:
    what = ("--preset", PRESETS[machine], "--binarise", BINARISED[images], "--seed", str(seed))
    return Cell(f"{machine}-{images.lower()}-{seed}", ("train", *what, "--dtype", "float32", "--threads", "1"))


def _runs(outcomes: Mapping[str, Outcome], machine: str, images: str, scope: Scope) -> list[Outcome]:
    return [outcomes[_cell(machine, images, seed).name] for seed in _seeds(scope)]


def _table(outcomes: Mapping[str, Outcome], scope: Scope) -> Comparison:
    entries = []
    for (machine, images), theirs in PYDEEP.items():
        ours = tuple(run.summary["likelihood"]["log_likelihood"] for run in _runs(outcomes, machine, images, scope))
        entries.append(Entry(machine, images, theirs, ours))
    title = "Exact test log-likelihood of 784-16 machines, beside PyDeep's example"
    return Comparison("Likelihood", title, "nats", tuple(entries), source="reference")


def _curves(outcomes: Mapping[str, Outcome], scope: Scope) -> Picture:
    panels = []
    for images in BINARISED:
        lines = tuple(_line(machine, _runs(outcomes, machine, images, scope)) for machine in PRESETS)
        panels.append(ChartSpec(lines, Axis(f"epochs ({images})"), Axis("test log-likelihood, nats")))
    return Picture("likelihood", "Test log-likelihood on MNIST and on its inverse", tuple(panels))


def _line(name: str, runs: list[Outcome]) -> Series:
    found: dict[float, list[float]] = {}
    for run in runs:
        for line in run.epochs["1"]:
            if "log_likelihood" in line:
                found.setdefault(line["epoch"] + 1, []).append(line["log_likelihood"])
    return Series(name, tuple(found), *averages(list(found.values())))
