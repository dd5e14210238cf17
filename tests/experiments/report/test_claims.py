"""Whether the claims of a paper count as reproduced, which depends only on the result tables."""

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


def test_every_built_in_paper_has_claims_to_check() -> None:
    ours = [one for one in PAPERS.values() if one.__module__.startswith("anabranch.")]  # Tests register other papers.
    assert {paper.title.rpartition(", ")[0] for paper in ours} == set(CLAIMS)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("ma2014", "1 finding reproduced, 2 not reproduced"),
        ("alowaisheq2015", "1 finding reproduced, 2 not reproduced"),
        ("degrazia2012", "3 findings reproduced, 1 not reproduced"),
    ],
)
def test_headline_states_how_many_findings_of_the_paper_were_reproduced(name: str, expected: str) -> None:
    paper, scope = PAPERS[name], Scope(False, None, measured=False)
    folder = Path(__file__).parents[3] / "benchmarks" / "results" / name / "cells"
    known = PartialResults({cell.name: done for cell in paper.cells(scope) if (done := load_outcome(cell, folder))})
    assert heading(paper.title, *paper.findings(known, scope).tables) == expected


@pytest.mark.parametrize(
    ("ours", "verdict"), [((11.0,), "Reproduced"), ((8.9,), "Not reproduced"), ((), "Not reproduced")]
)
def test_result_counts_as_reproduced_only_if_present_and_close_to_paper_value(
    ours: tuple[float, ...], verdict: str
) -> None:
    assert heading("Any", Comparison("T", "", "s", (Entry("a", "", 10.0, ours),))) == f"{verdict}: 1 of 1 finding"


@pytest.mark.parametrize("label", ["synchronous", "in step"], ids=["current-label", "earlier-label"])
@pytest.mark.parametrize(("ours", "verdict"), [((0.2, 0.3), "Reproduced"), ((0.39, 0.49), "Not reproduced")])
def test_paper_ranking_is_not_reproduced_if_differences_are_within_noise(
    ours: tuple[float, ...], verdict: str, label: str
) -> None:
    """It counts as reproduced if the differences exceed the noise between runs."""
    entries = Entry("asynchronous", "", 0.37, ours), Entry(label, "", 0.61, (0.4, 0.5))
    assert heading(PAPERS["chilimbi2014"].title, Comparison("Errors", "", "%", entries)).startswith(verdict)


def test_claims_without_results_are_reported_as_not_evaluated() -> None:
    assert heading(PAPERS["ma2014"].title) == "Not evaluated: 3 of 3 findings"
    assert heading(PAPERS["dziwulski2016"].title).startswith("Nothing to reproduce")
