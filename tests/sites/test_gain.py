"""The gain in throughput that a site's summary gives."""

from types import SimpleNamespace

import pytest

from anabranch.sites.log import step_clock
from anabranch.sites.log.gain import Gain, describe_gain
from anabranch.sites.log.job import Commit
from anabranch.sites.log.pace import describe_balance
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.monitoring.gain_meter import GainMeter
from anabranch.sites.monitoring.monitor import format_times
from anabranch.utils import own_time


def make_log(round_seconds, rounds=30):
    """Return rounds of four steps, with an hour's stop among them. The faster site computes 100 examples per second."""
    work = {"a": [1, 10, 0.1], "b": [1, 5, 0.1]}
    times = [number * round_seconds + (3600 if number > 10 else 0) for number in range(rounds)]
    return [
        {"id": number + 1, "parent": number, "step": 4 * number, "time": time, "contributors": ["a", "b"], "work": work}
        for number, time in enumerate(times)
    ]


@pytest.mark.parametrize(("round_seconds", "gain"), [(0.4, 1.5), (0.5, 1.2), (1.0, 0.6)])
def test_gain_counts_the_waits_in_rounds_but_not_a_stop(round_seconds, gain):
    text = describe_balance(make_log(round_seconds), "tokens")
    assert f"{gain:.2f} times as many tokens" in text
    assert ("alone would probably finish sooner" in text) == (gain < 1)


def test_few_rounds_give_no_gain():
    assert describe_balance(make_log(0.4, rounds=4), "tokens") == "Shares of the tokens: 67% at a, 33% at b."


def test_batches_are_counted_if_one_size_is_unknown():
    log = [entry | {"work": {"a": [1, 10, 0.1], "b": [1, 0, 0.1]}} for entry in make_log(0.5)]
    text = describe_balance(log, "tokens")
    assert text.startswith("Shares of the batches: 50% at a, 50% at b.")
    assert "1.60 times as many batches" in text


@pytest.mark.parametrize("every", [1, 4, 50])
def test_steps_on_a_gpu_are_timed_with_their_queued_work(every):
    host = SimpleNamespace(now=0.0, waited=0.0)
    clock = step_clock.StepClock(0, lambda: host.now - host.waited, is_queued=True)
    host.now += 30  # The first step compiles.
    gpu_ends = 0.0
    for step in range(1, 4 * every + 1):
        host.now += 0.01
        gpu_ends = max(gpu_ends, host.now) + 0.8
        clock.count_step(is_skipped=False)
        if step % every == 0:
            host.now = gpu_ends
            _, seconds = clock.end_round(0, step)
            host.now += 5
            host.waited += 5
    assert seconds == pytest.approx(0.8, rel=0.02)


def test_clock_finds_the_fixed_part_from_two_sizes_and_follows_a_slowdown():
    host = SimpleNamespace(now=0.0)
    clock = step_clock.StepClock(0, lambda: host.now)

    def train(steps, examples, slowness=1):
        for _ in range(steps):
            host.now += slowness * 0.01 * (6 + examples)
            clock.count_step(is_skipped=False)
        return clock.time_size(examples)

    assert (train(2, 24), clock.fixed_examples) == ((0, 0), 0)
    assert train(3, 24) == pytest.approx((0.3, 5))
    clock.resize(24)
    assert (*train(40, 12), clock.fixed_examples) == pytest.approx((0.18, 31, 6))
    assert (*train(4, 12, slowness=2), clock.fixed_examples) == pytest.approx((0.36, 7, 6))


def measure(site, steps, waits, fixed=4.0):
    """Return the meter of `site` and its log, for rounds of one step. `steps` has each site's count and seconds."""
    meter, log, now, waited = GainMeter(site), [], 0.0, 0.0
    for step, wait in enumerate(waits):
        arrivals = {
            x: Arrival(step, 0, 1, batch=n, step_seconds=t, fixed_examples=fixed) for x, (n, t) in steps.items()
        }
        now, waited = now + steps[site][1] + wait, waited + wait
        gain = meter.add_round(Commit("", step, {}, {}, arrivals, splits=True), now, waited)
        entry = {
            "contributors": list(steps),
            "work": {x: [1, *work] for x, work in steps.items()},
            "split_batches": True,
        }
        log.append(entry | ({"gain": gain._asdict()} if gain else {}))
    return meter, log


def test_split_job_is_compared_with_its_fastest_site_on_the_whole_batch():
    meter, log = measure("b", {"a": (16, 1.0), "b": (8, 1.0)}, [0.0] * 101)
    assert describe_balance(log, "tokens") == (
        "Shares of the tokens: 67% at a, 33% at b. The sites were 1.40 times as fast as a alone, and saved 40 s. "
        "This estimate leaves out the start, and is too high if they share a machine's cores."
    )
    assert meter.take_warning() == ""
    rough = describe_balance(measure("b", {"a": (16, 1), "b": (8, 1)}, [0] * 9, 0)[1], "tokens")
    assert "roughly 1.50 times" in rough
    assert rough.endswith("takes half the time.")


@pytest.mark.parametrize(("update_seconds", "speed_up"), [(0.0, 1.2), (0.2, 1.0)])
def test_site_alone_would_load_its_data_and_update_once_but_not_run_our_code(update_seconds, speed_up, monkeypatch):
    clock, meter = SimpleNamespace(now=0.0), GainMeter("a")
    monkeypatch.setattr(own_time, "time", SimpleNamespace(perf_counter=lambda: clock.now))
    for step in range(9):
        clock.now += 0.5 - update_seconds
        with own_time.own_work:
            clock.now += 0.4
            with own_time.script_work:
                clock.now += 0.1
        meter.script.end_pass()
        clock.now += update_seconds
        meter.script.count_step(8)
        arrivals = dict.fromkeys("ab", Arrival(step, 0, 1, batch=8, step_seconds=1.0))
        meter.add_round(Commit("", step, {}, {}, arrivals, splits=True), clock.now, 0.0)
    assert meter.total.speed_up == pytest.approx(speed_up)


@pytest.mark.parametrize(
    ("saved", "words"),
    [(-0.3, "and lost less than a second."), (0.3, "and saved less than a second."), (-4, "lost 4 s.")],
)
def test_gain_of_a_short_job_is_not_rounded_to_nothing(saved, words):
    assert words in describe_gain(Gain(10, saved, "a", is_bound=True))


@pytest.mark.parametrize(
    ("site", "steps", "waits", "warning"),
    [
        ("b", {"a": (16, 1.0), "b": (8, 1.0)}, [1.0] * 17, "This site makes the job slower: it runs at 70%"),
        ("a", {"a": (16, 1.0), "b": (8, 1.0)}, [1.0] * 17, "The other sites make the job slower"),
        ("c", {"a": (12, 0.8), "b": (11, 0.8), "c": (1, 1.1)}, [0.0] * 30, "its step takes longer than the others"),
        ("b", {"a": (16, 1.0), "b": (8, 1.0)}, [0.0] * 20 + [25.0], ""),
        ("b", {"a": (16, 1.0), "b": (8, 1.0)}, [6.0] * 9, ""),
    ],
    ids=["slow link", "slow link at the fastest", "slow third site", "one stall", "still choosing"],
)
def test_site_that_makes_the_job_slower_is_warned_once_within_a_minute(site, steps, waits, warning):
    meter, _ = measure(site, steps, waits)
    text = meter.take_warning()
    assert (warning in text, bool(text), meter.take_warning()) == (True, bool(warning), "")


def test_wait_for_a_newcomer_counts_against_the_gain_once():
    meter = GainMeter("a")
    for step, (sites, waited) in enumerate([("a", 0), ("a", 20), ("ab", 30), ("ab", 30), ("ab", 30)]):
        arrivals = dict.fromkeys(sites, Arrival(step, 0, 1, batch=8, step_seconds=1.0))
        meter.add_round(Commit("", step, {}, {}, arrivals, splits=True), step + waited, waited, has_newcomer=step < 3)
    assert meter.total[:2] == pytest.approx((32, 2 - 30))


def test_late_site_says_since_when_it_counts_the_shares():
    _, log = measure("b", {"a": (16, 1.0), "b": (8, 1.0)}, [0.0] * 5)
    assert describe_balance([{"kind": "join", "step": 9}, *log], "tokens").startswith(
        "Shares of the tokens since step 9:"
    )


@pytest.mark.parametrize(("saved", "strategy"), [(-4, "allreduce"), (4, "allreduce"), (-4, "auto")])
def test_status_names_auto_only_if_exact_steps_lose_time(saved, strategy):
    status = {"state": "running", "gain": Gain(10, saved, "a")._asdict(), "options": {"strategy": strategy}}
    assert ("--strategy auto" in format_times(status)) == (saved < 0 and strategy != "auto")


def test_two_sites_are_never_said_to_be_more_than_twice_as_fast():
    meter, _ = measure("a", {"a": (12, 1.0), "b": (12, 1.0)}, [-0.2] * 9, fixed=0)
    assert meter.total.speed_up == pytest.approx(2)
