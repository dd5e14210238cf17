"""The HTML file of a report is self-contained, reproducible, safe with any text, and accessible."""

import base64
import gzip
import itertools
import json
import re
import subprocess
import sys
from collections.abc import Callable
from html.parser import HTMLParser
from pathlib import Path

import pytest
from plotly.offline import get_plotlyjs
from report_helpers import EVIL, write_comparison, write_reproduction, write_run, write_sweep

from anabranch.api.report.html import compress_plotly_js, render_html, to_script_json
from anabranch.api.report.page import Page, Section, Table, Tile
from anabranch.experiments.report.render import build_page

VOID = {"meta", "link", "img", "br", "wbr"}
KINDS: dict[str, Callable[[Path], Path]] = {
    "run": write_run,
    "simulation": write_sweep,
    "comparison": write_comparison,
    "reproduction": write_reproduction,
}


class Outline(HTMLParser):
    """A parser that lists a page's elements as (tag, attributes), and fails if tags are not properly nested."""

    def __init__(self) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.open: list[str] = []
        self.text: dict[str, list[str]] = {}

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, {name: value or "" for name, value in attrs}))
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if self.open:
            self.text.setdefault(self.open[-1], []).append(data)

    def all(self, tag: str) -> list[dict[str, str]]:
        return [attributes for name, attributes in self.elements if name == tag]


def outline(html: str) -> Outline:
    parsed = Outline()
    parsed.feed(html)
    assert parsed.open == []
    return parsed


@pytest.fixture(scope="module", params=KINDS)
def page(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Page:
    return build_page(KINDS[request.param](tmp_path_factory.mktemp(request.param) / "x"))


@pytest.mark.slow
def test_same_input_renders_identical_html(page: Page, tmp_path: Path) -> None:
    assert render_html(page) == render_html(page)
    one, other = (render_html(build_page(write_run(tmp_path / name / "run", data="d"))) for name in "ab")
    assert one.replace(str(tmp_path / "a"), "") == other.replace(str(tmp_path / "b"), "")


def test_report_loads_no_external_resources(page: Page) -> None:
    parsed = outline(render_html(page))
    sources = [a[key] for _, a in parsed.elements for key in ("src", "href", "action", "data") if key in a]
    assert all(source.startswith(("data:", "#")) for source in sources)
    assert "default-src 'none'" in next(a["content"] for a in parsed.all("meta") if "http-equiv" in a)
    assert not any("src" in a for a in parsed.all("script"))
    assert "@import" not in "".join(parsed.text["style"])


def test_report_has_markup_needed_by_screen_readers(page: Page) -> None:
    parsed = outline(render_html(page))
    assert parsed.all("html")[0]["lang"] == "en"
    assert len(parsed.all("h1")) == len(parsed.all("main")) == len(parsed.all("nav")) == 1
    assert all(a["alt"] for a in parsed.all("img"))
    assert {a["scope"] for a in parsed.all("th")} == {"col", "row"}
    assert len(parsed.all("caption")) == len(parsed.all("table"))
    tags = [tag for tag, _ in parsed.elements]
    charts = [n for n, (_, a) in enumerate(parsed.elements) if a.get("class") == "chart"]
    assert charts
    for n in charts:
        assert parsed.elements[n][1]["aria-label"].startswith("Chart: ")
        assert tags[n + 1 : n + 3] == ["details", "summary"]
        assert "table" in tags[n + 3 : n + 7]
    levels = [int(tag[1]) for tag in tags if re.fullmatch("h[1-6]", tag)]
    assert all(after - before <= 1 for before, after in itertools.pairwise(levels))


def test_element_ids_are_unique_and_internal_links_resolve(page: Page) -> None:
    parsed = outline(render_html(page))
    names = [a["id"] for _, a in parsed.elements if "id" in a]
    assert len(set(names)) == len(names)
    assert {a["href"][1:] for a in parsed.all("a")} <= set(names)


def test_user_supplied_text_is_html_escaped(tmp_path: Path) -> None:
    html = render_html(build_page(write_run(tmp_path / "run", data=EVIL)))
    assert EVIL not in html
    assert "&lt;script&gt;alert(1)" in html
    tile, table = Tile(EVIL, EVIL, EVIL), Table(EVIL, (EVIL,), ((EVIL,),))
    html = render_html(Page(EVIL, EVIL, EVIL, EVIL, (tile,), (Section("s", EVIL, (EVIL,), (table,)),)))
    assert EVIL not in html
    assert len(outline(html).all("script")) == 2  # The data and the page script. Without charts, plotly.js is omitted.
    assert html.count("plotly") < 20


def test_embedded_json_cannot_close_its_script_element() -> None:
    text = to_script_json({"a": "</script><!--\u2028", "n": [1.5, None]})
    assert "<" not in text
    assert json.loads(text) == {"a": "</script><!--\u2028", "n": [1.5, None]}
    with pytest.raises(ValueError, match="JSON"):
        to_script_json(float("nan"))


def test_embedded_plotly_js_is_unmodified_and_compressed(page: Page) -> None:
    assert gzip.decompress(base64.b64decode(compress_plotly_js())).decode() == get_plotlyjs()
    assert len(render_html(page)) < 2.2e6


@pytest.mark.processes
def test_report_command_does_not_import_torch() -> None:
    code = "import sys, anabranch.cli.report; sys.exit('torch' in sys.modules or 'plotly.graph_objects' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
