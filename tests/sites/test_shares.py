"""The division of each batch among the sites, as a function of a committed round."""

import random

import pytest

from anabranch.sites import Arrival, Division, divide_batch, divide_equally, locate_share, plan_division
from anabranch.utils.shares import Parts


def arrive(counts, seconds):
    return {site: Arrival(0, 0, 1, batch=count, step_seconds=seconds[site]) for site, count in counts.items()}


def settle(batch, speeds, fixed, rounds=12, jitter=0.0):
    """Return the counts after each round, for steps that take `fixed` seconds besides their examples."""
    rng = random.Random(0)
    history = [divide_equally(batch, list(speeds))]
    for _ in range(rounds):
        counts = history[-1]
        seconds = {site: (fixed + counts[site] / speeds[site]) * rng.uniform(1, 1 + jitter) for site in speeds}
        history.append(divide_batch(batch, arrive(counts, seconds)))
    return history


@pytest.mark.parametrize("fixed", [0, 0.04, 0.5])
@pytest.mark.parametrize("speeds", [{"a": 32, "b": 16}, {"a": 32, "b": 8, "c": 20}])
def test_steps_become_nearly_as_short_as_they_can_be(speeds, fixed):
    counts = settle(64, speeds, fixed)[-1]
    longest = max(fixed + count / speeds[site] for site, count in counts.items())
    assert longest < 1.1 * (fixed + 64 / sum(speeds.values()))


def test_jitter_moves_no_share():
    history = settle(64, {"a": 32, "b": 32, "c": 16}, 0.04, rounds=200, jitter=0.04)
    assert len({tuple(counts.values()) for counts in history[2:]}) == 1


@pytest.mark.parametrize("seed", range(5))
def test_shares_tile_the_batch_in_few_shapes_whatever_the_sites_report(seed):
    rng = random.Random(seed)
    for _ in range(100):
        batch = rng.choice([1, 2, 7, 32, 100, 1000])
        least = rng.choice([1, 4])
        sites = "abcdefgh"[: rng.randint(1, 8)]
        reported = {site: rng.choice([0, 3, batch + 1]) for site in sites}
        counts = divide_batch(batch, arrive(reported, {site: rng.choice([0, 1e-9, 0.3, 1e9]) for site in sites}), least)
        assert [position for site in sites for position in locate_share(counts, site)] == list(range(batch))
        assert all(count >= min(least, batch) for count in counts.values() if count)
        assert len(list(filter(None, counts.values()))) == min(len(sites), max(1, batch // least))
    sizes = {divide_batch(1024, arrive({"a": 512, "b": 512}, {"a": 1, "b": x / 50}))["a"] for x in range(1, 500)}
    assert len(sizes) < 32


def test_survivors_and_a_newcomer_get_their_parts_at_once():
    assert divide_batch(32, arrive({"a": 10}, {"a": 0})) == {"a": 32}
    assert divide_batch(32, arrive({"a": 4, "c": 12}, {"a": 1, "c": 1})) == {"a": 8, "c": 24}
    assert divide_batch(32, arrive({"a": 32, "new": 0}, {"a": 1, "new": 0})) == {"a": 16, "new": 16}


def test_shares_stay_until_every_site_has_timed_its_own():
    assert divide_batch(32, arrive({"a": 20, "b": 12}, {"a": 9, "b": 0})) == {"a": 20, "b": 12}


def test_few_timed_steps_need_a_clearer_imbalance():
    def divide(timed_steps):
        arrivals = arrive({"a": 16, "b": 16}, {"a": 1.0, "b": 1.3})
        return divide_batch(32, {site: x._replace(timed_steps=timed_steps) for site, x in arrivals.items()})

    assert (divide(3), divide(31)) == ({"a": 16, "b": 16}, {"a": 18, "b": 14})


def test_short_steps_get_one_trial_and_stay_equal_if_they_are_mostly_fixed():
    def divide(counts, seconds, fixed):
        arrivals = arrive(counts, seconds)
        return divide_batch(32, arrivals | {"b": arrivals["b"]._replace(fixed_examples=fixed)})

    equal = {"a": 16, "b": 16}
    assert (trial := divide(equal, {"a": 0.002, "b": 0.002}, 0)) == {"a": 24, "b": 8}
    assert divide(trial, {"a": 0.002, "b": 0.002}, 480) == equal
    assert divide(equal, {"a": 0.002, "b": 0.0026}, 480) == equal
    assert divide(equal, {"a": 0.002, "b": 0.006}, 480)["b"] < 16


def plan(counts, seconds, parts=Parts.EVEN, microbatch=4):
    arrivals = {site: x._replace(parts=parts.value, timed_steps=31) for site, x in arrive(counts, seconds).items()}
    return plan_division(sum(counts.values()), arrivals, microbatch=microbatch)


def test_whole_microbatches_stay_unless_finer_shares_clearly_shorten_the_step():
    equal = {"a": 16, "b": 16}
    assert plan(equal, {"a": 1.0, "b": 1.2}) == Division(equal, Parts.EVEN, False)
    assert plan(equal, {"a": 1.0, "b": 3.0}) == Division({"a": 24, "b": 8}, Parts.EVEN, False)
    assert plan(equal, {"a": 1.0, "b": 3.0}, microbatch=16) == Division({"a": 24, "b": 8}, Parts.EVEN, True)
    assert plan({"a": 17, "b": 15}, {"a": 1.06, "b": 0.94}).counts == equal


@pytest.mark.parametrize("parts", [Parts.UNKNOWN, Parts.WEIGHTED, Parts.DIFFERENT])
def test_parts_that_are_not_known_to_add_up_apart_keep_whole_microbatches_at_any_cost(parts):
    division = plan({"a": 11, "b": 11, "c": 10}, {"a": 1.0, "b": 1.0, "c": 1.0}, parts, microbatch=16)
    assert division == Division({"a": 16, "b": 16, "c": 0}, parts, True)
