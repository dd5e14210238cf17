"""The state of a job across sites as a function of its log, and the checks of what a peer sends."""

import json

import pytest
import torch

from anabranch.comm.membership.group import receive_state
from anabranch.comm.membership.job import CLOSING, REGULAR, Job, Position, encode
from anabranch.comm.membership.store_client import HEARTBEAT_SECONDS, Coordinator, read_heartbeat_seconds
from anabranch.errors import CommunicationError, UsageError


class Log:
    def __init__(self, members="ab", site_size=1):
        self.text = b""
        self.post("claim", job=Job(members=list(members), site_size=site_size, position=Position(7, 0, 0)).to_json())

    @property
    def job(self):
        return Job.from_log(self.text)

    def post(self, kind, attempt=None, **content):
        attempt = self.job.attempt if attempt is None else attempt
        self.text += encode({"kind": kind, "attempt": attempt, "id": f"{len(self.text)}", **content})

    def vote(self, *processes, phase=REGULAR, weight=1):
        for process in processes:
            self.post("arrive", process=process, arrival=[4, phase, weight])
            self.post("vote", process=process)


def test_last_vote_of_all_site_size_commits_the_round():
    log = Log(site_size=2)
    log.vote("a#0", "a#1", "b#0")
    assert log.job.position.round == 0
    assert log.job.list_absent() == ["b"]
    group = log.job.group
    log.vote("b#1")
    assert (log.job.position.round, log.job.last.weights, log.job.group) == (1, {"a": 1, "b": 1}, group)


def test_drop_and_commit_exclude_each_other_whichever_comes_first():
    dropped, committed = Log(), Log()
    attempt = dropped.job.attempt
    dropped.vote("a#0")
    dropped.post("drop", sites={"b": "it fell silent"})
    dropped.post("arrive", attempt, process="b#0", arrival=[4, REGULAR, 1])
    dropped.post("vote", attempt, process="b#0")
    assert (dropped.job.position.round, dropped.job.members, dropped.job.votes) == (0, ["a"], [])
    committed.vote("a#0", "b#0")
    committed.post("drop", attempt, sites={"b": "it fell silent"})
    assert (committed.job.position.round, committed.job.members) == (1, ["a", "b"])


def test_newcomer_is_ready_with_all_of_its_site_size_and_falls_with_its_source():
    log = Log(site_size=2)
    log.post("admit", site="c", limit=9)
    log.post("ready", transfer=log.job.transfer, process="c#0", seconds=1)
    assert log.job.ready == ["a", "b"]
    before = log.text
    log.post("ready", transfer=log.job.transfer, process="c#1", seconds=1)
    assert log.job.ready == ["a", "b", "c"]
    log.text = before
    log.post("drop", sites={"a": "it ended"})
    assert log.job.members == ["b"]


def test_closing_round_ends_the_job():
    log = Log()
    log.vote("a#0", "b#0", phase=CLOSING)
    assert (log.job.is_finished, log.job.members) == (True, [])


def test_snapshot_stands_for_its_log():
    log = Log()
    log.vote("a#0", "b#0", "a#0")
    log.post("address", group=log.job.group, key="0", value="ff")
    assert Job.from_log(log.job.to_log()) == log.job


@pytest.mark.parametrize("line", [b"\xff", b"[]", b"{}", b'{"kind":"snapshot","job":{"x":1}}', b"[" * 10**5])
def test_lines_that_are_not_events_are_ignored(line):
    log = Log()
    assert Job.from_log(log.text + line + b"\n") == log.job


class Peer:
    """A link whose other end offers `layout`, and then sends nothing."""

    def __init__(self, layout, length=None):
        self._header = torch.tensor(list(json.dumps(layout).encode()), dtype=torch.uint8)
        self._length = length or len(self._header)

    def gather_small(self, _):
        return torch.tensor([[0, self._length], [0, 0]])

    def irecv(self, out, _):
        out.copy_(self._header)
        return self

    def wait(self):
        pass


@pytest.mark.parametrize(
    "peer",
    [Peer({}, 2**40), Peer({"x": [0, [2**20, 2**20]]}), Peer({"x": [0, [-1]]}), Peer({"x": [99, [1]]}), Peer([1])],
)
def test_state_is_refused_before_memory_is_allocated(peer):
    with pytest.raises(CommunicationError, match="Another site has offered"):
        receive_state(peer, 1000)


@pytest.mark.parametrize("address", ["host", ":80", "host:0", "host:99999", "host:x", 29400])
def test_invalid_address_of_the_coordinator_is_an_error(address):
    with pytest.raises(UsageError, match="HOST:PORT"):
        Coordinator.find(address)


@pytest.mark.parametrize("text", ["soon", "0", "nan", "inf"])
def test_invalid_heartbeat_timeout_is_an_error(text, monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, text)
    with pytest.raises(UsageError, match="at least 1 second"):
        read_heartbeat_seconds()


def test_job_is_sent_under_the_keys_of_earlier_releases():
    sent = json.loads(Job(settings_hash="abc", site_size=3).to_log())["job"]
    assert (sent["terms"], sent["lanes"]) == ("abc", 3)
    assert not {"settings_hash", "site_size"} & {*sent}
    job = Job.from_log(encode({"kind": "snapshot", "job": {"terms": "abc", "lanes": 3}}))
    assert (job.settings_hash, job.site_size) == ("abc", 3)
