"""The state of a job across sites as a function of its log, and the checks of what a peer sends."""

import json
from types import SimpleNamespace

import pytest
import torch

from anabranch.errors import CommunicationError, UsageError
from anabranch.sites.log.events import encode
from anabranch.sites.log.job import CLOSING, REGULAR, Job, Position
from anabranch.sites.protocol.transfer import allocate_state, receive_header
from anabranch.sites.settings import SiteSettings
from anabranch.sites.transport.direct.store_client import Coordinator
from anabranch.utils.launch_info import HEARTBEAT_SECONDS, read_heartbeat_seconds


class Log:
    def __init__(self, members="ab"):
        self.text = b""
        self.post("claim", job=Job(members=list(members), position=Position(7, 0, 0)).to_json())

    @property
    def job(self):
        return Job.from_log(self.text)

    def post(self, kind, attempt=None, **content):
        attempt = self.job.attempt if attempt is None else attempt
        self.text += encode({"kind": kind, "attempt": attempt, "id": f"{len(self.text)}", **content})

    def vote(self, *sites, phase=REGULAR, norm=1):
        for site in sites:
            self.post("arrive", site=site, arrival=[4, phase, 1, norm, 1])
            self.post("vote", site=site)

    def admit(self, site, sender="a"):
        self.post("request", group=self.job.group, site=site)
        self.post("admit", group=self.job.group, site=site, sender=sender, transfer=f"to {site}", size=1)


def test_round_is_committed_once_all_members_have_arrived_and_voted():
    log = Log()
    log.vote("a")
    log.post("vote", site="b")  # Another process of a site can be quicker than the one that arrives for it.
    assert log.job.position.round == 0
    assert log.job.list_absent() == ["b"]
    group = log.job.group
    log.post("arrive", site="b", arrival=[4, REGULAR, 1])
    assert (log.job.position.round, log.job.last.weights, log.job.group) == (1, {"a": 1, "b": 1}, group)


def test_position_counts_the_sites_of_its_round_unless_an_earlier_release_has_saved_it():
    log = Log("abc")
    log.vote(*"abc")
    assert log.job.position.sites == 3
    assert [Position(7, 5, history).sites for history in (2**32 - 1, 2**61 + 5)] == [0, 0]


def test_drop_and_commit_exclude_each_other_whichever_comes_first():
    dropped, committed = Log(), Log()
    attempt = dropped.job.attempt
    dropped.vote("a")
    dropped.post("drop", sites={"b": "it fell silent"})
    dropped.post("arrive", attempt, site="b", arrival=[4, REGULAR, 1])
    dropped.post("vote", attempt, site="b")
    assert (dropped.job.position.round, dropped.job.members, dropped.job.votes) == (0, ["a"], [])
    committed.vote("a", "b")
    committed.post("drop", attempt, sites={"b": "it fell silent"})
    assert (committed.job.position.round, committed.job.members) == (1, ["a", "b"])


def test_transfer_begins_only_on_request_outlasts_rounds_and_ends_with_its_sender():
    log = Log()
    log.post("admit", group=log.job.group, site="c", sender="b", transfer="t", size=1)
    assert not log.job.transfers
    attempt = log.job.attempt
    log.admit("c", sender="b")
    assert (log.job.attempt, log.job.choose_sender("d")) == (attempt, "a")
    log.admit("d", sender="a")
    log.vote("a", "b")
    assert (log.job.position.round, log.job.members, list(log.job.transfers)) == (1, ["a", "b"], ["c", "d"])
    log.post("enter", attempt, site="d")  # It has not applied that round.
    log.post("drop", sites={"b": "it ended"})
    assert (log.job.members, list(log.job.transfers), log.job.get_setback("c").times) == (["a"], ["d"], 0)
    log.post("enter", site="d")
    assert (log.job.members, log.job.transfers) == (["a", "d"], {})


def test_call_lasts_until_the_round_is_committed():
    log = Log("abc")
    log.vote("a")
    log.post("call", site="a")
    log.post("drop", sites={"c": "it missed the deadline"})
    assert log.job.due_step == 4
    log.vote("a", "b")
    assert log.job.due_step == 0


def test_removals_are_counted_by_name_and_change_the_sender_until_the_site_completes_a_round():
    log = Log()
    senders = []
    for site in ("c#1", "c#2", "c#3"):
        senders.append(log.job.choose_sender(site))
        log.admit(site, senders[-1])
        log.post("cancel", transfer=f"to {site}", reason="no data arrived", is_link=True)
    assert (senders, log.job.get_setback("c#4").times) == (["a", "b", "a"], 3)
    log.post("enter", site="c#4")
    log.vote("a", "b", "c#4")
    assert not log.job.setbacks


def test_commit_leaves_out_an_update_that_is_far_larger_than_the_earlier_ones():
    log = Log()
    log.vote("a", "b")
    log.vote("a")
    log.vote("b", norm=20)
    assert (log.job.last.weights, log.job.norm) == ({"a": 1, "b": 0}, 1)


def test_closing_round_ends_the_job():
    log = Log()
    log.vote("a", "b", phase=CLOSING)
    assert (log.job.is_finished, log.job.members) == (True, [])


def test_snapshot_stands_for_its_log():
    log = Log()
    log.vote("a", "b")
    log.post("drop", sites={"b": "it fell silent"})
    log.post("hello", site="c")
    log.admit("c")
    log.vote("a")
    assert Job.from_log(log.job.to_log()) == log.job


@pytest.mark.parametrize("line", [b"\xff", b"[]", b"{}", b'{"kind":"snapshot","job":{"x":1}}', b"[" * 10**5])
def test_lines_that_are_not_events_are_ignored(line):
    log = Log()
    assert Job.from_log(log.text + line + b"\n") == log.job


class Peer:
    """A link whose other end offers `layout`, and then sends nothing."""

    def __init__(self, layout, length=None):
        text = json.dumps({"steps": 0, "position": [1, 0, 0], "tensors": layout}).encode()
        self._frame = (length or len(text)).to_bytes(8, "little") + text

    def gather_small(self, own):
        return torch.tensor([list(self._frame.ljust(len(own)))], dtype=torch.uint8)


@pytest.mark.parametrize(
    "peer",
    [Peer({}, 2**40), Peer({"x": [0, [2**20, 2**20]]}), Peer({"x": [0, [-1]]}), Peer({"x": [99, [1]]}), Peer([1])],
)
def test_state_is_refused_before_memory_is_allocated(peer):
    with pytest.raises(CommunicationError, match="Another site has offered"):
        allocate_state(receive_header(peer), SimpleNamespace(layout=None), 1000, {})


@pytest.mark.parametrize("address", ["host", ":80", "host:0", "host:99999", "host:x", 29400])
def test_invalid_address_of_the_coordinator_is_an_error(address):
    with pytest.raises(UsageError, match="HOST:PORT"):
        Coordinator.find(address)


@pytest.mark.parametrize("text", ["soon", "0", "nan", "inf"])
def test_invalid_heartbeat_timeout_is_an_error(text, monkeypatch):
    monkeypatch.setenv(HEARTBEAT_SECONDS, text)
    with pytest.raises(UsageError, match="at least 1 second"):
        read_heartbeat_seconds()


def test_settings_of_a_model_with_very_many_tensors_fit_into_the_store_and_are_all_compared():
    shared = {
        f"the parameter layers.{number}.mlp.experts.weight": "bfloat16 [4096, 14336]" for number in range(200_000)
    }
    settings = SiteSettings(Coordinator(), "a#1", shared)
    other = SiteSettings(
        Coordinator(), "b#1", shared | {"the parameter layers.199999.mlp.experts.weight": "float32 [1]"}
    )
    assert len(settings.published) < 1 << 20
    assert settings.digest != other.digest
    assert "the remaining settings and parameters" in settings.describe_difference(other.published)
