"""Export of a simulation's timeline in the Trace Event Format, for chrome://tracing and ui.perfetto.dev.

Sources: "Trace Event Format" (Google); the importers of Catapult's trace viewer and of Perfetto.
"""

import json
import math
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from anabranch.comm.costs import Span
from anabranch.utils.files import write_bytes

Event = dict[str, Any]


def make_trace(
    spans: Iterable[Span], size: int, node_of: Callable[[int], int], cluster: str, cut: float = math.inf
) -> dict[str, Any]:
    """Convert the ranks' activity intervals (`spans`) to a trace in Chrome's Trace Event Format.

    Nodes appear as processes and ranks as threads. Times are in microseconds.

    Args:
        spans: Activities of the ranks, with times in seconds. The events have the same order.
        size: Number of ranks.
        node_of: Function that maps a rank to its node.
        cluster: Name of the cluster.
        cut: Time in seconds at which recording stopped, as in `Ledger.cut`. Infinity if the timeline is complete.
    """
    nodes = [node_of(rank) for rank in range(size)]
    events = _make_metadata_events(nodes) + [_make_span_event(span, nodes[span.rank]) for span in spans]
    metadata: dict[str, Any] = {"what": f"virtual time of {size} simulated ranks", "cluster": cluster, "ranks": size}
    if cut < math.inf:
        metadata["cut"] = f"truncated: spans after {cut:.9g} s were not recorded"
        metadata["cut_seconds"] = cut
        events.append(_make_instant_event("later spans were not recorded", cut))
    return {"displayTimeUnit": "ms", "otherData": metadata, "traceEvents": events}


def write_trace(
    path: Path,
    spans: Iterable[Span],
    size: int,
    node_of: Callable[[int], int],
    cluster: str,
    cut: float = math.inf,
) -> None:
    """Write the ranks' activity intervals (`spans`) to `path` as a Chrome trace. The JSON is bitwise reproducible."""
    write_bytes(path, serialize_trace(make_trace(spans, size, node_of, cluster, cut)))


def serialize_trace(trace: dict[str, Any]) -> bytes:
    """Serialize a trace as JSON with sorted keys and one event per line."""
    encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, sort_keys=True, separators=(",", ":")).encode
    head = encode({key: value for key, value in trace.items() if key != "traceEvents"})
    events = ",\n".join(map(encode, trace["traceEvents"]))
    return f'{head[:-1]},"traceEvents":[\n{events}\n]}}\n'.encode()


def _make_metadata_events(nodes: Sequence[int]) -> list[Event]:
    # Older Perfetto versions assign a thread name to the newest thread with that ID, and create a thread for each new
    # process. All process events therefore come first and have no "tid".
    events = []
    for node in sorted(set(nodes)):
        events += [
            {"ph": "M", "name": "process_name", "pid": node, "args": {"name": f"node {node}"}},
            {"ph": "M", "name": "process_sort_index", "pid": node, "args": {"sort_index": node}},
        ]
    for rank, node in enumerate(nodes):
        thread = {"ph": "M", "pid": node, "tid": rank}
        events += [
            thread | {"name": "thread_name", "args": {"name": f"rank {rank}"}},
            thread | {"name": "thread_sort_index", "args": {"sort_index": rank}},
        ]
    return events


def _make_span_event(span: Span, node: int) -> Event:
    begin, end = _picoseconds(span.begin), _picoseconds(span.end)
    return {
        "ph": "X",
        "name": span.name,
        "cat": span.kind,
        "ts": _microseconds(begin),
        "dur": _microseconds(end - begin),
        "pid": node,
        "tid": span.rank,
        "args": {"times": span.times},
    }


def _make_instant_event(text: str, at: float) -> Event:
    return {"ph": "i", "s": "g", "name": text, "pid": 0, "tid": 0, "ts": _microseconds(_picoseconds(at))}


def _picoseconds(seconds: float) -> int:
    return round(seconds * 1e12)


def _microseconds(picoseconds: int) -> float:
    # Perfetto multiplies by 1000 and truncates. A nanosecond lost to rounding would make this span overlap the
    # previous one, and older Perfetto versions drop overlapping spans.
    result = picoseconds / 1e6
    while int(result * 1000) < picoseconds // 1000:
        result = math.nextafter(result, math.inf)
    return result
