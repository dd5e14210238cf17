"""The published results of the full experiments: the current commands reuse them, and the docs agree with them."""

import json
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import mean

import pytest

from anabranch.cli.main import main
from anabranch.experiments.catalogue import PAPERS
from anabranch.experiments.cell import Outcome, load_outcome
from anabranch.experiments.findings import Comparison, Entry
from anabranch.experiments.paper import Scope
from anabranch.experiments.papers.degrazia2012.cells import fit_power_law_exponent
from anabranch.experiments.papers.degrazia2012.experiment import FULL
from anabranch.experiments.papers.degrazia2012.tables import (
    build_figure_1_tables,
    build_figure_2_tables,
    build_follow_up_tables,
)

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "benchmarks/results"
PUBLISHED = sorted(path.name for path in RESULTS.iterdir() if path.is_dir())


def read_docs(paper: str) -> str:
    """Return the documentation page of `paper`, without spaces before percent signs."""
    return (ROOT / f"docs/papers/{paper}.md").read_text(encoding="utf-8").replace(" %", "%")


def outcomes(paper: str) -> dict[str, Outcome]:
    """Load the published outcomes whose arguments match the current runs."""
    folder = RESULTS / paper / "cells"
    cells = PAPERS[paper].cells(Scope(dtype="float32"))
    return {cell.name: published for cell in cells if (published := load_outcome(cell, folder))}


@pytest.mark.parametrize("paper", PUBLISHED)
def test_every_published_result_belongs_to_a_run_of_the_current_experiment_definition(paper: str) -> None:
    folders = {path.parent.name for path in (RESULTS / paper / "cells").glob("*/result.json")}
    assert folders
    assert set(outcomes(paper)) == folders


@pytest.mark.skipif(not os.environ.get("ANABRANCH_DATA"), reason="needs MNIST in $ANABRANCH_DATA")
@pytest.mark.parametrize(
    ("paper", "name"),
    [("degrazia2012", "recipe-rate-falling-time"), ("dziwulski2016", "time-allreduce-2-ethernet-1g")],
)
def test_simulator_still_gives_the_published_times(paper: str, name: str, tmp_path: Path) -> None:
    """If a change of the cost model is intended, rerun the paper's timing runs and update its page."""
    (cell,) = [cell for cell in PAPERS[paper].cells(Scope(dtype="float32")) if cell.name == name]
    assert main([*cell.arguments, "--out", str(tmp_path / "run")]) == 0
    (current,) = json.loads((tmp_path / "run/sweep.json").read_text(encoding="utf-8"))
    assert current["virtual_seconds"] == pytest.approx(outcomes(paper)[name].rows[0]["virtual_seconds"], rel=1e-3)


def row(table: Comparison, shape: str) -> str:
    """Format the means for all worker counts as a table row of the docs."""
    return " | ".join(shape.format(entry.mean) for entry in table.entries)


def test_degrazia2012_docs_match_published_results() -> None:
    published, page = outcomes("degrazia2012"), read_docs("degrazia2012")
    complete = [n for n in range(FULL.networks) if is_complete(published, n)]
    assert complete == list(range(len(complete)))
    extent = replace(FULL, networks=len(complete))
    fixed, times = (
        next(table for table in build_figure_1_tables(published, extent) if table.unit == unit) for unit in ("%", "s")
    )
    error, seconds, _, epochs = build_figure_2_tables(published, extent)
    assert f"| seconds, 50 epochs per layer | {row(times, '{:,.0f}')} |" in page
    for table, name in ((fixed, "50 epochs per layer"), (error, "until convergence")):
        rises = [last - first for first, last in zip(table.entries[0].ours, table.entries[-1].ours, strict=True)]
        assert f"{mean(rises):.2f}" in page, name
        assert f"{min(rises):.2f} to {max(rises):.2f}" in page, name
    for table in (times, seconds):
        assert f"{fit_power_law_exponent(FULL.counts, [mean(entry.ours) for entry in table.entries]):.2f}" in page
    assert f"| test error, 50 epochs per layer | {row(fixed, '{:.2f}%')} |" in page
    assert f"| test error, until convergence | {row(error, '{:.2f}%')} |" in page
    assert f"| seconds until convergence | {row(seconds, '{:,.0f}')} |" in page
    lengths = [[mean(entry.ours) for entry in epochs.entries[at : at + 3]] for at in range(0, len(epochs.entries), 3)]
    text = " | ".join(", ".join(f"{length:.0f}" for length in layers) for layers in lengths)
    assert f"| epochs of the three layers | {text} |" in page


def test_degrazia2012_follow_up_docs_match_published_results() -> None:
    published, page = outcomes("degrazia2012"), read_docs("degrazia2012")
    complete = [n for n in range(FULL.repeats) if has_follow_up(published, n)]
    assert complete == list(range(len(complete)))
    epochs, errors = (
        table.entries for table in build_follow_up_tables(published, replace(FULL, repeats=len(complete)))
    )
    cells = [f"{epoch.mean:.0f} epochs, {error.mean:.2f}" for epoch, error in zip(epochs, errors, strict=True)]
    for at, batch in enumerate(FULL.batches):
        assert f"| {batch} | {' | '.join(cells[at :: len(FULL.batches)])} |" in page


def has_follow_up(published: dict[str, Outcome], network: int) -> bool:
    """Return whether the follow-up runs of `network` exist for all batch sizes and worker counts."""
    return all(
        f"first-layer-{batch}x{n}-network-{network}" in published
        for batch in FULL.batches
        for n in FULL.follow_up_counts
    )


def is_complete(published: dict[str, Outcome], network: int) -> bool:
    """Return whether the runs of `network` exist for all worker counts of both figures."""
    kinds = [("fixed", FULL.counts), ("convergence", FULL.convergence_counts)]
    return all(f"{kind}-{n}-network-{network}" in published for kind, counts in kinds for n in counts)


MA_SERIES = (
    "fetch-put",
    "fetch-put, momentum 0.9",
    "allreduce",
    "allreduce, momentum 0.9",
    "easgd, every 10",
    "easgd, every 10, momentum 0.9",
)


def ma2014() -> dict[str, Comparison]:
    """Return the tables of the published runs, which exclude the timings on MPI."""
    published = PAPERS["ma2014"].findings(outcomes("ma2014"), Scope(dtype="float32", measured=False))
    return {table.name: table for table in published.tables}


def reached(entry: Entry) -> str:
    """Format the time and fine-tuning epoch at which 90% accuracy was reached, or else the final accuracy."""
    note = entry.note.removeprefix("simulated, ")
    return f"{entry.ours[0]:.1f} s, {note.removeprefix('reached in epoch ')}" if entry.ours else note


def ma_rows() -> list[str]:
    """Return the rows for Ma's tables: cores, then per table the paper's time and speed-up, ours, and our epochs."""
    tables, rows = ma2014(), dict[str, list[str]]()
    for name in ("Table 1", "Table 2"):
        for time, speed_up in zip(tables[name].entries, tables[f"{name}, speed-up"].entries, strict=True):
            seconds, _, epoch = reached(time).partition(", ")
            ours = seconds.removesuffix(" s"), f"{speed_up.ours[0]:.2f}", epoch
            cells = (f"{time.paper:.0f}", f"{speed_up.paper:.2f}", *ours)
            rows.setdefault(time.label.removesuffix(" cores"), []).append(" | ".join(cells))
    return [f"| {cores} | {' | '.join(cells)} |" for cores, cells in rows.items()]


def other_rows() -> list[str]:
    """Return the rows for the other strategies: cores, then each strategy's time and epochs, if it was run."""
    tables = ma2014()
    entries = [*tables["Table 2"].entries, *tables["Beyond 20 cores"].entries]
    known = {(entry.label, entry.series): reached(entry) for entry in entries}
    labels = dict.fromkeys(entry.label for entry in tables["Beyond 20 cores"].entries)
    return [
        f"| {label.removesuffix(' cores')} | {' | '.join(known.get((label, one), '') for one in MA_SERIES)} |"
        for label in labels
    ]


def test_ma2014_docs_match_published_results() -> None:
    page = read_docs("ma2014")
    for row in (*ma_rows(), *other_rows()):
        assert row in page


def alowaisheq2015() -> dict[str, Comparison]:
    """Return the tables of the published runs, which exclude the timings on MPI."""
    published = PAPERS["alowaisheq2015"].findings(outcomes("alowaisheq2015"), Scope(measured=False))
    return {table.name: table for table in published.tables}


def accuracy(entry: Entry) -> str:
    """Format the mean and standard deviation over the splits."""
    return f"{entry.mean:.2f} ± {entry.deviation:.2f}%"


def accuracy_rows() -> list[str]:
    """Return the rows of Table 1: epochs, then the paper's and our accuracies for 1, 2, 4 and 8 workers."""
    entries, rows = alowaisheq2015()["Table 1"].entries, []
    for sequential, *parallel in batched(entries, 4):
        epochs = sequential.label.removesuffix(" epochs")
        rows.append(
            f"| {epochs} | {sequential.paper:.2f}% | {accuracy(sequential)} | {sequential.difference:+.2f} "
            f"| {parallel[0].paper:.2f}% | {' | '.join(map(accuracy, parallel))} "
            f"| {'; '.join(f'{one.difference:+.2f}' for one in parallel)} |"
        )
    return rows


def variant_rows() -> list[str]:
    """Return the rows for the variants of Table 1: the accuracies at the four epoch counts."""
    entries = alowaisheq2015()["Table 1, variants"].entries
    return [f"| {' | '.join(map(accuracy, group))} |" for group in batched(entries, 4)]


def test_alowaisheq2015_docs_match_published_results() -> None:
    page = read_docs("alowaisheq2015")
    for row in (*accuracy_rows(), *variant_rows()):
        assert row in page
    ratios = [entry.mean for entry in alowaisheq2015()["Table 2"].entries]
    assert f"take {min(ratios):.1f} to {max(ratios):.1f} times as long" in page


def test_dziwulski2016_docs_match_published_results() -> None:
    page = read_docs("dziwulski2016")
    errors, penalties, times = PAPERS["dziwulski2016"].findings(outcomes("dziwulski2016"), Scope(True, 3)).tables
    for entry in errors.entries:
        assert f"| {entry.label} | {', '.join(f'{error:.2f}' for error in entry.ours)}% | {accuracy(entry)} |" in page
    assert f"seed 0 ends at {penalties.entries[1].mean:.2f}%" in page
    for near, far in zip(*batched(times.entries, len(times.entries) // 2), strict=True):
        assert f"| {near.label} | {near.note.split()[0]} | {near.mean:.1f} | {far.mean:.1f} |" in page


def batched(entries: Sequence[Entry], size: int) -> list[Sequence[Entry]]:
    assert entries
    assert len(entries) % size == 0
    return [entries[at : at + size] for at in range(0, len(entries), size)]
