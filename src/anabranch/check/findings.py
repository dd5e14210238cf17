"""The likely cause of a difference between a batch and its parts, and its remedy."""

from collections.abc import Mapping, Sequence

from anabranch.feed.loop_reading import is_doubt
from anabranch.hosted.check_report import Verdict
from anabranch.objectives.comparison import Comparison
from anabranch.utils.formatting import format_name_list
from anabranch.utils.shares import Parts

_MAX_NAMES = 4
_ADD = (
    "let each site add a whole batch of its own, with host --no-split-batches. Each step then sees more examples, so "
    "the job ends sooner only if you shorten it."
)
_COMPARES = (
    "The loss probably compares the examples of a batch, as in-batch negatives do, or is divided by a count of its "
    "own, such as that of its positives."
)
_RULES = {
    Parts.SUM: ("as those of a sum", 'pass loss_reduction="sum" to spread'),
    Parts.MEAN: ("by their examples", 'pass loss_reduction="mean" to spread'),
    Parts.DIVIDED: ("by the number that divides the loss", "pass that to replica.average_gradients(tokens=n)"),
}


def describe_rule(rule: Parts) -> str:
    """Return the sentences on parts that add up by that `rule`, and not as they first seemed to. Or "" for none."""
    if rule is Parts.DIFFERENT:
        return (
            "Some microbatches differ from their parts, so the sites must take whole ones. Only a job that `host` has "
            "checked knows that."
        )
    if rule not in _RULES:
        return ""
    way, remedy = _RULES[rule]
    return f"The parts add up {way}. Only a job that `host` has checked knows that. For any other, {remedy}."


def list_warnings(warnings: Sequence[str], verdict: Verdict) -> list[str]:
    """Return each of a site's `warnings` once, without the doubts about its loss that the `verdict` has settled."""
    return [each for each in dict.fromkeys(warnings) if not (verdict == "same" and is_doubt(each))]


def explain_buffers(names: Sequence[str], *, has_averages: bool) -> str:
    """Return the refusal of a job in which the buffers with these `names` differ. It may be one that `has_averages`."""
    remedy = "--strategy auto, whose result is only close."
    if has_averages:
        remedy = f"their module to spread in averages=[...], so that the sites end with their mean. Or pass {remedy}"
    buffers = format_name_list(names, _MAX_NAMES)
    return (
        f"A step changes buffers by its examples, and each site would see only its own part: {buffers}. Pass {remedy}"
    )


def explain_sums(line: str, sums: Mapping[str, bool]) -> str:
    """Return the refusal of a loop whose source `line` prints one of its `CheckReport.sums`."""
    names = dict.fromkeys(name.partition(" ")[2] for name, is_counter in sums.items() if not is_counter)
    return (
        f"A site gets only its share of each batch, so {line} would print a wrong number. The loop adds up "
        f"{format_name_list([*names], _MAX_NAMES)} over its loader. Right after the pass, write x = replica.sum(x) for "
        "each such sum. Or also count the examples n, and print replica.mean(x / n, n)."
    )


def explain_loop(comparison: Comparison, warnings: Sequence[str], declared: str | None) -> tuple[str, str]:
    """Return the cause and the remedy for a user's own loop, to which a site would have given these `warnings`.

    `declared` is its `loss_reduction`, if it has named one.
    """
    if warnings:
        return _split_warning(warnings[0])
    if comparison.is_scaled and declared == "sum":
        return (
            "It mainly has another length, so the loss is not the sum that the script has declared. It may be a mean, "
            "or be divided by a count of its own, such as that of its positives.",
            f"Remove loss_reduction, and check again. If the parts still differ, {_ADD}",
        )
    if comparison.is_scaled:
        return (
            "It mainly has another length, as if the loss were a sum, or were divided by a fixed number.",
            'If so, pass loss_reduction="sum" to spread. Otherwise divide the loss by the size of the batch at hand.',
        )
    return _COMPARES, (
        "If it is divided by a count, pass that to replica.average_gradients(tokens=n) before the step. If it compares "
        f"examples, {_ADD}"
    )


def explain_microbatches(warnings: Sequence[str]) -> tuple[str, str]:
    """Like `explain_loop`, for a loop whose sites take whole microbatches."""
    if warnings:
        return _split_warning(warnings[0])
    return (
        "The sites take whole microbatches, so the loop probably changes its gradients before the step, or carries "
        "something from one microbatch to the next.",
        f"Call replica.average_gradients() before any such change. Or {_ADD}",
    )


def _split_warning(warning: str) -> tuple[str, str]:
    cause, _, remedy = warning.rpartition(". ")
    return f"{cause}.", remedy


def explain_trainer(comparison: Comparison, *, is_cut: bool) -> tuple[str, str]:
    """Return the cause and the remedy for a trainer, whose microbatches were whole unless it `is_cut`."""
    if is_cut and not comparison.is_scaled:
        return _COMPARES, f"Accumulate at least one microbatch for each site, so that they take whole ones. Or {_ADD}"
    return (
        "The training step probably scales its loss in a way of its own, and so ignores the weight of a site's part.",
        f"Leave the scale to the trainer, and change only the function that computes the loss. Or {_ADD}",
    )
