"""The strategy that a plan recommends, the reasons that it gives, and the prices of the relay and of the traffic."""

import os
import random
import shlex
from itertools import pairwise

import pytest

import anabranch
from anabranch.cli import train
from anabranch.planning.candidates import create_strategy, parse_strategies
from anabranch.planning.figures import rank_row
from anabranch.planning.search import list_searched
from anabranch.planning.summary import format_summary
from anabranch.planning.topology import RELAY_CAPACITY
from anabranch.planning.verdict import find_best, list_verdict

pytestmark = [pytest.mark.slow]

JOB = {"sites": 2, "gpus": 16, "tokens": "20B", "bandwidth": "1Gbit/s", "latency": "50ms", "curves": False}
JOB |= {"coordinator": "hub:29400"}  # the direct path
RELAY = "https://hub.example.org:29400"
SEEDS = int(os.environ.get("ANABRANCH_PLAN_SEEDS", "4"))


def make_plan(strategies=None, model="1B", **options):
    return anabranch.plan(model, "h100", strategies=strategies, **JOB | options)


def read_verdict(plan):
    return " ".join(list_verdict(plan))


def test_model_beyond_the_law_gets_diloco_with_its_break_even():
    plan = make_plan(model="70B", gpus=1024, tokens="1.4T", bandwidth="10Gbit/s")
    best, plain = plan.rows[0], plan["allreduce --compress bf16"]
    assert best.strategy == "streaming-diloco --every 30 --compress fp4"
    assert (best.loss_penalty, best.equal_loss_seconds) == (None, None)
    assert best.break_even == pytest.approx(plain.total_seconds / best.total_seconds)
    assert "is extrapolated, because the fitted law covers only 35M to 10B" in read_verdict(plan)
    assert f"could need {best.break_even:.1f} times the tokens" in read_verdict(plan)


def test_narrow_margin_keeps_allreduce_and_names_the_break_even():
    job = {"model": "20B", "gpus": 64, "tokens": "400B", "bandwidth": "40Gbit/s", "latency": "1ms"}
    plan = make_plan("streaming-diloco --every 30,allreduce --compress bf16", **job)
    assert 1.05 < plan.rows[0].break_even < 1.5
    assert find_best(plan) is plan.rows[1]
    assert f"It wins if it needs less than {plan.rows[0].break_even:.2f} times the tokens" in read_verdict(plan)


def test_strategy_without_evidence_needs_a_wide_margin_and_enough_rounds():
    assert find_best(make_plan("allreduce,averaging --every 30")).strategy == "averaging --every 30"
    assert find_best(make_plan("diloco --every 30,averaging --every 500")).strategy == "diloco --every 30"
    assert find_best(make_plan("allreduce,diloco --every 5000")).strategy == "allreduce"
    assert find_best(make_plan("allreduce,diloco --every 30 --outer-learning-rate 5")).strategy == "allreduce"


def test_verdict_says_when_the_range_includes_allreduce():
    strategies = "streaming-diloco --every 30,allreduce --compress bf16"
    near, far = (make_plan(strategies, bandwidth=rate, latency="1ms") for rate in ("100Gbit/s", "1Gbit/s"))
    assert "That range includes allreduce --compress bf16" in read_verdict(near)
    assert "allreduce" not in read_verdict(far)


@pytest.mark.parametrize(
    ("strategy", "sites", "rate"),
    [("diloco", 2, "0.6"), ("streaming-diloco", 2, "0.4"), ("streaming-diloco", 8, "0.8")],
)
def test_commands_carry_the_outer_settings_of_the_published_runs(strategy, sites, rate):
    (row,) = make_plan(f"{strategy} --every 30", sites=sites).rows
    assert row.loss_penalty is not None
    assert f" --outer-learning-rate {rate} --outer-momentum 0.9 " in row.commands[-1]


def test_run_with_few_rounds_leaves_the_outer_settings_to_train():
    assert "--outer" not in make_plan("diloco --every 1000").rows[0].commands[-1]


@pytest.mark.parametrize("bandwidth", ["30Mbit/s", "300Mbit/s"])
def test_search_finds_the_best_of_all_its_variants(bandwidth):
    searched = make_plan(bandwidth=bandwidth)
    variants = [each for group in list_searched(searched.steps) for each in group if "--every" in each]
    best = find_best(make_plan(variants, bandwidth=bandwidth))
    assert "--fragments" in best.strategy
    assert searched.rows[0].equal_loss_seconds <= 1.021 * best.equal_loss_seconds  # Two ties of 1% may add up.


@pytest.mark.parametrize("steps", [1, 99, 100, 499, 777, 1500, 2600, 10**6])
def test_search_tries_only_valid_runs_with_enough_rounds_and_keeps_the_default_rows(steps):
    variants = [each for group in list_searched(steps) for each in group]
    assert {"allreduce", "allreduce --compress powersgd", "diloco", "streaming-diloco"} <= set(variants)
    periods = [create_strategy(x).every for label, x in parse_strategies(variants).items() if "--every" in label]
    assert bool(periods) == (steps >= 100)
    assert all(steps // period >= 50 for period in periods)


def test_default_batch_suits_a_small_budget():
    plan = make_plan("diloco --every 30", model="8B", tokens="200M", sequence_length=4096)
    assert plan.global_batch == 32
    assert "critical" not in " ".join(plan.notes)


def test_relay_is_limited_by_its_link_and_by_its_capacity():
    def measure(sites, bandwidth, **options):
        job = {"sites": sites, "gpus": 8 * sites, "bandwidth": bandwidth, "latency": 0.0}
        return pytest.approx(make_plan("diloco --every 30", **job | options).rows[0].step_seconds, rel=1e-3)

    assert measure(2, 12e6, coordinator=RELAY).expected == measure(2, 12e6)
    assert measure(4, 12e6, coordinator=RELAY).expected == measure(4, 12e6 * 1.5 / 3)  # 3 updates for 1.5
    assert measure(4, 12e6, coordinator=RELAY, coordinator_bandwidth=24e6).expected == measure(4, 6e6)
    assert measure(2, 1e9, workers=4, gpus=32, coordinator=RELAY, coordinator_bandwidth=24e6).expected == measure(
        4, 6e6
    )
    assert measure(4, 1e9, coordinator=RELAY).expected == measure(4, RELAY_CAPACITY / 4)


def test_verdict_says_when_the_direct_path_is_needed():
    job = {"coordinator": RELAY, "bandwidth": "100Gbit/s", "latency": "5ms"}
    plan = make_plan("allreduce,diloco --every 30", **job)
    assert find_best(plan).commands
    assert "on the direct path" in read_verdict(plan)
    assert "direct path" not in read_verdict(make_plan("allreduce,diloco --every 30", coordinator=RELAY, bandwidth=1e7))


@pytest.mark.parametrize(
    ("options", "exits"),
    [({}, 1), ({"coordinator": RELAY}, 1), ({"coordinator": RELAY, "coordinator_bandwidth": 1e9}, 2)],
)
def test_cost_includes_the_traffic_that_leaves_the_sites(options, exits):
    plan = make_plan("diloco --every 100", sites=4, price=2, egress_price=0.1, **options)
    (row,) = plan.rows
    rounds = plan.steps / 100 * row.equal_loss_seconds / row.total_seconds
    gigabytes = rounds * 2 * (4 - 1) * 4 * plan.parameters / 1e9
    assert row.egress_cost == pytest.approx(0.1 * exits * gigabytes, rel=1e-3)
    assert row.cost == pytest.approx(2 * row.gpu_hours + row.egress_cost)


def draw_job(seed):
    """Return the parameters, the GPUs of each site, and the options of a job whose sites can hold the model."""
    draw = random.Random(seed)
    parameters, sites = round(1e8 * 4000 ** draw.random()), round(16 ** draw.random())
    least = 2 ** max(0, (parameters // 1_200_000_000).bit_length())

    def draw_site():
        return least * draw.choice([1, 2, 4, 8]), draw.choice(["h100", "a100", "h200", "b200"])

    listed = [draw_site()] * sites if draw.random() < 0.5 else [draw_site() for _ in range(sites)]
    options = {"sites": ",".join(f"{count}x{name}" for count, name in listed), "gpus": None}
    options |= {"tokens": draw.choice([2, 20, 100]) * parameters, "bandwidth": 50e6 / 8 * 2000 ** draw.random()}
    options |= {"latency": draw.choice(["1ms", "20ms", "100ms"]), "coordinator": draw.choice([None, None, RELAY])}
    return parameters, [count for count, _ in listed], options


def check_commands(row, sizes, plan):
    sizes, examples = ([sum(sizes)] if len(row.commands) == 1 else sizes), 0
    for command, size in zip(row.commands[-len(sizes) :], sizes, strict=True):
        words = shlex.split(command)
        values = dict(pairwise(words))
        assert int(values.get("--nnodes", 1)) * int(values.get("--nproc-per-node", 1)) == size
        workers = int(values.get("--workers", 1))
        assert workers * int(values.get("--model-parallel", 1)) == size
        if "--wait-for-job" not in words:  # Such a site takes a share of the first one's batch.
            examples += workers * int(values["--batch-size"]) * int(values["--accumulate"])
        train.as_config(train.parse(words[words.index("train") + 1 :], "train", "", train.TrainArguments))
    if examples != plan.global_batch:
        assert row.shares
        assert f"with a batch of {examples:,}, because" in " ".join(plan.notes)
    assert 0 <= examples * int(values["--max-steps"]) - plan.global_batch * plan.steps < examples


@pytest.mark.parametrize("seed", range(SEEDS))
def test_advice_for_a_random_job_is_sound(seed):
    parameters, sizes, options = draw_job(seed)
    faster = options | {"bandwidth": 3 * options["bandwidth"]}
    plans = [make_plan(model=parameters, **each) for each in (options, faster)]
    for plan in plans:
        best, verdict = find_best(plan), read_verdict(plan)
        dilocos = [row for row in plan.rows if "diloco" in row.strategy and row.fits]
        fastest = min(dilocos, key=lambda row: row.total_seconds)
        if best.total_seconds > 2 * fastest.total_seconds:
            assert f"{fastest.strategy} finishes the steps in" in verdict
        assert ("alone" in verdict) == (len(sizes) > 1)
        assert " ".join(format_summary(plan, 24)).startswith(verdict)
        assert best.commands or any("no commands" in warning for warning in plan.warnings)
        for row in plan.rows:
            if row.commands:
                check_commands(row, sizes, plan)
    slow, fast = (rank_row(find_best(plan)) for plan in plans)
    assert (*fast[:-1], fast[-1] / 1.021) <= slow  # Two ties of 1% may add up.
    for name in ("allreduce", "diloco", "streaming-diloco"):
        assert plans[1][name].step_seconds <= 1.001 * plans[0][name].step_seconds
