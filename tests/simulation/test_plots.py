"""Sweep and timeline plots: valid, reproducible files that state any truncation."""

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image

from anabranch.comm.costs import KINDS, Span
from anabranch.simulation.plots import describe_truncation, draw_sweep, draw_timeline, merge_spans, truncate_spans
from anabranch.simulation.sweep import add_speed_ups


def make_rows(counts: Sequence[int], error: float | None = 0.02, failed: Sequence[int] = ()) -> list[dict[str, Any]]:
    rows = [
        {
            "workers": n,
            "seconds_per_epoch": None if n in failed else 8.0 / n,
            "computing": None if n in failed else 0.5,
            "waiting": None if n in failed else 0.2,
            "communicating": None if n in failed else 0.3,
            "test_error": error,
            "oversubscribed": n > 4,
            "outcome": "rank 3 was lost at 12.3 s" if n in failed else "finished",
        }
        for n in counts
    ]
    return add_speed_ups(rows)


SPANS = [
    Span(0, "computing", "step", 0.0, 0.2),
    Span(1, "computing", "step", 0.0, 0.1),
    Span(1, "waiting", "allreduce", 0.1, 0.2),
    Span(0, "communicating", "allreduce", 0.2, 0.25),
    Span(1, "communicating", "allreduce", 0.2, 0.25),
]


def size_of(path: Path) -> tuple[int, int]:
    with Image.open(path) as image:
        return image.size


@pytest.mark.slow
def test_sweep_plot_is_written_as_labeled_png_and_svg(tmp_path: Path) -> None:
    png, svg = draw_sweep(make_rows([1, 2, 4, 8]), "a $title$", tmp_path / "sweep.of.8")
    assert [png.name, svg.name] == ["sweep.of.8.png", "sweep.of.8.svg"]
    assert size_of(png) == (1650, 990)
    text = svg.read_text()
    labels = ("a $title$", "time per epoch", "speed-up", "efficiency", "test error", "workers", "ideal", *KINDS, "5 s")
    assert [label for label in labels if f">{label}</text>" not in text] == []
    assert "hollow markers: more workers than cores or GPUs on a node" in text


@pytest.mark.slow
@pytest.mark.parametrize("draw", ["sweep", "timeline"])
def test_plots_of_equal_input_are_byte_identical(tmp_path: Path, draw: str) -> None:
    files = []
    for name in ("a", "b"):
        if draw == "sweep":
            files.append(draw_sweep(make_rows([1, 2]), "title", tmp_path / name))
        else:
            files.append(draw_timeline(SPANS, 2, "title", tmp_path / name))
    for first, second in zip(*files, strict=True):
        assert first.read_bytes() == second.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "unknown"),
    [(make_rows([8]), 1), (make_rows([1, 2, 4], failed=[2]), 0), (make_rows([4, 8], failed=[4, 8], error=None), 3)],
)
def test_sweep_plot_handles_a_single_row_and_failed_runs(
    tmp_path: Path, rows: list[dict[str, Any]], unknown: int
) -> None:
    _, svg = draw_sweep(rows, "title", tmp_path / "sweep")
    text = svg.read_text()
    assert text.count(">No data<") == unknown
    assert text.count("rank 3 was lost at 12.3 s") == sum(row["outcome"] != "finished" for row in rows)
    assert (">test error<" in text) == (rows[0]["test_error"] is not None)


@pytest.mark.slow
def test_sweep_plot_lists_three_failed_runs_and_counts_the_rest(tmp_path: Path) -> None:
    counts = range(2, 12)
    _, svg = draw_sweep(make_rows([1, *counts], failed=counts), "title", tmp_path / "sweep")
    text = svg.read_text()
    assert text.count("rank 3 was lost") == 3  # two other captions come first
    assert "and 7 more that did not finish" in text


def test_short_timeline_is_drawn_without_truncation(tmp_path: Path) -> None:
    png, svg = draw_timeline(SPANS, 2, "two ranks", tmp_path / "timeline")
    width, height = size_of(png)
    assert (width, height > 200) == (1650, True)
    text = svg.read_text()
    assert all(f">{label}</text>" in text for label in ("two ranks", "virtual time (ms)", "rank", "250", *KINDS))
    assert "the first" not in text


@pytest.mark.slow
def test_long_timeline_states_the_ranks_and_time_range_shown(tmp_path: Path) -> None:
    spans = [
        Span(rank, kind, "", 2.0 * step + at, 2.0 * step + at + 1.0)
        for step in range(100)
        for rank in range(40)
        for at, kind in ((0.0, KINDS[0]), (1.0, KINDS[1]))
    ]
    _, svg = draw_timeline(spans, 40, "many", tmp_path / "timeline")
    text = svg.read_text()
    # 32 ranks start 32 bars per second, so bar 3000 starts in second 93.
    assert "ranks 0 to 31 of 40, the first 93.0 s of 200 s" in text
    assert ">31</text>" in text
    assert ">32</text>" not in text


def test_empty_timeline_can_be_drawn(tmp_path: Path) -> None:
    png, _ = draw_timeline([], 2, "nothing", tmp_path / "timeline")
    assert size_of(png)[0] == 1650


def test_adjacent_timeline_bars_of_the_same_rank_and_activity_are_merged() -> None:
    spans = [
        Span(0, "computing", "b", 1.0, 2.0),
        Span(0, "computing", "a", 0.0, 1.0),
        Span(1, "computing", "a", 2.0, 3.0),
        Span(0, "computing", "c", 2.5, 3.0),
    ]
    assert [(s.rank, s.begin, s.end) for s in merge_spans(spans)] == [(0, 0.0, 2.0), (1, 2.0, 3.0), (0, 2.5, 3.0)]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 3), st.sampled_from(KINDS), st.integers(1, 5)), max_size=30))
def test_merging_timeline_bars_preserves_the_total_time_of_each_activity(steps: list[tuple[int, Any, int]]) -> None:
    spans, clocks = [], [0.0] * 4
    for rank, kind, seconds in steps:
        spans.append(Span(rank, kind, "", clocks[rank], clocks[rank] + seconds))
        clocks[rank] += seconds
    for kind in KINDS:
        before, after = (sum(s.end - s.begin for s in part if s.kind == kind) for part in (spans, merge_spans(spans)))
        assert before == after


def test_timeline_with_too_many_bars_ends_at_the_first_omitted_bar() -> None:
    spans = merge_spans(SPANS)
    assert truncate_spans(spans, 5) == (spans, 0.25)
    shown, until = truncate_spans(spans, 2)
    assert until == 0.1
    assert [(s.rank, s.begin, s.end) for s in shown] == [(0, 0.0, 0.1), (1, 0.0, 0.1)]
    assert describe_truncation(SPANS, 2, until) == ["the first 100 ms of 250 ms"]
    assert describe_truncation(SPANS, 2, 0.25) == []


def test_timeline_ends_where_event_recording_stopped() -> None:
    shown, until = truncate_spans(merge_spans(SPANS), 5, cut=0.15)
    assert until == 0.15
    assert [(s.rank, s.kind, s.end) for s in shown] == [(0, KINDS[0], 0.15), (1, KINDS[0], 0.1), (1, KINDS[1], 0.15)]
    assert describe_truncation(SPANS, 33, until, 0.15) == ["ranks 0 to 31 of 33, the first 150 ms of more than 150 ms"]


@pytest.mark.processes
def test_importing_plots_does_not_import_matplotlib() -> None:
    code = "import sys, anabranch.simulation.plots; sys.exit('matplotlib' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.slow
def test_sweep_plot_shows_a_staleness_histogram(tmp_path: Path) -> None:
    rows = [row | {"staleness": {"0": 1, "30": 3}} for row in make_rows([2, 4])]
    _, svg = draw_sweep(rows, "title", tmp_path / "sweep")
    text = svg.read_text()
    assert [label for label in ("staleness (updates)", "17–32", "4 workers") if f">{label}</text>" not in text] == []
