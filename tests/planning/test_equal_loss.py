"""The loss penalty, the time to equal loss and the search for the strategy that reaches it first."""

import importlib
import json
import math
import shutil
from pathlib import Path
from statistics import fmean, median

import pytest

import anabranch
from anabranch.errors import AnabranchError
from anabranch.planning.loss import LAW, compute_token_factor

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
JOB = {"sites": 2, "gpus": 16, "tokens": "20B", "bandwidth": "1Gbit/s", "latency": "50ms", "curves": False}
JOB |= {"coordinator": "hub:29400"}  # the direct path


def make_plan(strategies, model="1B", **options):
    return anabranch.plan(model, "h100", strategies=strategies, **JOB | options)


@pytest.fixture
def script(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "benchmarks" / "predictions")
    return importlib.import_module("published_plans")


@pytest.mark.full_only  # The fit is long, and changes only with the published losses.
def test_law_is_the_fit_to_the_published_losses_and_predicts_rows_that_were_left_out(script):
    rows = script.read_rows(script.FOLDER / "loss.csv")
    assert script.fit_law(rows) == pytest.approx(LAW, rel=0.005)
    errors = script.score_losses([row for row in rows if (row["source"], row["table"]) not in script.FITTED])
    errors = [error for each in errors.values() for error in each]
    assert median(abs(error.value) for error in errors) < 0.35
    assert len(errors) == 14
    assert fmean(error.is_inside for error in errors) >= 0.8


def test_warning_on_long_periods_quotes_the_published_losses(script):
    penalties = script.list_penalties(script.read_rows(script.FOLDER / "loss.csv"))
    periods, losses = zip(*[(int(row["every"]), x) for row, x in penalties if int(row["every"]) >= 500], strict=True)
    quote = f"periods of {min(periods):,} to {max(periods):,} lost up to {max(losses):.0%}"
    assert quote in " ".join(str(make_plan(["diloco --every 500"])).split())


def test_memory_and_steps_of_dense_models_match_published_runs(script):
    rows = [row for row in script.read_rows(script.FOLDER / "memory.csv") if row["model"]]
    limits = {"memory": 0.15, "step time": 0.3}
    for (quantity, kind), errors in script.score(rows, script.compare_worker).items():
        assert median(abs(each.value) for each in errors) <= (
            0.2 if (quantity, kind) == ("step time", "dense") else limits[quantity]
        )


@pytest.mark.full_only
def test_steps_between_sites_match_published_runs(script):
    scores = script.score(script.read_rows(script.FOLDER / "wide_area.csv"), script.compare_wide_area)
    for kind in ("internet", "simulated", "throttled"):
        assert median(abs(each.value) for each in scores["step time", kind]) <= 0.16


def test_extra_tokens_make_up_for_the_penalty_under_the_scaling_law():
    def loss(tokens):
        return 1.8172 + 482.01 / 1e9**0.3478 + 2085.43 / tokens**0.3658

    assert 1.01 * loss(20e9 * compute_token_factor(1e9, 20e9, 0.01)) == pytest.approx(loss(20e9))
    assert (compute_token_factor(1e9, 20e9, -0.01), compute_token_factor(1e9, 20e9, 0.5)) == (1, math.inf)


def test_longer_period_costs_loss_and_hours_follow_the_time_to_equal_loss():
    plain, short, long = make_plan("allreduce,diloco --every 30,diloco --every 100", price=2.5).rows
    assert plain.loss_penalty == 0 < short.loss_penalty < long.loss_penalty
    assert plain.equal_loss_seconds == plain.total_seconds
    low, high = long.equal_loss_range
    fastest, slowest = (seconds / long.step_seconds for seconds in long.step_range)
    assert fastest < 1 < slowest
    assert fastest * long.total_seconds <= low * (1 + 1e-9) < long.equal_loss_seconds < high / slowest
    assert long.cost == pytest.approx(2.5 * 16 * long.equal_loss_seconds / 3600)


@pytest.mark.parametrize(
    ("strategy", "options", "reason"),
    [
        ("diloco", {}, "periods of 30 to 100 steps (published runs with periods of 500 to 1,000 lost up to 17%)"),
        ("diloco --every 30", {"model": "20M"}, "35M to 10B"),
        ("diloco --every 30", {"sites": 16}, "up to 8 workers"),
        ("diloco --every 30", {"tokens": "1B"}, "tokens per parameter"),
        ("diloco --every 30", {"model": "transformer:layers=8,hidden=1024,experts=4"}, "dense language models"),
        ("diloco --every 30 --compress topk:0.01", {}, "no law covers"),
        ("averaging --every 30", {}, "no law covers"),
        ("diloco --every 100", {"model": "100M", "tokens": "520M"}, "50 or more rounds"),
        ("diloco --every 30 --outer-learning-rate 5", {}, "outer learning rates of 0.4 to 1"),
        ("diloco --every 30 --outer-learning-rate 0.4", {"sites": 8}, "outer learning rates of 0.8 to 1"),
        ("diloco --every 30 --outer-momentum 0.5", {}, "momentum of 0.9"),
        ("streaming-diloco --every 30 --mixing 0.9", {}, "mixing of 0.5"),
    ],
)
def test_outside_the_published_range_there_is_a_warning_and_no_number(strategy, options, reason):
    plan = make_plan(strategy, **options)
    assert (plan.rows[0].loss_penalty, plan.rows[0].equal_loss_seconds) == (None, None)
    assert reason in " ".join(plan.notes)


def test_only_a_batch_far_above_the_critical_size_gets_a_warning():
    usual, huge = (" ".join(make_plan("allreduce", global_batch=batch).notes) for batch in (512, 8192))
    assert "critical size" in huge
    assert "critical size" not in usual


@pytest.mark.parametrize(("bandwidth", "winner"), [("100Mbit/s", "streaming-diloco"), ("10000Gbit/s", "allreduce")])
def test_search_leads_with_the_strategy_that_reaches_equal_loss_first(bandwidth, winner):
    plan = make_plan(None, sites=4, gpus=32, bandwidth=bandwidth, latency="1ms")
    assert plan.rows[0].strategy.startswith(winner)
    assert plan.rows[0].equal_loss_seconds == min(row.equal_loss_seconds or math.inf for row in plan.rows)
    best = plan.rows[0]
    assert ("The choice of auto finishes" if best.is_auto else f"{best.strategy} reaches equal loss first") in " ".join(
        str(plan).split()
    )
    for name in ("allreduce", "allreduce --compress powersgd", "diloco", "streaming-diloco"):  # the rows of 0.2
        assert plan[name].strategy == name
        assert plan[name].total_seconds
    (searched,) = [row.strategy for row in plan.rows if row.strategy.startswith("streaming-diloco --every")]
    assert searched.endswith("--compress fp4")
    assert f" commands for {best.strategy} " in str(plan).replace("\n# ", " ")


def test_plan_states_the_uncertainty_of_the_loss_and_a_default_codec():
    text = " ".join(str(make_plan("streaming-diloco --every 30,diloco --every 30 --compress bf16")).split())
    assert "its loss is -0.9% to +1.1% against data parallelism" in text
    assert "streaming-diloco --every 30 compresses its messages with fp4" in text
    assert text.count("compresses its messages") == 1


@pytest.fixture(scope="module")
def compared(tmp_path_factory):
    strategies = ["allreduce", "averaging --every 8", "diloco", "bmuf --every 50"]
    options = {"max_steps": 40, "eval_every": 2, "batch_size": 8, "workers": 2, "budget": 1, "seeds": 2}
    folder = tmp_path_factory.mktemp("compared")
    return anabranch.compare("digits", strategies, model="mlp", out=folder, progress=False, **options)


def test_comparison_gives_the_strategies_their_periods_and_their_steps(compared):
    standings = {each.strategy.split()[0]: each for each in compared.ranking}
    plan = make_plan(None, comparison=compared.folder)
    assert {row.strategy.split()[0] for row in plan.rows} == standings.keys() - {"one"}
    for row in plan.rows:
        standing = standings[row.strategy.split()[0]]
        factor = standing.steps_to_target and standing.steps_to_target / standings["allreduce"].steps_to_target
        assert row.equal_loss_seconds == (factor and pytest.approx(factor * row.total_seconds))
    assert plan["averaging"].equal_loss_seconds
    own, other = (standings[name].test_error for name in ("averaging", "allreduce"))
    assert f"ended at a test error of {own:.2%} against {other:.2%}" in " ".join(plan.notes)
    named = make_plan("diloco", comparison=compared)
    assert named.rows[0].step_seconds == plan["diloco"].step_seconds
    assert f"--every {standings['diloco'].period} " in named.rows[0].commands[1]


def test_strategy_that_was_not_compared_falls_back_on_the_law(compared):
    plan = make_plan("diloco --every 31,averaging --every 9", comparison=compared)
    assert plan["diloco"].loss_penalty > 0
    assert plan["averaging"].equal_loss_seconds is None


@pytest.mark.parametrize("name", ["comparison", "later-comparison", "steps-comparison"])
def test_comparisons_of_earlier_releases_can_be_used(name):
    for path in (ROOT / "tests" / "migrations" / "stored" / name).rglob("comparison.json"):
        assert make_plan(None, comparison=path.parent).rows[0].total_seconds


def test_missing_or_damaged_comparison_is_explained(compared, tmp_path):
    with pytest.raises(AnabranchError, match="directory of a finished comparison"):
        make_plan(None, comparison=tmp_path)
    shutil.copy(compared.folder / "terms.json", tmp_path)
    with pytest.raises(AnabranchError, match=r"has not finished.*continues it"):
        make_plan(None, comparison=tmp_path)
    path = Path(shutil.copy(compared.folder / "comparison.json", tmp_path))
    path.write_text(json.dumps(json.loads(path.read_text()) | {"results": {}}))
    with pytest.raises(AnabranchError, match="Cannot read"):
        make_plan(None, comparison=tmp_path)
