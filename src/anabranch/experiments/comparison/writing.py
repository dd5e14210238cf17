"""The output files of a comparison: `comparison.json` with all results, `comparison.md`, and the charts."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import fmean
from typing import Any

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.ranking import get_decisive_factor
from anabranch.experiments.comparison.study import Study, Trials
from anabranch.experiments.comparison.tables import format_markdown, make_result_tables
from anabranch.experiments.comparison.terms import BASELINE_NAME
from anabranch.experiments.comparison.verdict import format_conclusion
from anabranch.experiments.report.comparison import build_curve_specs
from anabranch.training.measure import UNRELIABLE_MARK, Measure
from anabranch.utils.cores import format_load_warning
from anabranch.utils.environment import collect_environment
from anabranch.utils.files import write_json, write_text
from anabranch.utils.formatting import format_count
from anabranch.utils.plotting import save_charts

_EQUAL_WITHIN = 0.02  # Asynchronous workers end an epoch a few batches early or late.


def write_comparison(study: Study, folder: Path) -> None:
    """Write the files of a comparison into `folder`."""
    content, measure = study_to_json(study), study.terms.measure
    title = f"Test {measure.name} by time and by {'step' if study.results[BASELINE_NAME].runs[0].steps else 'epoch'}"
    write_json(folder / "comparison.json", content)
    write_json(folder / "environment.json", collect_environment())
    lines = [
        f"# {format_heading(study)}\n",
        f"{describe_setup(study)}\n",
        f"{format_conclusion(study)}\n",
        *map(format_markdown, make_result_tables(study)),
    ]
    lines += [f"![{title}](curves.svg)\n", *(f"- {note}" for note in make_comparison_notes(study))]
    write_text(folder / "comparison.md", "\n".join(lines) + "\n")
    save_charts(build_curve_specs(content, measure, log_y=measure.proportion), title, folder / "curves")


def format_heading(study: Study) -> str:
    """Return the title of the comparison, with the number of strategies and workers."""
    workers, count = study.terms.candidates[-1].workers, len(study.terms.candidates) - 1
    return f"{count} {'strategy' if count == 1 else 'strategies'} on {workers} workers, compared with one process"


def describe_setup(study: Study) -> str:
    """Return sentences that name the model, the data, the cluster and the length of training."""
    terms = study.terms
    where = f"Simulated cluster: {terms.cluster.get('name')}" if terms.backend == "simulated" else "Backend: MPI"
    if "--tasks-per-node" in terms.place:
        per_node = int(terms.place[terms.place.index("--tasks-per-node") + 1])
        where += f", {format_count(per_node, 'worker')} per node"
    return f"{study.subject} {where}. Length: {terms.length}.".lstrip()


def describe_caveats(study: Study) -> list[str]:
    """Return the notes that a reader of the ranking needs: on the network, and on budgets and periods that differ."""
    lines = [*filter(None, [study.network]), *study.terms.describe_lengths()]
    if unequal := _find_unequal_examples(study):
        ratios = ", ".join(f"{name} {ratio:.0%}" for name, ratio in unequal.items())
        lines.append(f"Examples trained on, relative to one process: {ratios}.")
    for name, cadence in study.cadences.items():
        if cadence.period and cadence.period > (steps := study.get_period(name) or 0):
            lines.append(
                f"{name} does not complete a round: its period is {cadence.period:,} steps, but a run has {steps:,}."
            )
    return lines


def _find_unequal_examples(study: Study) -> dict[str, float]:
    """Return each candidate's examples as a fraction of those of one process, if they should be equal but are not."""
    counts = {
        name: fmean(known)
        for name, result in study.results.items()
        if (known := [run.trained_examples for run in result.runs if run.trained_examples])
    }
    if study.terms.equal != "examples" or BASELINE_NAME not in counts:
        return {}
    ratios = {name: count / counts[BASELINE_NAME] for name, count in counts.items()}
    return {name: ratio for name, ratio in ratios.items() if abs(ratio - 1) > _EQUAL_WITHIN}


def _describe_conditions(study: Study) -> list[str]:
    """Return notes on the optimizers, and on the minibatches of the baseline."""
    baseline = study.terms.candidates[0]
    lines = [study.optimizers] if study.optimizers else []
    if baseline.options:
        lines.append(
            f"One process accumulates {baseline.options[-1]} minibatches per update, so that it takes as many steps as "
            f"each worker. They are {'not ' if study.terms.is_basic else ''}the minibatches that the workers draw."
        )
    if "optimizer" in study.terms.objects:
        lines.append("Learning rates are those of the first parameter group. All groups are scaled by the same factor.")
    return lines


def _describe_problems(study: Study) -> list[str]:
    """Return notes on runs that were disturbed or learned nothing, and on tuning that may have missed the best rate."""
    lines = []
    if disturbed := format_load_warning(max(run.others for result in study.results.values() for run in result.runs)):
        lines.append(f"The machine was busy: {disturbed}.")
    for name, result in study.results.items():
        if remarks := [run.remark for run in result.runs if run.remark]:
            seeds = f"{len(remarks)} of {format_count(len(result.runs), 'seed')}"
            lines.append(f"{name} learned nothing with {seeds}: {remarks[0].rstrip('.')}.")
    for candidate in study.terms.candidates[1:]:
        if candidate.user_strategy is not None and not candidate.tuned:
            lines.append(f"{candidate.name} is not tuned, because it has no field rule that holds a learning rate.")
        elif rule := candidate.own_rule:
            lines.append(f"{candidate.name} keeps its own optimizer settings ({rule.name}), except for the rate.")
    if names := ", ".join(name for name, trials in study.trials.items() if trials.is_at_edge):
        lines.append(f"The best rate is the lowest or highest one tried for {names}. A larger budget may improve it.")
    return lines


def list_warnings(study: Study) -> list[str]:
    """Return the notes that may change how the ranking is read, without those on the method."""
    return describe_caveats(study) + _describe_problems(study) + _describe_unreliable_estimates(study)


def make_comparison_notes(study: Study) -> list[str]:
    """Return the notes on method and caveats that a report shows below the tables."""
    terms = study.terms
    clock = "virtual, on the simulated cluster" if terms.backend == "simulated" else "wall-clock, measured with MPI"
    budget = "on the same number of examples" if terms.equal == "examples" else "for as long as one process does"
    if _find_unequal_examples(study):
        budget = f"for {terms.length}{', or longer with client sampling' if terms.lengths else ''}"
    held_out = "" if "validation" in terms.objects else f" of {100 * terms.validation:g}% of the training examples"
    lines = [
        f"Every candidate trains {budget}. Runs with the same seed have the same initial weights and shards.",
        *describe_caveats(study),
        f"Each learning rate is the best of {terms.budget}, tuned with one seed on a validation set{held_out}. "
        f"The ranking uses the test {terms.measure.name}.",
        f"Times are {clock}. Values are means over {format_count(terms.seeds, 'seed')}, and ± gives the 95% confidence "
        "interval (Student's t). If one is wider than its mean, its column gives the ranges of the runs instead.",
    ]
    lines.append("Steps are counted per worker. The period is the number of steps between two synchronizations.")
    if study.untrained:
        lines.append(
            f"Before training, the test {terms.measure.name} is {terms.measure.format_error(fmean(study.untrained))}."
        )
    if terms.seeds > 1:
        lines.append(
            "Candidates share a place (=) if paired tests over the seeds find no significant difference, and are then "
            "ordered by cost. The 95% confidence level holds for all tests together (Holm's correction)."
        )
    if terms.measure.raced:
        lines.append(
            "Without a test, a candidate ranks below another if, with every seed, it misses a target that the other "
            f"reaches, or needs at least {get_decisive_factor(terms.seeds):.2g} times as long. One that misses the "
            "target never ranks above one that always reaches it, and ranks below if it always ends far worse."
        )
    lines += _describe_conditions(study) + _describe_problems(study)
    return lines + _describe_estimates(study) + _describe_unreliable_estimates(study)


def _describe_estimates(study: Study) -> list[str]:
    """Return notes that explain the log-likelihood estimates."""
    first = next((run.estimate for run in study.results[BASELINE_NAME].runs if run.estimate), None)
    if first is None:
        return []
    quantity = "lower bounds of the log-likelihood" if first.bound else "log-likelihoods"
    lines = [
        f"Values are {quantity}, in nats per example; higher is better. Only the final estimate of a run is "
        "checked for reliability."
    ]
    if first.quotable:
        lines.append(f"Estimate for one process with the first seed: {first.says}")
    return lines


def _describe_unreliable_estimates(study: Study) -> list[str]:
    lines = []
    for name, result in study.results.items():
        estimates = [run.estimate for run in result.runs if run.estimate]
        if explanations := [item.says for item in estimates if not item.quotable]:
            seeds = f"{len(explanations)} of {format_count(study.terms.seeds, 'seed')}"
            lines.append(
                f"The estimate for {name} is unreliable ({UNRELIABLE_MARK}) with {seeds}. First case: {explanations[0]}"
            )
    if names := ", ".join(name for name, trials in study.trials.items() if trials.unreliable_rates):
        lines.append(
            f"Tuning estimates for {names} are unreliable ({UNRELIABLE_MARK}), so another learning rate may be better."
        )
    return lines


def study_to_json(study: Study) -> dict[str, Any]:
    """Return the contents of `comparison.json`. Repeating a simulated comparison gives identical contents."""
    measure = study.terms.measure
    return {
        "heading": format_heading(study),
        "setup": describe_setup(study),
        "verdict": format_conclusion(study),
        f"target_{measure.key}": measure.to_recorded_value(study.target),
        "untrained": [measure.to_recorded_value(error) for error in study.untrained],
        "equal_seconds": study.equal_seconds,
        "terms": study.terms.as_data(),
        "ranking": [_place_to_json(place.number, place.result.candidate.name) for place in study.places],
        "trials": {name: _trials_to_json(trials, measure) for name, trials in study.trials.items()},
        "results": {
            name: {
                "learning_rate": result.rate,
                "period": study.get_period(name),
                "runs": [_run_to_json(run, measure) for run in result.runs],
            }
            for name, result in study.results.items()
        },
        "tables": [asdict(sheet) for sheet in make_result_tables(study)],
        "notes": make_comparison_notes(study),
    }


def _place_to_json(number: int, name: str) -> dict[str, Any]:
    return {"place": number, "name": name}


def _run_to_json(run: LearningCurve, measure: Measure) -> dict[str, Any]:
    """Convert one run's learning curve to a dict for `comparison.json`.

    The values are stored under the name and with the sign of the metric `measure`.
    """
    fields: dict[str, Any] = asdict(run) | {
        "errors": tuple(map(measure.to_recorded_value, run.errors)),
        "final": measure.to_recorded_value(run.final),
    }
    fields |= fields.pop("estimate") or {}
    fields = {name: value for name, value in fields.items() if value or name not in ("steps", "metrics")}
    stored_keys = {"errors": f"{measure.key}s", "total_seconds": "whole"}
    return {stored_keys.get(name, name): value for name, value in fields.items()}


def _trials_to_json(trials: Trials, measure: Measure) -> Sequence[dict[str, Any]]:
    """Convert the results of a learning rate search to JSON data, with one dict per learning rate.

    The value for a learning rate that diverged is null.
    """
    return [
        {"learning_rate": rate, measure.key: measure.to_recorded_value(error)}
        | ({"quotable": False} if rate in trials.unreliable_rates else {})
        for rate, error in trials.errors.items()
    ]
