"""The advice to stop some sites of a job that splits its batches."""

import pytest

from anabranch.job.advice import Surplus, SurplusWatch, find_surplus
from anabranch.sites.log.verdicts import Arrival
from anabranch.strategies.sync.choice import Conditions, choose

# On the paced benchmark's slow link, eight sites reach a loss as soon as four. With shorter steps, they do not.
PACED = Conditions(68_000, 8, 0.3, 0.3, 6e4, 240, "muon", is_on_cpu=True, all_processes=8, is_split=True)
SLOW = PACED._replace(step_seconds=0.15)
FAST = SLOW._replace(latency=0.01, bytes_per_second=1e8, may_be_exact=True)


def make_arrivals(batches=(6,) * 8, seconds=0.15, **fields):
    return {f"s{n}#1": Arrival(1, 0, 1, batch=x, step_seconds=seconds, **fields) for n, x in enumerate(batches)}


def find(conditions=SLOW, arrivals=None, least=1):
    return find_surplus(conditions, choose(conditions), arrivals or make_arrivals(), {}, least)


def test_eight_equal_sites_on_a_slow_link_keep_the_oldest_four():
    assert find() == (["s0", "s1", "s2", "s3"], ["s4", "s5", "s6", "s7"])


def test_four_sites_on_that_link_all_stay():
    assert find(SLOW._replace(sites=4, step_seconds=0.28, all_processes=4), make_arrivals([12] * 4, 0.28)) is None


def test_slow_sites_are_the_ones_to_stop_apart_from_the_first():
    surplus = find(arrivals=make_arrivals([4, 4, 6, 6, 7, 7, 7, 7]))
    assert (surplus.keep[0], surplus.stop[-1]) == ("s0", "s1")


def test_host_stays_even_if_it_has_returned_last_and_is_slow():
    *others, last = make_arrivals([7, 7, 7, 7, 6, 6, 4, 4]).items()
    assert "host" in find(arrivals=dict(others) | {"host#2": last[1]}).keep


def test_advice_for_many_sites_leaves_no_name_open():
    text = Surplus(["host", "east"], [f"s{n}" for n in range(30)]).describe(choose(SLOW))
    assert "Stop all but host, east. " in text


@pytest.mark.parametrize(
    "case",
    [
        {"conditions": FAST},
        {"conditions": PACED, "arrivals": make_arrivals(seconds=0.3)},
        {"conditions": SLOW._replace(has_different_data=True)},
        {"arrivals": make_arrivals(max_share=0.15)},
        {"arrivals": make_arrivals(seconds=0.0)},
        {"least": 7},
        {"conditions": SLOW._replace(step_seconds=0.001), "arrivals": make_arrivals(seconds=0.001)},
    ],
    ids=[
        "fast link",
        "long steps",
        "different data",
        "too little memory",
        "untimed steps",
        "min_sites",
        "one site is best",
    ],
)
def test_no_advice_if_fewer_sites_would_not_help_or_could_not_work(case):
    assert find(**case) is None


def watch(course):
    observer = SurplusWatch({}, 1)
    choices = {conditions: choose(conditions) for conditions in set(course)}
    said = [observer.advise(x, choices[x], make_arrivals(), now) for now, x in enumerate(course)]
    return {now: text for now, text in enumerate(said) if text}


def test_advice_comes_once_after_half_a_minute_and_names_the_sites():
    [(now, text)] = watch([SLOW] * 100).items()
    assert now == 30
    assert text.startswith("4 of these 8 sites would probably reach the same loss sooner.")
    assert "Stop s4, s5, s6, s7. " in text


def test_brief_disturbances_give_no_advice():
    assert not watch(([SLOW] * 20 + [FAST] * 40) * 3)
