"""The files of a comparison: `comparison.json` with every figure, `comparison.md`, and its pictures."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from anabranch.experiments.comparison.curves import LearningCurve
from anabranch.experiments.comparison.ranking import answer
from anabranch.experiments.comparison.study import Study, Trials
from anabranch.experiments.comparison.tables import all_sheets, markdown
from anabranch.experiments.comparison.terms import ALONE
from anabranch.experiments.report.comparison import curve_charts
from anabranch.training.measure import DOUBT, Measure
from anabranch.utils.cores import disturbance
from anabranch.utils.environment import environment
from anabranch.utils.files import write_json, write_text
from anabranch.utils.formatting import counted
from anabranch.utils.plotting import save_charts


def write(study: Study, folder: Path) -> None:
    """Write the files of a comparison into `folder`."""
    content, measure = as_data(study), study.terms.measure
    title = f"Test {measure.name} against time, and against epochs"
    write_json(folder / "comparison.json", content)
    write_json(folder / "environment.json", environment())
    lines = [
        f"# {heading(study)}\n",
        f"{answer(study.places, study.target, study.equal_seconds)}\n",
        *map(markdown, all_sheets(study)),
    ]
    lines += [f"![{title}](curves.svg)\n", *(f"- {note}" for note in notes(study))]
    write_text(folder / "comparison.md", "\n".join(lines) + "\n")
    save_charts(curve_charts(content, measure, log_y=measure.proportion), title, folder / "curves")


def heading(study: Study) -> str:
    """What was compared."""
    workers = study.terms.contenders[-1].workers
    return f"{len(study.terms.contenders) - 1} strategies on {workers} workers, and one process"


def notes(study: Study) -> list[str]:
    """What one must know to judge the figures."""
    terms = study.terms
    where = "virtual, of the simulated cluster" if terms.world == "simulated" else "of this machine's clock, on MPI"
    equal = "examples" if terms.equal == "examples" else "time: as much as one process needs for its epochs"
    lines = [
        f"Each has the same {equal}; the same initial weights and order of the data for the same seed.",
        f"Learning rates: the best of {terms.budget} each, on {100 * terms.validation:g} % of the training examples, "
        f"held out, with one seed; the other tables' {terms.measure.name}s are the test part's.",
        f"Seconds are {where}. {terms.seeds} seeds each; ± is half of the mean's 95 % interval (Student's t).",
    ]
    if disturbed := disturbance(max(run.others for result in study.results.values() for run in result.runs)):
        lines.append(f"The machine was busy: {disturbed}.")
    for name, result in study.results.items():
        if idle := [run.remark for run in result.runs if run.remark]:
            lines.append(f"{name} learnt nothing with {len(idle)} of {counted(len(result.runs), 'seed')}: {idle[0]}.")
    if terms.seeds > 1:
        lines.append(
            "Contenders share a place (=) if paired comparisons over the seeds do not tell them apart; they are in "
            "order of what a run costs. The comparisons are at 95 % together (Holm's correction), not each."
        )
    return lines + _of_estimates(study)


def _of_estimates(study: Study) -> list[str]:
    """What the likelihoods are, and which may not be quoted."""
    known = {name: [run.estimate for run in one.runs if run.estimate] for name, one in study.results.items()}
    if not known[ALONE]:
        return []
    first = known[ALONE][0]
    what = "lower bounds of the log-likelihood" if first.bound else "log-likelihoods"
    lines = [f"Figures are {what}, in nats an example: higher is better. Those before a run's end are not checked."]
    if first.quotable:
        lines.append(f"Of one process with its first seed: {first.says}")
    for name, estimates in known.items():
        if doubts := [one.says for one in estimates if not one.quotable]:
            seeds = f"{len(doubts)} of {counted(study.terms.seeds, 'seed')}"
            lines.append(f"{name} is not quotable ({DOUBT}) with {seeds}. The first: {doubts[0]}")
    if names := ", ".join(name for name, trials in study.trials.items() if trials.in_doubt):
        lines.append(f"Trials of {names} are not quotable ({DOUBT}): another learning rate may be the best.")
    return lines


def as_data(study: Study) -> dict[str, Any]:
    """Everything, as `comparison.json` holds it: two comparisons on one simulated cluster have the same bytes."""
    measure = study.terms.measure
    return {
        "heading": heading(study),
        "verdict": answer(study.places, study.target, study.equal_seconds),
        f"target_{measure.key}": measure.stored(study.target),
        "equal_seconds": study.equal_seconds,
        "terms": study.terms.as_data(),
        "ranking": [_place(place.number, place.result.contender.name) for place in study.places],
        "trials": {name: _trials(trials, measure) for name, trials in study.trials.items()},
        "results": {
            name: {"learning_rate": result.rate, "runs": [_run(run, measure) for run in result.runs]}
            for name, result in study.results.items()
        },
        "tables": [asdict(sheet) for sheet in all_sheets(study)],
        "notes": notes(study),
    }


def _place(number: int, name: str) -> dict[str, Any]:
    return {"place": number, "name": name}


def _run(run: LearningCurve, measure: Measure) -> dict[str, Any]:
    """Convert a learning curve to JSON data, with the measure's own key and sign."""
    fields = asdict(run) | {"errors": tuple(map(measure.stored, run.errors)), "final": measure.stored(run.final)}
    fields |= fields.pop("estimate") or {}
    return {f"{measure.key}s" if name == "errors" else name: value for name, value in fields.items()}


def _trials(trials: Trials, measure: Measure) -> Sequence[dict[str, Any]]:
    """The figure of a rate that diverged is null."""
    return [
        {"learning_rate": rate, measure.key: measure.stored(error)}
        | ({"quotable": False} if rate in trials.in_doubt else {})
        for rate, error in trials.errors.items()
    ]
