"""The words in which `check` and `host` say whether several machines would give the same result."""

from dataclasses import replace
from typing import Literal

from anabranch.hosted.check_report import CheckedJob, CheckReport
from anabranch.utils.formatting import format_name_list
from anabranch.utils.rounding import MAX_ROUNDING

Result = Literal["same", "close", "different", "refused", "unknown"]
StepKind = Literal["exact", "compressed", "local", "any"]
"""The steps that a job would take. Under `auto`, they can be "any" until its link is known."""

_FIRST_LINES = {
    "same": "The result would be the same on several machines.",
    "close": "The result would be close on several machines, but not the same.",
    "different": "The result would differ on several machines.",
    "refused": "A job would be refused.",
    "unknown": "Nothing was compared.",
}
_HIDDEN = "The result would probably be close, but random noise could hide a difference."
_UNRULED = "The result would differ on several machines, unless `host` checks the job."


def find_step_kind(job: CheckedJob) -> StepKind:
    """Return the kind of step that `job` takes on an unknown link. For one that is refused, that is under `auto`."""
    if job.alternates or job.refusal or job.strategy not in ("", "auto", "allreduce"):
        return "local"
    if job.strategy == "auto":
        return "any" if job.may_be_exact or job.must_be_exact else "local"
    return "exact" if job.compress in ("", "none") else "compressed"


def without_measurements(report: CheckReport) -> CheckReport:
    """Return `report` for the program as it is written, which lacks any rule that the check has found for it."""
    if report.unruled_difference is None or report.verdict == "different":
        return replace(report, unruled_difference=None)
    cause = "An unchecked job cannot tell from this loss how to weight them."
    return replace(report, verdict="different", difference=report.unruled_difference, cause=cause)


def find_result(report: CheckReport, steps: StepKind) -> Result:
    """Return how the result of a job with that kind of `steps` would compare with one machine's."""
    if report.verdict == "different":
        return "different"
    if report.job.refusal or report.refusal:
        return "refused"
    if report.verdict == "unchecked":
        return "unknown"
    is_inexact = steps != "exact" or report.verdict == "hidden" or report.has_batch_norm or bool(report.warnings)
    return "close" if is_inexact or report.site_buffers or _list_random_causes(report) else "same"


def may_begin(report: CheckReport) -> bool:
    """Return whether the job of `report` may begin. One that divides its batches needs a proof that it can."""
    return report.adds_batches or find_result(report, "exact") in ("same", "close")


def summarize_result(report: CheckReport, steps: StepKind) -> str:
    """Return the verdict with its causes and remedies. The figures of a check that has passed are left out."""
    verdict, *details = describe_result(report, steps)
    if report.difference is not None and find_result(report, steps) in ("same", "close"):
        details = details[1:]
    return " ".join([verdict, *details])


def describe_result(report: CheckReport, steps: StepKind) -> list[str]:
    """Return the paragraphs on the result of a job with that kind of `steps`: the verdict, its figures and the rest."""
    result = find_result(report, steps)
    first_line = _FIRST_LINES[result]
    if result == "refused" and report.job.refusal:
        remedy = "Pass --strategy auto for local steps, whose result is close to that of one machine."
        return [first_line, f"It cannot take exact steps, because {report.job.refusal}. {remedy}"]
    if result == "refused":
        return [first_line, report.refusal]
    if report.difference is None or report.noise is None or report.limit is None:
        return [first_line, f"{report.cause} {report.remedy}".strip()]
    difference = _format_fraction(report.difference)
    if report.verdict == "different":
        first_line = _UNRULED if report.unruled_difference else first_line
        size = f"The gradient of a batch differs by {difference} from that of its parts."
        if report.length is not None:
            size = f"The parts of a batch give a gradient {report.length:.2f} times as long as that of the whole."
        place = f"That showed only {report.place}." if report.place else ""
        lines = [" ".join(filter(None, [size, place, report.cause])), report.remedy, *report.warnings]
        return [first_line, *filter(None, lines)]
    if report.verdict == "hidden":
        first_line = _HIDDEN
        size = (
            f"Training is random here: the same batch gives gradients that differ by {_format_fraction(report.noise)}. "
            f"Dividing the batch changed its gradient by {difference}, which that noise can explain. An error would "
            f"have shown only above {_format_fraction(report.limit)}, or if it clearly changed the gradient's length."
        )
    else:
        batches = "one batch" if report.batches == 1 else f"{report.batches} batches"
        size = f"The parts of {batches} gave the gradient of the whole to within {difference}."
        size += f" Rounding alone changes it by {_format_fraction(report.rounding)}." if report.rounding else ""
        size += " So only its length and the loss were compared." if report.rounding > MAX_ROUNDING else ""
    if not report.is_complete:
        size += " The program ended or saved before the check had seen the rest of its batches."
    return [first_line, *filter(None, [size, report.remedy, *report.warnings, _describe_deviations(report, steps)])]


def _list_random_causes(report: CheckReport) -> list[str]:
    causes = {
        "dropout": report.has_dropout,
        "the noise of the training step": report.has_noise,
        "random augmentation": report.has_augmentation,
        "another shuffling of the loader": report.is_reshuffled,
    }
    return [name for name, is_present in causes.items() if is_present]


def _describe_deviations(report: CheckReport, steps: StepKind) -> str:
    sentences = []
    if causes := _list_random_causes(report):
        *others, last = causes
        names = f"{', '.join(others)} and {last}" if others else last
        sentences.append(f"In a job, {names} would change the result as another seed does.")
    has_other_cause = report.has_batch_norm or report.warnings or report.site_buffers
    is_otherwise_same = report.verdict == "same" and steps == "exact" and not has_other_cause
    if causes and is_otherwise_same:
        sentences.append("Apart from that, it would be the same.")
    if report.has_batch_norm:
        sentences.append("Batch norm's statistics were fixed. In a job, each site takes them from its own part.")
    if report.site_buffers:
        sentences.append(f"Each site changes {format_name_list(report.site_buffers, 3)} by its own part.")
    if steps == "compressed":
        sentences.append("The job would compress its gradients, which rounds them.")
    elif steps == "any":
        sentences.append("If the link is slow, auto compresses the gradients or takes local steps.")
    elif steps == "exact" and report.job.is_half and not (report.job.strategy or report.job.compress):
        sentences.append("On a slow link, its gradients may travel in bf16 or int8, about as fine as its own rounding.")
    elif steps == "local":
        sentences.append(f"The job would take local steps and merge them{_explain_local_steps(report.job)}.")
    return " ".join(sentences)


def _explain_local_steps(job: CheckedJob) -> str:
    if job.alternates:
        return ", because its optimizers step in turn. They cannot take exact steps"
    if job.strategy != "auto":
        return f", because its strategy is {job.strategy}"
    if not job.may_be_exact:
        return ", because `auto` cannot average this model's gradients"
    return ", because exact steps would be slower on this link. Without a strategy, the job keeps those"


def _format_fraction(fraction: float) -> str:
    return f"{fraction:.0%}" if fraction >= 0.1 else f"{max(fraction, 1e-4):.{1 if fraction >= 0.001 else 2}%}"
