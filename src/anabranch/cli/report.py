"""`anabranch report`: write an HTML report for one or more result directories."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import tyro

from anabranch.api.report.output import REPORT_FILE
from anabranch.errors import UsageError
from anabranch.experiments.report.render import render_report, write_multi_run_report
from anabranch.utils.command_line import parse_options
from anabranch.utils.formatting import escape_unprintable
from anabranch.utils.notices import reporting_replaced

DESCRIPTION = """\
The report is built from the saved records. It is a single file that works offline.
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch report`."""

    folders: tyro.conf.Positional[Annotated[tuple[str, ...], tyro.conf.arg(metavar="DIR [DIR ...]")]]
    """One or more run directories, or the directory of one simulation, plan, comparison or reproduction."""
    out: Annotated[str | None, tyro.conf.arg(metavar="FILE.html")] = None
    """HTML file to write. Default: report.html in DIR, or in the current directory if there are several."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch report` with the command-line `arguments` and return the exit code."""
    options = parse_options(Arguments, arguments, "anabranch report", DESCRIPTION)
    folders = [Path(folder) for folder in options.folders]
    if not folders:
        raise UsageError("No directory to report on. Pass a run directory, as in `anabranch report runs/NAME`.")
    if missing := [folder for folder in folders if not folder.is_dir()]:
        raise UsageError(
            f"Directory {missing[0]} does not exist. Pass the output directory of a command such as `anabranch train`."
        )
    out = Path(options.out) if options.out is not None else None
    if out is not None and (out.is_dir() or not out.parent.is_dir()):
        raise UsageError(f"Cannot write to --out {out}. Pass a file in an existing directory, such as {REPORT_FILE}.")
    if out is not None and out.suffix != ".html":
        raise UsageError(f"--out {out} must end in .html. Pass a file name such as {REPORT_FILE}.")
    if out is None and len(folders) == 1:
        path = render_report(folders[0])  # Refreshing a directory's own report needs no notice.
    else:
        path = out or Path(REPORT_FILE)
        with reporting_replaced(path):
            if len(folders) == 1:
                render_report(folders[0], path)
            else:
                write_multi_run_report(folders, path)
    print(f"{escape_unprintable(str(path))} ({path.stat().st_size / 1e6:.1f} MB): open it in a browser")
    return 0
