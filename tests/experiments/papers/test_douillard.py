import pytest

from anabranch.experiments.cell import finalize_cell, start_cell
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.douillard.experiment import Douillard2025
from anabranch.experiments.papers.douillard.trials import goodput


def test_simulated_diloco_hours_and_traffic_match_analytic_estimate(tmp_path):
    cell = Douillard2025().cells(Scope())[1]
    process = start_cell(cell, tmp_path)
    (row,) = finalize_cell(cell, tmp_path, process.wait(), process.read_stderr(), 0.0).rows
    assert row == pytest.approx({"hours": 0.67 + 240 * 16 / 3600, "terabits": 240 * 0.016}, rel=0.01)


@pytest.mark.parametrize(("learners", "percent"), [(1, 50), (4, 80)])
def test_goodput_under_failures_is_near_the_expected_value_for_each_learner_count(learners, percent):
    assert goodput(learners, [20.0], 20.0, 2000)[0]["goodput"] == pytest.approx(percent, abs=5)
