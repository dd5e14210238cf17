"""Tests of `anabranch simulate` with a cluster model and virtual time."""

import json
import math
from pathlib import Path
from typing import Any

import jsonschema
import numpy as np
import pytest
from cli_helpers import TINY, error_message_of, interrupting_training, read_step_log, summary, write_data
from traces import sum_seconds_by_rank

from anabranch.cli.main import main

SCHEMA = Path(__file__).parent.parent / "simulation" / "trace_schema.json"
Captured = pytest.CaptureFixture[str]

CLUSTER = """
name = "tiny"
seed = 3
[nodes]
count = 4
cores = 2
[network]
[network.inside]
latency = 1e-6
bandwidth = 5e9
[network.between]
latency = 3e-5
bandwidth = 1e8
[[compute]]
flop_per_second = 1e9
step_seconds = 1e-5
[[stragglers]]
law = "log-normal"
sigma = 0.3
[[stragglers]]
law = "pauses"
every = 0.005
seconds = 0.002
"""
SLOW = '[[failures]]\nkind = "slow"\nrank = 1\nat = 0.001\nseconds = 0.01\nfactor = 3.0\n'
LOST = '[[failures]]\nkind = "lose"\nrank = 0\nat = 0.002\n'
DEAD = '[[failures]]\nkind = "die"\nrank = 2\nat = 0.003\n'


def cluster_file(folder: Path, more: str = "") -> str:
    path = folder / "cluster.toml"
    path.write_text(CLUSTER + more)
    return str(path)


def simulate(data: str, out: Path, *options: str) -> int:
    return main(["simulate", "--data", data, *TINY, *options, "--out", str(out)])


def read_rows(out: Path) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = json.loads((out / "sweep.json").read_text())
    return rows


def read_rows_without_timings(out: Path) -> list[dict[str, Any]]:
    """Return the rows of the sweep without their wall-clock times."""
    return [{key: value for key, value in row.items() if key != "seconds"} for row in read_rows(out)]


@pytest.mark.slow
def test_cluster_sweep_writes_table_plots_and_timeline(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("ANABRANCH_PAGES")
    data, out = write_data(tmp_path), tmp_path / "sweep"
    options = ["--cluster", cluster_file(tmp_path), "--workers", "1,2,4"]
    assert simulate(data, out, *options, "--target-error", "0.99", "--strategy", "allreduce") == 0
    stdout = capsys.readouterr().out
    rows = read_rows(out)
    assert [row["workers"] for row in rows] == [1, 2, 4]
    assert [row["nodes"] for row in rows] == [1, 1, 2]
    assert "allreduce on 1 to 2 nodes of tiny" in stdout
    assert "network is not used" not in stdout
    for row in rows:
        assert math.isclose(row["computing"] + row["waiting"] + row["communicating"], 1)
        assert row["outcome"] == "finished"
        assert 0 < row["seconds_to_target"] < row["virtual_seconds"]
        assert f"{100 * row['test_error']:.2f}%" in stdout
        spent = sum(task["virtual_seconds"] for task in row["tasks"])
        assert math.isclose(row["seconds_per_epoch"], spent / sum(task["epochs"] for task in row["tasks"]))
    assert rows[0]["speed_up"] == rows[0]["efficiency"] == pytest.approx(1)
    assert rows[2]["bytes_per_worker"] > rows[1]["bytes_per_worker"] > rows[0]["bytes_per_worker"] == 0
    for name in ("sweep.png", "sweep.svg", "timeline.png", "timeline.svg", "trace.json", "cluster.toml"):
        assert (out / name).stat().st_size > 0
        assert name.removesuffix(".svg") in stdout or name.endswith(".svg")
    assert max(len(line) for line in stdout.splitlines() if str(tmp_path) not in line) <= 80


@pytest.mark.slow
def test_simulate_command_warns_when_all_workers_fit_on_one_node(tmp_path: Path, capsys: Captured) -> None:
    """The warning says that the cluster's network is not used."""
    data, out = write_data(tmp_path), tmp_path / "sweep"
    common = ["--cluster", cluster_file(tmp_path), "--workers", "2,1", "--timing-only"]
    unused = (
        "All 2 workers fit on one node of tiny, so its network is not used.\n"
        "Pass --tasks-per-node 1 to put each worker on a separate node.\n"
    )
    assert simulate(data, out, *common) == 0
    stdout = capsys.readouterr().out
    assert f"latency 1.00 µs\n{unused}2 simulated workers" in stdout
    assert "averaging on 1 node of tiny" in stdout
    for options in (
        ["--tasks-per-node", "1"],
        ["--tasks-per-node", "2"],
        ["--strategy", "hogwild"],
        ["--workers", "1"],
    ):
        assert simulate(data, out, *common, *options) == 0
        assert unused not in capsys.readouterr().out, options
    assert simulate(data, out, "--cluster", "laptop", *common[2:]) == 0  # This cluster has only one node.
    assert "network" not in capsys.readouterr().out


@pytest.mark.slow
def test_rerunning_a_sweep_with_tracing_disabled_removes_the_old_timeline_files(
    tmp_path: Path, capsys: Captured
) -> None:
    data, out = write_data(tmp_path), tmp_path / "sweep"
    common = ["--cluster", cluster_file(tmp_path), "--workers", "2", "--timing-only"]
    assert simulate(data, out, *common) == 0
    assert (out / "trace.json").exists()
    assert "timeline.png" in capsys.readouterr().out
    assert simulate(data, out, *common, "--strategy", "averaging", "--trace", "0") == 0
    assert not [*out.glob("timeline.*"), *out.glob("trace.json")]
    assert "timeline.png" not in capsys.readouterr().out


@pytest.mark.slow
def test_sweep_plot_is_not_written_when_reports_are_disabled(tmp_path: Path, capsys: Captured) -> None:
    data, out = write_data(tmp_path), tmp_path / "sweep"
    assert simulate(data, out, "--cluster", cluster_file(tmp_path), "--workers", "2", "--timing-only") == 0
    assert read_rows(out)[0]["workers"] == 2
    assert not (out / "sweep.png").exists()
    assert "  sweep.json, cluster.toml\n" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("timing", [[], ["--timing-only"]], ids=["full", "timing only"])
def test_timeline_trace_agrees_with_reported_compute_wait_and_communication_times(
    tmp_path: Path, timing: list[str]
) -> None:
    data, out = write_data(tmp_path), tmp_path / "sweep"
    assert simulate(data, out, "--cluster", cluster_file(tmp_path), "--workers", "2,4", *timing) == 0
    row, trace = read_rows(out)[1], json.loads((out / "trace.json").read_text())
    jsonschema.validate(trace, json.loads(SCHEMA.read_text()))
    by_rank = sum_seconds_by_rank(trace)
    assert sorted(by_rank) == [0, 1, 2, 3]
    whole = sum(sum(kinds.values()) for kinds in by_rank.values())
    for kind in ("computing", "waiting", "communicating"):
        share = sum(kinds[kind] for kinds in by_rank.values()) / whole
        assert math.isclose(share, row[kind], abs_tol=1e-7)
    for kinds in by_rank.values():
        assert math.isclose(sum(kinds.values()), row["virtual_seconds"], abs_tol=1e-7)


@pytest.mark.slow
def test_simulation_with_failures_is_deterministic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ANABRANCH_PAGES")
    data, cluster = write_data(tmp_path), cluster_file(tmp_path, SLOW + LOST + DEAD)
    outs = [tmp_path / "one", tmp_path / "other"]
    for out in outs:
        assert simulate(data, out, "--cluster", cluster, "--workers", "2,4", "--strategy", "allreduce") == 0
    one, other = outs
    assert (one / "trace.json").read_bytes() == (other / "trace.json").read_bytes()
    assert (one / "sweep.svg").read_bytes() == (other / "sweep.svg").read_bytes()
    assert read_rows_without_timings(one) == read_rows_without_timings(other)
    for workers in ("workers-2", "workers-4"):
        assert read_step_log(one / workers) == read_step_log(other / workers)
        assert any("virtual_clock" in line for line in read_step_log(one / workers)) or workers == "workers-4"
    hashes = {summary(out / "workers-2")["weights_sha256"] for out in outs}
    assert len(hashes) == 1
    assert read_rows(one)[0]["outcome"] == "finished"
    assert read_rows(one)[1]["outcome"].startswith("rank 2 was lost at 0.2")


@pytest.mark.slow
def test_timing_only_mode_reports_the_same_times_as_full_simulation(tmp_path: Path) -> None:
    """Timing-only mode writes no run directories."""
    data, cluster = write_data(tmp_path), cluster_file(tmp_path)
    for out, timing in ((tmp_path / "whole", []), (tmp_path / "times", ["--timing-only"])):
        assert simulate(data, out, "--cluster", cluster, "--workers", "1,3", *timing) == 0
    whole, times = read_rows(tmp_path / "whole"), read_rows(tmp_path / "times")
    assert [{key: row[key] for key in times[0]} for row in whole] == times
    assert not list((tmp_path / "times").glob("workers-*"))
    assert (tmp_path / "whole" / "trace.json").read_bytes() == (tmp_path / "times" / "trace.json").read_bytes()


@pytest.mark.slow
def test_resumed_and_uninterrupted_simulations_report_the_same_simulated_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data, cluster = write_data(tmp_path), cluster_file(tmp_path, SLOW + LOST)
    options = ["--cluster", cluster, "--workers", "2,3", "--checkpoint-seconds", "0"]
    assert simulate(data, tmp_path / "whole", *options) == 0
    with interrupting_training(monkeypatch, saves=13):  # 9 of the first run, 4 of the second
        assert simulate(data, tmp_path / "broken", *options) == 130
    assert simulate(data, tmp_path / "broken", *options) == 0
    whole, broken = read_rows_without_timings(tmp_path / "whole"), read_rows_without_timings(tmp_path / "broken")
    assert whole[0] == broken[0]
    assert whole[1]["weights_sha256"] == broken[1]["weights_sha256"]
    # The interrupted task broadcasts its weights again, as a real one would, which takes about 0.1 ms.
    for key in ("virtual_seconds", "computing", "waiting", "communicating"):
        assert math.isclose(whole[1][key], broken[1][key], rel_tol=0.01, abs_tol=5e-4), key
    assert [task["epochs"] for task in whole[1]["tasks"]] == [task["epochs"] for task in broken[1]["tasks"]]


@pytest.mark.slow
def test_resuming_sweep_with_different_cluster_or_settings_is_rejected(tmp_path: Path, capsys: Captured) -> None:
    data, out = write_data(tmp_path), tmp_path / "sweep"
    assert simulate(data, out, "--workers", "1", "--cluster", cluster_file(tmp_path)) == 0
    common = ["simulate", "--data", data, *TINY, "--out", str(out), "--workers", "1"]
    assert "was started with a different cluster" in error_message_of(capsys, 2, *common, "--cluster", "laptop")
    original = (out / "sweep.json").read_bytes()
    assert "different --out with --timing-only" in error_message_of(
        capsys, 2, *common, "--cluster", "laptop", "--timing-only"
    )
    assert (out / "sweep.json").read_bytes() == original
    assert "--target-error" in error_message_of(
        capsys, 2, *common, "--cluster", str(tmp_path / "cluster.toml"), "--target-error", "0.5"
    )


@pytest.mark.slow
def test_simulation_sweep_written_by_an_older_release_can_be_resumed(tmp_path: Path, capsys: Captured) -> None:
    """Files from an earlier version lack the newer options, which then count as having their defaults."""
    data, out = write_data(tmp_path), tmp_path / "sweep"
    common = ["--workers", "1", "--cluster", cluster_file(tmp_path)]
    assert simulate(data, out, *common) == 0
    description, settings = out / "cluster.toml", out / "simulation.json"
    current = description.read_text()
    description.write_text(current.replace("detection = 0.02\n", ""))
    settings.write_text("{}")
    assert simulate(data, out, *common) == 0
    assert "1 simulated worker: already finished" in capsys.readouterr().out
    assert description.read_text() == current
    description.write_text(current.replace("detection = 0.02", "detection = 0.03"))
    again = ["simulate", "--data", data, *TINY, "--out", str(out), *common]
    assert f"a different cluster, --tasks-per-node or --target-error (see {description})" in error_message_of(
        capsys, 2, *again
    )
    description.write_text(current)
    for path, content in ((settings, "["), (settings, "3"), (description, "name =")):
        original = path.read_text()
        path.write_text(content)
        message = error_message_of(capsys, 1, *again)
        assert message.startswith("Cannot read ")
        assert message.endswith(f" {path}. Start again in another directory, or delete {out}.")
        path.write_text(original)


def test_invalid_simulate_options_are_rejected_before_creating_output(tmp_path: Path, capsys: Captured) -> None:
    data = write_data(tmp_path)
    common = ["simulate", "--data", data, *TINY, "--out", str(tmp_path / "sweep")]
    for options, expected in [
        (["--cluster", "laptpo"], "Did you mean 'laptop'?"),
        (["--cluster", "none.toml"], "none.toml"),
        (["--target-error", "5"], "a fraction between 0 and 1, not 5.0. Write 0.05 for 5%"),
        (["--target-error", "0.1", "--timing-only"], "--target-error cannot be combined with --timing-only"),
        (["--timing-only", "--stop", "convergence"], "cannot detect convergence"),
        (["--trace", "3", "--workers", "1,2"], "--trace 3 is not one of the worker counts (1, 2)"),
        (["--cluster", "laptop", "--tasks-per-node", "2", "--workers", "4"], "4"),
    ]:
        message = error_message_of(capsys, 2, *common, *options)
        assert expected in message, message
    assert not (tmp_path / "sweep").exists()


@pytest.mark.slow
def test_timing_only_mode_simulates_a_model_too_large_for_memory(tmp_path: Path) -> None:
    """The weights of each of the 200 workers would take 160 GB."""
    x = np.random.default_rng(0).random((500, 16), np.float32)
    data, out = write_data(tmp_path, x=x, y=None), tmp_path / "sweep"
    cluster = ["--cluster", "infiniband-hdr", "--workers", "200", "--timing-only"]
    options = ["--model", "dbn:16-200000-200000", "--epochs", "1", "--batch-size", "1", "--strategy", "allreduce"]
    assert main(["simulate", "--data", data, *options, *cluster, "--out", str(out)]) == 0
    assert read_rows(out)[0]["bytes_per_worker"] > 4 * 200000 * 200000


def test_interrupted_timing_only_run_reports_that_it_cannot_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.simulation.timing.TimingTrainer._train_rank", interrupted)
    common = ["simulate", "--data", write_data(tmp_path), *TINY, "--out", str(tmp_path / "sweep"), "--workers", "2"]
    assert error_message_of(capsys, 130, *common, "--timing-only") == (
        "Interrupted. A timing-only run saves no checkpoints, so start it again."
    )
