"""A page as one file of HTML: plotly.js, styles, data and images are in it; nothing is fetched from anywhere."""

import base64
import gzip
import json
from functools import cache
from importlib import resources
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined

from anabranch import __version__
from anabranch.experiments.report.charts import THEMES, with_signs
from anabranch.experiments.report.page import Chart, Finding, Page, Picture, Table, Tags, meanings, paints
from anabranch.utils.formatting import visible

KINDS: dict[type, str] = {Chart: "chart", Picture: "picture", Tags: "tags", Table: "table", Finding: "finding"}


def rendered(page: Page) -> str:
    """The page as HTML. Equal pages give equal text."""
    charts = [part for section in page.sections for part in section.parts if isinstance(part, Chart)]
    numbers = meanings(page)
    own = resources.files("anabranch.experiments.report")
    return (
        _environment()
        .get_template("page.html.j2")
        .render(
            page=page,
            data=script_json({"themes": THEMES, "charts": [_painted(chart, numbers) for chart in charts]}),
            library=packed_library() if charts else "",
            style=(own / "page.css").read_text(encoding="utf-8"),
            script=(own / "page.js").read_text(encoding="utf-8"),
            version=__version__,
        )
    )


@cache
def packed_library() -> str:
    """plotly.js as gzip in base64, which the browser unpacks. It bears no time, so that pages stay equal."""
    return base64.b64encode(gzip.compress(plotly_js().encode(), compresslevel=6, mtime=0)).decode()


def plotly_js() -> str:
    """The JavaScript library that comes with the Python package.

    `plotly.offline.get_plotlyjs` gives the same, but imports much that a page does not need.
    """
    return (resources.files("plotly") / "package_data" / "plotly.min.js").read_text(encoding="utf-8")


def script_json(content: Any) -> str:
    """JSON that cannot end the script element in which it stands."""
    text = json.dumps(content, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    return text.replace("<", "\\u003c").replace("\u2028", "\\u2028").replace("\u2029", "\\u2029")


def data_uri(png: bytes) -> str:
    """An image as an address that holds all of it."""
    return f"data:image/png;base64,{base64.b64encode(png).decode()}"


def _painted(chart: Chart, numbers: dict[str, int]) -> dict[str, Any]:
    colours = {theme: [paints(trace, numbers, theme) for trace in chart.figure["data"]] for theme in THEMES}
    return {"id": chart.name, "figure": with_signs(chart.figure, numbers), "colours": colours}


def _text(value: Any) -> Any:
    """Names as they are shown elsewhere; what is markup already stays."""
    return visible(value) if type(value) is str else value


@cache
def _environment() -> Environment:
    found = Environment(
        loader=PackageLoader("anabranch.experiments.report", "."),
        autoescape=True,
        undefined=StrictUndefined,
        finalize=_text,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    found.filters["data_uri"] = data_uri
    found.filters["kind"] = lambda part: KINDS[type(part)]
    return found
