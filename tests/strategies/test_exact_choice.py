"""The rule by which `auto` chooses between exact and local steps."""

import random
from itertools import groupby

import pytest

from anabranch.job.review import Review, Sample, estimate_round_trip, measure_round
from anabranch.sites.log.verdicts import Arrival, weigh_updates
from anabranch.strategies.sync.choice import (
    Choice,
    Conditions,
    choose,
    choose_trial,
    guess_link,
    predict_step_seconds,
    predict_wait,
)

HOUSE = Conditions(150_000, 2, 1.5, 0.01, 1e8, 1000, "adamw", is_split=True, may_be_exact=True)
DISTANT = {"latency": 0.1, "bytes_per_second": 2.5e6}
TRAINER_ON_LOOPBACK = {"weights": 1_400_000, "step_seconds": 0.38, "bytes_per_second": 1e9, "is_on_cpu": True}


@pytest.mark.parametrize(
    ("changes", "given", "expected"),
    [
        ({}, {}, "allreduce --compress none"),
        ({}, {"compress": "int8"}, "allreduce --compress int8"),
        (DISTANT | {"sites": 8}, {}, "allreduce --compress int8"),
        (DISTANT | {"sites": 8, "weights": 1_500_000}, {}, "allreduce --compress fp4"),
        (DISTANT | {"step_seconds": 1.8}, {}, "allreduce --compress bf16"),
        (TRAINER_ON_LOOPBACK, {}, "allreduce --compress none"),
        (DISTANT | {"sites": 8, "optimizer": "muon"}, {}, "allreduce --compress int8"),
        (DISTANT | {"weights": 10**8}, {}, "streaming"),
        (DISTANT | {"weights": 10**8, "must_be_exact": True, "is_split": False}, {}, "allreduce --compress fp4"),
        ({"is_split": False}, {}, "streaming"),
        ({"may_be_exact": False}, {}, "streaming"),
        ({}, {"every": 4}, "streaming"),
        ({}, {"compress": "1bit"}, "streaming"),
    ],
)
def test_exact_steps_are_chosen_if_they_are_cheap_or_needed(changes, given, expected):
    assert choose(HOUSE._replace(**changes), given).flags.startswith(expected)


@pytest.mark.parametrize("sites", [2, 4])
@pytest.mark.parametrize("latency", [0.05, 0.1, 0.15, 0.2, 0.22])
def test_exact_steps_without_a_codec_are_kept_while_they_take_at_most_15_percent_longer(latency, sites):
    conditions = HOUSE._replace(latency=latency, sites=sites, bytes_per_second=2e7, step_seconds=1.8)
    local = predict_step_seconds(conditions, choose(conditions._replace(may_be_exact=False)))
    assert 1.02 * local < predict_step_seconds(conditions, Choice(0, 1, 0, "none")) < 1.15 * local
    assert choose(conditions).flags == "allreduce --compress none"


def test_two_sites_take_local_steps_if_exact_ones_are_a_fifth_longer():
    assert not choose(HOUSE._replace(latency=0.3)).is_exact


def test_codec_stays_although_its_small_messages_make_the_link_seem_faster():
    review, choice, codecs = Review(HOUSE, {}), Choice(0, 1, 0, "fp4"), []
    for _ in range(100):
        choice = review.add(Sample(2.0, 0.11, 2.5e6 if choice.compress == "none" else 4e6), choice) or choice
        codecs.append(choice.compress)
    assert set(codecs[3:]) == {"bf16"}


@pytest.mark.parametrize(("sites", "codec"), [(1, "none"), (2, "bf16")])
def test_lone_site_takes_no_codec_for_a_link_that_it_does_not_use(sites, codec):
    review, choice = Review(HOUSE._replace(sites=sites), {}), choose(HOUSE)
    for _ in range(30):
        choice = review.add(Sample(1.5, 0.01, 1e6), choice) or choice
    assert choice.compress == codec


def test_sites_drop_their_codec_when_the_link_has_recovered():
    review, choice, codecs = Review(HOUSE, {}), choose(HOUSE), []
    for rate in [1e6] * 30 + [1e8] * 60:
        choice = review.add(Sample(1.5, 0.01, rate), choice) or choice
        codecs.append(choice.compress)
        assert choice.is_exact
    assert (codecs[29], codecs[-1]) == ("bf16", "none")


@pytest.mark.parametrize(
    ("sample", "is_ended"),
    [(Sample(0.3, 0.3, 4e4), True), (Sample(3, 0.6, 1e8), False), (Sample(0.001, 0.05, 1e8), False)],
    ids=["slow link", "long steps", "short waits"],
)
def test_one_sample_ends_exact_steps_only_if_they_are_far_too_slow(sample, is_ended):
    choice = Review(HOUSE, {}).hurry(sample, Choice(0, 1, 0, "fp4"))
    assert (choice and not choice.is_exact) if is_ended else choice is None


def test_processor_time_of_an_exact_round_is_not_blamed_on_the_link():
    idle = Arrival(1, 0, 1, step_seconds=0.4, round_seconds=0.03, vote_seconds=0.002, round_trip=0.001, is_gradient=1)
    busy = idle._replace(round_seconds=0.13, work_seconds=0.1)
    samples = [measure_round([each] * 2, 5e6, is_relayed=True) for each in (idle, busy)]
    assert samples[1] == pytest.approx(samples[0])


def test_eight_sites_leave_a_slow_link_for_the_local_steps_that_they_then_keep():
    slow = Conditions(68_000, 8, 0.29, 0.3, 9e4, 240, "muon", is_split=True)
    assert choose(slow._replace(may_be_exact=True)) == choose(slow)


def test_large_model_does_not_measure_a_distant_link_with_exact_steps():
    assert choose_trial(HOUSE, {}).compress == "none"
    assert choose_trial(HOUSE._replace(**DISTANT), {}).compress == "fp4"
    assert choose_trial(HOUSE._replace(**DISTANT, weights=10**9), {}) is None


@pytest.mark.parametrize(("slow_rounds", "stays_exact"), [(8, True), (60, False)])
def test_only_a_lasting_disturbance_ends_exact_steps(slow_rounds, stays_exact):
    review, choice = Review(HOUSE, {}), choose(HOUSE)
    for latency in ([0.01] * 30 + [0.3] * slow_rounds) * 5:
        if choice.is_exact:
            choice = review.add(Sample(1.5, latency, 1e8), choice) or choice
    assert choice.is_exact == stays_exact


@pytest.mark.parametrize(("norm", "weight"), [(300, 7), (1e9, 0)])
def test_spike_counts_but_a_gradient_out_of_all_proportion_does_not(norm, weight):
    arrivals = [Arrival(5, 0, 1, size, items=items, is_gradient=1) for size, items in ((1, 20), (norm, 7))]
    assert weigh_updates(arrivals, 1.0) == [20, weight]


@pytest.mark.parametrize(
    ("weights", "round_trip", "compress"),
    [(1_400_000, 0.001, "none"), (8_000_000, 0.001, "int8"), (10**8, 0.001, "fp4"), (1_400_000, 0.1, "fp4")],
)
def test_near_link_is_measured_with_the_least_codec_that_is_cheap(weights, round_trip, compress):
    assert choose_trial(guess_link(HOUSE._replace(weights=weights), round_trip), {}).compress == compress


@pytest.mark.parametrize(
    ("answer_seconds", "compress"),
    [((0.0022, 0.0035), "none"), ((0.0047, 0.0074), "none"), ((0.002, 0.02), "fp4")],
    ids=["loopback", "busy loopback", "another home"],
)
def test_time_of_the_threads_does_not_make_a_near_link_seem_distant(answer_seconds, compress):
    guess = guess_link(HOUSE._replace(weights=1_400_000), estimate_round_trip(*answer_seconds))
    assert choose_trial(guess, {}).compress == compress


LORA = HOUSE._replace(weights=40_000_000, step_seconds=2.1, latency=0.005, overlap_seconds=0.6)


@pytest.mark.parametrize(
    ("mbit", "changes", "given", "expected"),
    [
        (10_000, {}, {}, "allreduce --compress none"),
        (1300, {}, {}, "allreduce --compress bf16"),
        (950, {}, {}, "allreduce --compress int8"),
        (950, {"overlap_seconds": 1.5}, {}, "allreduce --compress none"),
        (285, {}, {}, "allreduce --compress fp4"),
        (800, {"weights": 21_000_000, "step_seconds": 1.1, "overlap_seconds": 0.17}, {}, "allreduce --compress int8"),
        (900, {"weights": 33_000_000, "step_seconds": 0.85, "overlap_seconds": 0.25}, {}, "allreduce --compress fp4"),
        (400, {"optimizer": "muon"}, {}, "allreduce --compress int8"),
        (100, {"optimizer": "muon", "must_be_exact": True}, {}, "allreduce --compress int8"),
        (10_000, {}, {"compress": "fp4"}, "allreduce --compress fp4"),
        (20, {}, {}, "streaming"),
    ],
)
def test_finest_codec_that_the_backward_pass_nearly_hides_is_chosen(mbit, changes, given, expected):
    assert choose(LORA._replace(bytes_per_second=mbit * 1e6 / 8, **changes), given).flags.startswith(expected)


def follow_link(rates):
    """Return the codec of each round on a link with these `rates` in Mbit/s, and the rounds that were sent late."""
    review, choice, codecs, late = Review(LORA, {}), Choice(0, 1, 0, "fp4"), [], []
    for number, rate in enumerate(rates):
        link = LORA._replace(bytes_per_second=rate * 1e6 / 8)
        review.add_overlap(LORA.overlap_seconds)
        if review.is_measuring:
            late.append(number)
            choice = review.add(Sample(link.step_seconds, link.latency, link.bytes_per_second), choice) or choice
        else:
            review.add_wait(predict_wait(link, choice), choice)
        codecs.append(choice.compress)
    return codecs, late


@pytest.mark.parametrize(("mbit", "changes"), [(300, 0), (450, 1), (600, 0), (950, 0), (1100, 0), (2200, 0)])
def test_noise_of_the_link_changes_a_codec_only_on_the_border_and_never_back(mbit, changes):
    rng = random.Random(mbit)
    codecs, late = follow_link([mbit * rng.uniform(0.9, 1.1) for _ in range(600)])
    assert len(list(groupby(codecs[2:]))) == 1 + changes
    assert len(late) <= 6 + 4 * changes  # two at the start, and two after each 256


def test_hidden_rounds_follow_a_link_that_slows_down_and_recovers():
    codecs, _ = follow_link([950] * 40 + [300] * 40 + [950] * 300)
    assert [name for name, _ in groupby(codecs[2:])] == ["int8", "fp4", "int8"]
    assert codecs[60] == "fp4"
