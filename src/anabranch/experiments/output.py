"""What a command ends with: tables in the terminal, and a page."""

from collections.abc import Container, Iterable
from pathlib import Path
from typing import Any

from rich.box import SIMPLE_HEAD
from rich.table import Table
from rich.text import Text

from anabranch.errors import AnabranchError
from anabranch.experiments.report.wanted import wanted
from anabranch.utils.formatting import quoted, visible
from anabranch.utils.status import logger


def write_page(folder: Path) -> None:
    """Write `report.html` into `folder`, unless reports are turned off, and log its name.

    A failure is logged and not raised, because the results are already saved.
    """
    if not wanted():
        return
    from anabranch.experiments.report.draw import PAGE, draw  # templates and images: not needed before

    try:
        draw(folder)
    except AnabranchError as error:
        logger.info(f"  no {PAGE}: {error}")
    except Exception as error:  # a bug of ours must not make a failure of a run that has ended well
        logger.info(f"  no {PAGE}: unforeseen {type(error).__name__}; see it with  anabranch report {quoted(folder)}")
    else:
        logger.info(f"  {PAGE} (open it in a browser)")


def text_table(heads: Iterable[str], rows: Iterable[Iterable[str]], left: Container[str], **look: Any) -> Table:
    """A table whose cells are shown as they are: texts under the heads that are `left`, figures under the others.

    `look` is as of `rich.table.Table`.
    """
    table = Table(box=SIMPLE_HEAD, **look)
    for head in heads:
        table.add_column(head, justify="left" if head in left else "right")
    for row in rows:
        table.add_row(*(Text(visible(cell)) for cell in row))
    return table
