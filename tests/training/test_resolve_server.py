"""Choosing between MPI windows and server ranks for the shared parameters."""

import pytest

from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.strategies.parameter_server.onesided import ProbeResult
from anabranch.training import world
from anabranch.training.config.schema import Config, ParallelOptions
from anabranch.training.world import resolve_server
from anabranch.utils.status import printing_status


@pytest.fixture
def lines():
    """The status lines that the test logs."""
    with printing_status((logged := []).append):
        yield logged


@pytest.mark.parametrize(
    ("works", "server", "workers", "message"),
    [
        (True, "window", 3, "parameters are held by the workers in MPI windows: it was quick"),
        (False, "ranks:1", 2, "parameters are held by server rank 0: it was quick"),
    ],
)
def test_dedicated_server_rank_is_used_when_one_sided_communication_does_not_work(
    works: bool, server: str, workers: int, message: str, lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world, "probe", lambda _: ProbeResult(works, "it was quick"))
    config = Config(parallel=ParallelOptions(strategy="downpour", workers=3))

    def program(comm: SimulatedCommunicator) -> tuple[str, int]:
        resolved = resolve_server(config, comm).parallel
        return resolved.server, resolved.workers

    assert SimulatedWorld(3).run(program) == [(server, workers)] * 3
    assert lines == [message] * 3


@pytest.mark.parametrize(("strategy", "server"), [("downpour", "window"), ("averaging", "auto")])
def test_one_sided_mpi_is_not_probed_when_no_server_has_to_be_chosen(
    strategy: str, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is nothing to choose if the server is set explicitly or the strategy is synchronous."""
    monkeypatch.setattr(world, "probe", lambda _: pytest.fail("the probe ran"))
    config = Config(parallel=ParallelOptions(strategy=strategy, workers=2, server=server))
    assert SimulatedWorld(2).run(lambda comm: resolve_server(config, comm)) == [config] * 2


def test_log_explains_that_the_strategy_requires_a_parameter_server(lines) -> None:
    config = Config(parallel=ParallelOptions(strategy="project-adam", workers=3))
    SimulatedWorld(3).run(lambda comm: resolve_server(config, comm))
    assert lines[0] == "parameters are held by server rank 0: the strategy or one of its options requires a server"


def test_parameter_server_uses_the_same_model_parallel_size_as_the_workers() -> None:
    config = Config().with_options(strategy="downpour", workers=2, model_parallel=2)
    resolved = SimulatedWorld(6).run(lambda comm: resolve_server(config, comm))[0]
    assert (resolved["server"], resolved["workers"], resolved.layout.ranks) == ("ranks:1", 2, 6)
