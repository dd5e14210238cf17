"""The gain in throughput that a site's summary gives."""

import pytest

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
