"""The rule of auto, and its decision when to choose again."""

import itertools

import pytest

from anabranch.job.advice import explain_no_gain
from anabranch.job.review import Review, Sample, measure_round
from anabranch.optim import DEFAULT_RULE
from anabranch.sites import Arrival
from anabranch.strategies.registry.parser import parse_strategy
from anabranch.strategies.sync.choice import (
    Choice,
    Conditions,
    choose,
    choose_probe,
    count_round_bytes,
    predict_speed_up,
    predict_step_seconds,
)

HOME = Conditions(10**6, 2, 0.35, 0.1, 2.5e6, 1000, "muon")
USUAL = Sample(*HOME[2:5])
SLOW = USUAL._replace(bytes_per_second=2.5e5)


@pytest.mark.parametrize(
    "given", [{}, {"every": 7}, {"fragments": 9, "delay": 3}, {"delay": 0, "compress": "none"}, {"outer_momentum": 0.5}]
)
def test_every_choice_keeps_what_was_given_and_is_repeated_by_its_flags(given):
    for weights, sites, seconds, steps in itertools.product([10, 7 * 10**9], [1, 16], [0.001, 9], [0, 3, 500]):
        conditions = HOME._replace(weights=weights, sites=sites, step_seconds=seconds, steps=steps)
        for choice in (choose(conditions, given), choose_probe(weights, given)):
            assert given.items() <= choice._asdict().items()
            strategy = parse_strategy(choice.flags).make(DEFAULT_RULE)
            assert strategy.carry
            assert tuple(getattr(strategy, name) for name in choice._fields) == choice


@pytest.mark.parametrize("factor", [0.1, 1, 10])
@pytest.mark.parametrize("sites", [2, 8])
def test_rounds_are_hidden(factor, sites):
    conditions = HOME._replace(bytes_per_second=factor * HOME.bytes_per_second, sites=sites)
    assert predict_step_seconds(conditions, choose(conditions)) < 1.1 * HOME.step_seconds


def test_lone_site_trains_plainly_and_long_periods_in_long_runs_get_the_published_values():
    assert choose(HOME._replace(sites=1))[-2:] == (1, 0)
    assert choose(HOME._replace(steps=10**5), {"every": 100})[-2:] == (0.6, 0.9)


@pytest.mark.parametrize("optimizer", ["adam", "adamw", "muon", "sgd", ""])
def test_outer_step_never_shortens_a_steady_update(optimizer):
    """With a low inner rate, the sites would then fall behind a single one."""
    for sites, steps, every in itertools.product([2, 3, 16], [0, 200, 10**5], [1, 2, 4, 5, 30]):
        choice = choose(HOME._replace(sites=sites, steps=steps, optimizer=optimizer), {"every": every})
        assert choice.outer_learning_rate / (1 - choice.outer_momentum) >= 1


def test_adam_gets_an_outer_momentum_only_with_long_periods():
    def choose_outer(steps, **given):
        return choose(HOME._replace(steps=steps, optimizer="adamw"), given)[-2:]

    assert {choose_outer(4000, every=every) for every in (4, 8, 24, 48)} == {(1, 0)}
    assert choose_outer(10**5, every=30) == (0.6, 0.9)
    assert 0 < choose_outer(10**4, every=100)[1] < 0.9
    assert choose_outer(4000, every=8, outer_momentum=0.5)[1] == 0.5


@pytest.mark.parametrize(
    ("optimizer", "steps", "worse", "better"),
    [
        ("adamw", 240, (4, 1, 4, "fp4"), (4, 4, 1, "fp4")),
        ("adamw", 800, (8, 1, 8, "fp4"), (16, 1, 4, "fp4")),
        ("adamw", 800, (48, 1, 0, "1bit"), (48, 1, 0, "fp4")),
        ("muon", 240, (48, 1, 1, "1bit"), (48, 1, 1, "fp4")),
    ],
)
def test_rule_knows_settings_with_which_two_sites_have_lost_to_one(optimizer, steps, worse, better):
    """The transformers of `benchmarks/sites` ended with a `worse` or `better` loss than one site after equal steps."""
    free_link = Conditions(10**6, 2, 1e6, 0.0, 1e12, steps, optimizer)
    assert predict_speed_up(free_link, Choice(*worse)) < 1 < predict_speed_up(free_link, Choice(*better))


@pytest.mark.parametrize("optimizer", ["adamw", "sgd", ""])
def test_long_delay_leaves_time_before_the_fragment_is_sent_again(optimizer):
    for seconds, rate, steps in itertools.product([0.02, 0.03, 0.04], [2.5e6, 2.5e7], [0, 240, 1000]):
        choice = choose(Conditions(10**6, 2, seconds, 0.11, rate, steps, optimizer))
        assert choice.every >= 2 * choice.delay


def test_wait_for_a_slower_site_is_not_blamed_on_the_link():
    late = Arrival(1, 0, 1, step_seconds=2, round_seconds=1.1, vote_seconds=0.05, round_trip=0.05)
    early = late._replace(step_seconds=1, round_seconds=2.1)
    assert measure_round([early, late], 1e6, is_relayed=True) == pytest.approx((2, 0.1, 1e6), rel=0.06)
    assert measure_round([early, late._replace(round_seconds=0)], 1e6, is_relayed=True) is None


def test_slow_round_of_a_few_bytes_is_not_blamed_on_the_bandwidth():
    arrival = Arrival(1, 0, 1, step_seconds=0.12, round_seconds=0.3, vote_seconds=0.01, round_trip=0.01)
    sample = measure_round([arrival] * 2, 5, is_relayed=True)
    assert sample.latency == pytest.approx(0.3, rel=0.01)
    assert choose(Conditions(9, 2, *sample, steps=40)).compress == "fp4"


def list_changes(samples):
    review, choice, changes = Review(HOME, {}), choose_probe(HOME.weights, {}), {}
    for number, sample in enumerate(samples):
        if new := review.add(sample, choice):
            changes[number] = choice = new
    return changes


def test_choice_ignores_a_hiccup_and_follows_a_lasting_change_both_ways():
    assert list_changes([USUAL] * 30 + [SLOW] * 2 + [USUAL] * 50) == {2: choose(HOME)}
    changes = list_changes([USUAL] * 30 + [SLOW] * 40 + [USUAL] * 80)
    assert list(changes.values()) == [choose(HOME), choose(HOME._replace(**SLOW._asdict())), choose(HOME)]
    assert list(changes)[1] < 36


def test_sites_are_told_why_a_second_cannot_help():
    def explain(conditions, *seconds):
        arrivals = {
            f"{name}#1": Arrival(1, 0, 1, batch=8, step_seconds=x) for name, x in zip("ab", seconds, strict=True)
        }
        return explain_no_gain(conditions, choose(conditions), arrivals)

    assert not explain(HOME, 0.35, 0.35)
    assert "The steps of b take 3.5 times as long" in explain(HOME, 0.1, 0.35)
    assert "too short for a link" in explain(HOME._replace(step_seconds=0.001), 0.001, 0.001)


def test_jitter_does_not_lead_to_ever_smaller_messages():
    review, choice = Review(Conditions(66_000, 8, 0, 0, 0, 240, "muon"), {}), choose_probe(66_000, {})
    for _ in range(240):
        sent = count_round_bytes(66_000, 8, choice)
        choice = review.add(Sample(0.5, 0.3, sent / (sent / 117e3 + 0.8)), choice) or choice
        assert choice.every <= 8


def test_rounds_that_cost_more_processor_time_become_rarer():
    def count_rounds(work_seconds):
        conditions = Conditions(10**6, 2, 0.25, 0.01, 1e8, 1000, "muon", is_on_cpu=True, is_split=True)
        review, probe = Review(conditions, {}), choose_probe(conditions.weights, {})
        for _ in range(3):
            review.add_work(work_seconds, probe)
            choice = review.add(Sample(0.25, 0.01, 1e8), probe)
        return choice.fragments / choice.every

    assert count_rounds(0.1) < count_rounds(0.001) / 2


def test_more_sites_that_split_their_batches_get_a_shorter_period():
    conditions = Conditions(10**6, 2, 0.5, 0.01, 1e8, 300, "muon", is_split=True)
    two, eight = (choose(conditions._replace(sites=sites)) for sites in (2, 8))
    assert eight.every < two.every <= 4
    assert eight[-2:] == two[-2:] == (1, 0)
