"""Where the parameters are, by what a trial has found."""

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
    ("works", "server", "workers", "said"),
    [
        (True, "window", 3, "parameters in windows of the workers: it was quick"),
        (False, "ranks:1", 2, "parameters in the care of rank 0: it was quick"),
    ],
)
def test_the_trial_decides(
    works: bool, server: str, workers: int, said: str, lines, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world, "probe", lambda _: ProbeResult(works, "it was quick"))
    config = Config(parallel=ParallelOptions(strategy="downpour", workers=3))

    def program(comm: SimulatedCommunicator) -> tuple[str, int]:
        made = resolve_server(config, comm).parallel
        return made.server, made.workers

    assert SimulatedWorld(3).run(program) == [(server, workers)] * 3
    assert lines == [said] * 3


@pytest.mark.parametrize(("strategy", "server"), [("downpour", "window"), ("averaging", "auto")])
def test_what_is_named_or_needs_none_is_not_tried(strategy: str, server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(world, "probe", lambda _: pytest.fail("it was tried"))
    config = Config(parallel=ParallelOptions(strategy=strategy, workers=2, server=server))
    assert SimulatedWorld(2).run(lambda comm: resolve_server(config, comm)) == [config] * 2


def test_it_says_why_no_trial_was_needed(lines) -> None:
    config = Config(parallel=ParallelOptions(strategy="project-adam", workers=3))
    SimulatedWorld(3).run(lambda comm: resolve_server(config, comm))
    assert lines[0] == "parameters in the care of rank 0: the strategy, or one of its options, needs a server"


def test_a_split_network_has_a_server_of_as_many_ranks() -> None:
    config = Config().with_options(strategy="downpour", workers=2, split=2)
    made = SimulatedWorld(6).run(lambda comm: resolve_server(config, comm))[0]
    assert (made["server"], made["workers"], made.layout.ranks) == ("ranks:1", 2, 6)
