"""`anabranch doctor`: check the installation and the machine, and suggest a fix for each problem."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console
from rich.text import Text

from anabranch import __version__
from anabranch.cli.diagnostics.checks import STATES, conclusion, findings, lines, self_test_findings
from anabranch.cli.diagnostics.facts import Finding, SelfTest, Sight
from anabranch.cli.diagnostics.inspection import (
    look_around,
    look_at_compiled,
    look_at_cores,
    look_at_installation,
    look_at_mpi,
    look_at_storage,
    look_at_torch,
)
from anabranch.cli.diagnostics.selftest import self_test
from anabranch.errors import UsageError
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.formatting import visible
from anabranch.utils.launch_info import started_ranks
from anabranch.utils.output import say

DESCRIPTION = """\
Check the installation and suggest a fix for each problem.

  The checks cover Python and its packages, the speed of torch, cores, MPI,
  shared memory, Slurm, datasets and disk space, followed by a self-test on two
  MPI ranks. They take a few seconds. The exit code is 1 if there is a problem.

Run all checks:
  anabranch doctor

Save all details for a bug report:
  anabranch doctor --json doctor.json

Start no ranks, for example on a login node:
  anabranch doctor --no-self-test
"""
STYLES = {"ok": "green", "note": "yellow", "problem": "bold red"}


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch doctor`."""

    self_test: bool = True
    """Run a short self-test on two ranks under mpirun."""
    json: Annotated[str | None, tyro.conf.arg(metavar="FILE.json")] = None
    """Also write the results and all collected details to this file, replacing it if it exists."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch doctor` and return the exit code, which is 1 if a check finds a problem."""
    if started_ranks():
        raise UsageError("`anabranch doctor` starts its own ranks. Run it without mpirun or srun.")
    options = tyro.cli(Arguments, args=arguments, prog="anabranch doctor", description=DESCRIPTION)
    console = Console(highlight=False)
    console.print(f"anabranch {__version__}: checking this machine …")
    diagnostics = look()
    results = findings(diagnostics)
    _print_findings(results, console)
    test = _run_self_test(diagnostics, console, wanted=options.self_test)
    test_results = self_test_findings(test)
    _print_findings(test_results, console)
    results += test_results
    console.print(conclusion(results))
    if options.json is not None:
        _write_report(Path(options.json), results, diagnostics, test)
        say(console, f"written to {options.json}")
    return int(any(finding.state == "problem" for finding in results))


def look() -> Sight:
    """Collect all diagnostics that do not require starting ranks."""
    return Sight(
        look_at_installation(),
        look_at_torch(),
        look_at_compiled(),
        look_at_cores(),
        look_around(),
        look_at_storage(),
        look_at_mpi(),
    )


def _run_self_test(diagnostics: Sight, console: Console, *, wanted: bool) -> SelfTest:
    """Run the two-rank self-test, or return a skipped result if it is disabled or torch cannot be imported."""
    if not wanted:
        return SelfTest(skipped="--no-self-test")
    if diagnostics.torch.error:
        return SelfTest(skipped="torch cannot be imported")
    console.print("         running a self-test on two ranks (up to 30 s) …", style="dim")
    return self_test(diagnostics.mpi)


def _print_findings(results: Sequence[Finding], console: Console) -> None:
    for finding in results:
        first, *others = lines(finding)
        text = Text(visible(first))
        text.stylize(STYLES[finding.state], 0, STATES)
        console.print(text, soft_wrap=True)
        for line in others:
            say(console, line)


def _write_report(path: Path, results: Sequence[Finding], diagnostics: Sight, test: SelfTest) -> None:
    make_folder(path.parent)
    content = {
        "anabranch": __version__,
        "problems": sum(finding.state == "problem" for finding in results),
        "findings": [asdict(finding) for finding in results],
        "seen": asdict(diagnostics) | {"self_test": asdict(test)},
    }
    write_json(path, content)
