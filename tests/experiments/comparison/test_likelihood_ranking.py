"""Comparisons of unsupervised DBNs, which are ranked by log-likelihood."""

import json
import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
from test_terms import make_settings

import anabranch
from anabranch.cli.main import main
from anabranch.experiments.cell import Cell, Outcome
from anabranch.experiments.comparison.result import make_comparison
from anabranch.experiments.comparison.study import Study, run_study
from anabranch.experiments.comparison.terms import BASELINE_NAME, make_final_run
from anabranch.experiments.comparison.writing import write_comparison
from anabranch.experiments.report.comparison import build_comparison_page

SETTINGS = make_settings(seeds=3, finetuning=0)


def run_fake_study(level: float = -20.0, lost: Sequence[str] = ()) -> Study:
    """Return a study with synthetic outcomes, in which the runs named in `lost` diverge.

    The best learning rate is always 0.316. Allreduce ends highest, but is slowest and has unreliable estimates.
    Averaging ends lowest.
    """

    def outcome(cell: Cell) -> Outcome:
        rate, seed = (float(cell.arguments[cell.arguments.index(name) + 1]) for name in ("--learning-rate", "--seed"))
        lead = {"one": 0, "allreduce": 1, "averaging": -1}[cell.name.split("-")[0]]
        nats = level + lead - abs(rate - 0.316) + 0.01 * (seed - 1)
        end = {"log_likelihood": nats, "quotable": lead < 1, "bound": True, "says": "An explanation."}
        row = {"virtual_seconds": 9.0 + lead, "likelihood": end, "bytes_per_worker": 1.0, "waiting": 0.0}
        lines = [
            {"task": task, "epoch": epoch, "virtual_clock": 1.0 + epoch, "log_likelihood": nats - 4 + epoch}
            for task, epoch in (("lower", 4), ("top", 0), ("top", 4))
        ]
        return Outcome(1.0, diverged=True) if cell.name in lost else Outcome(1.0, rows=[row], epochs={"4": lines})

    return run_study(SETTINGS, None, lambda cells: {cell.name: outcome(cell) for cell in cells})


@pytest.mark.parametrize("level", [-20.0, 20.0])  # A density may exceed 1.
def test_strategy_with_highest_log_likelihood_ranks_first(level: float) -> None:
    """It does so even if its estimate is unreliable, which is flagged."""
    comparison = make_comparison(run_fake_study(level), Path())
    assert [entry.log_likelihood for entry in comparison.ranking] == pytest.approx([level + 1, level, level - 1])
    assert [(entry.place, entry.quotable) for entry in comparison.ranking] == [(1, False), (2, True), (3, True)]
    assert {(entry.learning_rate, entry.test_error) for entry in comparison.ranking} == {(0.316, None)}
    assert comparison.ranking[1].seconds_to_target == 9
    assert f"{level + 1:.2f} ± 0.02?" in comparison.table
    assert comparison.answer == (
        f"allreduce had the best final test log-likelihood: at least {level + 1:.2f} nats. "
        "Do not rely on this ranking: the estimates for allreduce are unreliable."
    )


@pytest.mark.processes
def test_diverged_strategies_rank_last_in_a_likelihood_comparison(tmp_path: Path) -> None:
    """The output files also flag unreliable estimates."""
    study = run_fake_study(lost=["allreduce-seed-1", "averaging-every-8-seed-0"])
    assert [(place.number, place.name == BASELINE_NAME) for place in study.places] == [
        (1, True),
        (2, False),
        (2, False),
    ]
    write_comparison(study, tmp_path)
    first, lost, _ = json.loads((tmp_path / "comparison.json").read_text())["results"]["allreduce"]["runs"]
    assert (first["after_epochs"], first["quotable"], lost["final"]) == ([1, 5], False, None)
    assert first["log_likelihoods"] == pytest.approx([-23.01, -19.01])
    for text in ((tmp_path / "comparison.md").read_text(), str(build_comparison_page(tmp_path))):
        assert "allreduce is unreliable (?) with 2 of 3 seeds" in text
        assert "-19.01?*" in text
        assert "test error" not in text.lower()


def test_comparing_unsupervised_models_does_not_pass_the_finetune_epochs_option() -> None:
    assert "--finetune-epochs" not in make_final_run(SETTINGS, SETTINGS.candidates[1], 0.1, 0, 2.0).arguments


@pytest.mark.processes
def test_models_trained_on_random_bits_reach_the_theoretical_log_likelihood(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    x = np.random.default_rng(0).integers(2, size=(300, 6))
    comparison = anabranch.compare(
        x, "allreduce", workers=2, out=tmp_path, model="dbn:6-3", epochs=2, seeds=1, budget=1, jobs=1
    )
    assert [entry.log_likelihood for entry in comparison.ranking] == pytest.approx([-6 * math.log(2)] * 2, abs=0.3)
    assert "validation log-likelihood -4." in capsys.readouterr().out
    assert main(["runs", str(tmp_path / "cells/allreduce-seed-0/run/workers-2")]) == 0
    assert " LL -4." in capsys.readouterr().out
