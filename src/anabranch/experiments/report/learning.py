"""Learning curves: what the tasks of one run, or of several, watched from epoch to epoch, and against time."""

from collections.abc import Iterator, Sequence

from anabranch.experiments.report.charts import lines
from anabranch.experiments.report.page import Chart, Section
from anabranch.experiments.report.records import Json, Run, held_out
from anabranch.utils.charts import Axis, Series
from anabranch.utils.formatting import likelihood_lines

FEW_EPOCHS = 12  # that all have a number on the axis


def learning_section(runs: Sequence[Run]) -> Section:
    """How the runs learnt."""
    charts = [
        *likelihood_charts(runs),
        *test_error_charts(runs),
        *loss_charts(runs),
        *epoch_charts(runs),
        *figure_charts(runs),
        *step_charts(runs),
    ]
    text = tuple(_remarks(runs)) if charts else ("No epoch has ended yet.",)
    return Section("learning", "How it learnt", text, tuple(charts))


def _remarks(runs: Sequence[Run]) -> Iterator[str]:
    """What is to be said of likelihoods, and of those that have learnt nothing."""
    for run in runs:
        if found := (run.summary or {}).get("likelihood"):
            yield f"{run.name}: {'; '.join(likelihood_lines(found))}. {found['says']}"
        for task in run.summary["tasks"] if run.summary else ():
            if task.get("remark"):
                whose = task["task"].capitalize() if len(runs) == 1 else f"{run.name}, {task['task']}"
                yield f"{whose}: {task['remark']}."


def epoch_charts(runs: Sequence[Run]) -> list[Chart]:
    """What the tasks watched: a chart for each quantity, with a line for each task; of several runs, for each task."""
    charts = []
    for number, (title, part) in enumerate(parts(runs).items(), 1):
        series = [Series(name, places(found), [line["error"] for line in found]) for name, found in part]
        quantity = part[0][1][0]["quantity"]
        heading = f"{title[:1].upper()}{title[1:]} after each epoch"
        axes = epoch_axis(series), Axis(quantity)
        charts.append(lines(f"curve-{number}", heading, NOTES.get(quantity, ""), series, *axes))
    return charts


def parts(runs: Sequence[Run]) -> dict[str, list[tuple[str, list[Json]]]]:
    """By the titles of charts: the names of their lines, and the epochs of each."""
    found: dict[str, list[tuple[str, list[Json]]]] = {}
    for run in runs:
        for task in run.tasks:
            if course := run.course(task):
                quantity = course[0]["quantity"]
                title = quantity if len(runs) == 1 else f"{quantity} of {short(task)}"
                found.setdefault(title, []).append((task if len(runs) == 1 else run.name, course))
    return found


def test_error_charts(runs: Sequence[Run]) -> list[Chart]:
    """The test error after each epoch, where it was watched."""
    series = [
        Series(task if len(runs) == 1 else run.name, places(found), percent(found))
        for run in runs
        for task in run.tasks
        if (found := [line for line in run.course(task) if "test_error" in line])
    ]
    if not series:
        return []
    part = held_out(runs)
    note = f"The part of the {part} examples that were taken for another class."
    title = f"{part.capitalize()} error after each epoch"
    return [lines("test-error", title, note, series, epoch_axis(series), error_axis(part))]


def loss_charts(runs: Sequence[Run]) -> list[Chart]:
    """The loss of the held-out examples after each epoch, where it was watched; of one run beside that of training."""
    part, series = held_out(runs), []
    for run in runs:
        if found := [line for line in run.epochs if "test_loss" in line]:
            series.append(
                Series(
                    run.name if len(runs) > 1 else f"{part} examples",
                    places(found),
                    [line["test_loss"] for line in found],
                )
            )
            if len(runs) == 1:
                series.append(
                    Series("training examples", places(found), [line["loss"] for line in found], reference=True)
                )
    if not series:
        return []
    note = "Where it rises while that of the training examples falls, the model overfits."
    return [
        lines("test-loss", f"{part.capitalize()} loss after each epoch", note, series, epoch_axis(series), Axis("loss"))
    ]


def likelihood_charts(runs: Sequence[Run]) -> list[Chart]:
    """The log-likelihood of the held-out examples, where it was followed."""
    series = [
        Series(task if len(runs) == 1 else run.name, places(found), [line["log_likelihood"] for line in found])
        for run in runs
        for task in run.tasks
        if (found := [line for line in run.course(task) if "log_likelihood" in line])
    ]
    if not series:
        return []
    note = "Higher is better. Of large machines a rough estimate, which may be too high; of upper layers a lower bound."
    title = f"{held_out(runs).capitalize()} log-likelihood"
    return [lines("likelihood", title, note, series, epoch_axis(series), Axis("nats an example"))]


def figure_charts(runs: Sequence[Run]) -> list[Chart]:
    """What strategies tell of their epochs, a chart for each figure."""
    found: dict[str, list[Series]] = {}
    for run in runs:
        for task in run.tasks:
            course = [line for line in run.course(task) if "figures" in line]
            for name in dict.fromkeys(name for line in course for name in line["figures"]):
                told = [line for line in course if name in line["figures"]]
                values = [line["figures"][name] for line in told]
                found.setdefault(name, []).append(Series(task if len(runs) == 1 else run.name, places(told), values))
    return [
        lines(
            f"figure-{number}",
            f"{name[:1].upper()}{name[1:]}",
            NOTES.get(name, ""),
            series,
            epoch_axis(series),
            Axis(name, from_zero=True),
        )
        for number, (name, series) in enumerate(found.items(), 1)
    ]


def time_charts(runs: Sequence[Run]) -> list[Chart]:
    """The error against time: the test error where all have watched it, else what the last task watched."""
    begun = [run for run in runs if run.epochs]
    if not begun:
        return []
    tested = all(any("test_error" in line for line in run.epochs) for run in begun)
    part = held_out(begun)
    quantity = f"{part} error" if tested else begun[0].epochs[-1]["quantity"]
    virtual = all("virtual_clock" in line for run in begun for line in run.epochs)
    series = []
    for run in begun:
        found = [e for e in run.epochs if ("test_error" in e if tested else last_task(run, e, quantity))]
        errors = percent(found) if tested else [line["error"] for line in found]
        series += (
            [Series(run.name if len(runs) > 1 else found[-1]["task"], times(run, found, virtual=virtual), errors)]
            if found
            else []
        )
    if not any(len(one.x) > 1 for one in series):
        return []
    clock = Axis("virtual seconds" if virtual else "seconds of training")
    note = "Time of the simulated cluster since the run began." if virtual else "Wall-clock time since training began."
    title = f"{quantity[:1].upper()}{quantity[1:]} against time"
    return [lines("against-time", title, note, series, clock, error_axis(part) if tested else Axis(quantity))]


def step_charts(runs: Sequence[Run]) -> list[Chart]:
    """The loss of the updates of one run, within its epochs."""
    if len(runs) != 1 or not runs[0].steps:
        return []
    series = [
        Series(task, [at for at, _ in points], [loss for _, loss in points], markers=False)
        for task, points in runs[0].steps.items()
    ]
    note = "Of the updates that the first rank made, as means of up to a hundred parts of each task."
    steps = Axis("update of the task")
    return [lines("steps", "Loss of the minibatches", note, series, steps, Axis("loss", log=positive(series)))]


NOTES = {
    "reconstruction error": "Squared error of a minibatch's reconstruction, summed over the visible units, mean over "
    "the epoch's examples: what contrastive divergence lowers.",
    "reconstruction loss": "Cross-entropy of a minibatch's examples and what is made of corrupted ones (of Gaussian "
    "units half the squared error), summed over the visible units, mean over the epoch's examples.",
    "loss": "Cross-entropy of the minibatches (of a regression, half the squared error of standardised targets), mean "
    "over the epoch's examples.",
    "distance of copies": "Root of the summed squared differences between both copies of the layers at the cuts, for "
    "all examples, as a part of the copies' own size.",
    "examples left out": "What workers had not pushed when a quorum of them ended the epoch.",
    "RMS error": "Root of the mean squared difference between outputs and targets, over all training examples.",
}


def error_axis(part: str) -> Axis:
    """The error on a part of the data."""
    return Axis(f"{part} error, %", from_zero=True)


def epoch_axis(series: Sequence[Series]) -> Axis:
    """The axis of the epochs, without halves of them."""
    last = max(int(place) for one in series for place in one.x)
    return Axis("epoch", ticks=tuple(range(1, last + 1)) if last <= FEW_EPOCHS else ())


def short(task: str) -> str:
    """The name of a task without the sizes, which differ from run to run."""
    return task.partition(" (")[0]


def places(epochs: Sequence[Json]) -> list[float]:
    """Their numbers, from 1."""
    return [line["epoch"] + 1 for line in epochs]


def last_task(run: Run, line: Json, quantity: str) -> bool:
    """Whether an epoch is of the last task of its run, and watched this quantity."""
    return bool(line["task"] == run.epochs[-1]["task"] and line["quantity"] == quantity)


def times(run: Run, epochs: Sequence[Json], *, virtual: bool) -> list[float]:
    """When the epochs ended: virtual seconds, or seconds of training, those of the tasks before included."""
    if virtual:
        return [line["virtual_clock"] for line in epochs]
    before, total = dict[str, float](), 0.0
    for task in run.tasks:
        before[task] = total
        total += next((line["seconds"] for line in reversed(run.course(task))), 0.0)
    return [before[line["task"]] + line["seconds"] for line in epochs]


def percent(epochs: Sequence[Json]) -> list[float]:
    """Their test errors."""
    return [100 * line["test_error"] for line in epochs]


def positive(series: Sequence[Series]) -> bool:
    """Whether all values can stand on a logarithmic axis, and are worth one."""
    values = [value for one in series for value in one.y if value is not None]
    return bool(values) and min(values) > 0 and max(values) > 20 * min(values)
