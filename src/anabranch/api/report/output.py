"""The report with which `fit` and the commands end, and the environment variable that turns it off."""

import os
from collections.abc import Callable
from pathlib import Path

from anabranch.errors import AnabranchError
from anabranch.utils.formatting import shell_quote
from anabranch.utils.status import logger

REPORT_FILE = "report.html"
REPORTS_ENV_VAR = "ANABRANCH_PAGES"
"""Name of the environment variable that turns off automatic HTML reports when it is set to "none".

`fit` and the commands then skip the report, which takes 2 MB. `simulate` also skips its plots, which take longer than a
small run. Experiments set the variable for their runs. `anabranch report` ignores it.
"""


def are_reports_enabled() -> bool:
    """Return whether `fit` and the commands should write an HTML report and plots when they finish."""
    return os.environ.get(REPORTS_ENV_VAR) != "none"


def try_writing_report(folder: Path, render: Callable[[Path], object]) -> bool:
    """Call `render` to write the report of `folder`, unless reports are turned off. Return whether it was written.

    A failure is logged and not raised, because the results are already saved.
    """
    if not are_reports_enabled():
        return False
    try:
        render(folder)
    except AnabranchError as error:
        logger.info(f"  Could not write {REPORT_FILE}: {error}")
    except Exception as error:  # A bug in the report must not turn a successful run into a failure.
        logger.info(
            f"  Could not write {REPORT_FILE}: unexpected {type(error).__name__}. "
            f"For details, run: anabranch report {shell_quote(folder)}"
        )
    else:
        return True
    return False


def write_run_report(folder: Path) -> None:
    """Write `report.html` into the run directory `folder`, unless reports are turned off, and log its path."""
    if try_writing_report(folder, _render_run):
        logger.info(f"report: {folder / REPORT_FILE}")


def _render_run(folder: Path) -> None:
    # Imported late, because they are slow to load and most calls of `fit` write no report.
    from anabranch.api.report.html import write_html
    from anabranch.api.report.records import read_run
    from anabranch.api.report.run import build_run_page

    write_html(build_run_page(read_run(folder)), folder / REPORT_FILE)
