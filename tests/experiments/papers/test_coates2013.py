"""The cells of Coates et al. 2013, and what is made of their outcomes."""

import pytest
import shared_networks

from anabranch.cli.simulate import extract_worker_counts
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.coates2013 import RANKS, TRAINED, Coates2013, make_training_cell
from anabranch.simulation.cluster import load_cluster
from anabranch.training.config.arguments import SimulateArguments, parse


def test_the_quick_form_is_part_of_the_full_one() -> None:
    assert set(Coates2013().cells(Scope(quick=True))) < set(Coates2013().cells(Scope()))


def test_what_is_trained_differs_in_its_ranks_alone() -> None:
    found = set()
    for kind in TRAINED:
        for ranks in RANKS:
            command, *words = make_training_cell(kind, ranks).arguments
            assert command == "simulate"
            counts, rest = extract_worker_counts(words)
            options = parse(rest, "anabranch", "", SimulateArguments)
            assert (counts, options.parallel.split) == ([1], ranks)
            assert load_cluster(options.cluster).nodes.cores >= ranks
            at = words.index("--split")
            found.add((*words[:at], *words[at + 2 :]))
    assert len(found) == len(TRAINED)


def outcome_of(cell: Cell) -> Outcome:
    """As of `shared_networks`; of what is trained an error of 10 %."""
    if cell.arguments[0] == "split":
        return shared_networks.outcome_of(cell)
    return Outcome(1.0, rows=[{"workers": 1, "test_error": 0.1}])


def test_tables_by_hand() -> None:
    paper = Coates2013()
    outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(Scope())}
    speed_ups, work, errors = paper.findings(outcomes, Scope()).tables
    (known,) = [entry for entry in speed_ups.entries if entry.paper is not None]
    assert (known.label, known.series, known.paper) == ("64 GPUs", "11 billion weights", 47)
    assert known.mean == pytest.approx(64 / 1.5)
    # 81 machines take 100 / 81 * 1.5 s for a step, 12 GPUs 100 / 12 * 1.5: the work of 12 machines.
    assert work.entries[0].mean == pytest.approx(12)
    assert [entry.ours for entry in errors.entries] == [(10.0,)] * 6
    assert [entry.label for entry in errors.entries] == ["unsplit", "2 ranks", "4 ranks"] * 2


def test_the_picture() -> None:
    paper = Coates2013()
    for quick, curves in ((True, 2), (False, 4)):  # with the paper's
        scope = Scope(quick=quick)
        outcomes = {cell.name: outcome_of(cell) for cell in paper.cells(scope)}
        (picture,) = paper.findings(outcomes, scope).figures
        assert len(picture.panels[0].series) == curves
