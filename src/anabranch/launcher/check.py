"""The run of a command for `anabranch check`, and for a new job of `host`."""

import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

from anabranch import __version__
from anabranch.launcher.command import TICK_SECONDS, Command, Signals
from anabranch.launcher.lines import ProgressLine, read_last_lines, say, show_last_lines
from anabranch.utils.check_report import TOO_FEW_STEPS, CheckReport, read_progress
from anabranch.utils.hosted_site import HostedSite

_REMEDIES = {
    "EOF when reading a line": "The check cannot answer a program's questions. Pass the answers as its arguments.",
    "'Spread' object is not callable": "spread does not wrap the model. Name its result replica, and call the model.",
    "name 'replica' is not defined": "Write replica = anabranch.spread(model, optimizer) before that line.",
    "name 'anabranch' is not defined": "Add the line `import anabranch` to the script.",
}
_QUIET = {"WANDB_MODE": "disabled", "PYTHONUNBUFFERED": "1"}


class CheckFailed(Exception):
    """The news that a checked command has ended first, and has been reported. `code` is the launcher's exit code."""

    def __init__(self, code: int, *, is_stopped: bool = False) -> None:
        super().__init__(code)
        self.code = code
        self.is_stopped = is_stopped


def run_check(
    words: Sequence[str], *, times_steps: bool, allows_other_steps: bool, environment: Mapping[str, str] | None = None
) -> CheckReport:
    """Run the command `words` for a few steps, and return what it has found. Its output is shown only if it fails."""
    signals = Signals()
    with ExitStack() as undo:
        folder = undo.enter_context(tempfile.TemporaryDirectory(prefix="anabranch-check-", ignore_cleanup_errors=True))
        hosted = HostedSite(
            __version__,
            "",
            folder,
            "",
            "check",
            is_first=True,
            allows_other_steps=allows_other_steps,
            check="result and speed" if times_steps else "result",
        )
        log = Path(folder, "output.log")
        output = undo.enter_context(log.open("wb"))
        undo.enter_context(signals.forwarding())
        command = undo.enter_context(closing(Command(words, hosted, {**_QUIET, **(environment or {})}, output)))
        hosted = command.hosted
        signals.add(command)
        with closing(ProgressLine()) as progress:
            while (code := command.poll()) is None and not hosted.has_receipt("checked"):
                doing = read_progress(hosted) or " ".join(["starting.", *read_last_lines(log, 1)])
                progress.show(f"Checking, {progress.seconds:.0f} s: {doing}")
                time.sleep(TICK_SECONDS)
        report = CheckReport.read(hosted)
        command.stop()
        hosted.delete_leftovers()
        if signals.received:
            raise CheckFailed(128 + signals.received[0], is_stopped=True)
        if report:
            return report
        if code == 0 and hosted.has_receipt("joined") and not hosted.has_receipt("refused"):
            return TOO_FEW_STEPS
        if last_lines := read_last_lines(log, 1):
            doing = read_progress(hosted)
            say(f"The command has ended{f' while the check was {doing}' if doing else ''}. Its output ends with:")
            show_last_lines(log)
            for error, remedy in _REMEDIES.items():
                if error in last_lines[0]:
                    say(remedy)
        raise CheckFailed(command.find_exit_code(code or 0))


def describe_result(report: CheckReport) -> list[str]:
    """Return the paragraphs on whether the result would be the same, beginning with the verdict."""
    if report.difference is None or report.noise is None or report.limit is None:
        return ["Not checked.", f"{report.cause} {report.remedy}".strip()]
    batches = "one batch" if report.batches == 1 else f"{report.batches} batches"
    difference = _format_fraction(report.difference)
    if report.verdict == "different":
        size = f"The gradient of a batch differs by {difference} from that of its parts."
        lines = ["The result would differ on several machines.", f"{size} {report.cause}", report.remedy]
    elif report.verdict == "hidden":
        lines = [
            "No difference was found, but the recipe's own randomness could hide one.",
            f"Repeating a batch changes its gradient by {_format_fraction(report.noise)}, and dividing it by "
            f"{difference}. Only more than {_format_fraction(report.limit)} would have shown.",
        ]
    else:
        lines = ["The result would be the same on several machines."]
        lines.append(f"The parts of {batches} gave the gradient of the whole to within {difference}.")
    if report.verdict != "different" and report.remedy:
        lines.append(report.remedy)
    return [*lines, *filter(None, [_describe_silenced(report)])]


def _describe_silenced(report: CheckReport) -> str:
    sentences = []
    if report.has_dropout:
        sentences.append("Dropout was off. In a job, it changes the result as another seed would.")
    if report.is_reshuffled:
        sentences.append("A job shuffles this loader in another order, which changes the result as another seed would.")
    if report.has_batch_norm:
        sentences.append(
            "Batch norm's statistics were fixed. In a job, each site takes them from its own part, so the result is "
            "only close."
        )
    return " ".join(sentences)


def _format_fraction(fraction: float) -> str:
    return f"{fraction:.0%}" if fraction >= 0.1 else f"{max(fraction, 1e-4):.{1 if fraction >= 0.001 else 2}%}"
