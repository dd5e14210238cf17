"""The declared events and heartbeat: their form on the wire, and what the type checker makes of them."""

import json
import re
import subprocess
import sys
from dataclasses import fields
from pathlib import Path

import pytest

from anabranch.sites.log import events
from anabranch.sites.log.heartbeats import SiteStatus
from anabranch.sites.log.job import Job, Position
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.transport.relay.hub import Hub, Session
from anabranch.sites.transport.relay.messages import Malformed, parse_message

JOB = json.loads(json.dumps(Job(members=["a#1"]).to_json()))
LINK = {"round_trip": 0.1, "connections": 2}
# Each event as release 0.4 sends it, without its "id".
SENT = {
    "hello": {"site": "a#1"},
    "forget": {"site": "a#1"},
    "snapshot": {"job": JOB},
    "arrive": {"attempt": "1", "site": "a#1", "arrival": list(Arrival(4, 0, 1.0))},
    "vote": {"attempt": "1", "site": "a#1"},
    "call": {"attempt": "1", "site": "a#1"},
    "drop": {"attempt": "1", "sites": {"b#2": "it fell silent"}},
    "request": {"group": "1", "site": "a#1", "turn": 1, **LINK},
    "admit": {"group": "1", "site": "b#2", "sender": "a#1", "transfer": "t", "size": 8},
    "cancel": {"transfer": "t", "reason": "why", "is_link": False},
    "enter": {"attempt": "1", "site": "a#1", **LINK},
    "claim": {"attempt": "1", "job": JOB, **LINK},
    "resume": {"attempt": "1"},
}


@pytest.mark.parametrize("kind", SENT)
def test_event_is_sent_as_in_earlier_releases_and_the_relay_takes_only_those_of_sites(kind):
    content = {"kind": kind, "id": "x", **SENT[kind]}
    assert json.loads(events.encode(events.parse_event(content).to_json())) == content
    message = json.dumps({"type": "event", "event": content, "size": 1})
    if kind in ("hello", "forget", "snapshot"):
        with pytest.raises(Malformed):
            parse_message(message)
    else:
        assert parse_message(message)["event"] == content


def test_repetitions_of_an_event_differ_only_in_what_is_incidental():
    first = events.Request(group="1", site="a#1", id="x", round_trip=0.1)
    repeated = events.Request(group="1", site="a#1", id="y", round_trip=0.2)
    assert events.identify_event(first) == events.identify_event(repeated)
    assert events.identify_event(first) != events.identify_event(events.Request(group="1", site="a#1", turn=1))
    hellos = events.Hello(site="a#1"), events.Hello(site="a#1", replaces="x")
    assert len(set(map(events.identify_event, hellos))) == 2


def test_status_is_sent_without_its_unset_fields_and_keeps_zeros():
    status = SiteStatus(step=0, waits=False, position=Position(1, 2, 3), address=("::1", 9), misses={"b": (True, "x")})
    sent = json.loads(json.dumps(status.to_json()))
    assert sent.keys() == {"step", "waits", "position", "address", "misses"}
    assert SiteStatus.from_json(sent) == status
    assert [SiteStatus().is_empty, SiteStatus(step=0).is_empty] == [True, False]


@pytest.mark.parametrize("odd", [[[]], {"a": 1}, None])
def test_field_of_a_wrong_type_is_ignored_and_the_others_are_kept(odd):
    content = {each.name: odd for each in fields(SiteStatus)} | {"time": 1.5, "later": 1}
    assert SiteStatus.from_json(content) == SiteStatus(time=1.5)


def test_relay_passes_on_fields_that_it_does_not_know():
    hub, session = Hub(), Session("a#1#0", lambda: None, lambda: None)
    hub.connect(session)
    status = {"time": 1.0, "of_a_later_release": 7}
    hub.receive(session, json.dumps({"type": "beat", "status": status}))
    assert json.loads(hub.make_answer(session))["beats"] == {"a#1#0": status}


MISSPELLED = """
from anabranch.sites.log.events import Call
from anabranch.sites.transport.client import JobClient

def use(client: JobClient) -> object:
    client.update_status(is_trained=True, skips_to=4)
    client.post(Call(attempt="1", site="a#1"))
    client.update_status(is_traned=True)  # wrong
    client.update_status(skips_to="4")  # wrong
    client.post(Call(attempt="1", sitte="a#1"))  # wrong
    return client.get_heartbeat("a#1").status.skip_to  # wrong
"""


@pytest.mark.processes
@pytest.mark.full_only  # Without a cache, mypy reads torch's annotations for a minute.
def test_type_checker_finds_a_misspelled_field(tmp_path):
    (program := tmp_path / "program.py").write_text(MISSPELLED)
    command = [sys.executable, "-m", "mypy", "--follow-imports=silent", program]
    output = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True).stdout
    wrong = [number for number, line in enumerate(MISSPELLED.splitlines(), 1) if line.endswith("# wrong")]
    assert sorted(set(map(int, re.findall(r"program\.py:(\d+): error", output)))) == wrong, output
