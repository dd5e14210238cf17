"""The MPI self-test of `anabranch doctor`: its checks of communication, and its handling of a broken mpirun."""

from pathlib import Path

import pytest
import torch
from doctor_helpers import LAUNCHER, LIBRARY, MPI
from time_limits import scale_timeout
from torch import Tensor

from anabranch.cli.diagnostics.exercise import ALLREDUCE, check_operations, measure_timings
from anabranch.cli.diagnostics.facts import Library, Mpi, Mpirun, SelfTest
from anabranch.cli.diagnostics.inspection import CommandResult, inspect_mpi
from anabranch.cli.diagnostics.selftest import parse_self_test, run_self_test
from anabranch.comm.base import Communicator, Op
from anabranch.comm.simulated import SimulatedWorld
from anabranch.comm.wrappers import Counting
from anabranch.models import DBN

NO_ERRORS = {"allreduce": "", "send": "", "window get": "", "window accumulate": ""}


@pytest.mark.parametrize("ranks", [2, 3])
def test_self_test_of_communication_operations_passes_on_simulated_backend(ranks: int) -> None:
    assert SimulatedWorld(ranks).run(check_operations)[0] == NO_ERRORS


def test_communication_takes_zero_time_in_a_simulator_without_a_cost_model() -> None:
    latency, seconds = SimulatedWorld(2).run(measure_timings)[0]
    assert latency == seconds == 0


class FaultyCommunicator(Counting):
    """A communicator that adds its rank to allreduce results and zeroes received tensors."""

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        super().allreduce(x, op)
        x += self.rank

    def recv(self, out: Tensor, source: int | None = None, tag: int = 0, timeout: float | None = None) -> int:
        sender = super().recv(out, source, tag, timeout)
        out.zero_()
        return sender


def test_self_test_detects_wrong_allreduce_and_recv_results() -> None:
    def run_rank(comm: Communicator) -> dict[str, str]:
        return check_operations(FaultyCommunicator(comm))

    result = SimulatedWorld(2).run(run_rank)[0]
    assert result["allreduce"] == "rank 1 has 1 at index 0, expected 0"
    assert result["send"] == "rank 0 has 0 at index 0, expected 1; rank 1 has 0 at index 1, expected 1"
    assert result["window get"] == result["window accumulate"] == ""


def test_allreduce_benchmark_size_matches_mnist_dbn_parameter_count() -> None:
    network = DBN([784, 500, 500, 2000]).classifier(10)
    assert pytest.approx(sum(p.numel() for p in network.parameters()), rel=0.02) == ALLREDUCE
    assert torch.zeros(ALLREDUCE).nbytes == 6_600_000


@pytest.mark.processes
def test_self_test_passes_on_two_mpi_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    # Other tests may be using the cores.
    monkeypatch.setattr("anabranch.cli.diagnostics.selftest.SECONDS", scale_timeout(120))
    monkeypatch.setattr("anabranch.cli.diagnostics.selftest.TOTAL_SECONDS", scale_timeout(240))
    monkeypatch.setattr("anabranch.cli.diagnostics.selftest.SURVIVAL_SECONDS", scale_timeout(60))
    result = run_self_test(inspect_mpi())
    assert result.error == result.skipped == ""
    assert result.operations == NO_ERRORS
    assert result.latency > 0
    assert result.allreduce_seconds > 0
    assert result.survives is not None


def test_self_test_is_skipped_without_working_mpi() -> None:
    assert run_self_test(Mpi(LIBRARY, None, None)).skipped == "MPI is not available"
    assert run_self_test(Mpi(Library(error="none"), LAUNCHER, None)).skipped == "MPI is not available"
    broken = Mpirun("/bin/mpirun", error="fails (no libhwloc)")
    assert run_self_test(Mpi(LIBRARY, broken, None)).skipped == "/bin/mpirun fails (no libhwloc)"


def fake_mpirun(folder: Path, script: str) -> Mpi:
    """Return MPI facts with an mpirun that runs `script` instead of starting ranks."""
    path = folder / "mpirun"
    path.write_text(f'#!/bin/sh\n[ "$1" = --version ] && echo "mpirun (Open MPI) 5.0.11" && exit\n{script}\n')
    path.chmod(0o755)
    return Mpi(MPI.library, Mpirun(str(path), "Open MPI", "5.0.11"), None)


@pytest.mark.processes
def test_hanging_mpirun_is_stopped_and_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.cli.diagnostics.selftest.SECONDS", 1.0)
    result = run_self_test(fake_mpirun(tmp_path, "sleep 100"))
    assert result.error == "stopped after 1 s: the ranks did not respond"


@pytest.mark.processes
def test_failing_mpirun_is_reported_with_exit_code_and_stderr(tmp_path: Path) -> None:
    result = run_self_test(fake_mpirun(tmp_path, "echo ------; echo 'There are not enough slots' >&2; exit 213"))
    assert result.error == "mpirun exited with code 213: There are not enough slots"


@pytest.mark.processes
def test_self_test_detects_mpirun_from_a_different_mpi_implementation(tmp_path: Path) -> None:
    """The mpirun of another MPI implementation starts processes that each have a world size of 1."""
    result = run_self_test(
        fake_mpirun(tmp_path, 'while [ "$1" != -m ]; do python="$1"; shift; done; exec "$python" "$@"')
    )
    assert result.error.startswith("2 ranks were started, but Open MPI")
    assert "reports 1. Launch with that library's mpirun" in result.error


def test_self_test_fails_if_mpirun_hangs_or_ranks_write_no_results() -> None:
    content = {"operations": NO_ERRORS, "latency": 1e-6, "allreduce_seconds": 0.01}
    assert parse_self_test(CommandResult(0, "", ""), content).operations == NO_ERRORS
    assert "finished, but mpirun did not exit" in parse_self_test(CommandResult(None, "", ""), content).error
    assert parse_self_test(CommandResult(0, "", ""), None) == SelfTest(error="mpirun exited with code 0: no output")
