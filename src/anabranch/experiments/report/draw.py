"""Writing a report: choose the page for a folder, and render it as one self-contained HTML file.

The file embeds plotly.js, the styles, the data and the images, so it fetches nothing.
"""

import base64
import gzip
import json
from collections.abc import Sequence
from functools import cache
from importlib import resources
from pathlib import Path
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from anabranch import __version__
from anabranch.errors import UsageError
from anabranch.experiments.report.charts import THEMES, apply_page_styles
from anabranch.experiments.report.comparison import comparison_page, is_comparison
from anabranch.experiments.report.page import Chart, Finding, Page, Picture, Table, Tags, meanings, paints
from anabranch.experiments.report.records import read_run
from anabranch.experiments.report.reproduction import is_reproduction, read_results, reproduction_page
from anabranch.experiments.report.run import run_page
from anabranch.experiments.report.several import read_runs, several_page
from anabranch.experiments.report.sharing import is_sharing, sharing_page
from anabranch.experiments.report.simulation import is_simulation, read_sweep, simulation_page
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import write_text
from anabranch.utils.formatting import visible

PAGE = "report.html"
KINDS: dict[type, str] = {Chart: "chart", Picture: "picture", Tags: "tags", Table: "table", Finding: "finding"}


def draw(folder: Path, out: Path | None = None) -> Path:
    """Write the report of `folder` to `out`, by default `report.html` in the folder, and return its path."""
    return write(page_of(folder), out or folder / PAGE)


def draw_several(folders: Sequence[Path], out: Path) -> Path:
    """Write one page that compares the runs in `folders`; return its path."""
    return write(several_page(read_runs(folders)), out)


def page_of(folder: Path) -> Page:
    """Build the page of the run, simulation, split, reproduction or comparison in `folder`."""
    if RunDirectory(folder).is_run():
        return run_page(read_run(folder))
    if is_simulation(folder):
        return simulation_page(read_sweep(folder))
    if is_sharing(folder):
        return sharing_page(folder)
    if is_reproduction(folder):
        return reproduction_page(read_results(folder))
    if is_comparison(folder):
        return comparison_page(folder)
    raise UsageError(
        f"there is no run, simulation, comparison or reproduction in {folder}: give a folder that one has made."
    )


def write(page: Page, path: Path) -> Path:
    """Write a page; return its path."""
    write_text(path, render_html(page))
    return path


def render_html(page: Page) -> str:
    """Render a page as HTML. Equal pages give equal text."""
    charts = [part for section in page.sections for part in section.parts if isinstance(part, Chart)]
    numbers = meanings(page)
    package = resources.files("anabranch.experiments.report")
    return (
        _environment()
        .get_template("page.html.j2")
        .render(
            page=page,
            data=script_json({"themes": THEMES, "charts": [_chart_data(chart, numbers) for chart in charts]}),
            library=packed_library() if charts else "",
            style=(package / "page.css").read_text(encoding="utf-8"),
            script=(package / "page.js").read_text(encoding="utf-8"),
            version=__version__,
        )
    )


@cache
def packed_library() -> str:
    """Return plotly.js as base64 of gzip, for the browser to unpack. It has no timestamp, so pages are reproducible."""
    return base64.b64encode(gzip.compress(plotly_js().encode(), compresslevel=6, mtime=0)).decode()


def plotly_js() -> str:
    """Read the JavaScript library that ships with plotly's Python package.

    `plotly.offline.get_plotlyjs` gives the same, but imports much that a page does not need.
    """
    return (resources.files("plotly") / "package_data" / "plotly.min.js").read_text(encoding="utf-8")


def script_json(content: Any) -> str:
    """Serialize `content` as JSON that cannot close the script element around it."""
    text = json.dumps(content, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    return text.replace("<", "\\u003c").replace("\u2028", "\\u2028").replace("\u2029", "\\u2029")


def data_uri(png: bytes) -> str:
    """Encode a PNG image as a data URI."""
    return f"data:image/png;base64,{base64.b64encode(png).decode()}"


def _chart_data(chart: Chart, numbers: dict[str, int]) -> dict[str, Any]:
    colours = {theme: [paints(trace, numbers, theme) for trace in chart.figure["data"]] for theme in THEMES}
    return {"id": chart.name, "figure": apply_page_styles(chart.figure, numbers), "colours": colours}


def _text(value: Any) -> Any:
    """Make control characters in plain strings visible, and leave markup unchanged."""
    return visible(value) if type(value) is str else value


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("anabranch.experiments.report", "."),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=_text,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["data_uri"] = data_uri
    environment.filters["kind"] = lambda part: KINDS[type(part)]
    return environment
