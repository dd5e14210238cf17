"""Behavior under job schedulers, containers and cluster file systems, mocked according to their documentation."""

import errno
import json
import os
import stat
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from numba.core.caching import Cache
from site_threads import wait_until

from anabranch.cli.diagnostics import checks, inspection
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.kernels.machine import make_dispatcher
from anabranch.training import run_directory
from anabranch.training.config.schema import Config
from anabranch.utils import cores, launch_info
from anabranch.utils.cores import CpuLimits, compute_cores_per_rank

TRAIN = ["train", "--model", "mlp:64-10", "--epochs", "4", "--checkpoint-seconds", "0", "--out", "run"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def weights():
    return json.loads(Path("run/summary.json").read_text())["weights_sha256"]


def raising(number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    return fail


def test_core_count_per_rank_accounts_for_cpu_affinity_and_cgroup_quotas(monkeypatch):
    high = list(range(500, 516))  # CPU IDs above the count that lxcfs reports
    assert compute_cores_per_rank([CpuLimits("a", high, {})] * 2) == 8
    assert compute_cores_per_rank([CpuLimits("a", high, {"job": 6.5})] * 2) == 3
    assert compute_cores_per_rank([CpuLimits(host, high, {"job": 6.5}) for host in "ab"]) == 6
    assert compute_cores_per_rank([CpuLimits("a", high[:4], {}), CpuLimits("a", high[4:], {})]) == 4
    assert compute_cores_per_rank([CpuLimits("a", high, {container: 6.5}) for container in "xy"]) == 6
    assert compute_cores_per_rank([CpuLimits("a", high, {container: 6.5, "pod": 8}) for container in "xy"]) == 4
    monkeypatch.setattr(cores, "_own_quotas", lambda: {"job": 0.5})
    assert cores.count_usable_cores() == 1


@pytest.mark.parametrize(
    ("variables", "ranks", "rank"),
    [
        ({"PALS_RANKID": "5", "PALS_LOCAL_SIZE": "4"}, 1, 5),
        ({"ALPS_APP_PE": "3"}, 1, 3),
        ({"SLURM_PROCID": "2", "SLURM_NPROCS": "4", "SLURM_STEPID": "0"}, 4, 2),
        ({"SLURM_PROCID": "0", "SLURM_NPROCS": "4", "SLURM_STEPID": "4294967290"}, 0, 0),
    ],
)
def test_rank_is_read_from_cray_and_old_slurm_variables(variables, ranks, rank):
    assert (launch_info.count_mpi_ranks(variables), launch_info.get_launcher_rank(variables)) == (ranks, rank)


def test_single_process_in_a_multi_task_slurm_job_warns_about_unused_tasks(monkeypatch, capsys):
    monkeypatch.setenv("SLURM_NTASKS", "8")
    assert main(TRAIN) == 0
    assert "Slurm job has 8 tasks" in capsys.readouterr().err


def test_slurm_task_trains_independently_when_the_single_process_backend_is_selected(monkeypatch, capsys):
    monkeypatch.setenv("SLURM_PROCID", "1")
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    assert [main([*TRAIN, "--backend=single"]) for _ in range(2)] == [0, 2]
    assert "is not empty" in capsys.readouterr().err


def test_concurrent_runs_never_share_a_run_directory(monkeypatch):
    names = iter(["a", "a", "b"])
    monkeypatch.setattr(run_directory, "default_run_path", lambda _: Path(next(names)))
    assert [run_directory.claim_run_path(Config()).name for _ in range(2)] == ["a", "b"]
    monkeypatch.setattr(run_directory.RunDirectory, "check_free", lambda _, **__: None)
    run_directory.RunDirectory(Path("a")).create(Config())
    with pytest.raises(UsageError, match="Another run has just started in a"):
        run_directory.RunDirectory(Path("a")).create(Config())


@pytest.mark.slow
@pytest.mark.parametrize("restart", [None, "TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT"])
def test_restarted_job_resumes_from_the_last_intact_checkpoint(restart, monkeypatch, capsys):
    command = [*TRAIN, "--overwrite" if restart else "--auto-resume"]
    assert main(command) == 0
    expected = weights()
    Path("run/summary.json").unlink()
    os.truncate("run/checkpoints/000004/rank-0.safetensors", 100)
    if restart:
        monkeypatch.setenv(restart, "1")
    assert main(command) == 0
    assert "Resuming from checkpoint 000003" in capsys.readouterr().err
    assert weights() == expected


@pytest.mark.slow
def test_overwrite_option_replaces_the_run_but_keeps_unrelated_files():
    assert main(TRAIN) == 0
    first = weights()
    Path("run/notes.txt").write_text("mine")
    assert main([*TRAIN, "--overwrite", "--batch-size", "100000"]) == 2
    assert weights() == first
    assert main([*TRAIN, "--overwrite", "--seed", "1"]) == 0
    assert weights() != first
    assert Path("run/notes.txt").read_text() == "mine"
    Path("config.toml").write_text("mine")
    assert main([*TRAIN, "--overwrite", "--out", "."]) == 2
    assert Path("config.toml").read_text() == "mine"


def test_training_succeeds_when_directories_cannot_be_synced_or_removed(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lambda fd: stat.S_ISDIR(os.fstat(fd).st_mode) and raising(errno.EINVAL)())
        patch.setattr(os, "rmdir", raising(errno.ENOTEMPTY))
        assert main(TRAIN) == 0


def test_numba_kernels_run_even_if_caching_them_exceeds_the_disk_quota(monkeypatch):
    monkeypatch.setattr(Cache, "_save_overload", raising(errno.EDQUOT))
    assert make_dispatcher(lambda x: x + 1, [])(1) == 2


def test_doctor_command_supports_old_slurm_versions_and_debian_library_paths(monkeypatch):
    result = SimpleNamespace(output="", stderr="srun: MPI types are...\nsrun: none\nsrun: pmix\n")
    monkeypatch.setattr(inspection, "run_with_timeout", lambda *_: result)
    assert inspection._list_srun_plugins() == ("none", "pmix")
    library = Path("usr/lib/x86_64-linux-gnu/libmpi.so.40")
    library.parent.mkdir(parents=True)
    library.touch()
    assert checks._guess_library_path(SimpleNamespace(path="usr/bin/mpirun")) == str(library)


@pytest.mark.processes
def test_launcher_is_terminated_when_its_parent_is_killed():
    launcher = "trap 'touch ended; exit' TERM; sleep 1; kill -9 $PPID; sleep 100 & wait"
    program = f"from anabranch.utils.launch import *; supervise(['sh', '-c', {launcher!r}], os.environ, Path('no'))"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -9
    wait_until(Path("ended").exists, 50)
