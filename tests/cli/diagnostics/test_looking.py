"""What the doctor sees of the machine that the tests run on, and commands that must end in time."""

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from anabranch.cli.diagnostics.inspection import (
    CommandResult,
    count_pci_gpus,
    inspect_cores,
    inspect_environment,
    inspect_mpi,
    inspect_numba,
    inspect_storage,
    inspect_torch,
    parse_mpirun_version,
    run_with_timeout,
)
from anabranch.utils.cores import read_cpu_quotas

SAYS_ITS_NUMBER = "echo $$ > partial; mv partial pid; sleep 100"


def shell(script: str, seconds: float = 20.0) -> CommandResult:
    return run_with_timeout(["sh", "-c", script], seconds)


@pytest.mark.processes
def test_a_command_that_ends() -> None:
    ended = shell("echo out; echo err >&2; exit 3")
    assert ended == CommandResult(3, "out\n", "err\n")
    assert ended.reason == "err"
    assert shell("printf -- '-----\\n\\nit broke\\n'; false").reason == "it broke"
    assert shell("false").reason == "it said nothing"


@pytest.mark.processes
def test_a_command_that_is_not_there() -> None:
    ended = run_with_timeout(["/nowhere/mpirun"], 5.0)
    assert (ended.code, ended.reason) == (127, "No such file or directory")


@pytest.mark.processes
@pytest.mark.parametrize("script", ["sleep 100", "trap '' TERM; sleep 100 & sleep 100", "setsid sleep 3 & sleep 100"])
def test_a_command_that_hangs_is_stopped(script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.cli.diagnostics.inspection.GRACE", 0.2)
    begin = time.monotonic()
    ended = shell(f"echo begun; {script}", seconds=1.0)
    assert (ended.code, ended.output) == (None, "begun\n")
    assert time.monotonic() - begin < 50


@pytest.mark.processes
def test_an_interrupt_leaves_nothing_behind(tmp_path: Path) -> None:
    """Ctrl-C reaches the doctor alone, whose commands run in sessions of their own."""
    program = "from anabranch.cli.diagnostics.inspection import run_bounded; "
    program += f"run_bounded(['sh', '-c', {SAYS_ITS_NUMBER!r}], 50.0)"
    doctor = subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, stderr=subprocess.PIPE)
    while not (tmp_path / "pid").exists():
        assert doctor.poll() is None
        time.sleep(0.01)
    doctor.send_signal(signal.SIGINT)
    assert b"KeyboardInterrupt" in doctor.communicate(timeout=60)[1]
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        ("mpirun (Open MPI) 5.0.11\n\nReport bugs to …", ("Open MPI", "5.0.11")),
        ("mpirun (Open MPI) 4.1.4rc1\n", ("Open MPI", "4.1.4rc1")),
        ("HYDRA build details:\n    Version:           4.1.2\n    Release Date: …", ("MPICH", "4.1.2")),
        ("Intel(R) MPI Library for Linux* OS, Version 2021.6 Build 20220227", ("Intel MPI", "2021.6")),
        ("srun-like thing 3", ("", "")),
    ],
)
def test_launchers_are_known_by_what_they_say(said: str, expected: tuple[str, str]) -> None:
    assert parse_mpirun_version(said) == expected


def written(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def core_limit(root: Path, own: str) -> float | None:
    return min(read_cpu_quotas(root, own).values(), default=None)


def test_the_least_limit_of_all_groups_above_counts(tmp_path: Path) -> None:
    own = "0::/machine/job/step\n"
    assert core_limit(tmp_path, own) is None
    written(tmp_path / "cpu.max", "max 100000\n")
    assert core_limit(tmp_path, own) is None
    written(tmp_path / "machine" / "cpu.max", "400000 100000\n")
    written(tmp_path / "machine" / "job" / "cpu.max", "150000 100000\n")
    written(tmp_path / "machine" / "job" / "step" / "cpu.max", "200000 100000\n")
    assert core_limit(tmp_path, own) == 1.5
    assert core_limit(tmp_path, "") is None


def test_limits_of_version_1(tmp_path: Path) -> None:
    own = "5:memory:/docker/a\n4:cpu,cpuacct:/docker/a\n"
    written(tmp_path / "cpu" / "cpu.cfs_quota_us", "-1\n")
    written(tmp_path / "cpu" / "cpu.cfs_period_us", "100000\n")
    assert core_limit(tmp_path, own) is None
    written(tmp_path / "cpu" / "docker" / "a" / "cpu.cfs_quota_us", "50000\n")
    written(tmp_path / "cpu" / "docker" / "a" / "cpu.cfs_period_us", "100000\n")
    assert core_limit(tmp_path, own) == 0.5


def test_this_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path / "nowhere"))
    assert inspect_torch().float32 > 0
    assert inspect_numba().error == ""
    seen = inspect_cores()
    assert 1 <= seen.usable <= seen.machine
    assert seen.omp_threads == "3"
    assert inspect_environment().slurm_job == "7"
    assert not inspect_storage().is_folder
    (tmp_path / "coursera_digits").mkdir()
    (tmp_path / "coursera_digits" / "ex4data1.mat").write_bytes(b"")
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path))
    storage = inspect_storage()
    assert storage.is_folder
    assert storage.datasets is not None
    assert storage.datasets["coursera-digits"].endswith("ex4data1.mat")
    assert storage.free > 0


@pytest.mark.processes
def test_mpi_of_this_environment() -> None:
    mpi = inspect_mpi()
    assert mpi.launcher is not None
    assert (mpi.library.vendor, mpi.library.version) == (mpi.launcher.vendor, mpi.launcher.version)
    assert Path(mpi.library.path).name.startswith("libmpi")


@pytest.mark.processes
def test_a_library_that_cannot_be_loaded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "libmpi.so").write_text("no library")
    monkeypatch.setenv("MPI4PY_LIBMPI", str(tmp_path / "libmpi.so"))
    assert "libmpi.so" in inspect_mpi().library.error


def test_gpus_are_counted_on_the_bus(tmp_path: Path) -> None:
    for name, vendor, sort in (
        ("01:00.0", "0x10de", "0x030200"),  # a GPU without a display
        ("02:00.0", "0x10de", "0x030000"),
        ("02:00.1", "0x10de", "0x040300"),  # its sound
        ("03:00.0", "0x1af4", "0x030000"),
    ):
        (tmp_path / name).mkdir()
        (tmp_path / name / "vendor").write_text(f"{vendor}\n")
        (tmp_path / name / "class").write_text(f"{sort}\n")
    assert count_pci_gpus(tmp_path) == 2
    assert count_pci_gpus(tmp_path / "nowhere") == 0
