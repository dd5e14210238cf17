"""The HTML report of a single training run."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from anabranch.api.report.changes import build_changes_section
from anabranch.api.report.charts import build_layout, build_line_chart, escape_markup
from anabranch.api.report.layers import build_layers_section, encode_png
from anabranch.api.report.learning import build_learning_section, get_unit
from anabranch.api.report.membership import build_membership_section
from anabranch.api.report.page import Chart, Figure, Gallery, Page, Section, Table, Thumbnail, Tile
from anabranch.api.report.records import Json, Run, read_tensors
from anabranch.api.report.sections import (
    build_asynchrony_section,
    build_config_section,
    build_time_section,
    get_length_unit,
)
from anabranch.sites import read_gain
from anabranch.training.run_directory import RunDirectory, describe_sites
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import (
    format_amount,
    format_count,
    format_duration,
    format_likelihood_lines,
    format_mfu_peak,
    format_regression_metrics,
)

# Column headers for the keys by which `data.origin` locates an example.
ORIGIN_HEADERS = {"file": "file", "line": "line in the file", "index": "dataset index"}
MAX_ANNOTATED_CLASSES = 20  # With more classes, the counts do not fit into the cells of the confusion matrix.
CONFUSION_HEIGHT = 440  # pixels


def build_evaluation_section(run: Run) -> Section:
    """Build the evaluation section: confusion matrix, per-class scores and misclassified examples."""
    evaluation = run.evaluation
    if evaluation and "regression" in evaluation:
        return build_regression_section(evaluation, run.eval_split)
    if evaluation is None or "confusion" not in evaluation:
        return Section("mistakes", "Evaluation", (explain_missing_evaluation(run),))
    parts: list[Chart | Gallery | Table] = []
    names = evaluation.get("class_names")
    if evaluation["confusion"]:
        parts.append(build_confusion_chart(evaluation["confusion"], names))
    if evaluation.get("scores") and names:
        columns = [["-" if x is None else f"{x:.3f}" for x in scores] for scores in evaluation["scores"].values()]
        caption = "Per-class scores" + ("" if evaluation["auc"] is None else f" (AUC {evaluation['auc']:.3f})")
        parts.append(Table(caption, ("class", "precision", "recall", "F1"), tuple(zip(names, *columns, strict=True))))
    mistakes = [
        mistake | ({key: names[mistake[key]] for key in ("label", "predicted")} if names else {})
        for mistake in evaluation["mistakes"]
    ]
    parts += build_misclassified_parts(run.folder, mistakes, run.eval_split)
    n_correct = evaluation["examples"] - evaluation["wrong"]
    examples = f"{evaluation['examples']:,} {run.eval_split} examples"
    text = f"Of {examples}, {n_correct:,} were classified correctly and {evaluation['wrong']:,} incorrectly."
    return Section("mistakes", "Evaluation", (text,), tuple(parts))


def build_regression_section(evaluation: Json, split: str) -> Section:
    """Build the evaluation section of a regression run: predictions against targets, and the largest errors."""
    targets, predicted = zip(*sorted(evaluation["pairs"]), strict=True)
    limits = [targets[0], targets[-1]]
    series = [
        Series(f"{split} examples", targets, predicted),
        Series("perfect prediction", limits, limits, reference=True, markers=False),
    ]
    chart = build_line_chart(
        "predictions",
        "Predictions vs. targets",
        f"Shows {len(targets)} examples.",
        series,
        Axis("target"),
        Axis("prediction"),
    )
    chart.figure["data"][0]["mode"], chart.figure["layout"]["hovermode"] = "markers", "closest"
    origin_key = next((name for name in ORIGIN_HEADERS if name in evaluation["mistakes"][0]), "row")
    rows = tuple(
        (str(mistake[origin_key]), format_amount(mistake["label"]), format_amount(mistake["predicted"]))
        for mistake in evaluation["mistakes"]
    )
    table = _append_input_columns(
        Table("Largest errors", (ORIGIN_HEADERS.get(origin_key, origin_key), "target", "prediction"), rows),
        evaluation["mistakes"],
    )
    text = (
        f"Results on {evaluation['examples']:,} {split} examples: "
        f"{format_regression_metrics(evaluation['regression'])}."
    )
    return Section("mistakes", "Evaluation", (text,), (chart, table))


def _append_input_columns(table: Table, mistakes: Sequence[Json]) -> Table:
    """Return the table of wrong predictions with each example's input features appended, if the run saved them."""
    inputs = [mistake.get("cells", {}) for mistake in mistakes]
    rows = tuple((*row, *columns.values()) for row, columns in zip(table.rows, inputs, strict=True))
    return Table(table.caption, (*table.heads, *(inputs[0] if inputs else ())), rows)


def explain_missing_evaluation(run: Run) -> str:
    """Return a sentence that explains why the run has no classification results."""
    if run.summary and run.summary["test_error"] is None and (loss := format_loss(run)):
        return f"The model is not a classifier. {loss}."
    if run.evaluation is not None:
        return "There are no classification results, because the run was unsupervised or the data has no labels."
    if run.summary is None:
        return "The run will be evaluated when it finishes."
    return "This run has no evaluation.json. Run it again to see the confusion matrix and the misclassified examples."


def build_confusion_chart(confusion: Sequence[Sequence[int]], names: Sequence[str] | None = None) -> Chart:
    """Plot the confusion matrix `confusion` [true class, predicted class] as a heat map, labeled with `names`.

    Errors and correct predictions are separate traces, so that the color scale covers only the errors.
    """
    classes = list(names or map(str, range(len(confusion))))
    wrong = [[None if i == j or not n else n for j, n in enumerate(row)] for i, row in enumerate(confusion)]
    correct = [[n if i == j else None for j, n in enumerate(row)] for i, row in enumerate(confusion)]
    show_counts = len(classes) <= MAX_ANNOTATED_CLASSES
    figure_layout: dict[str, Any] = build_layout(Axis("predicted class"), Axis("true class")) | {
        "height": CONFUSION_HEIGHT,
        "hovermode": "closest",
    }
    figure_layout["xaxis"] |= {"type": "category", "showgrid": False, "side": "bottom", "constrain": "domain"}
    figure_layout["yaxis"] |= {"type": "category", "showgrid": False, "autorange": "reversed", "constrain": "domain"}
    traces = [
        _heatmap_trace("misclassified", wrong, classes, show_counts),
        _heatmap_trace("correct", correct, classes, show_counts),
    ]
    note = "Rows are true classes and columns are predicted classes. Errors are colored; correct predictions are gray."
    rows = tuple((name, *map(str, row)) for name, row in zip(classes, confusion, strict=True))
    table = Table("Confusion matrix (rows: true class, columns: predicted class)", ("true class", *classes), rows)
    return Chart("confusion", "Confusion matrix", note, {"data": traces, "layout": figure_layout}, table)


def build_misclassified_parts(folder: Path, mistakes: Sequence[Json], split: str) -> list[Gallery | Table]:
    """Build a gallery of the worst misclassified examples, or only a table if the examples are not images."""
    origin_key = next(
        (name for name in ORIGIN_HEADERS if mistakes and name in mistakes[0]), None
    )  # A run may have saved no origin.
    keys = [key for key in ("row", origin_key, "label", "predicted") if key]
    rows = [
        (*(str(mistake[key]) for key in keys), *map(_format_probability, _probabilities(mistake)))
        for mistake in mistakes
    ]
    origin_headers = (f"row in the {split} set", *([ORIGIN_HEADERS[origin_key]] if origin_key else []))
    headers = (
        *origin_headers,
        "true class",
        "predicted class",
        "probability of predicted class",
        "probability of true class",
    )
    table = _append_input_columns(Table("Misclassified examples", headers, tuple(rows)), mistakes)
    images = read_tensors(RunDirectory(folder).images, ("mistakes",)).get("mistakes")
    if images is None or not len(images):
        return [table] if origin_key else []
    thumbnails = [
        Thumbnail(
            f"Image of class {mistake['label']}, misclassified as {mistake['predicted']}",
            encode_png(image),
            (
                f"{mistake['label']} → {mistake['predicted']}",
                _format_probability(mistake["probability"]),
                *_file_name(mistake),
            ),
        )
        for mistake, image in zip(mistakes, images, strict=True)
    ]
    note = "True class → predicted class, with the predicted probability. The worst errors come first."
    return [Gallery("Misclassified examples", note, tuple(thumbnails), table)]


def _heatmap_trace(
    name: str, counts: Sequence[Sequence[int | None]], classes: Sequence[str], show_counts: bool
) -> Figure:
    labels = [escape_markup(name) for name in classes]
    text = {"text": [["" if n is None else format_value(n) for n in row] for row in counts], "texttemplate": "%{text}"}
    return {
        "type": "heatmap",
        "name": name,
        "x": labels,
        "y": labels,
        "z": [list(row) for row in counts],
        "xgap": 1,
        "ygap": 1,
        "zmin": 0,
        "zmax": max((n for row in counts for n in row if n), default=1),
        "showscale": False,
        "hoverongaps": False,
        "hovertemplate": "true %{y}, predicted %{x}: %{z}<extra></extra>",
        **(text if show_counts else {}),
    }


def _file_name(mistake: Json) -> tuple[str, ...]:
    """Return the table cell with a misclassified example's file name, as a tuple that is empty if it has no file."""
    return (Path(mistake["file"]).name,) if "file" in mistake else ()


def _probabilities(mistake: Json) -> tuple[float, float]:
    return mistake["probability"], mistake["own_probability"]


def _format_probability(probability: float) -> str:
    return f"{100 * probability:.1f}%"


def build_run_page(run: Run) -> Page:
    """Build the report of a finished or unfinished run."""
    optional_sections: list[Section | None] = [
        build_learning_section([run]),
        build_membership_section(run),
        build_changes_section(run),
        build_time_section(run),
        build_asynchrony_section(run),
        build_evaluation_section(run),
        build_layers_section(run),
        build_config_section(run.config, run.environment, (run.summary or {}).get("not_used", ())),
    ]
    sections = tuple(section for section in optional_sections if section)
    headline = format_headline(run)
    return Page("Run", f"{headline} · {run.name}", headline, format_introduction(run), build_tiles(run), sections)


def format_headline(run: Run) -> str:
    """Return the report's headline, which states the run's final metric or its progress."""
    summary = run.summary
    if summary is None:
        return f"Not finished: {format_progress(run)} so far"
    if summary["test_error"] is not None:
        return f"{100 * summary['test_error']:.2f}% {run.eval_split} error"
    if "regression" in summary:
        return format_regression_metrics(summary["regression"])
    if "likelihood" in summary:
        line = format_likelihood_lines(summary["likelihood"])[-1]
        return line[0].upper() + line[1:]
    last = summary["tasks"][-1]
    return format_loss(run) or f"{last['quantity'].capitalize()} {format_value(last['error'])}"


def format_loss(run: Run) -> str:
    """Format the final held-out loss with the perplexity of a language model, or return "" if there is none."""
    loss, perplexity = ((run.summary or {}).get(key) for key in ("test_loss", "test_perplexity"))
    if loss is None:
        return ""
    return f"{run.eval_split.capitalize()} loss {loss:.4g}" + (f", perplexity {perplexity:,.2f}" if perplexity else "")


def format_progress(run: Run) -> str:
    """Format how far an unfinished run has come, such as "3 epochs" or "200 steps"."""
    if run.counts_steps and run.last_step:
        return format_count(run.last_step, "step")
    unit = get_unit([run])
    return format_count(run.epochs[-1]["steps"] if unit == "step" else len(run.epochs), unit)


def format_introduction(run: Run) -> str:
    """Return the report's introduction, which names the model, dataset, strategy and backend."""
    options, summary = run.config["parallel"], run.summary
    servers = summary["servers"] if summary else 0
    with_servers = f" and {format_count(servers, 'server')}" if servers else ""
    every = f", synchronizing every {format_count(options['every'], 'step')}" if options.get("every") else ""
    compressed = f", with {options['compress']} compression" if options.get("compress") else ""
    workers = format_count(summary["workers"] if summary else options["workers"], "worker")
    duration = f" in {format_duration(summary['seconds'])}" if summary else ""
    model, data = run.config["model"]["model"], run.config["data"]["data"]
    data_note = f" Data: {summary['read']}." if summary and summary.get("read") else ""
    sites = f" This run is {text}." if (text := describe_sites(run.membership)) else ""
    where = f"at the site “{options['site']}”" if options.get("site") else f"on {workers}{with_servers}"
    verb = "Trained" if summary else "Training"
    return (
        f"{verb} {model} on {data}{duration}, using {run.strategy} {where} "
        f"({BACKEND_LABELS.get(options['backend'], options['backend'])}){every}{compressed}.{sites}{data_note}"
    )


BACKEND_LABELS = {
    "single": "one process",
    "simulated": "simulated in one process",
    "mpi": "MPI processes",
    "torch": "torch.distributed processes",
}


def build_tiles(run: Run) -> tuple[Tile, ...]:
    """Build the summary tiles: error, training time, the gain from other sites, throughput, workers and epochs."""
    summary, options = run.summary, run.config["parallel"]
    workers = Tile("Workers", str(summary["workers"] if summary else options["workers"]), run.strategy)
    if options.get("site"):
        workers = Tile("Site", options["site"], run.strategy)
    if summary is None:
        count, unit = format_progress(run).split()
        return (workers, Tile(f"{unit.removesuffix('s').capitalize()}s so far", count))
    error = [] if summary["test_error"] is None else [_error_tile(run, summary)]
    rate = Tile("Throughput", f"{summary['samples_per_second'] or 0:,.0f}", "examples per second")
    if summary.get("tokens_per_second"):
        rate = Tile("Throughput", f"{summary['tokens_per_second']:,.0f}", "tokens per second")
    mfu = [Tile("MFU", f"{summary['mfu']:.1%}", f"of {format_mfu_peak(summary)}")] if summary.get("mfu") else []
    threads = format_count(summary["threads"], "thread")
    time = Tile("Training time", format_duration(summary["seconds"]), f"{threads} per process, {summary['dtype']}")
    unit = get_length_unit(summary["tasks"])
    counts = [task[unit] for task in summary["tasks"]]
    parts = f"in {len(counts)} phases: {', '.join(map(str, counts))}" if counts[1:] else ""
    return (
        *error,
        time,
        *_build_gain_tiles(run),
        rate,
        *mfu,
        workers,
        Tile(unit.capitalize(), f"{sum(counts):,}", parts),
    )


def _build_gain_tiles(run: Run) -> list[Tile]:
    gain = read_gain(run.membership)
    return [Tile("Speed-up", f"{gain.speed_up:.2f}x", f"estimated, over {gain.fastest} alone")] if gain.seconds else []


def _error_tile(run: Run, summary: Json) -> Tile:
    evaluation = run.evaluation
    note = (
        f"{evaluation['wrong']:,} of {evaluation['examples']:,} misclassified"
        if evaluation and "wrong" in evaluation
        else ""
    )
    return Tile(f"{run.eval_split.capitalize()} error", f"{100 * summary['test_error']:.2f}%", note)
