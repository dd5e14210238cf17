"""`anabranch reproduce`: a paper's experiment, its tables and figures, with the paper's own numbers beside ours."""

import dataclasses
import shlex
from collections.abc import Sequence
from itertools import compress
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console
from rich.table import Table

from anabranch.errors import AnabranchError, Interrupted, UsageError, unknown_name
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.findings import TEXTS, Comparison, Findings, answer
from anabranch.experiments.output import text_table, write_page
from anabranch.experiments.paper import Paper, Scope, World, why_unmeasured, with_dtype
from anabranch.experiments.reproduction import Reproduction
from anabranch.experiments.results import has_whole_results, left_out
from anabranch.training.config.schema import Arithmetic
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.cores import cores
from anabranch.utils.files import make_folder
from anabranch.utils.launch_info import started_ranks
from anabranch.utils.option_names import standardize_arguments
from anabranch.utils.output import say

DESCRIPTION = """\
Run a paper's experiment and put its tables and figures beside the paper's own.
Numbers of workers beyond this machine's cores are simulated, and are labelled so. Started again with the same --out, it
goes on where it was.

  anabranch reproduce alowaisheq2015 --quick              some minutes
  anabranch reproduce ma2014 --jobs 2                     half an hour
  anabranch reproduce dean2012 --quick                    some minutes
  anabranch reproduce coates2013                          some minutes
  anabranch reproduce dziwulski2016 --quick               some minutes
  anabranch reproduce chilimbi2014 --quick                some minutes
  anabranch reproduce melchior2016 --quick                some minutes
  anabranch reproduce degrazia2012 --dtype bf16-mixed     hours, in bfloat16
  anabranch reproduce degrazia2012 --repeats 1            one network of each figure; --repeats 5 goes on from there
  anabranch reproduce degrazia2012 --quick --dtype auto   what is fast here
  anabranch reproduce ma2014 --quick --world simulated    needs no MPI
  anabranch reproduce ma2014 --quick --world mpi          insists on MPI
"""


@dataclasses.dataclass(frozen=True)
class Arguments:
    """All options of `anabranch reproduce`."""

    paper: tyro.conf.Positional[Annotated[str, tyro.conf.arg(metavar="PAPER")]]
    """degrazia2012, ma2014, alowaisheq2015, dean2012, coates2013, dziwulski2016, chilimbi2014, melchior2016,
    douillard2025 or douillard2026."""
    quick: bool = False
    """A shorter form, of minutes; it says what it leaves out."""
    repeats: Annotated[
        int | None, tyro.conf.arg(metavar="INT", help_behavior_hint="(default: as many as in the paper)")
    ] = None
    """Networks (degrazia2012) or splits (alowaisheq2015) of every figure: few are done soon, and a larger number later,
    with the same --out, runs no more than the others."""
    world: Annotated[World, tyro.conf.arg(name="backend")] = "auto"
    """mpi: one and two workers are also timed on this machine's MPI; refused where that cannot be used.
    simulated: nothing is started on MPI, and the tables leave out those rows.
    auto: mpi where it can be used and there are two cores, else simulated.
    More workers than cores are always simulated."""
    dtype: Annotated[Arithmetic | None, tyro.conf.arg(help_behavior_hint="(default: float32)")] = None
    """Of the training in degrazia2012; the other papers fix their own.
    bf16-mixed: bfloat16 matrix products with float32 weights.
    auto: decided once for all runs, by what is fast here, and kept when the experiment goes on."""
    jobs: Annotated[int | None, tyro.conf.arg(metavar="INT", help_behavior_hint="(default: one for each core)")] = None
    """Runs at the same time, each on one core."""
    out: Annotated[
        str | None, tyro.conf.arg(metavar="DIR", help_behavior_hint="(default: reproductions/PAPER, or PAPER-quick)")
    ] = None
    """Where the results go."""


def main(arguments: Sequence[str]) -> int:
    """Run the command; return the exit code.

    Raises:
        AnabranchError: every foreseen failure.
    """
    if started_ranks():
        raise UsageError("anabranch reproduce starts MPI by itself: start it without mpirun or srun.")
    options = parse(arguments)
    paper = _checked(options)
    unmeasured = why_unmeasured(options.world)
    folder = Path(options.out or f"reproductions/{options.paper}{'-quick' if options.quick else ''}")
    console = Console()
    RunDirectory(folder).check_no_run()
    make_folder(folder)
    scope = Scope(options.quick, options.repeats, measured=not unmeasured)
    _announce(paper, scope, unmeasured, console)
    scope = with_dtype(scope, options.dtype or scope.dtype, paper, folder / "cells")
    reproduction = Reproduction(paper, scope, folder, unmeasured)
    try:
        outcomes = reproduction.run(options.jobs or cores(), console)
    except AnabranchError as error:
        _show_partial(reproduction, console)
        if isinstance(error, Interrupted):
            raise Interrupted(error.exit_code - 128, _format_resume_hint(options, folder)) from error
        raise
    findings = reproduction.make_findings(outcomes)
    reproduction.write(outcomes, findings)
    _show(findings, folder, console)
    return 0


def parse(arguments: Sequence[str]) -> Arguments:
    """The options. Exits with code 2 and a message for one that does not exist or has the wrong type."""
    return tyro.cli(
        Arguments,
        args=standardize_arguments(arguments),
        prog="anabranch reproduce",
        description=DESCRIPTION,
        config=(tyro.conf.DisallowNone,),
    )


def _checked(options: Arguments) -> Paper:
    """The paper that is asked for, if its options fit it."""
    if options.paper not in PAPERS:
        raise unknown_name("paper", options.paper, PAPERS)
    if options.jobs is not None and options.jobs < 1:
        raise UsageError(f"--jobs must be 1 or more, not {options.jobs}.")
    paper = PAPERS[options.paper]
    _check_repeats(options, paper)
    if options.world == "mpi" and paper.cells(Scope()) == paper.cells(Scope(measured=False)):
        raise UsageError(f"{options.paper} measures nothing on MPI: leave --world out.")
    if options.dtype is not None and paper.fixed_dtype is not None:
        raise UsageError(f"the figures of {options.paper} rest on training in {paper.fixed_dtype}: leave --dtype out.")
    return paper


def _check_repeats(options: Arguments, paper: Paper) -> None:
    if options.repeats is None:
        return
    if options.quick:
        raise UsageError("--quick has a number of repeats of its own: leave one of --quick and --repeats out.")
    if paper.repeats is None:
        raise UsageError(f"{options.paper} repeats nothing: leave --repeats out.")
    if not 1 <= options.repeats <= paper.repeats.count:
        many = f"from 1 to {paper.repeats.count} {paper.repeats.what}"
        raise UsageError(f"--repeats of {options.paper} are {many}, not {options.repeats}.")


def _show_partial(reproduction: Reproduction, console: Console) -> None:
    """Print the tables that the finished runs suffice for, and write them unless complete results exist."""
    outcomes, total, folder = reproduction.read_finished(), len(reproduction.cells), reproduction.folder
    findings = reproduction.make_findings(outcomes)
    for table in findings.tables:
        console.print(_for_terminal(table))
    if findings.tables and not has_whole_results(folder):
        reproduction.write(outcomes, findings)
        say(console, f"of {total} runs {len(outcomes)} are finished; what lacks no run is in {folder}:")
        _name_files(findings, folder, console)
    else:
        say(console, f"{len(outcomes)} of {total} runs finished")


def _announce(paper: Paper, scope: Scope, unmeasured: str, console: Console) -> None:
    say(console, paper.title)
    if cuts := left_out(paper, scope):
        say(console, f"{'the quick form' if scope.quick else 'in part'}: {'; '.join(cuts)}")
    if unmeasured:
        say(console, f"nothing is measured on MPI ({unmeasured})")


def _format_resume_hint(options: Arguments, folder: Path) -> str:
    words = ["anabranch", "reproduce", options.paper, *["--quick"] * options.quick]
    words += ["--repeats", str(options.repeats)] if options.repeats else []
    words += ["--backend", options.world] if options.world != "auto" else []
    words += ["--dtype", options.dtype] if options.dtype else []
    return f"stopped; finished runs are kept: go on with  {shlex.join([*words, '--out', str(folder)])}"


def _show(findings: Findings, folder: Path, console: Console) -> None:
    for table in findings.tables:
        console.print(_for_terminal(table))
    for note in findings.notes:
        say(console, note)
    say(console, f"results in {folder}:")
    _name_files(findings, folder, console)
    for line in answer(findings):
        say(console, line)


def _name_files(findings: Findings, folder: Path, console: Console) -> None:
    pictures = ", ".join(f"{picture.name}.png" for picture in findings.pictures)
    say(console, f"  results.md, results.json, {pictures}".rstrip(", "))
    write_page(folder)


def _for_terminal(table: Comparison) -> Table:
    """Without the columns that say nothing here: 80 characters have no room for them."""
    heads, rows = table.cells()
    informative = [
        any(cells) and not (head == "runs" and set(cells) <= {"", "1"})
        for head, *cells in zip(heads, *rows, strict=True)
    ]
    title, shown = f"{table.name}. {table.title}", [compress(row, informative) for row in rows]
    return text_table(compress(heads, informative), shown, TEXTS, title=title)
