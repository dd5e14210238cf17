"""What `anabranch coordinator` prints for a sequence of states, including some that last only for a moment."""

from types import SimpleNamespace

from anabranch.cli.coordinator import _watch
from anabranch.sites.log.heartbeats import Heartbeat, SiteStatus
from anabranch.sites.log.job import Job
from anabranch.sites.monitoring.monitor import JobMonitor, list_options


def test_site_that_is_being_admitted_again_is_not_shown_as_failed(capsys):
    alone = Job(attempt="2", members=["a#1"], dropped={"b#1": "its process exited"}, roster={"a#1": "", "b#2": ""})
    states = [
        (Job(attempt="1", members=["a#1", "b#1"]), {}),
        (alone, {}),
        (alone, {"b#2#0": Heartbeat(SiteStatus(waits=True))}),
        (alone, {}),  # between waiting and membership
        (Job(attempt="3", members=["a#1", "b#2"]), {}),
        (Job(attempt="4", members=["a#1"]), {}),
    ]
    monitor = JobMonitor()
    _watch(lambda: monitor.observe(*states.pop(0)), SimpleNamespace(wait=lambda _: not states))
    shown = [line.split(maxsplit=1)[1] for line in capsys.readouterr().out.splitlines() if line.startswith("  b ")]
    assert shown == ["trains", "has left or failed", "waits to be admitted", "trains", "has left or failed"]


def test_status_omits_options_without_an_effect():
    options = {"optimizer": "adamw", "momentum": 0.0, "early_momentum": 0.0, "min_sites": 1, "accumulate": 4}
    assert list_options({"options": options}) == ["--optimizer=adamw", "--accumulate=4"]
    assert "--momentum=0.0" in list_options({"options": options | {"optimizer": "sgd"}})
