"""Predict published times of training steps and collectives, and report the errors.

    python benchmarks/predictions/published_scaling.py --out OUT
    python benchmarks/predictions/published_scaling.py benchmarks/published/fsdp --out OUT

The folder, by default `benchmarks/published/scaling`, holds `steps.csv`, `collectives.csv` or both. They are written to
OUT with the column `predicted_seconds`, beside a plot. In each group of steps, the first row with the fewest GPUs
calibrates the speed of computation and is not scored. A row that cannot be expressed has no prediction, and counts as
an error of 100%. See `docs/reference/validation.md`.
"""

import argparse
import csv
import math
import sys
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from anabranch.errors import UsageError
from published_hardware import predict_collectives
from published_steps import calibrate_speed, predict_linearly, predict_step, read_number

Row = dict[str, str]

FOLDER = Path(__file__).resolve().parents[1] / "published" / "scaling"
LARGE_BYTES = 1e6
_MEASURED_COLUMNS = ("measured_value", "measured_unit", "step_seconds", "seconds")


@dataclass(frozen=True)
class Score:
    """The measured seconds of a row, and the predictions of the model, of linear scaling and of data sheets alone."""

    source: str
    measured: float
    predicted: float | None
    linear: float | None = None
    uncalibrated: float | None = None


def predict_steps(rows: Sequence[Row]) -> tuple[list[float | None], list[Score]]:
    """Return the predicted seconds of every row, and the scores of those that did not calibrate."""
    groups = defaultdict(list)
    for index, row in enumerate(rows):
        groups[row.get("source"), row.get("group") or index].append(index)
    settings = [_hide_measurements(row) for row in rows]
    predictions: list[float | None] = [None] * len(rows)
    scores = []
    for members in groups.values():
        first = min(members, key=lambda index: read_number(rows[index], "gpus", math.inf))
        seconds = read_number(rows[first], "step_seconds")
        try:
            speed = calibrate_speed(settings[first], seconds)
        except UsageError as error:
            print(f"Step {first + 1} cannot calibrate its group: {error}", file=sys.stderr)
            speed = 1.0
        for index in members:
            uncalibrated = None
            try:
                predictions[index], uncalibrated = predict_step(settings[index], speed), predict_step(settings[index])
            except UsageError as error:
                print(f"Step {index + 1} cannot be expressed: {error}", file=sys.stderr)
            if index != first and (measured := read_number(rows[index], "step_seconds")):
                linear = predict_linearly(settings[index], settings[first], seconds)
                scores.append(Score(rows[index].get("source", ""), measured, predictions[index], linear, uncalibrated))
    return predictions, scores


def print_errors(title: str, scores: Sequence[Score]) -> None:
    """Print a Markdown table of the relative errors of each source, and of all together."""
    if not scores:
        return
    others = {"uncalibrated": "uncalibrated", "linear": "linear scaling"} if any(s.linear for s in scores) else {}
    titles = "".join(f" {name}, median |" for name in others.values())
    print(f"\n{title}\n\n| source | rows | median | 90th percentile |{titles}")
    print("|---|" + "---:|" * (3 + len(others)))
    for source in (*dict.fromkeys(score.source for score in scores), None):
        chosen = [score for score in scores if source in (None, score.source)]
        errors = [_get_error(score.predicted, score.measured) for score in chosen]
        figures = [np.median(errors), np.percentile(errors, 90)]
        figures += [np.median([_get_error(getattr(s, name), s.measured) for s in chosen]) for name in others]
        cells = " | ".join(f"{figure:.1%}" for figure in figures)
        print(f"| {'all' if source is None else source} | {len(chosen)} | {cells} |")


def draw(panels: dict[str, list[Score]], path: Path) -> None:
    """Plot predicted against measured seconds, in one panel per file."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(5 * len(panels), 4.8), layout="constrained")
    for axes, (title, scores) in zip(figure.subplots(1, len(panels), squeeze=False)[0], panels.items(), strict=True):
        ends = np.array([min(score.measured for score in scores) / 2, max(score.measured for score in scores) * 2])
        axes.fill_between(ends, 0.8 * ends, 1.2 * ends, color="0.88", label="within 20%")
        axes.plot(ends, ends, color="0.5", linewidth=0.7)
        for number, source in enumerate(dict.fromkeys(score.source for score in scores)):
            points = [(s.measured, s.predicted or math.nan) for s in scores if s.source == source]
            axes.plot(*zip(*points, strict=True), "os^vD"[number % 5], markersize=4, alpha=0.8, label=source)
        axes.set(xscale="log", yscale="log", xlabel="measured seconds", ylabel="predicted seconds", title=title)
        axes.legend(fontsize="small", frameon=False)
    figure.savefig(path, dpi=100)


def main(arguments: Sequence[str] | None = None) -> None:
    """Predict, write and score the files that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "folder", type=Path, nargs="?", default=FOLDER, help="directory with steps.csv and collectives.csv"
    )
    parser.add_argument("--out", type=Path, required=True, help="directory for the predictions and the plot")
    options = parser.parse_args(arguments)
    steps, collectives = (_read_rows(options.folder / name) for name in ("steps.csv", "collectives.csv"))
    if not steps and not collectives:
        parser.error(f"{options.folder} has no rows in steps.csv or collectives.csv.")
    options.out.mkdir(parents=True, exist_ok=True)
    panels = {}
    if steps:
        predictions, panels["Training steps"] = predict_steps(steps)
        _write_rows(options.out / "steps.csv", steps, predictions)
        print_errors("Training steps", panels["Training steps"])
    if collectives:
        predictions = predict_collectives(map(_hide_measurements, collectives))
        _write_rows(options.out / "collectives.csv", collectives, predictions)
        scored = [
            (read_number(row, "bytes"), Score(row.get("source", ""), read_number(row, "seconds"), predicted))
            for row, predicted in zip(collectives, predictions, strict=True)
            if read_number(row, "seconds")
        ]
        panels["Collectives"] = [score for _, score in scored]
        print_errors("Collectives of 1 MB or more", [score for size, score in scored if size >= LARGE_BYTES])
        print_errors("Smaller collectives", [score for size, score in scored if size < LARGE_BYTES])
    if any(panels.values()):
        draw({title: scores for title, scores in panels.items() if scores}, options.out / "published_scaling.png")


def _hide_measurements(row: Row) -> Row:
    return {key: value for key, value in row.items() if key not in (*_MEASURED_COLUMNS, "source", "group")}


def _get_error(predicted: float | None, measured: float) -> float:
    return 1.0 if predicted is None else abs(predicted / measured - 1)


def _read_rows(path: Path) -> list[Row]:
    if not path.is_file():
        return []
    with path.open(newline="", encoding="utf-8-sig") as file:
        return list(csv.DictReader(file, restval=""))


def _write_rows(path: Path, rows: Sequence[Row], predictions: Sequence[float | None]) -> None:
    with path.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(dict.fromkeys([*rows[0], "predicted_seconds"])), extrasaction="ignore")
        writer.writeheader()
        for row, seconds in zip(rows, predictions, strict=True):
            writer.writerow({**row, "predicted_seconds": "" if seconds is None else f"{seconds:.6g}"})


if __name__ == "__main__":
    main()
