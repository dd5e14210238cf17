"""Per-rank throughput display: a few lines of 80 columns that name the fastest and slowest rank."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from anabranch import Epoch, TaskInfo
from anabranch.strategies import Throughput
from anabranch.training.callbacks.progress import MAX_LISTED_RANKS, BarDisplay, PlainDisplay, format_rank_lines


def test_rank_display_shows_a_summary_with_throughput_bars_and_waiting_time() -> None:
    rates, waits = (1000, 500, 2000, 1500), (1.0, 0.0, 3.0, 0.25)
    throughputs = [
        Throughput(rank, rate, 1.0, wait) for rank, (rate, wait) in enumerate(zip(rates, waits, strict=True))
    ]
    assert [line.rstrip() for line in format_rank_lines(throughputs)] == [
        "  4 ranks: fastest 2 (2,000/s), median 1,250/s, slowest 1 (500/s)",
        "    rank    0  " + "━" * 15 + " " * 15 + "       1,000/s  waited  50%",
        "    rank    1  " + "━" * 8 + " " * 22 + "         500/s  waited   0%",
        "    rank    2  " + "━" * 30 + "       2,000/s  waited  75%",
        "    rank    3  " + "━" * 22 + " " * 8 + "       1,500/s  waited  20%",
    ]


def test_rank_display_lists_only_the_slowest_ranks_when_there_are_many() -> None:
    throughputs = [Throughput(rank, 1000 + 10 * (rank * 7 % 40), 1.0) for rank in range(40)]
    first, *lines = format_rank_lines(throughputs)
    slowest = sorted(sorted(range(40), key=lambda rank: throughputs[rank].rate)[:MAX_LISTED_RANKS])
    assert [int(re.findall(r"rank +(\d+)", line)[0]) for line in lines] == slowest
    assert first == "  40 ranks: fastest 17 (1,390/s), median 1,195/s, slowest 0 (1,000/s)"
    assert not any("waited" in line for line in lines)


def test_rank_display_is_empty_without_throughput_data() -> None:
    assert format_rank_lines([]) == format_rank_lines([Throughput(0, 0, 1.0)]) == []


NUMBERS = st.integers(0, 10**7)
SECONDS = st.floats(0, 1e5)


@pytest.mark.slow
@given(st.lists(st.tuples(NUMBERS, SECONDS, st.none() | SECONDS), max_size=200))
def test_rank_display_stays_within_width_and_line_limits(rows: list[tuple[int, float, float | None]]) -> None:
    lines = format_rank_lines([Throughput(rank, n, max(work, 0.1), wait) for rank, (n, work, wait) in enumerate(rows)])
    assert len(lines) <= 1 + MAX_LISTED_RANKS
    assert all(len(line) < 100 for line in lines)
    if all(n / max(work, 0.1) < 1e6 for n, work, _ in rows):
        assert all(len(line) < 80 for line in lines)


@pytest.mark.parametrize("kind", [PlainDisplay, BarDisplay])
def test_rank_display_is_printed_below_the_epoch_line(
    kind: type[PlainDisplay] | type[BarDisplay], capsys: pytest.CaptureFixture[str]
) -> None:
    display = kind(Console(force_terminal=kind is BarDisplay, width=80))
    display.verbose = True
    display.on_task_begin(TaskInfo("training", 1, 5))
    workers = tuple(Throughput(rank, 100 + rank, 1.0, 0.5) for rank in range(40))
    display.on_epoch(Epoch("training", 1, "loss", 0.5, 0.5, 100, 0.1, 0.0, steps=5, last=True, workers=workers))
    display.close()
    output = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", capsys.readouterr().out)
    lines = [line for part in output.splitlines() for line in part.split("\r")]
    at = max(n for n, line in enumerate(lines) if "epoch 1/1" in line)
    assert lines[at + 1].strip() == "40 ranks: fastest 39 (139/s), median 120/s, slowest 0 (100/s)"
    assert sum("waited  33%" in line for line in lines[at:]) == MAX_LISTED_RANKS
    assert max(map(len, lines)) <= 80
