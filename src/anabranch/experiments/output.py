"""Final output of experiment commands: terminal tables and the HTML report."""

from collections.abc import Container, Iterable
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderResult
from rich.table import Table
from rich.text import Text

from anabranch.errors import AnabranchError
from anabranch.experiments.report.enabled import are_reports_enabled
from anabranch.utils.formatting import escape_unprintable, shell_quote
from anabranch.utils.status import logger


def write_html_report(folder: Path) -> None:
    """Write `report.html` into `folder`, unless reports are turned off, and log its name.

    A failure is logged and not raised, because the results are already saved.
    """
    if not are_reports_enabled():
        return
    from anabranch.experiments.report.render import (  # Imported late because it is slow to load.
        REPORT_FILE,
        render_report,
    )

    try:
        render_report(folder)
    except AnabranchError as error:
        logger.info(f"  Could not write {REPORT_FILE}: {error}")
    except Exception as error:  # A bug in the report must not turn a successful run into a failure.
        logger.info(
            f"  Could not write {REPORT_FILE}: unexpected {type(error).__name__}. "
            f"For details, run: anabranch report {shell_quote(folder)}"
        )
    else:
        logger.info(f"  {REPORT_FILE} (open it in a browser)")


class _WordWrappedTable(Table):
    """Terminal table that wraps its text only between words.

    By default, Rich narrows all columns evenly, which cuts words.
    """

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        widths, longest_words = [], []
        for column in self.columns:
            column.max_width = None
            lines = "\n".join(map(str, (column.header, *column.cells))).split("\n")
            widths.append(max(map(cell_len, lines)))
            longest_words.append(max((cell_len(word) for line in lines for word in line.split()), default=0))
        excess = console.measure(self, options=options.update_width(10_000)).maximum - options.max_width
        for _ in range(excess):
            slack = [width - longest for width, longest in zip(widths, longest_words, strict=True)]
            if not any(slack):
                break
            index = slack.index(max(slack))
            widths[index] -= 1
            self.columns[index].max_width = widths[index]
        return super().__rich_console__(console, options)


def make_text_table(
    headers: Iterable[str], rows: Iterable[Iterable[str]], left: Container[str], **table_options: Any
) -> Table:
    """Build a terminal table that shows its cells verbatim, without interpreting markup.

    Args:
        headers: Column headers.
        rows: Cell text, row by row.
        left: Headers of the left-aligned columns. All other columns are right-aligned.
        **table_options: Keyword arguments for `rich.table.Table`.
    """
    table = _WordWrappedTable(box=SIMPLE_HEAD, **({"pad_edge": False, "collapse_padding": True} | table_options))
    for header in headers:
        table.add_column(header, justify="left" if header in left else "right", overflow="fold")
    for row in rows:
        table.add_row(*(Text(escape_unprintable(cell)) for cell in row))
    return table
