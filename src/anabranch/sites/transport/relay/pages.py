"""The status of a job as a web page without scripts, and as Prometheus metrics."""

import math
import time
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from itertools import cycle, groupby
from typing import Any

from anabranch.sites.log.pace import describe_batches
from anabranch.sites.monitoring.monitor import (
    LOST,
    STALLED,
    WITHOUT_TOKEN,
    Status,
    format_drop,
    format_times,
    format_title,
    list_options,
    tabulate_sites,
)
from anabranch.utils.formatting import capitalize_first, escape_unprintable, format_bytes

METRICS = "text/plain; version=0.0.4; charset=utf-8"
"""The content type of `render_metrics`."""

_REFRESH_SECONDS = 3
_WIDTH = 720
_HEIGHT = 240
_LEFT = 56  # the margin for the labels of the loss
_BOTTOM = 28
_COLORS = ("#2f7ed8", "#e8590c", "#2f9e44", "#ae3ec9", "#0c8599", "#c99700")
_STYLE = """
:root { color-scheme: light dark; }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 52rem; margin: 2rem auto; padding: 0 1rem; }
h1 { font-size: 1.5rem; margin: 0; } h2 { font-size: 1.1rem; margin: 2rem 0 .5rem; }
.scroll { overflow-x: auto; } .note { opacity: .7; margin: 0; } .bad { color: #d9480f; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th, td { padding: .3rem .6rem; border-bottom: 1px solid #8884; text-align: right; white-space: nowrap; }
th:is(:first-child, :last-child), td:is(:first-child, :last-child) { text-align: left; }
code { display: inline-block; margin-right: .6rem; overflow-wrap: anywhere; }
.phases span { display: inline-block; margin-right: 1rem; overflow-wrap: anywhere; }
li { overflow-wrap: anywhere; } svg { width: 100%; } svg text { fill: currentColor; font-size: 12px; }
"""
_LEGEND = (
    '<p class="note">The speed is that of the last minute. The work counts all examples since the job began. '
    "The link shows the rate of the site's last exchange.</p>"
)
_SITE_METRICS = {
    "is_member": ("site_member", "Whether the site takes part in the rounds."),
    "step": ("site_step", "The site's optimizer step."),
    "loss": ("site_loss", "The site's mean training loss in its last steps."),
    "examples_per_second": ("site_examples_per_second", "The site's speed in the last minute."),
    "tokens_per_second": ("site_tokens_per_second", "The site's speed in the last minute."),
    "link_bytes_per_second": ("site_link_bytes_per_second", "The rate at which the site sent its last update."),
    "is_stalled": ("site_stalled", "Whether the site's training hangs."),
    "checkpoint_age": ("site_checkpoint_age_seconds", "The age of the site's last checkpoint."),
    "backup_age": ("site_backup_age_seconds", "The age of the state in the site's last backup."),
}
_JOB_METRICS = {
    "is_stalled": ("stalled", "Whether the training of any member hangs."),
    "seconds_left": ("time_left_seconds", "The time until the end, at the pace of the last rounds."),
    "round_age": ("round_age_seconds", "The time since the last round."),
}


def render_page(status: Status) -> str:
    """Return an HTML page that shows `status`, and reloads itself."""
    title = _to_html(capitalize_first(format_title(status)))
    relayed = format_bytes(status["relay"]["relayed_bytes"])
    drops = "".join(
        f"<li>{_format_time(drop['time'])} {_to_html(format_drop(drop))}</li>" for drop in reversed(status["drops"])
    )
    failures = "".join(f'<p class="bad">{_to_html(line)}</p>' for line in list_failures(status))
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><meta http-equiv="refresh" content="{_REFRESH_SECONDS}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title} · Anabranch</title><style>{_STYLE}</style></head><body>
<h1>{title}</h1>
<p class="note">{_format_time(status["time"])} · {relayed} relayed ·
<a href="status.json">JSON</a> · <a href="metrics">metrics</a></p>
<p>{_to_html(format_times(status))}</p>
<h2>Sites</h2>{_render_sites(status)}{failures}
<h2>Training loss by round</h2>{_render_chart(status["losses"])}
<h2>Options of the job</h2>{_render_options(status)}
<h2>When sites were dropped</h2>{f"<ul>{drops}</ul>" if drops else '<p class="note">No site has been dropped.</p>'}
</body></html>
"""


def list_failures(status: Status) -> list[str]:
    """Return a line for each site whose launcher has reported an error. It has untrusted text."""
    return [f"The site {name} has failed: {line}" for name, line in status.get("relay", {}).get("failures", {}).items()]


def _to_html(text: str) -> str:
    return escape(escape_unprintable(text))


def _format_time(seconds: float | None) -> str:
    return "" if seconds is None else time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seconds))


def _render_sites(status: Status) -> str:
    header, *rows = tabulate_sites(status)
    if not rows:
        return '<p class="note">No site takes part at the moment.</p>'
    lines = ["<tr>" + "".join(f"<th>{_to_html(cell)}</th>" for cell in header) + "</tr>"]
    for row in rows:
        start = '<tr class="bad">' if row[-1] in (LOST, WITHOUT_TOKEN, STALLED, "silent") else "<tr>"
        lines.append(start + "".join(f"<td>{_to_html(cell)}</td>" for cell in row) + "</tr>")
    advice = _to_html(describe_batches(status["balanced_batches"]))
    return f'<div class="scroll"><table>{"".join(lines)}</table></div>{_LEGEND}{advice and f"<p>{advice}</p>"}'


def _render_options(status: Status) -> str:
    options = " ".join(f"<code>{_to_html(option)}</code>" for option in list_options(status))
    return f"<p>{options}</p>" if options else '<p class="note">No site has defined the job.</p>'


def _choose_step(span: float) -> float:
    """Return a round distance between the ticks of an axis, of which at most six fit into `span`."""
    power = 10.0 ** math.floor(math.log10(span / 6))
    return next(factor * power for factor in (1, 2, 5, 10, 20) if span <= 6 * factor * power)


def _render_chart(points: Sequence[Mapping[str, Any]]) -> str:
    """Return a line chart of the mean loss of the sites, in SVG. Each phase has its own loss, and so its own line."""
    if not points:
        return '<p class="note">No site has reported the loss of a round.</p>'
    first: int = points[0]["round"]
    last: int = points[-1]["round"]
    lowest = min(point["loss"] for point in points)
    highest = max(point["loss"] for point in points)
    step = _choose_step(max(highest - lowest, abs(highest) / 100, 1e-30))
    levels = [step * number for number in range(math.floor(lowest / step), math.floor(highest / step) + 2)]
    stride = max(1, round(_choose_step(max(1, last - first))))

    def to_x(number: float) -> float:
        return _LEFT + (number - first) / max(1, last - first) * (_WIDTH - _LEFT - 40)

    def to_y(loss: float) -> float:
        return _HEIGHT - _BOTTOM - (loss - levels[0]) / (levels[-1] - levels[0]) * (_HEIGHT - _BOTTOM - 10)

    parts = []
    for loss in levels:
        y = to_y(loss)
        parts.append(f'<path d="M{_LEFT} {y:.1f}H{_WIDTH - 40}" stroke="#8884"/>')
        parts.append(f'<text x="{_LEFT - 8}" y="{y + 4:.1f}" text-anchor="end">{loss:.4g}</text>')
    for number in range(-(-first // stride) * stride, last + 1, stride):
        parts.append(f'<text x="{to_x(number):.1f}" y="{_HEIGHT - 8}" text-anchor="middle">{number:,}</text>')
    names = []
    for (phase, of_phase), color in zip(groupby(points, lambda point: point.get("phase")), cycle(_COLORS)):
        corners = [(to_x(point["round"]), to_y(point["loss"])) for point in of_phase]
        line = " ".join(f"{x:.1f},{y:.1f}" for x, y in corners)
        parts.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        parts.append(f'<circle cx="{corners[-1][0]:.1f}" cy="{corners[-1][1]:.1f}" r="3" fill="{color}"/>')
        if phase:
            names.append(f'<span><b style="color: {color}">●</b> {_to_html(phase)}</span>')
    legend = f'<p class="phases">{" ".join(names)}</p>' if names else ""
    label = f"The loss is {points[-1]['loss']:.4g} in round {last:,}."
    return f'<svg viewBox="0 0 {_WIDTH} {_HEIGHT}" role="img" aria-label="{label}">{"".join(parts)}</svg>{legend}'


def render_metrics(status: Status) -> str:
    """Return `status` in the text format of Prometheus."""
    relay = status["relay"]
    loss = status["losses"][-1]["loss"] if status["losses"] else None
    lines = [
        *_render_metric("round", "The number of completed rounds.", {"": status["round"]}),
        *_render_metric("members", "The number of sites that take part in the rounds.", {"": status["members"]}),
        *_render_metric("finished", "Whether the job has finished.", {"": status["state"] == "finished"}),
        *_render_metric("loss", "The mean training loss in the last round.", {"": loss}),
        *_render_metric("connections", "The number of open connections of sites.", {"": relay["connections"]}),
        *_render_metric("load", "The share of its one core that the relay uses.", {"": relay.get("load")}),
        *_render_metric("relayed_bytes_total", "The bytes that were passed on.", {"": relay["relayed_bytes"]}),
    ]
    for key, (name, description) in _JOB_METRICS.items():
        lines += _render_metric(name, description, {"": status.get(key)})
    gain = status.get("gain") or {}
    lines += _render_metric("speed_up", "The speed over that of the fastest site alone.", {"": gain.get("speed_up")})
    lines += _render_metric("saved_seconds", "The time that the sites have saved by that.", {"": gain.get("saved")})
    refusals = {_make_label("reason", reason): count for reason, count in relay["refusals"].items()}
    lines += _render_metric("refusals_total", "The connections that were refused or closed.", refusals)
    for key, (name, description) in _SITE_METRICS.items():
        # Two rows have the same name while a site replaces its predecessor. The member's comes first.
        values = {_make_label("site", site["name"]): site.get(key) for site in reversed(status["sites"])}
        lines += _render_metric(name, description, values)
    return "".join(f"{line}\n" for line in lines)


def _make_label(name: str, value: str) -> str:
    text = escape_unprintable(value).replace("\\", "\\\\").replace('"', '\\"')
    return f'{{{name}="{text}"}}'


def _render_metric(name: str, description: str, values: Mapping[str, float | None]) -> Iterator[str]:
    """Yield the lines of one metric, given its `values` by their labels."""
    yield f"# HELP anabranch_{name} {description}"
    yield f"# TYPE anabranch_{name} {'counter' if name.endswith('_total') else 'gauge'}"
    yield from (f"anabranch_{name}{label} {float(value)}" for label, value in values.items() if value is not None)
