"""Tests of the probe that checks whether one-sided windows make progress, using a fake clock."""

from types import SimpleNamespace

import pytest

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.base import Communicator, Feature
from anabranch.comm.wrappers import Counting
from anabranch.strategies.parameter_server import onesided as module
from anabranch.strategies.parameter_server.onesided import ProbeResult, probe


class Windowless(Counting):
    """Communicator without windows, as for ranks on several nodes."""

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self.provides = comm.provides - {Feature.WINDOW}


def patch_clock(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Make every reading of the clock advance it by `seconds`."""
    now = [0.0]

    def tick() -> float:
        now[0] += seconds
        return now[0]

    monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=tick))


def test_one_sided_mpi_speed_check_passes_when_remote_access_is_fast(monkeypatch: pytest.MonkeyPatch) -> None:
    patch_clock(monkeypatch, 0.01)
    reason = "updating and reading 1 MB took 10.0 ms while its owner was busy for 100 ms"
    assert SimulatedWorld(2).run(probe) == [ProbeResult(True, reason)] * 2


def test_one_sided_mpi_speed_check_fails_when_remote_access_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    patch_clock(monkeypatch, 0.05)
    reason = "updating and reading 1 MB took 50.0 ms while its owner was busy for 100 ms"
    assert SimulatedWorld(2).run(probe) == [ProbeResult(False, reason)] * 2


def test_one_sided_mpi_speed_check_retries_after_a_slow_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first attempt takes 60 ms and the second 10 ms, so there is no third."""
    durations = iter([0.06, 0.01])
    monkeypatch.setattr(module, "_time_access", lambda comm: next(durations) if comm.rank else 0.0)
    reason = "updating and reading 1 MB took 10.0 ms while its owner was busy for 100 ms"
    assert SimulatedWorld(2).run(probe) == [ProbeResult(True, reason)] * 2
    assert next(durations, None) is None


def test_one_sided_mpi_speed_check_reports_the_fastest_of_three_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    durations = iter([0.06, 0.04, 0.05, 0.01])
    monkeypatch.setattr(module, "_time_access", lambda comm: next(durations) if comm.rank else 0.0)
    reason = "updating and reading 1 MB took 40.0 ms while its owner was busy for 100 ms"
    assert SimulatedWorld(2).run(probe) == [ProbeResult(False, reason)] * 2
    assert next(durations) == 0.01


def test_one_sided_mpi_speed_check_gives_the_same_result_on_all_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The ranks share the fake clock and so measure different times. All report the slowest."""
    patch_clock(monkeypatch, 0.001)
    first, *others = SimulatedWorld(5).run(probe)
    assert first.works
    assert others == [first] * 4


def test_speed_check_fails_immediately_if_the_backend_lacks_one_sided_mpi() -> None:
    counts = []

    def program(comm: SimulatedCommunicator) -> ProbeResult:
        windowless = Windowless(comm)
        result = probe(windowless)
        counts.append(windowless.calls)
        return result

    reason = "one-sided windows require MPI with all ranks on one node"
    assert SimulatedWorld(2).run(program) == [ProbeResult(False, reason)] * 2
    assert not any(counts)


def test_one_sided_mpi_speed_check_always_passes_with_one_rank() -> None:
    assert SimulatedWorld(1).run(probe) == [ProbeResult(True, "the run has only one rank")]
    assert SimulatedWorld(1).run(lambda comm: probe(Windowless(comm)).works) == [True]
