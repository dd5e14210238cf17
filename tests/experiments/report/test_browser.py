"""HTML reports in a real browser: rendering, interaction, offline use, narrow screens, printing and both themes."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from browser import Browser, browser
from report_helpers import make_plan, write_comparison, write_reproduction, write_run, write_sweep
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.ui import WebDriverWait
from time_limits import scale_timeout

from anabranch.experiments.report.render import render_report, write_multi_run_report

pytestmark = pytest.mark.browser

KINDS = ("run", "simulation", "comparison", "reproduction", "runs", "plan")
DRAWN = """
[...document.querySelectorAll('.chart')].map((chart) => ({
  id: chart.id,
  traces: chart.querySelectorAll('.scatterlayer .trace, .barlayer .trace, .heatmaplayer .hm').length,
  width: chart.querySelector('svg.main-svg') ? chart.querySelector('svg.main-svg').getBoundingClientRect().width : 0,
  shapes: [...chart.querySelectorAll('.scatterlayer path, .barlayer path, .heatmaplayer image')]
    .filter((shape) => shape.getBoundingClientRect().width > 0 || shape.getBoundingClientRect().height > 0).length,
}))
"""
THEME_COLORS = """
(() => {
  const chart = document.querySelector('.chart');
  return {
    background: getComputedStyle(document.body).backgroundColor,
    foreground: getComputedStyle(document.body).color,
    text: getComputedStyle(chart.querySelector('.xtick text, .ytick text')).fill,
    line: getComputedStyle(chart.querySelector('.scatterlayer path.js-line, .barlayer path')).stroke,
  };
})()
"""
CLIPPED_TEXT = """
[...document.querySelectorAll('.chart .main-svg text, .chart .main-svg .legend')].filter((text) => {
  const box = text.getBoundingClientRect(), chart = text.closest('.chart').getBoundingClientRect();
  return box.width && (box.left < chart.left - 1 || box.right > chart.right + 1 || box.top < chart.top - 1
    || box.bottom > chart.bottom + 1);
}).map((text) => text.textContent)
"""
TRACE_COLORS = """
[...document.querySelectorAll('.chart .scatterlayer .trace, .chart .barlayer .trace')].flatMap((drawn) => {
  const trace = drawn.__data__[0].trace, line = drawn.querySelector('.js-line');
  const colors = [line ? line.style.stroke : trace.marker.color].flat();
  const rgb = (color) => Object.assign(new Option().style, { color }).color;
  return trace.meta ? [trace.meta].flat().map((name, n) => [name, rgb(colors[n])]) : [];
})
"""
OVERFLOWING_TABLES = """
[...document.querySelectorAll('.columns .words')].filter((table) => {
  const frame = table.parentElement;
  return frame.scrollWidth > frame.clientWidth + 1;
}).map((table) => table.caption.textContent)
"""


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    with browser() as instance:
        yield instance


@pytest.fixture(scope="module")
def pages(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("pages")
    runs = [write_run(folder / "run"), write_run(folder / "other run", strategy="downpour")]
    return {
        "run": render_report(runs[0]),
        "simulation": render_report(write_sweep(folder / "sweep")),
        "reproduction": render_report(write_reproduction(folder / "paper")),
        "comparison": render_report(write_comparison(folder / "comparison")),
        "runs": write_multi_run_report(runs, folder / "both.html"),
        "plan": render_report(make_plan().save(folder / "plan").parent),
    }


@pytest.mark.sampled
@pytest.mark.parametrize("width", [1280, 390])
@pytest.mark.parametrize("kind", KINDS)
def test_charts_render_without_clipping_console_errors_or_network_requests(
    window: Browser, pages: dict[str, Path], kind: str, width: int
) -> None:
    window.console_errors(), window.requested_urls()
    window.open(pages[kind], width, theme="dark" if width == 390 else "light")
    charts = window.evaluate(DRAWN)
    assert charts
    for chart in charts:
        assert chart["traces"] > 0, chart
        assert chart["shapes"] > 0, chart
        assert 200 < chart["width"] <= width, chart
    assert window.evaluate("document.querySelectorAll('.xtitle, .ytitle').length") == 2 * len(charts)
    colors = {tuple(pair) for pair in window.evaluate(TRACE_COLORS)}
    assert len(colors) == len({name for name, _ in colors}) == len({color for _, color in colors}) > 0
    assert window.evaluate(CLIPPED_TEXT) == []
    assert window.evaluate(OVERFLOWING_TABLES) == []
    assert window.evaluate("document.documentElement.scrollWidth") <= width
    assert window.evaluate("[...document.images].every((image) => image.complete && image.naturalWidth > 0)")
    assert window.console_errors() == []
    assert window.requested_urls() == [pages[kind].as_uri()]


@pytest.mark.core
def test_clicking_legend_entry_toggles_its_line(window: Browser, pages: dict[str, Path]) -> None:
    window.open(pages["run"])
    shown = "document.querySelectorAll('#steps .scatterlayer .trace').length"
    assert window.evaluate(shown) == 2
    toggle = window.driver.find_element(By.CSS_SELECTOR, "#steps .legend .traces:nth-of-type(2) .legendtoggle")
    toggle.click()
    wait_for(window, f"{shown} === 1")
    assert window.evaluate("document.getElementById('steps').data[1].visible") == "legendonly"
    window.driver.find_element(By.CSS_SELECTOR, "#steps .legend .traces:nth-of-type(2) .legendtoggle").click()
    wait_for(window, f"{shown} === 2")
    assert window.console_errors() == []


def test_theme_button_switches_page_and_charts_to_dark(window: Browser, pages: dict[str, Path]) -> None:
    window.open(pages["run"])
    light = window.evaluate(THEME_COLORS)
    button = window.driver.find_element(By.ID, "theme")
    assert (button.text, button.get_attribute("aria-label")) == ("Dark", "Switch to the dark theme")
    button.send_keys(Keys.ENTER)  # The button must work with the keyboard.
    wait_for(window, "document.documentElement.dataset.theme === 'dark'")
    dark = window.evaluate(THEME_COLORS)
    assert button.text == "Light"
    assert all(light[name] != dark[name] for name in light), (light, dark)
    window.open(pages["run"], theme="dark")
    assert window.evaluate(THEME_COLORS) == dark
    assert window.console_errors() == []


def test_page_follows_change_of_system_theme(window: Browser, pages: dict[str, Path]) -> None:
    window.open(pages["run"])
    light = window.evaluate(THEME_COLORS)
    media = {"features": [{"name": "prefers-color-scheme", "value": "dark"}]}
    window.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
    wait_for(window, "document.getElementById('theme').textContent === 'Light'")
    assert window.evaluate(THEME_COLORS)["text"] != light["text"]


def test_skip_link_and_chart_data_tables_work_with_keyboard(window: Browser, pages: dict[str, Path]) -> None:
    window.open(pages["run"])
    window.driver.find_element(By.TAG_NAME, "body").send_keys(Keys.TAB)
    assert window.evaluate("document.activeElement.className") == "skip"
    window.driver.switch_to.active_element.send_keys(Keys.ENTER)
    assert window.evaluate("document.activeElement.id") == "main"
    table = "#curve-1 + details table"
    assert not window.driver.find_element(By.CSS_SELECTOR, table).is_displayed()
    window.driver.find_element(By.CSS_SELECTOR, "#curve-1 + details summary").send_keys(Keys.ENTER)
    wait_for(window, f"document.querySelector('{table}').checkVisibility()")


@pytest.mark.parametrize("kind", ["run", "simulation"])
def test_charts_are_resized_to_page_width_while_printing(window: Browser, pages: dict[str, Path], kind: str) -> None:
    window.open(pages[kind], theme="dark")
    note = "window.addEventListener('beforeprint', () => { window.printed = arguments[0](); });"
    measure = "() => [...document.querySelectorAll('.chart svg.main-svg')].map((svg) => svg.clientWidth)"
    window.driver.execute_script(note.replace("arguments[0]", f"({measure})"))
    document = window.pdf()
    assert document.startswith(b"%PDF")
    assert document.count(b"/Type /Page\n") + document.count(b"/Type /Page ") > 1
    printed = window.evaluate("window.printed")
    assert printed
    assert set(printed) == {640}  # A4 without its margins is 672 pixels wide.
    wait_for(window, "[...document.querySelectorAll('.chart')].every((chart) => chart.layout.autosize)")
    assert window.evaluate(DRAWN)[0]["width"] != 640
    assert window.console_errors() == []


def test_browser_without_decompression_stream_shows_data_tables_instead_of_charts(
    window: Browser, pages: dict[str, Path]
) -> None:
    old = pages["run"].with_name("old.html")
    old.write_bytes(pages["run"].read_bytes().replace(b"new DecompressionStream", b"new Unknown"))
    window.driver.get(old.as_uri())
    wait_for(window, "!document.getElementById('undrawn').hidden && document.querySelector('.chart + details').open")


def wait_for(window: Browser, condition: str) -> None:
    """Wait until a JavaScript condition holds. Charts are redrawn asynchronously."""
    WebDriverWait(window.driver, scale_timeout(20)).until(lambda _: window.evaluate(condition))
