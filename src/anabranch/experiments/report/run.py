"""The page of one run."""

from collections.abc import Sequence
from pathlib import Path

from anabranch.experiments.report.charts import layout, lines, plain
from anabranch.experiments.report.layers import layers_section, png
from anabranch.experiments.report.learning import learning_section
from anabranch.experiments.report.page import Badge, Chart, Figure, Page, Section, Table, Tags, Tile
from anabranch.experiments.report.records import Json, Run, read_tensors
from anabranch.experiments.report.sections import asynchrony_section, setup_section, time_section
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.charts import Axis, Series, format_value
from anabranch.utils.formatting import amount, counted, likelihood_lines, regression_text, seconds_text

# What the classifier took for what: the confusion matrix, and the examples about which it is most wrong.


PLACES = {"file": "file", "line": "line of the table", "index": "index in the data"}  # as of `data.origin`
MOST_WRITTEN = 20  # classes of a matrix whose cells have room for their counts
SIDE = 440  # pixels


def mistakes_section(run: Run) -> Section:
    """The classifier's mistakes."""
    found = run.evaluation
    if found and "regression" in found:
        return regression_section(found, run.held_out)
    if found is None or "confusion" not in found:
        return Section("mistakes", "What it mistook", (reason(run),))
    parts: list[Chart | Tags | Table] = []
    names = found.get("class_names")  # None of runs of release 0.1.0
    if found["confusion"]:
        parts.append(confusion_chart(found["confusion"], names))
    if found.get("scores") and names:
        columns = [["-" if one is None else f"{one:.3f}" for one in scores] for scores in found["scores"].values()]
        caption = "Scores of each class" + ("" if found["auc"] is None else f"; AUC {found['auc']:.3f}")
        parts.append(Table(caption, ("class", "precision", "recall", "F1"), tuple(zip(names, *columns, strict=True))))
    mistakes = [
        one | ({key: names[one[key]] for key in ("label", "predicted")} if names else {}) for one in found["mistakes"]
    ]
    parts += worst(run.folder, mistakes, run.held_out)
    right = found["examples"] - found["wrong"]
    examples = f"{found['examples']:,} {run.held_out} examples"
    text = f"Of {examples}, {right:,} were classified rightly and {found['wrong']:,} were not."
    return Section("mistakes", "What it mistook", (text,), tuple(parts))


def regression_section(found: Json, part: str) -> Section:
    """Predictions against their targets, and the worst of them."""
    targets, predicted = zip(*sorted(found["pairs"]), strict=True)
    ends = [targets[0], targets[-1]]
    series = [
        Series(f"{part} examples", targets, predicted),
        Series("exact", ends, ends, reference=True, markers=False),
    ]
    chart = lines(
        "predictions",
        "Predictions and their targets",
        f"Of {len(targets)} examples.",
        series,
        Axis("target"),
        Axis("prediction"),
    )
    chart.figure["data"][0]["mode"], chart.figure["layout"]["hovermode"] = "markers", "closest"
    place = next((name for name in PLACES if name in found["mistakes"][0]), "row")
    rows = tuple((str(one[place]), amount(one["label"]), amount(one["predicted"])) for one in found["mistakes"])
    table = _with_cells(
        Table("The worst mistakes", (PLACES.get(place, place), "is", "predicted"), rows), found["mistakes"]
    )
    text = f"Of {found['examples']:,} {part} examples: {regression_text(found['regression'])}."
    return Section("mistakes", "What it mistook", (text,), (chart, table))


def _with_cells(table: Table, mistakes: Sequence[Json]) -> Table:
    """With the columns of the data, where the run has kept them."""
    cells = [one.get("cells", {}) for one in mistakes]
    rows = tuple((*row, *own.values()) for row, own in zip(table.rows, cells, strict=True))
    return Table(table.caption, (*table.heads, *(cells[0] if cells else ())), rows)


def reason(run: Run) -> str:
    """Why there is nothing to show."""
    if run.evaluation is not None:
        return "Nothing was classified: the run was unsupervised, or the data have no labels."
    if run.summary is None:
        return "The run has not ended: it will be evaluated then."
    return (
        "This run was made by an earlier version, which kept no evaluation.json: run it again to see its confusion "
        "matrix and its worst mistakes."
    )


def confusion_chart(confusion: Sequence[Sequence[int]], names: Sequence[str] | None = None) -> Chart:
    """The counts [own class, predicted class], by the classes' names.

    The template has one scale for the mistakes, and grey for the rest.
    """
    classes = list(names or map(str, range(len(confusion))))
    wrong = [[None if i == j or not n else n for j, n in enumerate(row)] for i, row in enumerate(confusion)]
    right = [[n if i == j else None for j, n in enumerate(row)] for i, row in enumerate(confusion)]
    written = len(classes) <= MOST_WRITTEN
    shape = layout(Axis("predicted class"), Axis("true class")) | {"height": SIDE, "hovermode": "closest"}
    shape["xaxis"] |= {"type": "category", "showgrid": False, "side": "bottom", "constrain": "domain"}
    shape["yaxis"] |= {"type": "category", "showgrid": False, "autorange": "reversed", "constrain": "domain"}
    traces = [_cells("mistakes", wrong, classes, written), _cells("right", right, classes, written)]
    note = "Rows are what they are, columns what they were taken for. Colour shows mistakes; grey cells are right."
    rows = tuple((name, *map(str, row)) for name, row in zip(classes, confusion, strict=True))
    table = Table("Confusion matrix: rows are the classes, columns what they were taken for", ("is", *classes), rows)
    return Chart("confusion", "Confusion matrix", note, {"data": traces, "layout": shape}, table)


def worst(folder: Path, mistakes: Sequence[Json], part: str) -> list[Tags | Table]:
    """The worst mistakes in this `part` of the data: a table, and their images if they are some."""
    place = next((name for name in PLACES if mistakes and name in mistakes[0]), None)  # earlier runs kept none
    keys = [key for key in ("row", place, "label", "predicted") if key]
    rows = [(*(str(one[key]) for key in keys), *map(_chance, _probabilities(one))) for one in mistakes]
    where = (f"row of the {part} set", *([PLACES[place]] if place else []))
    heads = (*where, "is", "taken for", "with probability", "probability of its own class")
    table = _with_cells(Table("The worst mistakes", heads, tuple(rows)), mistakes)
    images = read_tensors(RunDirectory(folder).pictures, ("mistakes",)).get("mistakes")
    if images is None or not len(images):
        return [table] if place else []
    tags = [
        Badge(
            f"a {one['label']} that was taken for a {one['predicted']}",
            png(image),
            (f"{one['label']} → {one['predicted']}", _chance(one["probability"]), *_name(one)),
        )
        for one, image in zip(mistakes, images, strict=True)
    ]
    note = "What it is → what it was taken for, and how sure the classifier was of that. The worst come first."
    return [Tags("The worst mistakes", note, tuple(tags), table)]


def _cells(name: str, counts: Sequence[Sequence[int | None]], classes: Sequence[str], written: bool) -> Figure:
    labels = [plain(name) for name in classes]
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
        "hovertemplate": "is %{y}, taken for %{x}: %{z}<extra></extra>",
        **(text if written else {}),
    }


def _name(one: Json) -> tuple[str, ...]:
    """Of its file, without the folders."""
    return (Path(one["file"]).name,) if "file" in one else ()


def _probabilities(one: Json) -> tuple[float, float]:
    return one["probability"], one["own_probability"]


def _chance(probability: float) -> str:
    return f"{100 * probability:.1f} %"


def run_page(run: Run) -> Page:
    """The page of a run, however far it got."""
    found: list[Section | None] = [
        learning_section([run]),
        time_section(run),
        asynchrony_section(run),
        mistakes_section(run),
        layers_section(run),
        setup_section(run.config, run.environment, (run.summary or {}).get("not_used", ())),
    ]
    sections = tuple(section for section in found if section)
    headline = verdict(run)
    return Page("Run", f"{headline} · {run.name}", headline, lede(run), tiles(run), sections)


def verdict(run: Run) -> str:
    """What came out, in a few words."""
    summary = run.summary
    if summary is None:
        return f"Not finished: {counted(len(run.epochs), 'epoch')} so far"
    if summary["test_error"] is not None:
        return f"{100 * summary['test_error']:.2f} % {run.held_out} error"
    if "regression" in summary:
        return regression_text(summary["regression"])
    if "likelihood" in summary:
        line = likelihood_lines(summary["likelihood"])[-1]
        return line[0].upper() + line[1:]
    last = summary["tasks"][-1]
    return f"{last['quantity'].capitalize()} {format_value(last['error'])}"


def lede(run: Run) -> str:
    """What was done, in a sentence."""
    options, summary = run.config["parallel"], run.summary
    servers = summary["servers"] if summary else 0
    with_servers = f" and {counted(servers, 'server')}" if servers else ""
    every = f", every {options['every']} steps" if options.get("every") else ""
    compressed = f", compressed ({options['compress']})," if options.get("compress") else ""
    workers = counted(summary["workers"] if summary else options["workers"], "worker")
    took = f" in {seconds_text(summary['seconds'])}" if summary else ""
    model, data = run.config["model"]["model"], run.config["data"]["data"]
    read = f" What was read: {summary['read']}." if summary and summary.get("read") else ""
    return (
        f"{model} learnt {data}{took}, with {options['strategy']}{every}{compressed} on {workers}{with_servers} "
        f"({WORLDS.get(options['world'], options['world'])}).{read}"
    )


WORLDS = {
    "single": "one process",
    "simulated": "simulated in one process",
    "mpi": "processes of MPI",
    "torch": "processes of torch.distributed",
}


def tiles(run: Run) -> tuple[Tile, ...]:
    """The key figures."""
    summary, options = run.summary, run.config["parallel"]
    workers = Tile("Workers", str(summary["workers"] if summary else options["workers"]), run.strategy)
    if summary is None:
        return (workers, Tile("Epochs so far", str(len(run.epochs))))
    error = [] if summary["test_error"] is None else [_error_tile(run, summary)]
    rate = Tile("Speed", f"{summary['samples_per_second'] or 0:,.0f}", "examples a second")
    threads = counted(summary["threads"], "thread")
    time = Tile("Training time", seconds_text(summary["seconds"]), f"{threads} a process, {summary['dtype']}")
    epochs = " + ".join(str(task["epochs"]) for task in summary["tasks"])
    total = sum(task["epochs"] for task in summary["tasks"])
    return (
        *error,
        time,
        rate,
        workers,
        Tile("Epochs", str(total), f"{epochs} of {len(summary['tasks'])} tasks" if summary["tasks"][1:] else ""),
    )


def _error_tile(run: Run, summary: Json) -> Tile:
    found = run.evaluation
    note = f"{found['wrong']:,} of {found['examples']:,} wrong" if found and "wrong" in found else ""
    return Tile(f"{run.held_out.capitalize()} error", f"{100 * summary['test_error']:.2f} %", note)
