"""Inspection of the host machine by `anabranch doctor`, and the time limit on the commands that it runs."""

import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from time_limits import scale_timeout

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

WRITE_PID_AND_SLEEP = "echo $$ > partial; mv partial pid; sleep 100"


def shell(script: str, seconds: float = 20.0) -> CommandResult:
    return run_with_timeout(["sh", "-c", script], scale_timeout(seconds))


@pytest.mark.processes
def test_running_a_command_with_timeout_returns_exit_code_output_and_failure_reason() -> None:
    result = shell("echo out; echo err >&2; exit 3")
    assert result == CommandResult(3, "out\n", "err\n")
    assert result.reason == "err"
    assert shell("printf -- '-----\\n\\nit broke\\n'; false").reason == "it broke"
    assert shell("false").reason == "no output"


@pytest.mark.processes
def test_missing_executable_gives_exit_code_127() -> None:
    result = run_with_timeout(["/nowhere/mpirun"], 5.0)
    assert (result.code, result.reason) == (127, "No such file or directory")


@pytest.mark.processes
@pytest.mark.parametrize("script", ["{hang}", "trap '' TERM; {hang} & {hang}", "setsid {linger} & {hang}"])
def test_hanging_command_is_killed_after_timeout(script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.cli.diagnostics.inspection.GRACE", 0.2)
    script = script.format(hang=f"sleep {scale_timeout(100)}", linger=f"sleep {scale_timeout(3)}")
    begin = time.monotonic()
    result = shell(f"echo begun; {script}", seconds=1.0)
    assert (result.code, result.output) == (None, "begun\n")
    assert time.monotonic() - begin < scale_timeout(50)


@pytest.mark.processes
def test_sigint_kills_running_child_command(tmp_path: Path) -> None:
    """Ctrl-C reaches only the doctor process, because its child commands run in separate sessions."""
    program = "from anabranch.cli.diagnostics.inspection import run_with_timeout; "
    program += f"run_with_timeout(['sh', '-c', {WRITE_PID_AND_SLEEP!r}], 50.0)"
    doctor = subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, stderr=subprocess.PIPE)
    # On a busy machine, the child can write its file before the doctor has returned from starting it.
    while not ((tmp_path / "pid").exists() and psutil.Process(doctor.pid).status() == psutil.STATUS_SLEEPING):
        assert doctor.poll() is None
        time.sleep(0.01)
    doctor.send_signal(signal.SIGINT)
    assert b"KeyboardInterrupt" in doctor.communicate(timeout=scale_timeout(60))[1]
    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        ("mpirun (Open MPI) 5.0.11\n\nReport bugs to …", ("Open MPI", "5.0.11")),
        ("mpirun (Open MPI) 4.1.4rc1\n", ("Open MPI", "4.1.4rc1")),
        ("HYDRA build details:\n    Version:           4.1.2\n    Release Date: …", ("MPICH", "4.1.2")),
        ("Intel(R) MPI Library for Linux* OS, Version 2021.6 Build 20220227", ("Intel MPI", "2021.6")),
        ("srun-like thing 3", ("", "")),
    ],
)
def test_mpirun_vendor_and_version_are_parsed_from_version_output(output: str, expected: tuple[str, str]) -> None:
    assert parse_mpirun_version(output) == expected


def write_file(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def core_limit(root: Path, cgroup_membership: str) -> float | None:
    return min(read_cpu_quotas(root, cgroup_membership).values(), default=None)


def test_cgroup_v2_cpu_limit_is_minimum_over_ancestor_groups(tmp_path: Path) -> None:
    cgroup_membership = "0::/machine/job/step\n"
    assert core_limit(tmp_path, cgroup_membership) is None
    write_file(tmp_path / "cpu.max", "max 100000\n")
    assert core_limit(tmp_path, cgroup_membership) is None
    write_file(tmp_path / "machine" / "cpu.max", "400000 100000\n")
    write_file(tmp_path / "machine" / "job" / "cpu.max", "150000 100000\n")
    write_file(tmp_path / "machine" / "job" / "step" / "cpu.max", "200000 100000\n")
    assert core_limit(tmp_path, cgroup_membership) == 1.5
    assert core_limit(tmp_path, "") is None


def test_cgroup_v1_cpu_limit_is_read_from_cfs_quota(tmp_path: Path) -> None:
    cgroup_membership = "5:memory:/docker/a\n4:cpu,cpuacct:/docker/a\n"
    write_file(tmp_path / "cpu" / "cpu.cfs_quota_us", "-1\n")
    write_file(tmp_path / "cpu" / "cpu.cfs_period_us", "100000\n")
    assert core_limit(tmp_path, cgroup_membership) is None
    write_file(tmp_path / "cpu" / "docker" / "a" / "cpu.cfs_quota_us", "50000\n")
    write_file(tmp_path / "cpu" / "docker" / "a" / "cpu.cfs_period_us", "100000\n")
    assert core_limit(tmp_path, cgroup_membership) == 0.5


def test_inspection_reports_cpu_cores_environment_variables_and_available_datasets(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("ANABRANCH_DATA", str(tmp_path / "nowhere"))
    assert inspect_torch().float32 > 0
    assert inspect_numba().error == ""
    cores = inspect_cores()
    assert 1 <= cores.usable <= cores.machine
    assert cores.omp_threads == "3"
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
def test_installed_mpi_library_and_mpirun_have_same_vendor_and_version() -> None:
    mpi = inspect_mpi()
    assert mpi.launcher is not None
    assert (mpi.library.vendor, mpi.library.version) == (mpi.launcher.vendor, mpi.launcher.version)
    assert Path(mpi.library.path).name.startswith("libmpi")


@pytest.mark.processes
def test_unloadable_mpi_library_is_named_in_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "libmpi.so").write_text("no library")
    monkeypatch.setenv("MPI4PY_LIBMPI", str(tmp_path / "libmpi.so"))
    assert "libmpi.so" in inspect_mpi().library.error


def test_pci_gpu_count_ignores_other_vendors_and_non_display_devices(tmp_path: Path) -> None:
    for name, vendor, device_class in (
        ("01:00.0", "0x10de", "0x030200"),  # a GPU without a display
        ("02:00.0", "0x10de", "0x030000"),
        ("02:00.1", "0x10de", "0x040300"),  # the audio controller of that GPU
        ("03:00.0", "0x1af4", "0x030000"),
    ):
        (tmp_path / name).mkdir()
        (tmp_path / name / "vendor").write_text(f"{vendor}\n")
        (tmp_path / name / "class").write_text(f"{device_class}\n")
    assert count_pci_gpus(tmp_path) == 2
    assert count_pci_gpus(tmp_path / "nowhere") == 0
