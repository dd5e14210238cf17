"""The HTML report with which an experiment command ends."""

from pathlib import Path

from anabranch.api.report.output import REPORT_FILE, try_writing_report
from anabranch.utils.status import logger


def write_html_report(folder: Path) -> None:
    """Write `report.html` into `folder`, unless reports are turned off, and log its name or why it failed."""
    if try_writing_report(folder, _render):
        logger.info(f"  {REPORT_FILE} (open it in a browser)")


def _render(folder: Path) -> None:
    from anabranch.experiments.report.render import render_report  # Imported late because it is slow to load.

    render_report(folder)
