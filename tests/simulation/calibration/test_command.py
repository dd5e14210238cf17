"""End-to-end tests of `anabranch calibrate`, and its error messages."""

import math
import subprocess
import sys
from pathlib import Path

import pytest
from tiny_calibration import TINY

from anabranch.cli import calibrate
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.simulation.cluster import load_cluster, slowdown
from anabranch.utils.launch import find_mpirun, mpirun_command

KINDS = ("contrastive", "backprop", "autograd")


def no_mpirun() -> str:
    raise UsageError("no mpirun found")


def run_failing(captured: pytest.CaptureFixture[str], code: int, *arguments: str) -> str:
    assert main(["calibrate", *arguments]) == code
    message = captured.readouterr().err.strip()
    assert message.startswith("anabranch: ")
    assert "\n" not in message
    return message.removeprefix("anabranch: ")


@pytest.mark.usefixtures("warm_python")
def test_calibrate_under_mpirun_with_two_ranks_writes_a_cluster_file(tmp_path: Path) -> None:
    path = tmp_path / "new" / "pair.toml"
    arguments = [sys.executable, "-m", "anabranch", "calibrate", "--quick", "--out", str(path)]
    command = [*mpirun_command(find_mpirun(), 2, str(tmp_path)), *arguments]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    cluster = load_cluster(str(path))
    assert cluster.name == "pair"
    assert cluster.nodes.count == 1
    assert cluster.nodes.processes == (1, 2)
    assert {(table.operation, table.ranks) for table in cluster.measured} == {
        (operation, 2) for operation in ("allgather", "allreduce", "barrier", "broadcast")
    }
    assert {speed.kind for speed in cluster.compute} == set(KINDS)
    assert {speed.precision for speed in cluster.compute} >= {"float32"}
    assert cluster.augmentation is not None
    assert cluster.augmentation.pixels_per_second < math.inf
    for part in ("GFLOP/s in float32", "2 ranks: link within a node: latency", f"anabranch simulate --cluster {path}"):
        assert part in result.stdout


@pytest.mark.slow
def test_calibration_without_mpi_copies_network_links_from_the_builtin_laptop_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(calibrate, "find_mpirun", no_mpirun)
    monkeypatch.setattr(calibrate, "COARSE", TINY)
    monkeypatch.setattr("os.getloadavg", lambda: (1.75, 0.0, 0.0))
    path = tmp_path / "alone.toml"
    assert main(["calibrate", "--quick", "--out", str(path), "--name", "my machine"]) == 0
    cluster = load_cluster(str(path))
    assert cluster.name == "my machine"
    assert cluster.network.inside == load_cluster("laptop").network.inside
    assert slowdown(cluster.nodes, 1) == 1.0
    output = capsys.readouterr().out
    assert output.startswith("load average is 1.8: other processes will distort the measurements\n")
    assert "the links are copied from the built-in cluster laptop" in output
    assert ("\nother programs used " in output) == (
        "Other programs used " in cluster.about
    )  # depends on this machine's load


def test_calibrating_several_ranks_fails_if_mpirun_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(calibrate, "find_mpirun", no_mpirun)
    assert run_failing(capsys, 2, "--ranks", "2", "--out", str(tmp_path / "c.toml")) == "no mpirun found"


def test_existing_output_file_is_not_overwritten(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text("mine")
    assert run_failing(capsys, 2, "--out", str(path)) == (
        f"{path} already exists. Add --overwrite to replace it, or choose another --out."
    )
    assert path.read_text() == "mine"


def test_unwritable_output_path_is_reported_before_measuring(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(calibrate, "_calibrate_standalone", lambda *_: pytest.fail("calibration started"))
    message = run_failing(capsys, 1, "--out", "/proc/cluster.toml")  # not writable even for root
    assert message == "Cannot write /proc: No such file or directory. Choose a writable location."


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ["--out", "cluster.json"],
            "The cluster file cluster.json must end in .toml. Use --out cluster.toml.",
        ),
        (
            ["--ranks", "2,x"],
            "Invalid --ranks '2,x'. Pass comma-separated integers of 2 or more, as in 2,4.",
        ),
        (
            ["--ranks", "1,2"],
            "Invalid --ranks '1,2'. Pass comma-separated integers of 2 or more, as in 2,4.",
        ),
    ],
)
def test_invalid_output_path_or_rank_count_is_a_usage_error(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_failing(capsys, 2, *arguments) == message


def test_ranks_option_is_rejected_under_mpirun(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(calibrate, "count_mpi_ranks", lambda: 8)
    assert (
        run_failing(capsys, 2, "--ranks", "2")
        == "--ranks cannot be used under mpirun or srun, because calibration then measures the 8 ranks that "
        "are already running. Remove --ranks."
    )


def test_top_level_help_lists_calibrate(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    assert "anabranch calibrate     measure this machine and write a cluster file" in capsys.readouterr().out
