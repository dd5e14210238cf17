"""Learning curves of one or several runs: the recorded metrics against epochs and against time."""

from collections.abc import Iterator, Sequence

from anabranch.api.report.charts import build_line_chart, mark_limit
from anabranch.api.report.page import Chart, Section
from anabranch.api.report.records import Json, Run, get_common_split
from anabranch.utils.charts import Axis, Series
from anabranch.utils.formatting import METRIC_LABELS, format_likelihood_lines

MAX_EPOCH_TICKS = 12  # Up to this number of epochs, every epoch gets an axis tick.


def build_learning_section(runs: Sequence[Run]) -> Section:
    """Build the section with the learning curves of `runs`."""
    # For a single run, the chart of the held-out loss also has the training loss.
    losses = [line for run in runs for line in run.epochs if line["quantity"] == "loss"]
    has_training_loss = len(runs) == 1 and all("test_loss" in line for line in losses)
    # A language model often trains for less than an epoch, and a single point says less than the chart by step.
    has_only_steps = all(run.steps and len(run.epochs) == 1 for run in runs)
    counts_steps = all(run.steps and run.counts_steps for run in runs)
    step_charts = build_step_charts(runs)
    leading = step_charts[:1] if counts_steps else []
    if counts_steps and get_unit(runs) == "epoch":
        has_training_loss = True  # The chart by step has it, in the unit that the user chose.
    charts = [
        *leading,
        *build_likelihood_charts(runs),
        *build_test_error_charts(runs),
        *build_loss_charts(runs),
        *([] if has_only_steps else build_epoch_charts(runs, omit="loss" if has_training_loss else "")),
        *build_metric_charts(runs),
        *step_charts[len(leading) :],
    ]
    text = tuple(_iter_remarks(runs)) if charts else ("No epoch has finished yet.",)
    return Section("learning", "Learning curves", text, tuple(charts))


def _iter_remarks(runs: Sequence[Run]) -> Iterator[str]:
    """Yield the notes for the report's learning section, such as warnings that a run did not learn.

    The notes also include each run's log-likelihood summary.
    """
    for run in runs:
        if likelihood := (run.summary or {}).get("likelihood"):
            yield f"{run.name}: {'; '.join(format_likelihood_lines(likelihood))}. {likelihood['says']}"
        if doubt := (run.summary or {}).get("score_doubt"):
            yield f"{run.name}: {doubt}"
        for task in run.summary["tasks"] if run.summary else ():
            if task.get("remark"):
                prefix = task["task"].capitalize() if len(runs) == 1 else f"{run.name}, {task['task']}"
                yield f"{prefix}: {task['remark'].rstrip('.')}."


def build_epoch_charts(runs: Sequence[Run], omit: str = "") -> list[Chart]:
    """Plot the monitored metrics other than `omit` against the epoch, with one line per run.

    For a single run, there is one line per training phase, such as a DBN layer or fine-tuning.
    """
    charts = []
    for number, (title, curves) in enumerate(group_epoch_records(runs).items(), 1):
        if title == omit:
            continue
        series = [
            Series(name, get_positions(records, runs), [line["error"] for line in records]) for name, records in curves
        ]
        quantity = curves[0][1][0]["quantity"]
        heading = f"{title[:1].upper()}{title[1:]} per {get_unit(runs)}"
        axes = build_epoch_axis(series, get_unit(runs)), Axis(quantity)
        note = METRIC_NOTES.get(quantity, "")
        if quantity == "loss" and any("regression" in (run.summary or {}) for run in runs):
            note += " The default for regression is half the squared error on standardized targets."
        charts.append(build_line_chart(f"curve-{number}", heading, note, series, *axes))
    return charts


def group_epoch_records(runs: Sequence[Run]) -> dict[str, list[tuple[str, list[Json]]]]:
    """Sort the per-epoch log entries of `runs` into charts, one for each logged metric.

    With several runs, each training phase also gets its own chart.

    Return a mapping from chart title to (series name, log entries) pairs.
    """
    curves: dict[str, list[tuple[str, list[Json]]]] = {}
    for run in runs:
        for task in run.tasks:
            if records := run.get_epochs(task):
                quantity = records[0]["quantity"]
                title = quantity if len(runs) == 1 else f"{quantity} ({strip_layer_sizes(task)})"
                curves.setdefault(title, []).append((task if len(runs) == 1 else run.name, records))
    return curves


def build_test_error_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the test error per epoch. Return an empty list if no run recorded it."""
    series = [
        Series(task if len(runs) == 1 else run.name, get_positions(records, runs), get_error_percentages(records))
        for run in runs
        for task in run.tasks
        if (records := [line for line in run.get_epochs(task) if "test_error" in line])
    ]
    if not series:
        return []
    split = get_common_split(runs)
    note = f"Percentage of {split} examples that were misclassified."
    title = f"{split.capitalize()} error per {get_unit(runs)}"
    return [
        build_line_chart(
            "test-error", title, note, series, build_epoch_axis(series, get_unit(runs)), build_error_axis(split)
        )
    ]


def build_loss_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the held-out loss per epoch, if it was recorded. For a single run, also plot the training loss."""
    split, series = get_common_split(runs), []
    for run in runs:
        if records := [line for line in run.epochs if "test_loss" in line]:
            series.append(
                Series(
                    run.name if len(runs) > 1 else f"{split} loss",
                    get_positions(records, runs),
                    [line["test_loss"] for line in records],
                )
            )
            if len(runs) == 1:
                series.append(
                    Series(
                        "training loss",
                        get_positions(records, runs),
                        [line["loss"] for line in records],
                        reference=True,
                    )
                )
    if not series:
        return []
    note = f"If the {split} loss rises while the training loss falls, the model is overfitting."
    return [
        build_line_chart(
            "test-loss",
            f"{split.capitalize()}{' and training' if len(runs) == 1 else ''} loss per {get_unit(runs)}",
            note,
            series,
            build_epoch_axis(series, get_unit(runs)),
            Axis("loss"),
        )
    ]


def build_likelihood_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the held-out log-likelihood per epoch. Return an empty list if no run recorded it."""
    series = [
        Series(
            task if len(runs) == 1 else run.name,
            get_positions(records, runs),
            [line["log_likelihood"] for line in records],
        )
        for run in runs
        for task in run.tasks
        if (records := [line for line in run.get_epochs(task) if "log_likelihood" in line])
    ]
    if not series:
        return []
    note = (
        "Higher is better. For large RBMs this is a rough estimate that may be too high. For upper layers it is a "
        "lower bound."
    )
    title = f"{get_common_split(runs).capitalize()} log-likelihood"
    return [
        build_line_chart(
            "likelihood", title, note, series, build_epoch_axis(series, get_unit(runs)), Axis("nats per example")
        )
    ]


def build_metric_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the metrics that strategies log per epoch, one chart per metric."""
    series_by_label: dict[str, list[Series]] = {}
    for run in runs:
        for task in run.tasks:
            records = [line for line in run.get_epochs(task) if "figures" in line]
            for name in dict.fromkeys(name for line in records for name in line["figures"]):
                logged = [line for line in records if name in line["figures"]]
                values = [line["figures"][name] for line in logged]
                label = METRIC_LABELS.get(name, name)
                series_by_label.setdefault(label, []).append(
                    Series(task if len(runs) == 1 else run.name, get_positions(logged, runs), values)
                )
    return [
        build_line_chart(
            f"figure-{number}",
            f"{name[:1].upper()}{name[1:]}",
            METRIC_NOTES.get(name, ""),
            series,
            build_epoch_axis(series, get_unit(runs)),
            Axis(name, from_zero=True),
        )
        for number, (name, series) in enumerate(series_by_label.items(), 1)
    ]


def build_time_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the test error against training time.

    If a run did not record the test error, plot the monitored metric of the last training phase instead.
    """
    started = [run for run in runs if run.epochs]
    if not started:
        return []
    has_test_error = all(any("test_error" in line for line in run.epochs) for run in started)
    split = get_common_split(started)
    quantity = f"{split} error" if has_test_error else started[0].epochs[-1]["quantity"]
    virtual = all("virtual_clock" in line for run in started for line in run.epochs)
    series = []
    for run in started:
        records = [
            e for e in run.epochs if ("test_error" in e if has_test_error else is_last_task_record(run, e, quantity))
        ]
        errors = get_error_percentages(records) if has_test_error else [line["error"] for line in records]
        series += (
            [
                Series(
                    run.name if len(runs) > 1 else records[-1]["task"],
                    compute_epoch_end_times(run, records, virtual=virtual),
                    errors,
                )
            ]
            if records
            else []
        )
    least = 5 if len(runs) == 1 and runs[0].membership else 2  # A site has a finer chart in its own section.
    if not any(len(curve.x) >= least for curve in series):
        return []
    time_axis = Axis("virtual time (s)" if virtual else "training time (s)")
    note = "Time on the simulated cluster since the run began." if virtual else "Wall-clock time since training began."
    title = f"{quantity[:1].upper()}{quantity[1:]} vs. time"
    return [
        build_line_chart(
            "against-time",
            title,
            note,
            series,
            time_axis,
            build_error_axis(split) if has_test_error else Axis(quantity),
        )
    ]


def build_step_charts(runs: Sequence[Run]) -> list[Chart]:
    """Plot the minibatch loss and the gradient norm by step: of each task of one run, or of each of several runs."""
    loss_note = "Loss on the first rank, averaged into at most 100 points per line."
    norm_note = "Norm on the first worker, before clipping. Each of at most 100 points is the maximum of its steps."
    charts = []
    for key, title, note, quantity, curves in (
        ("steps", "Minibatch loss", loss_note, "loss", [run.steps for run in runs]),
        ("gradient-norm", "Gradient norm", norm_note, "gradient norm", [run.gradient_norms for run in runs]),
    ):
        series = [
            Series(task if len(runs) == 1 else run.name, [x for x, _ in points], [y for _, y in points], markers=False)
            for run, by_task in zip(runs, curves, strict=True)
            for task, points in by_task.items()
            if len(runs) == 1 or not task.startswith("layer ")  # Pretraining measures another quantity.
        ]
        if series:
            axes = Axis("training step"), Axis(quantity, log=suits_log_axis(series))
            charts.append(build_line_chart(key, title, note, series, *axes))
    changed_steps = {change["step"] for change in runs[0].changes} if len(runs) == 1 else set()
    for chart in charts:
        for step in sorted(changed_steps):
            mark_limit(chart, step, "change")
    return charts


METRIC_NOTES = {
    "reconstruction error": "Squared reconstruction error, summed over the visible units and averaged over the "
    "epoch's examples. Contrastive divergence tends to reduce it.",
    "reconstruction loss": "Cross-entropy between each example and the reconstruction of its corrupted version (half "
    "the squared error for Gaussian units), summed over the visible units and averaged over the epoch's examples.",
    "loss": "Training loss, averaged over the examples since the previous point.",
    METRIC_LABELS["distance of copies"]: "L2 distance between the two copies of the activations at the partition "
    "boundaries, over all examples, relative to the norm of the copies.",
    METRIC_LABELS["examples left out"]: "Examples whose updates had not been pushed when a quorum of workers ended "
    "the epoch.",
    METRIC_LABELS["rate factor"]: "Factor on the learning rate of local steps. Adam and Muon would otherwise learn "
    "less from a share of the batch than from all of it.",
    "RMS error": "Root mean squared difference between outputs and targets, over all training examples.",
}


def build_error_axis(split: str) -> Axis:
    """Return the axis for the error, in percent, on the dataset `split`, such as "test"."""
    return Axis(f"{split} error (%)", from_zero=True)


def build_epoch_axis(series: Sequence[Series], unit: str = "epoch") -> Axis:
    """Return the axis that counts epochs or steps, with integer ticks if there are few."""
    last = max(int(epoch) for curve in series for epoch in curve.x)
    return Axis(unit, ticks=tuple(range(1, last + 1)) if last <= MAX_EPOCH_TICKS else ())


def strip_layer_sizes(task: str) -> str:
    """Remove the layer sizes from a training phase's name, so that "layer 1 (64-30)" becomes "layer 1".

    The sizes differ between runs.
    """
    return task.partition(" (")[0]


def get_unit(runs: Sequence[Run]) -> str:
    """Return "step" if any of `runs` was evaluated every few steps, and otherwise "epoch"."""
    return "step" if any(run.epochs and "evaluation" in run.epochs[0] for run in runs) else "epoch"


def get_positions(epochs: Sequence[Json], runs: Sequence[Run]) -> list[float]:
    """Return the 1-based epoch number or the step count of each log entry in `epochs`, for a chart of `runs`."""
    by_steps = get_unit(runs) == "step"
    return [line["steps"] if by_steps else line["epoch"] + 1 for line in epochs]


def is_last_task_record(run: Run, line: Json, quantity: str) -> bool:
    """Return whether the log entry `line` holds the metric `quantity` and belongs to the run's last phase.

    A phase is the training of one DBN layer, fine-tuning, or ordinary training.
    """
    return bool(line["task"] == run.epochs[-1]["task"] and line["quantity"] == quantity)


def compute_epoch_end_times(run: Run, epochs: Sequence[Json], *, virtual: bool) -> list[float]:
    """Return the end time of each epoch, in seconds since training began.

    With `virtual`, the times are simulated. Otherwise they are training times that include earlier training phases.
    """
    if virtual:
        return [line["virtual_clock"] for line in epochs]
    start_times, total = dict[str, float](), 0.0
    for task in run.tasks:
        start_times[task] = total
        total += next((line["seconds"] for line in reversed(run.get_epochs(task))), 0.0)
    return [start_times[line["task"]] + line["seconds"] for line in epochs]


def get_error_percentages(epochs: Sequence[Json]) -> list[float]:
    """Return the test error in percent from each per-epoch log entry."""
    return [100 * line["test_error"] for line in epochs]


def suits_log_axis(series: Sequence[Series]) -> bool:
    """Return whether a log axis suits the series: all values are positive and span a factor of more than 20."""
    values = [value for curve in series for value in curve.y if value is not None]
    return bool(values) and min(values) > 0 and max(values) > 20 * min(values)
