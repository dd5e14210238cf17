"""Short runs of the benchmarks of language models. They check the reports, not the performance."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
MODEL = "transformer:layers=1,hidden=16,vocabulary=256,sequence_length=64"

pytestmark = pytest.mark.benchmark


def run(name, *options):
    command = [sys.executable, BENCHMARKS / name, "--model", MODEL, *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_fit_trains_with_generated_code():
    assert re.fullmatch(r"\[[\d.e-]+, [\d.]+\]\n", run("speed/tuned_step.py", "--only", "fit, compiled"))


def test_time_is_interpolated_even_if_the_shorter_run_took_longer():
    interpolate_cost = runpy.run_path(BENCHMARKS / "harness/results.py")["interpolate_cost"]
    assert interpolate_cost([(9.0, 5.0), (4.0, 3.0)], 4.0) == pytest.approx(6.0)


# A split job keeps exact steps until it has timed 31 of them, or fewer that take 0.3 s.
@pytest.mark.parametrize(
    ("mode", "steps", "adamw_steps"), [([], "120", "120"), (["--add-batches"], "20", "30")], ids=["split", "added"]
)
def test_time_to_loss_has_a_row_for_each_candidate_and_keeps_its_results(mode, steps, adamw_steps, tmp_path):
    options = ["--quick", "--steps", steps, "--libraries", "DDP", "Anabranch", "--out", tmp_path, *mode]
    output = run("sites/time_to_loss.py", *options)
    rows = [line.strip("| ").split(" | ") for line in output.splitlines() if line.startswith("| ")][1:]
    assert [row[0].partition(",")[0] for row in rows] == ["DDP", "Anabranch"] * 2
    assert [row[1] for row in rows] == [steps, steps, adamw_steps, adamw_steps]
    assert re.findall(r"^one site, (\w+), .* s per step$", output, re.MULTILINE) == ["muon", "adamw"]
    assert "streaming-diloco --carry" in output
    assert all(float(row[-2]) > 0 for row in rows)
    assert (tmp_path / "time_to_loss.png").stat().st_size
    assert output.endswith(run("sites/time_to_loss.py", *options))


def test_paced_sites_keep_the_loss_of_one_in_exact_steps(tmp_path):
    options = ["--quick", "--paced", "--only-muon", "--sites", "2", "--steps", "4", "--batch-seconds", "0.2"]
    output = run("sites/time_to_loss.py", *options, "--out", tmp_path)
    alone, shared = map(float, re.findall(r"4 steps: a loss of ([\d.]+)", output)[:2])
    assert shared == pytest.approx(alone, rel=1e-2)


def test_fine_tuning_times_the_whole_command_and_exact_steps_get_the_loss_of_one_site(tmp_path):
    options = ["--tasks", "small", "--steps", "3", "--rate", "0.002", "--seeds", "1", "--no-check", "--out", tmp_path]
    options += ["--model", "", "--strategy", "allreduce", "--peers", "DDP", "--first-variant"]
    output = run("sites/fine_tuning.py", *options)
    rows = [line.strip("| ").split(" | ") for line in output.splitlines() if line.startswith("| small")]
    assert [row[0].split(", ")[1] for row in rows] == ["one site", "two sites", "DDP"]
    assert [float(row[1]) for row in rows] == pytest.approx([float(rows[0][1])] * 3, rel=1e-3)
    assert all(float(cell) > 0 for row in rows for cell in row[3:6])
