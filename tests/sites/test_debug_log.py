"""The logger `anabranch.sites` tells a job's events and decisions, and no secret."""

import logging

import pytest
from site_threads import Coordinator, RelayCoordinator, make_model, start, train
from time_limits import scale_timeout

from anabranch.sites.log import debug


@pytest.fixture(autouse=True)
def restored_logger(monkeypatch):
    monkeypatch.setattr(debug.logger, "handlers", [])
    monkeypatch.setattr(debug.logger, "propagate", True)
    yield
    debug.logger.setLevel(logging.NOTSET)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["direct", "relay"])
def test_variable_prints_the_events_and_decisions_of_a_job(path, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv(debug.DEBUG_SITES, "1")
    coordinator = RelayCoordinator(tmp_path) if path == "relay" else Coordinator()
    invitations = [coordinator.invite(str(site)) for site in (0, 1)]
    sites = [start(train, coordinator, n, model=make_model(), steps=4, **invitations[n]) for n in (0, 1)]
    for site in sites:
        site.result(scale_timeout(60))
    coordinator.stop()
    text = capsys.readouterr().err
    for phrase in ("posts Claim(", "standing member", "posts Arrive(", "posts Vote(", "committed round 1", "finished"):
        assert phrase in text
    assert ("relay: applies Vote(" in text) == (path == "relay")
    for invitation in filter(None, invitations):
        assert invitation["token"].rpartition(".")[2] not in text


def test_logger_is_silent_by_default_and_escapes_what_others_have_sent(monkeypatch, capsys, caplog):
    monkeypatch.delenv(debug.DEBUG_SITES, raising=False)
    debug.enable_if_requested()
    debug.trace("a#1#0", "is refused: %s", "why")
    assert not capsys.readouterr().err
    with caplog.at_level(logging.DEBUG, "anabranch.sites"):
        debug.trace("a#1#0", "is refused: %s", "why\n\x1b[2J")
    assert caplog.messages == ["a#1#0: is refused: why\\n\\x1b[2J"]
