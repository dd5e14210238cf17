"""A complete comparison with synthetic outcomes: the runs that it requests, and the results that it reports."""

import dataclasses
import json
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest
from test_terms import make_settings

from anabranch.errors import AnabranchError
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.comparison.study import Study, run_study
from anabranch.experiments.comparison.tables import format_markdown, make_result_tables
from anabranch.experiments.comparison.terms import BASELINE_NAME, parse_candidates
from anabranch.experiments.comparison.verdict import format_verdict
from anabranch.experiments.comparison.writing import make_comparison_notes, study_to_json, write_comparison

BEST = {"one-process": 0.1, "allreduce": 0.3, "averaging-every-8": 0.03}
SECONDS = {"one-process": 8.0, "allreduce": 4.0, "averaging-every-8": 2.0}


class Landscape:
    """A fake runner. Each strategy has its lowest error at the learning rate in `BEST`, and diverges above 1."""

    diverging_prefix = ""

    def __init__(self) -> None:
        self.requested: list[list[Cell]] = []

    def __call__(self, cells: Sequence[Cell]) -> Mapping[str, Outcome]:
        self.requested.append(list(cells))
        return {cell.name: self._outcome(cell) for cell in cells}

    def _outcome(self, cell: Cell) -> Outcome:
        arguments = cell.arguments
        epochs, seed = (float(arguments[arguments.index(name) + 1]) for name in ("--epochs", "--seed"))
        rate = float(arguments[arguments.index("--learning-rate") + 1]) if "--learning-rate" in arguments else 0.1
        candidate = next(name for name in BEST if cell.name.startswith(name))
        if rate > 1:
            return Outcome(1.0, diverged=True)
        final = 0.05 * (1 + abs(math.log10(rate / BEST[candidate]))) + 0.001 * seed
        epoch_seconds = SECONDS[candidate] / 4 * (1 + 0.01 * seed)
        lines = [
            {
                "task": "training",
                "virtual_clock": epoch_seconds * (at + 1),
                "test_error": final + 0.1 * (epochs - 1 - at),
            }
            for at in range(int(epochs))
        ]
        row = {"virtual_seconds": epoch_seconds * epochs, "test_error": final, "bytes_per_worker": 2e6, "waiting": 0.1}
        return Outcome(1.0, rows=[row], epochs={"4": lines})


@pytest.fixture(scope="module")
def study() -> Study:
    return run_study(make_settings(epochs=4, seeds=3), None, Landscape())


def test_each_strategy_tries_the_allowed_number_of_learning_rates_and_keeps_the_best(study: Study) -> None:
    assert {name: len(trials.errors) for name, trials in study.trials.items()} == dict.fromkeys(study.results, 4)
    assert study.results[BASELINE_NAME].rate == 0.1
    assert study.results["allreduce"].rate == 0.316
    assert study.results["averaging --every 8"].rate == 0.0316


def test_learning_rates_are_tuned_on_the_validation_set() -> None:
    """Only the final runs use the test set."""
    landscape = Landscape()
    run_study(make_settings(seeds=2), 0.2, landscape)
    *tuning, last = landscape.requested
    assert all("--validation-fraction" in cell.arguments for cells in tuning for cell in cells)
    assert not any("--validation-fraction" in cell.arguments for cell in last)
    assert [cell.name for cell in last][:4] == [
        "one-process-seed-0",
        "allreduce-seed-0",
        "averaging-every-8-seed-0",
        "one-process-seed-1",  # Runs are ordered by seed.
    ]
    assert len(tuning[0]) == 9  # The first three rates of all candidates run together.


def test_comparison_ranks_strategies_by_time_to_reach_the_target_error(study: Study) -> None:
    assert [place.result.candidate.name for place in study.places] == [
        "averaging --every 8",
        "allreduce",
        BASELINE_NAME,
    ]
    assert [place.number for place in study.places] == [1, 2, 3]
    assert study.equal_seconds == 2 * 1.02  # the slowest of the winner's three seeds
    (first, *_) = study.places
    assert first.result.errors_at(study.equal_seconds) == first.result.errors
    assert (
        format_verdict(study.places, study.target)
        == "averaging --every 8 reached 5.72% test error first, with a 4x speed-up over one process."
    )


def test_equal_time_budget_gives_faster_strategies_more_epochs() -> None:
    study = run_study(make_settings(epochs=4, equal="time"), None, Landscape())
    assert {name: result.runs[0].epochs for name, result in study.results.items()} == {
        BASELINE_NAME: 4,
        "allreduce": 8,
        "averaging --every 8": 16,
    }
    assert "trains for as long as one process does" in make_comparison_notes(study)[0]


def test_equal_time_budget_gives_faster_strategies_more_fine_tuning_epochs() -> None:
    landscape = Landscape()
    run_study(make_settings(epochs=4, equal="time", finetuning=3), None, landscape)
    arguments = {cell.name: cell.arguments for cell in landscape.requested[-1]}
    assert "--finetune-epochs" not in arguments["one-process-seed-0"]  # The baseline uses the shared options.
    averaging = arguments["averaging-every-8-seed-0"]
    assert averaging[averaging.index("--finetune-epochs") + 1] == "12"


def test_comparison_raises_when_the_baseline_or_every_run_diverges() -> None:
    """A diverged baseline is accepted if the target error is given explicitly."""

    class Diverging(Landscape):
        def _outcome(self, cell: Cell) -> Outcome:
            return (
                Outcome(1.0, diverged=True) if cell.name.startswith(self.diverging_prefix) else super()._outcome(cell)
            )

    landscape = Diverging()
    landscape.diverging_prefix = "one-process-seed"
    with pytest.raises(AnabranchError, match="baseline diverged with 2 of 2 seeds at its best learning rate"):
        run_study(make_settings(), None, landscape)
    assert run_study(make_settings(), 0.06, landscape).places[0].result.candidate.name != BASELINE_NAME
    landscape.diverging_prefix = ""
    with pytest.raises(AnabranchError, match=r"Every run diverged.*lower --learning-rate"):
        run_study(make_settings(), 0.06, landscape)


def test_diverged_strategy_is_ignored_when_choosing_the_common_time_budget() -> None:
    """Averaging finishes first with one of its two seeds, but diverges with the other."""

    class OneSeedDiverges(Landscape):
        def _outcome(self, cell: Cell) -> Outcome:
            diverges = cell.name == "averaging-every-8-seed-1"
            return Outcome(1.0, diverged=True) if diverges else super()._outcome(cell)

    study = run_study(make_settings(epochs=4, seeds=2), 0.06, OneSeedDiverges())
    assert study.equal_seconds == SECONDS["allreduce"] * 1.01


def test_notes_warn_when_machine_was_busy_during_a_run() -> None:
    class Busy(Landscape):
        def _outcome(self, cell: Cell) -> Outcome:
            return dataclasses.replace(super()._outcome(cell), others=0.4 if cell.name == "allreduce-seed-1" else 0.0)

    warning = re.compile(r"The machine was busy: .*40%")
    assert any(warning.match(note) for note in make_comparison_notes(run_study(make_settings(), None, Busy())))
    assert not any("busy" in note for note in make_comparison_notes(run_study(make_settings(), None, Landscape())))


def test_strategy_with_line_search_tries_only_one_learning_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    landscape = Landscape()
    monkeypatch.setitem(BEST, "sampled-averaging", 0.1)
    monkeypatch.setitem(SECONDS, "sampled-averaging", 3.0)
    study = run_study(make_settings(candidates=parse_candidates("sampled-averaging", 4)), None, landscape)
    assert list(study.trials["sampled-averaging"].errors) == [0.1]
    assert "line search" in format_markdown(make_result_tables(study)[1])


def test_diverging_learning_rates_are_reported_but_not_selected() -> None:
    study = run_study(make_settings(rate=0.9), None, Landscape())
    assert any(math.isinf(error) for error in study.trials["allreduce"].errors.values())
    assert study.results["allreduce"].rate <= 0.9
    assert "diverged" in format_markdown(make_result_tables(study)[2])
    assert all(trial["error"] is None or trial["error"] < 1 for trial in study_to_json(study)["trials"]["allreduce"])


@pytest.mark.processes
def test_written_comparison_files_are_complete_and_reproducible(study: Study, tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        write_comparison(study, tmp_path / name)
    files = sorted(path.name for path in (tmp_path / "one").iterdir())
    assert files == ["comparison.json", "comparison.md", "curves.png", "curves.svg", "environment.json"]
    for name in set(files) - {"environment.json"}:  # This file contains a timestamp.
        assert (tmp_path / "one" / name).read_bytes() == (tmp_path / "two" / name).read_bytes()
    content = json.loads((tmp_path / "one/comparison.json").read_text())
    assert content["ranking"][0] == {"place": 1, "name": "averaging --every 8"}
    assert content["results"][BASELINE_NAME]["runs"][0]["final"] == pytest.approx(0.05)
    text = (tmp_path / "one/comparison.md").read_text()
    assert content["verdict"] in text
    assert "| averaging --every 8 | 1 | 2.02 ± 0.0497 |" in text  # 2.00, 2.02, 2.04: 4.3027 * 0.02 / sqrt(3)
