"""The gain in throughput that a site's summary gives."""

from types import SimpleNamespace

import pytest

from anabranch.sites.log import step_clock
from anabranch.sites.log.pace import describe_balance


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
def test_steps_on_a_gpu_are_timed_with_their_queued_work(every, monkeypatch):
    host = SimpleNamespace(now=0.0, waited=0.0, monotonic=lambda: host.now)
    monkeypatch.setattr(step_clock, "time", host)
    clock = step_clock.StepClock(0, lambda: host.waited, is_queued=True)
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
