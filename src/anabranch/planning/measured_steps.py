"""The steps to a target that `compare` has measured, read from its `comparison.json`."""

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.migrations.experiments import upgrade_comparison
from anabranch.planning.loss import LossCost
from anabranch.training.run_directory import read_json, unreadable_error
from anabranch.utils.platforms import quote_argument


@dataclass(frozen=True)
class ComparedStrategy:
    """One strategy of a comparison.

    Attributes:
        text: Its name and all its options, including some that are not its own, such as a learning rate.
        period: Its steps between two synchronizations, if they were recorded.
        learning_rate: Its tuned learning rate.
        cost: Its steps to the target, relative to data parallelism.
        outcome: Its final score beside that of data parallelism in words, or "" if a run has none.
    """

    text: str
    period: int | None
    learning_rate: float | None
    cost: LossCost
    outcome: str


@dataclass(frozen=True)
class MeasuredSteps:
    """The `strategies` that ran on `workers` workers with `model`. Their costs are relative to `reference`.

    `batch_factors` holds the lowest, the mean and the highest ratio of the examples that `reference` needed to those of
    one process with the batch of one worker. It is empty if that was not measured.
    """

    strategies: tuple[ComparedStrategy, ...]
    workers: int
    model: str
    reference: str
    batch_factors: tuple[float, ...] = ()


def read_measured_steps(comparison: Any) -> MeasuredSteps:
    """Read a comparison, given its directory or the result of `anabranch.compare`."""
    folder = getattr(comparison, "folder", comparison)
    if not (isinstance(folder, str | os.PathLike) and (path := Path(folder, "comparison.json")).is_file()):
        if isinstance(folder, str | os.PathLike) and Path(folder, "terms.json").is_file():
            raise UsageError(
                f"The comparison in {folder} has not finished. Wait for it, or run its `anabranch compare` command "
                "again with this directory as --out, which continues it."
            )
        raise UsageError(
            f"{flag('comparison')} needs the directory of a finished comparison, with its comparison.json, but got "
            f"{str(folder)!r}. Run `anabranch compare` with --out, and without --timing-only."
        )
    remedy = "Run `anabranch compare` again."
    content = read_json(path, remedy, keys=("terms", "results"))
    if not (key := next((key for key in ("error", "loss") if f"target_{key}" in content), None)):
        raise UsageError(f"{path} ranks by log-likelihood, and has no steps to a target. Remove {flag('comparison')}.")
    try:
        return _convert(upgrade_comparison(content), key)
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        raise unreadable_error(path, remedy) from error


def _convert(content: Mapping[str, Any], key: str) -> MeasuredSteps:
    terms, results = content["terms"], content["results"]
    baseline, *candidates = terms["contenders"]
    lengths = {
        name: [_count_to_target(run, key, content[f"target_{key}"]) for run in result["runs"]]
        for name, result in results.items()
    }
    workers = int(candidates[-1]["workers"])
    alone = lengths[baseline["name"]]
    has_own_batch = not baseline["options"]  # With a budget in steps, it accumulates the batches of all workers.
    if has_own_batch and results[baseline["name"]]["runs"][0].get("steps"):
        alone[:] = [steps / workers for steps in alone]
    plain = [each["name"] for each in candidates if each["strategy"] == "allreduce" and not each["options"]]
    reference = next((name for name in (*plain, baseline["name"]) if math.inf not in lengths[name]), None)
    if reference is None:
        raise UsageError(
            "Neither allreduce nor one process reached the target of the comparison with every seed, so there is "
            "nothing to measure steps against. Compare with an easier target, or train for longer."
        )
    strategies = []
    for candidate in candidates:
        result, run_lengths = results[candidate["name"]], lengths[candidate["name"]]
        ratios = [steps / other for steps, other in zip(run_lengths, lengths[reference], strict=True)]
        cost = LossCost(None, fmean(run_lengths) / fmean(lengths[reference]), (min(ratios), max(ratios)))
        if math.inf in run_lengths:
            cost = LossCost(gap="the target of the comparison was missed", is_known_to_be_poor=True)
        text = " ".join([candidate["strategy"], *map(quote_argument, candidate["options"])])
        outcome = _describe_outcome(key, result, results[reference])
        strategies.append(ComparedStrategy(text, result.get("period"), result.get("learning_rate"), cost, outcome))
    options = list(terms["options"])
    model = options[options.index("--model") + 1] if "--model" in options else ""
    ratios = [steps / other for steps, other in zip(lengths[reference], alone, strict=True)]
    factors = (min(ratios), fmean(ratios), max(ratios)) if has_own_batch and math.inf not in alone else ()
    return MeasuredSteps(tuple(strategies), workers, model, reference, factors)


def _describe_outcome(key: str, result: Mapping[str, Any], reference: Mapping[str, Any]) -> str:
    scores, others = ([run["final"] for run in each["runs"]] for each in (result, reference))
    if None in scores + others:
        return ""
    style = ".2%" if key == "error" else ".4g"
    return f"a test {key} of {fmean(scores):{style}} against {fmean(others):{style}}"


def _count_to_target(run: Mapping[str, Any], key: str, target: float) -> float:
    """Return the steps or epochs until `run` reached `target`."""
    errors = [*run[f"{key}s"][:-1], run["final"]]
    points = zip(run.get("steps") or range(1, len(errors) + 1), errors, strict=False)
    return next((float(length) for length, error in points if error is not None and error <= target), math.inf)
