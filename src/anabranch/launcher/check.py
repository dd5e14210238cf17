"""The run of a command for `anabranch check`, and for a new job of `host`."""

import math
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from anabranch import __version__
from anabranch.hosted.check_report import TOO_FEW_STEPS, Accesses, CheckReport, Progress
from anabranch.hosted.fingerprint import Fingerprint
from anabranch.hosted.measurements import Measurements
from anabranch.hosted.site import HostedSite
from anabranch.launcher.command import TICK_SECONDS, Command, Signals
from anabranch.launcher.failures import Failure
from anabranch.launcher.lines import ProgressLine, read_last_lines, say, show_last_lines
from anabranch.launcher.verdict import may_begin

_NO_INPUT = "EOF when reading a line"
_REMEDIES = {
    _NO_INPUT: "The check cannot answer a program's questions. Pass the answers as its arguments.",
    "'Spread' object is not callable": "spread does not wrap the model. Name its result replica, and call the model.",
    "name 'replica' is not defined": "Write replica = anabranch.spread(model, optimizer) before that line.",
    "name 'anabranch' is not defined": "Add the line `import anabranch` to the script.",
}
_SHOWN_CHARACTERS = 120
_UNBUFFERED = {"PYTHONUNBUFFERED": "1"}
_SUMS_SECONDS = 15.0  # after the first batch. A validation may follow each pass.


class _Run(NamedTuple):
    """A `command` that has been stopped, or has ended with that `code`. The file `log` has its output."""

    command: Command
    code: int | None
    log: Path


class CheckFailed(Exception):
    """The news that a checked command has ended first, and has been reported. `code` is the launcher's exit code.

    The failure `may_be_own` if the check itself could have caused it, so that a job would perhaps run. The command
    `has_trained` if it has reached its first batch, and its `failure` has the reason.
    """

    def __init__(
        self,
        code: int,
        *,
        is_stopped: bool = False,
        may_be_own: bool = False,
        has_trained: bool = False,
        failure: Failure | None = None,
    ) -> None:
        super().__init__(code)
        self.code = code
        self.is_stopped = is_stopped
        self.may_be_own = may_be_own
        self.has_trained = has_trained
        self.failure = failure


def run_check(
    words: Sequence[str],
    *,
    times_steps: bool,
    allows_other_steps: bool,
    environment: Mapping[str, str] | None = None,
    folder: Path | None = None,
    settings: Mapping[str, Any] | None = None,
) -> CheckReport:
    """Run the command `words` for a few steps, and return what it has found. Its output is shown only if it fails.

    It runs in `folder`, and `settings` are further fields of its `HostedSite`. A command that fails while the check
    lines up its random numbers runs again without that, and a loop that cannot take whole microbatches without those.
    A loop that keeps sums over its loader runs once more, to show whether it prints them.
    """
    settings = {"check": "result and speed" if times_steps else "result", **(settings or {})}
    settings["allows_other_steps"] = allows_other_steps
    run = partial(_running, words, _UNBUFFERED | dict(environment or {}), folder)
    while isinstance(result := _check_once(run, settings), dict):
        settings |= result
    if result.sums and may_begin(result):
        settings |= {"check": "sums", "sums": result.sums, "measurements": result.measurements, "watched": ""}
        with run(settings) as (command, _, _):
            if (report := CheckReport.read(command.hosted)) and report.refusal:
                return replace(result, refusal=report.refusal)
    return result


@contextmanager
def _running(
    words: Sequence[str], environment: Mapping[str, str], folder: Path | None, settings: Mapping[str, Any]
) -> Iterator[_Run]:
    """Run the command until its check has ended, and keep its receipts for the duration of the context."""
    signals = Signals()
    with ExitStack() as undo:
        temporary = undo.enter_context(
            tempfile.TemporaryDirectory(prefix="anabranch-check-", ignore_cleanup_errors=True)
        )
        hosted = replace(HostedSite(__version__, "", temporary, "", "check", is_first=True), **settings)
        log = Path(temporary, "output.log")
        output = undo.enter_context(log.open("wb"))
        undo.enter_context(signals.forwarding())
        command = undo.enter_context(closing(Command(words, hosted, environment, output, folder)))
        signals.add(command)
        code = _wait(command, log)
        command.stop()
        command.hosted.delete_leftovers()
        if signals.received:
            raise CheckFailed(128 + signals.received[0], is_stopped=True)
        yield _Run(command, code, log)


def _wait(command: Command, log: Path) -> int | None:
    """Show the progress of a checked `command` until it is over, and return its exit code if it has ended by itself."""
    hosted = command.hosted
    deadline = math.inf
    with closing(ProgressLine()) as line:
        while (code := command.poll()) is None and not hosted.has_receipt("checked") and line.seconds < deadline:
            doing = Progress.read(hosted).doing or " ".join(["starting.", *read_last_lines(log, 1)])
            if hosted.check == "sums":
                doing = "reading what the script prints after its epochs"
            if hosted.has_receipt("marked"):
                deadline = min(deadline, line.seconds + _SUMS_SECONDS)
            line.show(f"Checking, {line.seconds:.0f} s: {doing[:_SHOWN_CHARACTERS]}")
            time.sleep(TICK_SECONDS)
    return code


def _check_once(
    run: Callable[[Mapping[str, Any]], AbstractContextManager[_Run]], settings: Mapping[str, Any]
) -> CheckReport | dict[str, Any]:
    """Return the report of one `run` with these `settings`, or the changes of those with which it must run again."""
    with run(settings) as (command, code, log):
        hosted = command.hosted
        report = CheckReport.read(hosted)
        progress = Progress.read(hosted)
        if hosted.has_receipt("counts batches"):
            return {"measurements": Measurements(counts_batches=True).text}
        if code and progress.is_aligning and not hosted.has_receipt("refused"):
            say("The program has failed while the check lined up its random numbers. It runs again without that.")
            return {"aligns_noise": False}
        is_refused = hosted.has_receipt("refused")
        accesses = Accesses.collect(hosted) if hosted.watched else None
        if report and not (is_refused or (code and progress.part)):
            return _add_variables(replace(report, accesses=accesses), hosted.list_read_variables())
        if code == 0 and hosted.has_receipt("joined") and not is_refused:
            return replace(TOO_FEW_STEPS, accesses=accesses)
        raise _explain_failure(command, code or 0, progress, log)


def _explain_failure(command: Command, code: int, progress: Progress, log: Path) -> CheckFailed:
    """Show why a `command` has ended with that `code` and without a report, and return the error for that."""
    is_refused = command.hosted.has_receipt("refused")
    last_line = "".join(read_last_lines(log, 1))
    if last_line:
        when = progress.doing and f" while the check was {progress.doing}"
        say(f"The command has ended{when}. Its output ends with:")
        show_last_lines(log)
    command.repeat_reason()
    remedies = [remedy for error, remedy in _REMEDIES.items() if error in last_line]
    if code and progress.part and not (is_refused or remedies):
        remedies.append(_describe_part(*progress.part))
    for remedy in remedies:
        say(remedy)
    lacks_memory = bool(progress.doing) and "memory" in last_line.lower()  # Its compared steps are not compiled.
    is_altered = (progress.is_altered or lacks_memory) and not (progress.part or is_refused)
    return CheckFailed(
        command.find_exit_code(code),
        may_be_own=is_altered or _NO_INPUT in last_line,
        has_trained=bool(progress.doing),
        failure=Failure.of_command(command.hosted, code, last_line),
    )


def _add_variables(report: CheckReport, names: Sequence[str]) -> CheckReport:
    """Return `report` with those of the `names` in its fingerprint that the program has not itself set."""
    if (fingerprint := Fingerprint.parse(report.fingerprint)) is None:
        return report
    return replace(report, fingerprint=replace(fingerprint, variables=[x for x in names if x in os.environ]).text)


def _describe_part(examples: int, batch: int) -> str:
    return (
        f"The program has computed a whole batch, and has failed when it got a part of a batch, as a site would: "
        f"{examples:,} of its {batch:,} examples. Let it work for any number, with len(x) in place of a fixed batch "
        "size. If it needs an even number, pass multiple_of=2 to replica.prepare, and each share is a multiple of "
        "that. Or let each site add a whole batch of its own, with host --no-split-batches."
    )
