"""Reproduced or not: from the figures alone."""

from pathlib import Path

import pytest

from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.cell import load_outcome
from anabranch.experiments.findings import Comparison, Entry, PartialResults
from anabranch.experiments.paper import Scope
from anabranch.experiments.report.reproduction import CLAIMS, evaluate_claims, format_headline


def heading(title: str, *tables: Comparison) -> str:
    return format_headline(
        evaluate_claims({"paper": title, "tables": [table.to_json() for table in tables]}), shorter=False
    )


def test_every_paper_has_its_claims() -> None:
    ours = [one for one in PAPERS.values() if one.__module__.startswith("anabranch.")]  # other tests add theirs
    assert {paper.title.rpartition(", ")[0] for paper in ours} == set(CLAIMS)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("ma2014", "1 finding reproduced, 2 not reproduced"),
        ("alowaisheq2015", "1 finding reproduced, 2 not reproduced"),
        ("degrazia2012", "3 findings reproduced, 1 not reproduced"),
    ],
)
def test_the_stored_experiments(name: str, expected: str) -> None:
    paper, scope = PAPERS[name], Scope(False, None, measured=False)
    folder = Path(__file__).parents[3] / "benchmarks" / "results" / name / "cells"
    known = PartialResults({cell.name: done for cell in paper.cells(scope) if (done := load_outcome(cell, folder))})
    assert heading(paper.title, *paper.findings(known, scope).tables) == expected


@pytest.mark.parametrize(
    ("ours", "said"), [((11.0,), "Reproduced"), ((8.9,), "Not reproduced"), ((), "Not reproduced")]
)
def test_a_figure_must_be_reached_and_near(ours: tuple[float, ...], said: str) -> None:
    assert heading("Any", Comparison("T", "", "s", (Entry("a", "", 10.0, ours),))) == f"{said}: the one finding"


@pytest.mark.parametrize(("ours", "said"), [((0.2, 0.3), "Reproduced"), ((0.39, 0.49), "Not reproduced")])
def test_an_order_must_exceed_the_noise(ours: tuple[float, ...], said: str) -> None:
    entries = Entry("asynchronous", "", 0.37, ours), Entry("in step", "", 0.61, (0.4, 0.5))
    assert heading(PAPERS["chilimbi2014"].title, Comparison("Errors", "", "%", entries)).startswith(said)


def test_what_is_missing_is_not_judged() -> None:
    assert heading(PAPERS["ma2014"].title) == "Not judged: 3 of 3 findings"
    assert heading(PAPERS["dziwulski2016"].title).startswith("Nothing to reproduce")
