"""Score `anabranch.plan` against published memory, step times and losses. Half a minute; needs transformers and peft.

    python benchmarks/predictions/published_plans.py [--rows] [--only wide_area|memory|loss] [--fit]

The measurements and their sources are in `benchmarks/published/plans/`. An error is |predicted / published - 1|, and
the bias is the median of the signed errors. For losses, it is the difference of the penalties in percentage points.
"Inside" is the fraction of the published values in the range that a plan prints, and "width" the median of those
ranges: the upper end over the lower for times, and their difference in points for losses.
"""

import argparse
import csv
import json
import logging
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

from scipy.optimize import least_squares

import anabranch
from anabranch.planning import profile_model
from anabranch.planning.figures import MARGIN
from anabranch.planning.loss import LAW, compute_penalty
from anabranch.simulation import ModelProfile
from anabranch.utils.formatting import markdown_table

FOLDER = Path(__file__).resolve().parents[1] / "published" / "plans"
FITTED = {("charles-2025", "4"), ("charles-2025", "5"), ("streaming-diloco", "6")}
Row = dict[str, str]
Bounds = tuple[float, float] | None
Comparisons = Iterator[tuple[str, float, float, Bounds]]  # the quantity, its prediction, its published value, its range


class Error(NamedTuple):
    """A signed error, and if the plan gives a range, whether that has the published value and how wide it is."""

    value: float
    is_inside: bool | None = None
    width: float | None = None


def read_rows(path: Path) -> list[Row]:
    return list(csv.DictReader(path.read_text(encoding="utf-8").splitlines()))


def compare_wide_area(row: Row) -> Comparisons:
    """The row's own compute time is the calibration, so only the link is tested."""
    sites, batch = int(row["sites"]), int(row["global_batch"])
    gpus, compute, step = sites * int(row["gpus_per_site"]), float(row["compute_seconds"]), float(row["step_seconds"])
    options: dict[str, Any] = {"gpu": row["gpu"], "gpus": gpus, "sites": sites, "dtype": row["dtype"], "curves": False}
    options |= {"bandwidth": f"{row['bandwidth_mbit']}Mbit/s", "latency": f"{row['latency_ms']}ms"}
    options |= {"sequence_length": int(row["sequence_length"]), "global_batch": batch, "steps": 100_000}
    options |= {"step_seconds": compute, "step_batch_size": batch // gpus}
    options["coordinator"] = "localhost:29400"  # The direct path, since no published run has a relay.
    plan = anabranch.plan(row["model"], "h100", strategies=[row["strategy"]], **options)
    waiting = plan.rows[0].step_seconds - plan.compute_seconds
    low, high = (seconds * (compute + waiting) / plan.rows[0].step_seconds for seconds in plan.rows[0].step_range)
    yield "step time", compute + waiting, step, (low, high)
    yield "waiting time", waiting, step - compute, None


@cache
def profile_config(text: str, lora_rank: str, length: int) -> ModelProfile:
    import transformers

    config = transformers.AutoConfig.for_model(**json.loads(text))
    if lora_rank:
        import peft

        adapters = peft.LoraConfig(r=int(lora_rank), target_modules="all-linear")
        build = transformers.AutoModelForCausalLM.from_config
        return profile_model(lambda: peft.get_peft_model(build(config), adapters), sequence_length=length)
    with tempfile.TemporaryDirectory() as folder:
        config.save_pretrained(folder)
        return profile_model(folder, sequence_length=length)


def compare_worker(row: Row) -> Comparisons:
    length, batch, gpus = (int(row[name]) for name in ("sequence_length", "global_batch", "gpus"))
    names = "tensor_parallel", "pipeline_parallel", "context_parallel", "expert_parallel", "zero", "microbatch"
    options: dict[str, Any] = {name: int(row[name]) for name in names}
    options |= {"recompute": row["recompute"] or None, "dtype": row["dtype"], "gpus": gpus, "global_batch": batch}
    if row["network_gbit_per_node"] and gpus > 8:
        options["bandwidth"] = f"{row['network_gbit_per_node']}Gbit/s"
    base = {"A100": "a100", "RTX": "pcie-workstation"}.get(row["gpu"].split()[0], "h100")
    model = row["model"] or profile_config(row["config"], row["lora_rank"], length)
    with tempfile.TemporaryDirectory() as folder:
        text = f'based_on = "{base}"\n[nodes]\naccelerator = "{row["gpu"]}"\n'
        if rate := row["gpu_memory_gb_per_s"]:
            memory = f'memory = "{row["gpu"].split()[1]}GiB"\nmemory_bandwidth = "{rate}GB/s"\n'
            text = f'based_on = "{base}"\n[nodes.accelerator]\n{memory}'
        (cluster := Path(folder, "cluster.toml")).write_text(text, encoding="utf-8")
        options |= {"workers": 1, "steps": 100_000, "sequence_length": length, "curves": False}
        (planned,) = anabranch.plan(model, cluster, strategies="allreduce", **options).rows
    if row["quantity"] == "memory_gib":
        yield "memory", planned.memory_bytes / 2**30, float(row["value"]), None
    else:
        yield "step time", planned.step_seconds, batch * length / gpus / float(row["value"]), planned.step_range


def score(rows: list[Row], compare: Callable[[Row], Comparisons], *, show: bool = False) -> dict[Any, list[Error]]:
    """Return the signed errors by quantity and kind of row."""
    errors = defaultdict(list)
    for row in rows:
        for quantity, predicted, published, bounds in compare(row):
            coverage = (bounds[0] <= published <= bounds[1], bounds[1] / bounds[0]) if bounds else ()
            errors[quantity, row["kind"]].append(Error(predicted / published - 1, *coverage))
            if show:
                print(f"{row['source']}, {row['run']}, {quantity}: {predicted:.4g} against {published:.4g}")
    return dict(sorted(errors.items()))


def list_penalties(rows: list[Row]) -> list[tuple[Row, float]]:
    baselines = {(row["source"], row["group"]): float(row["loss"]) for row in rows if row["method"] == "data-parallel"}
    others = (row for row in rows if row["method"] != "data-parallel")
    return [(row, float(row["loss"]) / baselines[row["source"], row["group"]] - 1) for row in others]


def fit_law(rows: list[Row]) -> tuple[float, ...]:
    """Return the constants of the law that fit the rows of `FITTED` best."""
    points = [
        (float(row["parameters"]), int(row["replicas"]), int(row["every"]), penalty)
        for row, penalty in list_penalties(rows)
        if (row["source"], row["table"]) in FITTED
    ]
    fitted = least_squares(lambda law: [100 * (compute_penalty(*x, law) - y) for *x, y in points], [0.01, 0, 0, 0])
    return tuple(map(float, fitted.x))


def score_losses(rows: list[Row], *, show: bool = False) -> dict[Any, list[Error]]:
    """Return the signed errors in points, by source and table. Rows for which a plan gives no number are left out."""
    errors = defaultdict(list)
    for row, penalty in list_penalties(rows):
        replicas, strategy = int(row["replicas"]), f"{row['method']} --every {row['every']}"
        options: dict[str, Any] = {"sites": replicas, "gpus": 8 * replicas, "tokens": row["tokens"], "curves": False}
        predicted = (
            anabranch.plan(row["parameters"], "h100", strategies=strategy, workers=replicas, **options)
            .rows[0]
            .loss_penalty
        )
        if predicted is not None:
            errors[row["source"], row["table"]].append(
                Error(100 * (predicted - penalty), abs(predicted - penalty) <= MARGIN, 200 * MARGIN)
            )
        if show:
            ours = "no number" if predicted is None else f"{predicted:.2%}"
            print(f"{row['source']}, {row['group']}, {replicas} x {strategy}: {ours} against {penalty:.2%}")
    return errors


def print_errors(headers: list[str], errors: dict[Any, list[Error]], spec: str) -> None:
    rows = []
    for key, each in errors.items():
        values = [error.value for error in each]
        sizes = [format(median(map(abs, values)), spec), format(median(values), f"+{spec}")]
        coverage = ["", ""]
        if each[0].width is not None:
            coverage = [f"{fmean(x.is_inside for x in each):.0%}", f"{median(x.width for x in each):.1f}"]
        rows.append([*key, str(len(each)), *sizes, format(max(map(abs, values)), spec), *coverage])
    columns = [*headers, "rows", "median", "bias", "worst", "inside", "width"]
    print(markdown_table(columns, rows, headers), end="\n\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, nargs="?", default=FOLDER)
    parser.add_argument("--rows", action="store_true", help="Print every row.")
    parser.add_argument("--only", choices=["wide_area", "memory", "loss"])
    parser.add_argument("--fit", action="store_true", help="Only fit the constants of the law for the loss.")
    options = parser.parse_args()
    logging.disable(logging.INFO)
    if options.fit:
        print("fitted", *(f"{x:.3g}" for x in fit_law(read_rows(options.folder / "loss.csv"))), "\nin use", *LAW)
        return
    for name, compare in (("wide_area", compare_wide_area), ("memory", compare_worker)):
        if options.only in (None, name):
            errors = score(read_rows(options.folder / f"{name}.csv"), compare, show=options.rows)
            print_errors(["quantity", "kind"], errors, ".0%")
    if options.only in (None, "loss"):
        print_errors(
            ["source", "table"], score_losses(read_rows(options.folder / "loss.csv"), show=options.rows), ".2f"
        )


if __name__ == "__main__":
    main()
