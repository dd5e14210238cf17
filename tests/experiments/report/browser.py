"""A real browser for the tests of the report: Debian's Chromium without a window, driven by its own driver.

Without one the tests are left out; but where the environment variable ANABRANCH_BROWSER is "required", as `.ci/run` has
it, they fail.
"""

import base64
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.support.ui import WebDriverWait

OPTIONS = (
    "--headless=new",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    # A page needs nothing from a network, and the browser shall not call its maker.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)
INSIDE = ("data:", "blob:")
ALL_DRAWN = "return [...document.querySelectorAll('.chart')].every((chart) => chart.querySelector('.main-svg'))"


def programs() -> tuple[str, str]:
    """Chromium and its driver."""
    found = shutil.which("chromium"), shutil.which("chromedriver")
    if found[0] and found[1]:
        return found[0], found[1]
    reason = "no chromium and chromedriver: apt-get install chromium chromium-driver"
    if os.environ.get("ANABRANCH_BROWSER") == "required":
        pytest.fail(reason)
    pytest.skip(reason)


@dataclass(frozen=True)
class Browser:
    """A browser, and what may be asked of it."""

    driver: Chrome

    def open(self, page: Path, width: int = 1280, height: int = 900, theme: str = "light") -> None:
        """Show a page and wait for its charts; `width` and `height` in CSS pixels."""
        self.driver.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": theme}]}
        )
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        self.driver.get(page.as_uri())
        WebDriverWait(self.driver, 20).until(lambda driver: driver.execute_script(ALL_DRAWN), "a chart is not drawn")

    def ask(self, script: str, *arguments: Any) -> Any:
        """The value of an expression."""
        return self.driver.execute_script(f"return ({script})", *arguments)

    def said(self) -> list[str]:
        """Warnings and errors in the console, since the last time."""
        return [entry["message"] for entry in self._log("browser") if entry["level"] in ("WARNING", "SEVERE")]

    def fetched(self) -> list[str]:
        """What was asked for since the last time, but for what is inside the page."""
        messages = [json.loads(entry["message"])["message"] for entry in self._log("performance")]
        urls = [m["params"]["request"]["url"] for m in messages if m["method"] == "Network.requestWillBeSent"]
        return [url for url in urls if not url.startswith(INSIDE)]

    def _log(self, kind: str) -> list[dict[str, Any]]:
        entries: list[dict[str, Any]] = self.driver.get_log(kind)  # type: ignore[no-untyped-call]
        return entries

    def pdf(self) -> bytes:
        """The page on A4."""
        size = {"paperWidth": 8.27, "paperHeight": 11.69, "printBackground": True}
        return base64.b64decode(self.driver.execute_cdp_cmd("Page.printToPDF", size)["data"])


@contextmanager
def browser() -> Iterator[Browser]:
    """A browser, until the end of the block."""
    chromium, chromedriver = programs()
    options = ChromeOptions()
    options.binary_location = chromium
    for option in OPTIONS:
        options.add_argument(option)
    if os.geteuid() == 0:  # Chromium does not start as root with its sandbox
        options.add_argument("--no-sandbox")
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    driver = Chrome(options=options, service=Service(chromedriver))
    try:
        yield Browser(driver)
    finally:
        driver.quit()
