"""Chrome trace export: valid against the schema, free of overlaps, and consistent with the ledger."""

import itertools
import json
import math
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from hypothesis import given
from hypothesis import strategies as st
from traces import sum_seconds_by_rank

from anabranch.comm.costs import KINDS, Ledger, Span
from anabranch.simulation.trace import make_trace, serialize_trace, write_trace

SCHEMA = json.loads(Path(__file__).with_name("trace_schema.json").read_text())
SPANS = [
    Span(0, "computing", "step", 0.0, 0.5, times=3),
    Span(1, "waiting", "allreduce", 0.25, 0.5),
    Span(0, "communicating", "allreduce", 0.5, 0.5000015),
]


def example_trace(cut: float = math.inf) -> dict[str, Any]:
    return make_trace(SPANS, 4, lambda rank: rank // 2, "Zürich", cut)


def events(trace: dict[str, Any], ph: str) -> list[dict[str, Any]]:
    return [event for event in trace["traceEvents"] if event["ph"] == ph]


def test_recorded_time_interval_is_exported_as_a_chrome_trace_duration_event() -> None:
    first, _, last = events(example_trace(), "X")
    assert first == {
        "ph": "X",
        "name": "step",
        "cat": "computing",
        "ts": 0.0,
        "dur": 500000.0,
        "pid": 0,
        "tid": 0,
        "args": {"times": 3},
    }
    assert (last["ts"], last["dur"]) == (500000.0, 1.5)


def test_trace_lists_nodes_and_ranks_by_name_and_in_order() -> None:
    named = [(e["name"], e["pid"], e.get("tid"), *e["args"].values()) for e in events(example_trace(), "M")]
    assert named[:4] == [
        ("process_name", 0, None, "node 0"),
        ("process_sort_index", 0, None, 0),
        ("process_name", 1, None, "node 1"),
        ("process_sort_index", 1, None, 1),
    ]
    assert named[-2:] == [("thread_name", 1, 3, "rank 3"), ("thread_sort_index", 1, 3, 3)]
    assert len(named) == 2 * 2 + 2 * 4


def test_trace_is_valid_against_the_schema() -> None:
    jsonschema.Draft202012Validator.check_schema(SCHEMA)
    jsonschema.validate(example_trace(), SCHEMA)
    jsonschema.validate(example_trace(cut=0.25), SCHEMA)


@pytest.mark.parametrize(
    ("ph", "change"),
    [
        ("X", {"ts": None}),
        ("X", {"ts": "0.5"}),
        ("X", {"dur": -1.0}),
        ("X", {"tid": -1}),
        ("X", {"pid": 2**32}),
        ("X", {"ph": "Y"}),
        ("X", {"name": ""}),
        ("M", {"args": {}}),
        ("M", {"name": "rank_name"}),
    ],
)
def test_trace_schema_rejects_an_event_with_an_invalid_field(ph: str, change: dict[str, Any]) -> None:
    trace = example_trace()
    events(trace, ph)[0].update(change)
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(trace, SCHEMA)


@pytest.mark.parametrize("key", ["ts", "dur", "tid", "cat", "name", "pid", "ph"])
def test_trace_schema_rejects_an_event_with_a_missing_key(key: str) -> None:
    trace = example_trace()
    del events(trace, "X")[0][key]
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(trace, SCHEMA)


def test_truncated_trace_records_the_truncation_time() -> None:
    assert "cut" not in example_trace()["otherData"]
    assert not events(example_trace(), "i")
    cut = example_trace(cut=0.25)
    assert cut["otherData"]["cut"] == "truncated: spans after 0.25 s were not recorded"
    assert cut["otherData"]["cut_seconds"] == 0.25
    assert [event["ts"] for event in events(cut, "i")] == [250000.0]


def test_event_durations_are_summed_per_rank_and_activity() -> None:
    result = sum_seconds_by_rank(example_trace())
    assert result[0] == pytest.approx({"computing": 0.5, "waiting": 0.0, "communicating": 1.5e-6})
    assert result[1] == {"computing": 0.0, "waiting": 0.25, "communicating": 0.0}
    assert result[3] == dict.fromkeys(KINDS, 0.0)


durations = st.lists(st.tuples(st.sampled_from(KINDS), st.floats(1e-9, 10.0)), min_size=1, max_size=30)


@pytest.mark.slow
@given(durations)
def test_trace_durations_sum_to_the_times_recorded_by_the_simulator(row: list[tuple[Any, float]]) -> None:
    ledger, now = Ledger(1, spans=1000), 0.0
    for kind, seconds in row:
        ledger.span(0, kind, "work", now, now + seconds)
        now += seconds
    ledger.close()
    account = ledger.accounts()[0]
    expected = {kind: getattr(account, kind) for kind in KINDS}
    read = json.loads(serialize_trace(make_trace(ledger.spans, 1, lambda rank: 0, "c")))
    assert sum_seconds_by_rank(read)[0] == pytest.approx(expected, rel=1e-9, abs=1e-11)


@given(durations)
def test_events_do_not_overlap_after_perfetto_rounds_to_nanoseconds(row: list[tuple[Any, float]]) -> None:
    spans, now = [], 0.0
    for kind, seconds in row:
        spans.append(Span(0, kind, "work", now, now := round(now + seconds, 9)))
    span_events = events(make_trace(spans, 1, lambda rank: 0, "c"), "X")
    for this, following in itertools.pairwise(span_events):
        assert int(this["ts"] * 1000) + int(this["dur"] * 1000) <= int(following["ts"] * 1000)


def test_trace_file_is_reproducible_and_has_one_event_per_line(tmp_path: Path) -> None:
    for name in ("a", "b"):
        write_trace(tmp_path / name, SPANS, 4, lambda rank: rank // 2, "Zürich", 0.25)
    content = (tmp_path / "a").read_bytes()
    assert content == (tmp_path / "b").read_bytes()
    assert json.loads(content) == example_trace(cut=0.25)
    assert len(content.splitlines()) == 2 + len(example_trace(cut=0.25)["traceEvents"])
    assert content.index(b"displayTimeUnit") < content.index(b"otherData") < content.index(b"traceEvents")
