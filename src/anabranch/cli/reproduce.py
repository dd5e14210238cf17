"""`anabranch reproduce`: rerun a paper's experiment and show the results next to the published numbers."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console

from anabranch.errors import AnabranchError, Interrupted, UsageError, unknown_name
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.findings import Findings, format_terminal_table
from anabranch.experiments.output import write_html_report
from anabranch.experiments.paper import BackendChoice, Paper, Scope, get_mpi_skip_reason, resolve_scope_dtype
from anabranch.experiments.reproduction import Reproduction
from anabranch.experiments.results import has_complete_results, list_omissions
from anabranch.training.config.schema import DtypeOption
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.command_line import parse_options
from anabranch.utils.cores import count_usable_cores
from anabranch.utils.files import make_folder
from anabranch.utils.formatting import shell_quote, wrap_lines
from anabranch.utils.launch_info import count_mpi_ranks
from anabranch.utils.option_names import resolve_aliases
from anabranch.utils.output import get_terminal_width, print_line, print_lines, print_wrapped

DESCRIPTION = """\
Runs with more workers than this machine has cores are simulated, and labeled as such. To resume, run the same command
with the same --out.
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """Options of `anabranch reproduce`."""

    paper: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="PAPER")]]
    """Paper to reproduce: degrazia2012, ma2014, alowaisheq2015, dean2012, coates2013, dziwulski2016,
    chilimbi2014, melchior2016, douillard2025 or douillard2026."""
    quick: bool = False
    """Run a shorter version that takes minutes, and print what it omits."""
    repeats: Annotated[
        int | None, tyro.conf.arg(metavar="INT", help_behavior_hint="(default: as many as in the paper)")
    ] = None
    """Number of networks (degrazia2012) or data splits (alowaisheq2015) behind each result.
    Rerunning with a larger number and the same --out adds only the missing runs."""
    backend: BackendChoice = "auto"
    """Whether to measure real MPI runs. Runs with more workers than cores are always simulated.
    mpi: also time one and two workers on this machine's MPI, and fail if MPI is unavailable.
    simulated: start nothing on MPI, and omit those rows from the tables.
    auto: mpi if MPI is available and there are at least two cores, otherwise simulated."""
    dtype: Annotated[DtypeOption | None, tyro.conf.arg(help_behavior_hint="(default: float32)")] = None
    """Training precision for degrazia2012. The other papers use a fixed precision.
    bf16-mixed: bfloat16 matmuls with float32 weights.
    auto: choose by the speed of this machine, once for all runs, and keep the choice on resume."""
    jobs: Annotated[int | None, tyro.conf.arg(metavar="INT", help_behavior_hint="(default: one for each core)")] = None
    """Number of runs to execute in parallel, each on one core."""
    out: Annotated[
        str | None, tyro.conf.arg(metavar="DIR", help_behavior_hint="(default: reproductions/PAPER, or PAPER-quick)")
    ] = None
    """Output directory."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch reproduce` with the command-line `arguments` and return the exit code."""
    if count_mpi_ranks():
        raise UsageError("`anabranch reproduce` starts its own MPI ranks. Run it without mpirun or srun.")
    options = parse(arguments)
    paper = _get_checked_paper(options)
    unmeasured = get_mpi_skip_reason(options.backend)
    folder = Path(options.out or f"reproductions/{options.paper}{'-quick' if options.quick else ''}")
    RunDirectory(folder).check_no_run()
    make_folder(folder)
    scope = Scope(options.quick, options.repeats, measured=not unmeasured)
    _print_header(paper, scope, unmeasured)
    scope = resolve_scope_dtype(scope, options.dtype or scope.dtype, paper, folder / "cells")
    reproduction = Reproduction(paper, scope, folder, unmeasured)
    try:
        outcomes = reproduction.run(options.jobs or count_usable_cores(), Console())
    except AnabranchError as error:
        _print_partial_results(reproduction)
        if isinstance(error, Interrupted):
            raise Interrupted(error.exit_code - 128, _format_resume_hint(options, folder)) from error
        raise
    findings = reproduction.make_findings(outcomes)
    reproduction.write(outcomes, findings)
    _print_tables(findings)
    for note in findings.notes:
        print_wrapped(note)
    print_line(f"results in {folder}:")
    _finish_output_files(findings, folder)
    print_lines(["", *reproduction.format_verdict(outcomes, findings, get_terminal_width())])
    return 0


def parse(arguments: Sequence[str]) -> Arguments:
    """Parse the options of `anabranch reproduce`."""
    return parse_options(Arguments, resolve_aliases(arguments), "anabranch reproduce", DESCRIPTION)


_SYSTEMS = {
    **dict.fromkeys(("distbelief", "downpour", "sandblaster"), "dean2012"),
    **dict.fromkeys(("adam", "project-adam"), "chilimbi2014"),
    **dict.fromkeys(("cots", "cots-hpc"), "coates2013"),
    "admm": "dziwulski2016",
    "asgd": "ma2014",
    "dbn": "degrazia2012",
    "diloco": "douillard2025",
}


def _get_checked_paper(options: Arguments) -> Paper:
    """Return the paper to reproduce, after checking that options such as --dtype and --repeats apply to it."""
    if paper_of_system := _SYSTEMS.get(options.paper.lower()):
        raise UsageError(f"Papers go by their first author. For {options.paper}, use {paper_of_system}.")
    if options.paper not in PAPERS:
        raise unknown_name("paper", options.paper, PAPERS)
    if options.jobs is not None and options.jobs < 1:
        raise UsageError(f"--jobs must be 1 or more, not {options.jobs}.")
    paper = PAPERS[options.paper]
    _check_repeats(options, paper)
    if options.backend == "mpi" and paper.cells(Scope()) == paper.cells(Scope(measured=False)):
        raise UsageError(f"The reproduction of {options.paper} has no MPI measurements. Remove --backend mpi.")
    if options.dtype is not None and paper.fixed_dtype is not None:
        raise UsageError(f"The reproduction of {options.paper} always trains in {paper.fixed_dtype}. Remove --dtype.")
    return paper


def _check_repeats(options: Arguments, paper: Paper) -> None:
    if options.repeats is None:
        return
    if options.quick:
        raise UsageError("--repeats cannot be combined with --quick, which sets its own repeats. Remove one of them.")
    if paper.repeats is None:
        raise UsageError(f"The reproduction of {options.paper} has no repeated runs. Remove --repeats.")
    if not 1 <= options.repeats <= paper.repeats.count:
        valid_range = f"from 1 to {paper.repeats.count} {paper.repeats.noun}"
        raise UsageError(f"--repeats for {options.paper} must be {valid_range}, not {options.repeats}.")


def _print_partial_results(reproduction: Reproduction) -> None:
    """Print the result tables that an unfinished paper reproduction has completed so far.

    Also save them, unless complete results exist.
    """
    outcomes, total, folder = reproduction.read_finished(), len(reproduction.cells), reproduction.folder
    findings = reproduction.make_findings(outcomes)
    _print_tables(findings)
    if findings.tables and not has_complete_results(folder):
        reproduction.write(outcomes, findings)
        print_wrapped(f"{len(outcomes)} of {total} runs finished; partial results in {folder}:")
        _finish_output_files(findings, folder)
    else:
        print_wrapped(f"{len(outcomes)} of {total} runs finished")
    if findings.tables:
        print_lines(["", *reproduction.format_verdict(outcomes, findings, get_terminal_width())])


def _print_header(paper: Paper, scope: Scope, unmeasured: str) -> None:
    print_wrapped(paper.title)
    if omissions := list_omissions(paper, scope):
        print_wrapped(f"{'quick version' if scope.quick else 'partial version'}: {'; '.join(omissions)}")
    if unmeasured:
        print_wrapped(f"skipping MPI measurements ({unmeasured})")


def _format_resume_hint(options: Arguments, folder: Path) -> str:
    words = ["anabranch", "reproduce", options.paper, *(["--quick"] if options.quick else [])]
    words += ["--repeats", str(options.repeats)] if options.repeats else []
    words += ["--backend", options.backend] if options.backend != "auto" else []
    words += ["--dtype", options.dtype] if options.dtype else []
    return f"Stopped. Finished runs are kept. Resume with  {' '.join(map(shell_quote, [*words, '--out', str(folder)]))}"


def _print_tables(findings: Findings) -> None:
    for table in findings.tables:
        print_lines(["", *format_terminal_table(table)])
    print_line("")


def _finish_output_files(findings: Findings, folder: Path) -> None:
    file_names = ("results.md", "results.json", *(f"{figure.name}.png" for figure in findings.figures))
    print_lines(wrap_lines(", ".join(file_names), get_terminal_width(), "  "))
    write_html_report(folder)
