"""A headless Chromium, controlled through chromedriver, for the tests of the HTML reports.

The tests are skipped if Chromium is missing. With ANABRANCH_BROWSER=required, which CI sets, they fail instead.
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
from time_limits import scale_timeout

OPTIONS = (
    "--headless=new",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--hide-scrollbars",
    # Reports need no network, and the browser must not contact its vendor.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
)
EMBEDDED_SCHEMES = ("data:", "blob:")
ALL_DRAWN = "return [...document.querySelectorAll('.chart')].every((chart) => chart.querySelector('.main-svg'))"


def find_executables() -> tuple[str, str]:
    """Return the paths of Chromium and chromedriver."""
    paths = shutil.which("chromium"), shutil.which("chromedriver")
    if paths[0] and paths[1]:
        return paths[0], paths[1]
    reason = "Chromium or chromedriver is missing. Run `apt-get install chromium chromium-driver`."
    if os.environ.get("ANABRANCH_BROWSER") == "required":
        pytest.fail(reason)
    pytest.skip(reason)


@dataclass(frozen=True)
class Browser:
    """A browser window, with the queries that the tests need."""

    driver: Chrome

    def open(self, page: Path, width: int = 1280, height: int = 900, theme: str = "light") -> None:
        """Open a page and wait for its charts. `width` and `height` are in CSS pixels."""
        self.driver.execute_cdp_cmd(
            "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": theme}]}
        )
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": width < 500}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        self.driver.get(page.as_uri())
        wait = WebDriverWait(self.driver, scale_timeout(20))
        wait.until(lambda driver: driver.execute_script(ALL_DRAWN), "a chart is not drawn")

    def evaluate(self, script: str, *arguments: Any) -> Any:
        """Return the value of a JavaScript expression."""
        return self.driver.execute_script(f"return ({script})", *arguments)

    def console_errors(self) -> list[str]:
        """Return the console warnings and errors since the last call."""
        return [entry["message"] for entry in self._log("browser") if entry["level"] in ("WARNING", "SEVERE")]

    def requested_urls(self) -> list[str]:
        """Return the URLs requested since the last call, except those of embedded data."""
        messages = [json.loads(entry["message"])["message"] for entry in self._log("performance")]
        urls = [m["params"]["request"]["url"] for m in messages if m["method"] == "Network.requestWillBeSent"]
        return [url for url in urls if not url.startswith(EMBEDDED_SCHEMES)]

    def _log(self, kind: str) -> list[dict[str, Any]]:
        entries: list[dict[str, Any]] = self.driver.get_log(kind)  # type: ignore[no-untyped-call]
        return entries

    def pdf(self) -> bytes:
        """Print the page to an A4 PDF."""
        size = {"paperWidth": 8.27, "paperHeight": 11.69, "printBackground": True}
        return base64.b64decode(self.driver.execute_cdp_cmd("Page.printToPDF", size)["data"])


@contextmanager
def browser() -> Iterator[Browser]:
    """Start a browser, and quit it at the end of the block."""
    chromium, chromedriver = find_executables()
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
