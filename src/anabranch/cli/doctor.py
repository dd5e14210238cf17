"""`anabranch doctor`: check the installation and the machine, and suggest a fix for each problem."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated

import tyro
from rich.console import Console
from rich.text import Text

from anabranch import __version__
from anabranch.cli.diagnostics.checks import (
    STATE_WIDTH,
    format_finding,
    run_checks,
    run_self_test_checks,
    summarize_findings,
)
from anabranch.cli.diagnostics.facts import Finding, MachineFacts, SelfTest
from anabranch.cli.diagnostics.inspection import (
    inspect_cores,
    inspect_environment,
    inspect_installation,
    inspect_mpi,
    inspect_numba,
    inspect_storage,
    inspect_torch,
)
from anabranch.cli.diagnostics.selftest import run_self_test
from anabranch.errors import UsageError
from anabranch.sites.transport.relay.reaching import find_token_address
from anabranch.sites.transport.relay.tokens import is_token_file
from anabranch.utils.command_line import NOT_NEGATABLE, parse_options
from anabranch.utils.files import make_folder, write_json
from anabranch.utils.formatting import escape_unprintable
from anabranch.utils.launch_info import count_mpi_ranks, count_torchrun_ranks, get_launcher_rank
from anabranch.utils.output import print_plain

DESCRIPTION = """\
The checks cover Python and its packages, the speed of torch, cores, MPI, shared memory, Slurm, datasets and disk space,
followed by a self-test on two MPI ranks. They take a few seconds. The exit code is 1 if there is a problem.
Under torchrun, it instead checks that training on the ranks' GPUs gives the results of DDP and FSDP2, measures the
link between nodes, and on GPUs adds the check of --sites. With --join or a token's file, it checks a coordinator
and the link to it.
"""
STYLES = {"ok": "green", "note": "yellow", "problem": "bold red"}


@dataclass(frozen=True)
class Arguments:
    """Options of `anabranch doctor`."""

    self_test: bool = True
    """Run a short self-test on two ranks under mpirun."""
    json: Annotated[str | None, tyro.conf.arg(metavar="FILE.json")] = None
    """Also write the results and all collected details to this file, replacing it if it exists."""
    width: Annotated[int | None, tyro.conf.arg(metavar="N")] = None
    """Under torchrun, the width of the 8 layers that are trained. Default: 2048 on GPUs, 256 on CPUs."""
    join: Annotated[str | None, tyro.conf.arg(metavar="ADDRESS")] = None
    """Check only the coordinator at this address: its port, its certificate and the token, and measure the link."""
    token_file: Annotated[str | None, tyro.conf.arg(metavar="FILE")] = None
    """File with this site's token, for --join https://HOST:PORT. Default: the variable ANABRANCH_TOKEN."""
    sites: Annotated[bool, NOT_NEGATABLE] = False
    """Only train two small sites through a relay on this machine's GPUs, and compare the result with the CPU's."""


def main(arguments: Sequence[str]) -> int:
    """Run `anabranch doctor` and return the exit code, which is 1 if a check finds a problem."""
    if count_mpi_ranks() and not count_torchrun_ranks():
        raise UsageError("`anabranch doctor` starts its own ranks. Run it without mpirun or srun.")
    if arguments and is_token_file(arguments[0]):
        arguments = ["--token-file", *arguments]
    options = parse_options(Arguments, arguments, "anabranch doctor", DESCRIPTION)
    console = Console(highlight=False)
    if options.sites:
        if count_torchrun_ranks() or options != Arguments(json=options.json, sites=True):
            raise UsageError("--sites starts its own processes. Run it without torchrun, and with only --json.")
        return _conclude(_check_sites(console), options, console)
    if options.join is not None:
        return _check_coordinator(options, options.join, console)
    if options.token_file is not None:
        if address := find_token_address(token_file=options.token_file):
            return _check_coordinator(options, address, console)
        raise UsageError("--token-file has no effect without --join. Pass both or neither.")
    if count_torchrun_ranks():
        return _check_ranks(options, console)
    if options.width is not None:
        raise UsageError("--width applies only to the checks under torchrun. Remove it.")
    console.print(f"anabranch {__version__}: checking this machine …")
    diagnostics = collect_diagnostics()
    results = run_checks(diagnostics)
    _print_findings(results, console)
    test = _run_self_test(diagnostics, console, wanted=options.self_test)
    test_results = run_self_test_checks(test)
    _print_findings(test_results, console)
    results += test_results
    console.print(summarize_findings(results))
    if options.json is not None:
        _write_report(Path(options.json), results, diagnostics, test)
        print_plain(console, f"written to {options.json}")
    return int(any(finding.state == "problem" for finding in results))


def _check_ranks(options: Arguments, console: Console) -> int:
    """Train briefly on the ranks of torchrun, and print on rank 0 how the results compare with torch's own."""
    from anabranch.cli.diagnostics.gpu_check import iter_findings  # The other checks must work without torch.
    from anabranch.utils import gpus

    if options.width is not None and options.width < 8:
        raise UsageError(f"--width must be at least 8, got {options.width}.")
    if not options.self_test:
        raise UsageError("Under torchrun, the self-test is the only check. Remove --no-self-test.")
    console.quiet, results = get_launcher_rank() != 0, []
    console.print(f"anabranch {__version__}: training briefly on all ranks (about a minute) …")
    for finding in iter_findings(options.width):
        _print_findings([finding], console)
        results.append(finding)
    if gpus.count() and not console.quiet:
        results += _check_sites(console)
    return _conclude(results, options, console)


def _check_sites(console: Console) -> list[Finding]:
    from anabranch.cli.diagnostics.sites_check import iter_findings

    console.print(f"anabranch {__version__}: training two sites, three times (about a minute) …")
    results = []
    for finding in iter_findings():
        _print_findings([finding], console)
        results.append(finding)
    return results


def _check_coordinator(options: Arguments, address: str, console: Console) -> int:
    from anabranch.cli.diagnostics.coordinator_check import check_coordinator

    if count_torchrun_ranks() or options.width is not None or not options.self_test:
        raise UsageError("--join checks only the coordinator. Run it without torchrun, --width and --no-self-test.")
    console.print(f"anabranch {__version__}: checking the coordinator (about ten seconds) …")
    results = check_coordinator(address, options.token_file)
    _print_findings(results, console)
    return _conclude(results, options, console)


def _conclude(results: Sequence[Finding], options: Arguments, console: Console) -> int:
    """Print the summary of `results`, write them to the file of --json, and return the exit code."""
    console.print(summarize_findings(results))
    problems = sum(finding.state == "problem" for finding in results)
    if options.json is not None and not console.quiet:
        make_folder(Path(options.json).parent)
        content = {"anabranch": __version__, "problems": problems, "findings": [asdict(each) for each in results]}
        write_json(Path(options.json), content)
    return int(problems > 0)


def collect_diagnostics() -> MachineFacts:
    """Collect all diagnostics that do not require starting ranks."""
    return MachineFacts(
        inspect_installation(),
        inspect_torch(),
        inspect_numba(),
        inspect_cores(),
        inspect_environment(),
        inspect_storage(),
        inspect_mpi(),
    )


def _run_self_test(diagnostics: MachineFacts, console: Console, *, wanted: bool) -> SelfTest:
    """Run the two-rank self-test, or return a skipped result if it is disabled or torch cannot be imported."""
    if not wanted:
        return SelfTest(skipped="--no-self-test")
    if diagnostics.torch.error:
        return SelfTest(skipped="torch cannot be imported")
    console.print("         running a self-test on two ranks (up to 30 s) …", style="dim")
    return run_self_test(diagnostics.mpi)


def _print_findings(results: Sequence[Finding], console: Console) -> None:
    for finding in results:
        first, *others = format_finding(finding)
        text = Text(escape_unprintable(first))
        text.stylize(STYLES[finding.state], 0, STATE_WIDTH)
        console.print(text, soft_wrap=True)
        for line in others:
            print_plain(console, line)


def _write_report(path: Path, results: Sequence[Finding], diagnostics: MachineFacts, test: SelfTest) -> None:
    make_folder(path.parent)
    facts = asdict(diagnostics)
    facts["surroundings"] = facts.pop("environment")  # the keys that users' scripts read
    facts["storage"]["found"] = facts["storage"].pop("datasets")
    content = {
        "anabranch": __version__,
        "problems": sum(finding.state == "problem" for finding in results),
        "findings": [asdict(finding) for finding in results],
        "seen": facts | {"self_test": asdict(test)},
    }
    write_json(path, content)
