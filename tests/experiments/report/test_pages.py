"""The contents of HTML reports for runs, simulations, comparisons, reproductions and sets of runs."""

import io
import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from report_helpers import (
    CONFUSION,
    LAYER,
    TUNING,
    evaluation,
    summary,
    write_comparison,
    write_old_run,
    write_reproduction,
    write_run,
    write_sweep,
)

from anabranch.api.report.layers import colorize_by_sign, encode_png, tile_images
from anabranch.api.report.page import Chart, Page, Part, Section, Table
from anabranch.api.report.records import bin_losses, read_run
from anabranch.api.report.sections import build_staleness_charts, build_task_time_chart
from anabranch.errors import CheckpointError, UsageError
from anabranch.experiments.report.model_parallel import build_tiles
from anabranch.experiments.report.multi_run import build_multi_run_page, make_unique_names, read_runs
from anabranch.experiments.report.render import build_page
from anabranch.simulation.charts import staleness_bins


@pytest.fixture
def run(tmp_path: Path) -> Path:
    return write_run(tmp_path / "run")


def section(page: Page, name: str) -> Section:
    return next(section for section in page.sections if section.name == name)


def part(page: Page, title: str) -> Part:
    matches = [
        p for s in page.sections for p in s.parts if title in (getattr(p, "title", ""), getattr(p, "caption", ""))
    ]
    assert len(matches) == 1, title
    return matches[0]


def chart(page: Page, title: str) -> Chart:
    match = part(page, title)
    assert isinstance(match, Chart)
    return match


def test_run_report_starts_with_test_error_and_summary(run: Path) -> None:
    page = build_page(run)
    assert page.verdict == "16.67% test error"
    assert page.lede == (
        "Trained dbn:16-8 on digits in 2.00 s, using averaging on 2 workers (simulated in one process), "
        "synchronizing every 4 steps."
    )
    assert [tile.value for tile in page.tiles] == ["16.67%", "2.00 s", "96", "2", "4"]
    assert page.tiles[0].note == "3 of 18 misclassified"
    assert [s.name for s in page.sections] == ["learning", "time", "staleness", "mistakes", "layers", "setup"]


def test_report_of_a_site_leads_with_the_loss_by_step_and_then_the_sites() -> None:
    page = build_page(Path(__file__).parents[3] / "tests/migrations/stored/site-runs/site0")
    assert page.verdict == "Not finished: 12 steps so far"
    assert "using diloco at the site “0/2”" in page.lede
    assert [s.name for s in page.sections[:2]] == ["learning", "sites"]
    titles = [chart.title for chart in page.sections[0].parts]
    assert titles[0] == "Minibatch loss"
    assert "Loss per epoch" not in titles


def test_run_report_curves_match_the_training_log(run: Path) -> None:
    page = build_page(run)
    assert chart(page, "Reconstruction error per epoch").numbers.rows == (("1", "8"), ("2", "7"))
    assert chart(page, "Test error per epoch").numbers.rows == (("1", "40"), ("2", "20"))
    assert chart(page, "Test error vs. time").numbers.rows == (("1.5", "40"), ("2", "20"))  # Layer 1 took 1 s.
    steps = chart(page, "Minibatch loss").figure["data"]
    assert [trace["name"] for trace in steps] == [LAYER, TUNING]
    assert [len(trace["x"]) for trace in steps] == [100, 6]
    assert steps[0]["y"][0] == pytest.approx(9.0 - 0.01)  # mean of three
    assert chart(page, "Time per task").numbers.rows[-1] == ("overhead", "0.5")
    resumed = summary() | {"process_seconds": 0.75, "earlier_seconds": 1.5}
    seconds = build_task_time_chart(resumed)
    assert seconds.numbers.rows[-1] == ("overhead", "0.25")
    assert seconds.note.endswith("the overhead covers only the time since the last resume.")


def test_misclassified_examples_of_tabular_data_show_their_line_numbers(tmp_path: Path) -> None:
    folder = write_run(tmp_path / "table")
    (folder / "pictures.safetensors").unlink()
    content = evaluation()
    for one, line in zip(content["mistakes"], (31, 8), strict=True):
        one["line"] = line
    (folder / "evaluation.json").write_text(json.dumps(content))
    worst = section(build_page(folder), "mistakes").parts[-1]
    assert isinstance(worst, Table)
    assert worst.heads[:4] == ("row in the test set", "line in the file", "true class", "predicted class")
    assert [row[:4] for row in worst.rows] == [("7", "31", "2", "0"), ("3", "8", "0", "1")]


def test_run_report_shows_misclassifications_layers_and_staleness(run: Path) -> None:
    page = build_page(run)
    assert section(page, "mistakes").text == (
        "Of 18 test examples, 15 were classified correctly and 3 incorrectly.",
    )  # fmt: skip
    matrix = chart(page, "Confusion matrix").numbers
    assert [list(map(int, row[1:])) for row in matrix.rows] == CONFUSION
    worst = part(page, "Misclassified examples")
    assert [tag.words for tag in worst.tags] == [("2 → 0", "90.0%"), ("0 → 1", "60.0%")]  # type: ignore[union-attr]
    titles = [getattr(p, "title", "") for p in section(page, "layers").parts]
    assert titles == [
        "Test examples", "Receptive fields of layer 1", "Reconstructions of layer 1", "Samples of layer 1"
    ]  # fmt: skip
    assert chart(page, "Staleness of pushed gradients").numbers.rows == (
        ("0", "25"), ("1", "50"), ("2", "0"), ("3", "25")
    )  # fmt: skip
    assert part(page, "Traffic per task").rows == (  # type: ignore[union-attr]
        (TUNING, "12", "12", "96", "92", "4", "25.0%", "2", "1"),
    )


def test_report_explains_why_sections_are_missing_for_a_run_from_an_older_release(tmp_path: Path) -> None:
    page = build_page(write_old_run(tmp_path / "run"))
    assert "has no evaluation.json" in section(page, "mistakes").text[0]
    assert "no reconstructions" in section(page, "layers").text[0]
    assert [p.title for p in section(page, "layers").parts] == ["Receptive fields of layer 1"]  # type: ignore[union-attr]
    assert "environment is unknown" in section(page, "setup").text[0]
    assert page.tiles[0].note == ""


def test_report_of_unfinished_run_shows_completed_epochs(run: Path) -> None:
    for name in ("summary.json", "evaluation.json", "pictures.safetensors", "model.safetensors"):
        (run / name).unlink()
    with (run / "steps.jsonl").open("a") as file:
        file.write('{"kind": "epo')  # truncated by a kill
    page = build_page(run)
    assert page.verdict == "Not finished: 4 epochs so far"
    assert "finishes" in section(page, "time").text[0]
    assert "finishes" in section(page, "mistakes").text[0]
    assert "layers" not in {s.name for s in page.sections}
    (run / "steps.jsonl").unlink()
    assert section(build_page(run), "learning").text == ("No epoch has finished yet.",)


def test_report_says_validation_error_when_run_used_a_validation_set(run: Path, tmp_path: Path) -> None:
    text = (run / "config.toml").read_text()
    (run / "config.toml").write_text(text.replace("[data]\n", "[data]\nvalidation_fraction = 0.1\n"))
    page = build_page(run)
    assert page.verdict == "16.67% validation error"
    assert chart(page, "Validation error vs. time").numbers.heads[1] == "validation error (%)"
    assert section(page, "mistakes").text[0].startswith("Of 18 validation examples")
    both = build_multi_run_page(read_runs([run, write_run(tmp_path / "other")]))
    assert both.verdict == "Lowest held-out error: 16.67% (2 runs tied)"


def test_unsupervised_run_report_shows_reconstruction_error(run: Path) -> None:
    content = json.loads((run / "summary.json").read_text()) | {"test_error": None}
    content["tasks"] = content["tasks"][:1]
    (run / "summary.json").write_text(json.dumps(content))
    (run / "evaluation.json").write_text(json.dumps({"image_shape": [4, 4], "gibbs_steps": 100, "examples": 18}))
    page = build_page(run)
    assert page.verdict == "Reconstruction error 7"
    assert "unsupervised" in section(page, "mistakes").text[0]
    assert len(section(page, "layers").parts) == 4


def test_corrupt_files_and_unrecognized_directories_raise_errors(run: Path, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=f"No run, simulation, comparison or reproduction was found in {tmp_path}"):
        build_page(tmp_path)
    for name, content in (("summary.json", "{"), ("model.safetensors", "no"), ("steps.jsonl", "x\n")):
        before = (run / name).read_bytes()
        (run / name).write_text(content)
        with pytest.raises(CheckpointError, match=f"Cannot read .*{name}"):
            build_page(run)
        (run / name).write_bytes(before)


def test_simulation_report_shows_speed_up_efficiency_and_failed_runs(tmp_path: Path) -> None:
    page = build_page(write_sweep(tmp_path / "sweep"))
    assert page.verdict == "3.20× speed-up over 1 worker with 4 workers"
    assert page.lede == "Simulated training of dbn:16-8 on digits, using averaging on lab. All times are virtual."
    assert [s.name for s in page.sections] == ["scaling", "time", "learning", "staleness", "cluster", "setup"]
    ideal, reached = chart(page, "Speed-up").figure["data"]
    assert (ideal["name"], ideal["y"]) == ("ideal", [1.0, 4.0, 16.0])
    assert reached["y"] == [1.0, 3.2, None]
    assert chart(page, "Efficiency").numbers.rows == (("1", "100"), ("4", "80"), ("16", "–"))
    assert any("16 workers: rank 1 was lost" in text for text in section(page, "scaling").text)
    curves = chart(page, "Reconstruction error (layer 1) per epoch").figure["data"]
    assert [trace["name"] for trace in curves] == ["1 worker", "4 workers"]
    assert section(page, "cluster").text == ("Two nodes.",)


def test_simulation_report_says_when_no_model_was_trained_or_no_run_finished(tmp_path: Path) -> None:
    folder = write_sweep(tmp_path / "sweep", runs=False)
    page = build_page(folder)
    assert page.lede.endswith("timing-only simulation, so no model was trained.")
    assert "learning" not in {s.name for s in page.sections}
    rows = json.loads((folder / "sweep.json").read_text())
    (folder / "sweep.json").write_text(json.dumps([rows[2]]))
    assert build_page(folder).verdict == "No run finished"


def test_speed_ups_are_relative_to_smallest_worker_count(tmp_path: Path) -> None:
    folder = write_sweep(tmp_path / "sweep", runs=False)
    rows = json.loads((folder / "sweep.json").read_text())
    rows = [
        rows[1] | {"workers": 2, "speed_up": 2.0, "efficiency": 1.0},  # the format of has no evaluation.jsons
        rows[1] | {"seconds_per_epoch": 2.5 / 1.5},
        rows[1] | {"workers": 8, "seconds_per_epoch": 5.0},
    ]
    (folder / "sweep.json").write_text(json.dumps(rows))
    assert build_page(folder).verdict == "1.50× speed-up over 2 workers with 4 workers; 0.500× with 8 workers"
    placed = [each | {"nodes": nodes} for each, nodes in zip(rows, (1, 1, 2), strict=True)]
    (folder / "sweep.json").write_text(json.dumps(placed))
    page = build_page(folder)
    assert page.verdict == "1.50× speed-up over 2 workers with 4 workers on 1 node; 0.500× with 8 workers on 2 nodes"
    assert "on 1 to 2 nodes of lab." in page.lede
    ideal, reached = chart(page, "Speed-up").figure["data"]
    assert (ideal["y"], reached["y"]) == ([1.0, 2.0, 4.0], [1.0, 1.5, 0.5])
    assert "Parallel efficiency" not in {tile.label for tile in page.tiles}
    table = part(page, "Results by worker count")
    assert isinstance(table, Table)
    assert [cells[:2] for cells in table.rows] == [("2", "1"), ("4", "1"), ("8", "2")]
    (folder / "sweep.json").write_text(json.dumps(placed[:1]))
    assert build_page(folder).verdict == "2.50 s per epoch with 2 workers on 1 node"
    rows = [rows[0] | {"workers": 1}, rows[1] | {"workers": 16, "seconds_per_epoch": 5.0}]
    (folder / "sweep.json").write_text(json.dumps(rows))
    assert build_page(folder).verdict == "Fastest with 1 worker; the speed-up is 0.500× with 16 workers"


def test_reproduction_report_shows_verdict_tables_figures_and_notes(tmp_path: Path) -> None:
    page = build_page(write_reproduction(tmp_path / "paper"))
    assert page.verdict == "Reproduced in a reduced experiment: 1 of 1 finding"
    assert page.lede.startswith("Nobody 1999, A paper. ")
    assert "most of it" in page.lede
    table = section(page, "tables").parts[0]
    assert table.heads == ("case", "series", "paper (%)", "ours (%)", "std", "runs", "diff", "note")  # type: ignore[union-attr]
    assert table.rows[0] == ("2 workers", "error", "5", "4.5", "–", "1", "-0.5", "measured")  # type: ignore[union-attr]
    ours, paper = chart(page, "Errors").figure["data"]
    assert ours["error_y"]["array"] == [0.1, 0.0, 0.2]
    assert paper["line"]["color"] == "#808890"
    assert section(page, "notes").text == ("A note & more.",)


def test_unlabeled_table_rows_inherit_label_of_previous_row(tmp_path: Path) -> None:
    folder = write_reproduction(tmp_path / "reproduction")
    results = json.loads((folder / "results.json").read_text())
    entries = results["tables"][0]["entries"]
    results["tables"][0]["entries"] = [entry | {"label": label} for entry in entries for label in ("", "2 workers", "")]
    (folder / "results.json").write_text(json.dumps(results))
    rows = part(build_page(folder), "Table 1. Errors").rows  # type: ignore[union-attr]
    assert [row[0] for row in rows] == ["all", *["2 workers"] * 5]


def test_comparison_report_shows_ranking_speed_ups_and_learning_curves(tmp_path: Path) -> None:
    page = build_page(write_comparison(tmp_path / "comparison"))
    assert page.verdict == "allreduce is 2 times as fast"
    assert page.lede.startswith("Run 2 more seeds. ")
    assert (page.tiles[0].value, page.tiles[0].note) == ("allreduce, one process", "tied")
    assert part(page, "Ranking").rows == (("allreduce", "1=", "2.00"), ("one process", "–", "–"))  # type: ignore[union-attr]
    (bar,) = chart(page, "Speed-up over one process").figure["data"]
    assert (bar["y"], bar["x"]) == (["allreduce"], [2.0])  # The baseline did not always reach the target.
    (curve,) = chart(page, "Test error vs. time").figure["data"]  # The baseline has no curve.
    assert (curve["x"], curve["y"]) == ([2.0, 3.0], [30.0, 10.0])
    assert curve["error_y"]["array"] == [14.1421, 0.0]
    (rates,) = chart(page, "Validation error by learning rate").figure["data"]
    assert (rates["x"], rates["y"]) == ([0.1, 0.3], [50.0, 25.0])
    terms = section(page, "setup").parts[0]
    assert ("options", "--data digits") in terms.rows  # type: ignore[union-attr]


def test_infinite_error_leaves_a_gap_in_comparison_curve(tmp_path: Path) -> None:
    path = write_comparison(tmp_path / "comparison") / "comparison.json"
    content = json.loads(path.read_text())
    content["results"]["allreduce"]["runs"][0]["errors"][0] = None
    path.write_text(json.dumps(content))
    (curve,) = chart(build_page(path.parent), "Test error vs. time").figure["data"]
    assert curve["y"] == [None, 10.0]


def test_multi_run_report_lists_each_run_once_and_shows_differing_options(tmp_path: Path) -> None:
    first, second = write_run(tmp_path / "a"), write_run(tmp_path / "b", strategy="allreduce")
    sweep = write_sweep(tmp_path / "sweep")
    runs = read_runs([first, second, first, sweep])
    assert [run.name for run in runs] == ["a", "b", "workers-1", "workers-4"]
    page = build_multi_run_page(runs)
    assert page.verdict == "Lowest test error: 16.67% (4 runs tied)"
    assert len(part(page, "Results per run").rows) == 4  # type: ignore[union-attr]
    differing = section(page, "options").parts[0]
    assert [row[0] for row in differing.rows] == ["--strategy"]  # type: ignore[union-attr]
    assert len(chart(page, "Loss (fine-tuning) per epoch").figure["data"]) == 4
    assert build_multi_run_page(runs[:1]).sections[-1].text == ("All runs have the same options.",)
    with pytest.raises(UsageError, match=f"No training run was found in {tmp_path}"):
        read_runs([first, tmp_path])


def test_runs_within_one_epoch_are_compared_by_step_and_the_best_is_named(tmp_path: Path) -> None:
    folders = [write_run(tmp_path / name) for name in "abc"]
    (folders[1] / "summary.json").write_text(json.dumps(summary(0.1)))
    runs = read_runs(folders)
    page = build_multi_run_page([replace(run, epochs=run.epochs[-1:]) for run in runs])
    assert page.verdict == "Lowest test error: 10.00% (b)"
    curves = chart(page, "Minibatch loss").figure["data"]
    assert [(curve["name"], len(curve["x"])) for curve in curves] == [("a", 6), ("b", 6), ("c", 6)]  # no pretraining
    assert "Loss (fine-tuning) per epoch" not in [each.title for each in section(page, "learning").parts]


@pytest.mark.parametrize(
    ("group", "change", "reason"),
    [
        ("data", {"data": "mnist"}, "2 datasets"),
        ("data", {"target": "price"}, "2 targets"),
        ("model", {"model": "hf:gpt2"}, "models whose tokenizers may differ"),
    ],
)
def test_multi_run_report_does_not_rank_scores_of_different_tasks(tmp_path, group, change, reason):
    runs = read_runs([write_run(tmp_path / name) for name in ("a", "b")])
    other = runs[1].config | {group: runs[1].config[group] | change}
    page = build_multi_run_page([runs[0], replace(runs[1], config=other)])
    assert page.verdict == f"2 runs on {reason}"
    assert [tile.label for tile in page.tiles] == ["Runs", "Shortest training time"]
    assert reason in section(page, "results").text[0]


def test_multi_run_report_accepts_unfinished_runs(tmp_path: Path) -> None:
    finished, begun, layer = (write_run(tmp_path / name) for name in ("whole", "begun", "layer"))
    for folder in (begun, layer):
        (folder / "summary.json").unlink()
    (begun / "steps.jsonl").write_text("")
    lines = (layer / "steps.jsonl").read_text().splitlines(keepends=True)
    (layer / "steps.jsonl").write_text("".join(line for line in lines if TUNING not in line))
    page = build_multi_run_page(read_runs([begun, layer, finished]))
    assert [trace["name"] for trace in chart(page, "Reconstruction error vs. time").figure["data"]] == ["layer"]
    assert part(page, "Results per run").rows[0][1:3] == ("–", "not finished")  # type: ignore[union-attr]


def test_run_names_are_shortest_unique_path_suffixes() -> None:
    assert make_unique_names([Path("/x/a"), Path("/x/b")]) == ["a", "b"]
    assert make_unique_names([Path("/x/a"), Path("/y/a")]) == ["x/a", "y/a"]


def test_staleness_histogram_uses_exponentially_growing_bins_for_large_values() -> None:
    assert staleness_bins(3) == [(0, 0), (1, 1), (2, 2), (3, 3)]
    assert staleness_bins(40) == [(0, 0), (1, 1), (2, 2), (3, 4), (5, 8), (9, 16), (17, 32), (33, 64)]
    assert build_staleness_charts({"none": {}}) == []
    (histogram,) = build_staleness_charts({"many": {"0": 1, "30": 3}})
    assert histogram.numbers.rows[0] == ("0", "25")
    assert histogram.numbers.rows[-1] == ("17–32", "75")


def test_long_loss_history_is_averaged_into_100_points() -> None:
    assert bin_losses([1.0, 2.0]) == [(1.0, 1.0), (2.0, 2.0)]
    points = bin_losses([float(n) for n in range(1000)])
    assert len(points) == 100
    assert points[0] == (10.0, 4.5)
    assert bin_losses([]) == []


def test_reading_a_run_can_skip_the_per_step_log(run: Path) -> None:
    full, quick = read_run(run), read_run(run, steps=False)
    assert quick.epochs == full.epochs
    assert quick.steps == {}


def test_image_grid_is_colored_by_sign_and_encoded_as_png() -> None:
    tiles = colorize_by_sign(np.array([[[-2.0, 0.0], [1.0, 2.0]], [[0.0, 0.0], [0.0, 0.0]]]))
    assert tiles[0, 0, 0].tolist() == [0, 114, 178]
    assert tiles[0, 1, 1].tolist() == [213, 94, 0]
    assert tiles[1].reshape(-1, 3).tolist() == [[250, 250, 250]] * 4
    grid = tile_images(tiles, 2)
    assert grid.shape == (2, 5, 4)
    assert grid[:, 2, 3].tolist() == [0, 0]  # transparent between the tiles
    with Image.open(io.BytesIO(encode_png(grid))) as image:
        assert image.size == (5, 2)
    assert encode_png(grid) == encode_png(grid.copy())


@pytest.mark.parametrize(
    ("make_score", "title"),
    [
        (lambda x: {"test_loss": x}, "test loss"),
        (lambda x: {"test_loss": -x, "regression": {"r2": 0.5, "mean_absolute_error": x}}, "test mean absolute error"),
    ],
)
def test_multi_run_report_ranks_language_models_and_regressions(make_score, title, tmp_path):
    *runs, classifier = read_runs([write_run(tmp_path / name) for name in "abc"])
    a, b = (
        replace(run, summary=run.summary | {"test_error": None} | make_score(x))
        for run, x in zip(runs, (2.5, 1.25), strict=True)
    )
    page = build_multi_run_page([a, b])
    assert page.verdict == f"Lowest {title}: 1.25 (b)"
    assert [row[1] for row in part(page, "Results per run").rows] == ["2.5", "1.25"]
    assert chart(page, f"{title.capitalize()} per run").figure["data"][0]["x"] == [2.5, 1.25]
    mixed = part(build_multi_run_page([a, classifier]), "Results per run")
    assert [row[1] for row in mixed.rows] == ["loss 2.5" if title == "test loss" else "R² 0.500", "16.67%"]
    other = replace(b, config=b.config | {"data": b.config["data"] | {"target": "price"}})
    assert build_multi_run_page([a, other]).verdict == "2 runs on 2 targets"


def test_report_of_a_site_shows_the_steps_and_rounds_of_its_job(run):
    steps = [{"kind": "step", "task": TUNING, "step": step, "loss": 1.0, "gradient_norm": 2.0} for step in (0, 1, 8, 9)]
    (run / "steps.jsonl").write_text("".join(json.dumps(line) + "\n" for line in steps))
    names = ["east", "west"]
    entry = {"kind": "round", "members": names, "contributors": names, "dropped": {}, "waited": 0.0}
    rounds = [
        entry | {"round": number, "step": 2 * number, "time": 10 * number} for number in (1, 1, 5)
    ]  # 1 is repeated
    rounds[-1] |= {"waited": 30.0, "awaited": "the stalled site west"}
    (run / "membership.jsonl").write_text("".join(json.dumps(line) + "\n" for line in rounds))
    record = read_run(run)
    assert record.steps[TUNING] == [(step, 1.0) for step in (1, 2, 9, 10)]
    assert record.gradient_norms[TUNING] == [(step, 2.0) for step in (1, 2, 9, 10)]
    page = build_page(run)
    assert "all took part in 2 of 5 rounds. This site missed 3 rounds, which its training loss" in page.lede
    assert chart(page, "Contributors").figure["layout"]["yaxis"]["ticktext"] == names
    assert list(chart(page, "Loss by the clock").figure["data"][0]["x"]) == [0, 35, 40]
    assert "This site waited 30.0 s for the stalled site west." in str(page.sections)


@pytest.mark.parametrize(("replicas", "shown"), [(1, "none"), (2, "1.00 µs")])
def test_single_replica_has_no_time_for_gradient_averaging(replicas: int, shown: str) -> None:
    tiles = build_tiles({"replicas": replicas, "ranks": 4, "step": 0.03, "exchange": 1e-6, "parameters": 1000})
    assert tiles[3].value == shown
