"""The parts of the relay that need no network: tokens, keys, streams, the hub, and the status."""

import json
import os
import random
import re
import stat
import sys

import pytest
from relay_fuzzing import Wires, fuzz

from anabranch.errors import UsageError
from anabranch.sites.log.heartbeats import Heartbeat, SiteStatus
from anabranch.sites.log.job import Commit, Job, Position, Setback, Transfer
from anabranch.sites.monitoring.monitor import JobMonitor, format_title
from anabranch.sites.transport.base import LinkError
from anabranch.sites.transport.relay import pages
from anabranch.sites.transport.relay.hub import Hub, Session
from anabranch.sites.transport.relay.keys import KeyFolder
from anabranch.sites.transport.relay.messages import MAX_PART_BYTES, Malformed
from anabranch.sites.transport.relay.streams import MAX_EARLY, Streams
from anabranch.sites.transport.relay.tokens import TOKEN, Token, find_relay, parse_relay_address
from anabranch.utils.notices import Notice

ADDRESS = "https://hub.example.org"
RELAY = {"relay": {"connections": 2, "relayed_bytes": 10, "refusals": {"unknown": 3}}}


@pytest.fixture
def keys(tmp_path):
    (keys := KeyFolder(tmp_path / "keys")).prepare()
    return keys


@pytest.mark.slow
@pytest.mark.core
def test_fuzzed_messages_are_accepted_or_rejected_and_break_nothing():
    counts = fuzz(range(10))
    assert min(counts["accepted"], counts["rejected"]) > 500
    assert min(counts["commits"], counts["forwarded"]) > 20


@pytest.mark.parametrize("encoding", ["ascii", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", ["0/2", "zürich:gpu@1.a"])
def test_token_is_read_from_a_file_as_people_save_it(name, encoding, keys, tmp_path):
    token = keys.invite(name)
    (tmp_path / "token").write_bytes(f" {token.reveal()}\r\n".encode(encoding))
    relay = find_relay(ADDRESS, token_file=str(tmp_path / "token"))
    assert (relay.token, relay.port, relay.choose_name(None)) == (token, 443, name)
    assert keys.find(token.secret).name == name
    assert token.secret not in f"{relay} {relay!r}"


def test_token_file_takes_precedence_over_the_environment(keys, tmp_path, monkeypatch):
    monkeypatch.setenv(TOKEN, keys.invite("env").reveal())
    (tmp_path / "token").write_text(keys.invite("file").reveal())
    assert find_relay(ADDRESS).token.name == "env"
    assert find_relay(ADDRESS, token_file=str(tmp_path / "token")).token.name == "file"
    with pytest.warns(Notice, match="ignored, and the traffic is not encrypted"):
        assert find_relay("hub.example.org:29400") is None


@pytest.mark.parametrize(
    ("misuse", "message"),
    [
        (lambda text: find_relay(ADDRESS, token=text[:-1]), "damaged or incomplete"),
        (lambda text: find_relay(ADDRESS, token=text + text), "damaged or incomplete"),
        (lambda text: find_relay(ADDRESS, token_file=text), "the name of a file, and not the token"),
        (lambda text: find_relay(f"https://{text}@hub", token=text), "without a path or a user"),
        (lambda text: find_relay(f"https://hub/?token={text}"), "without a path or a user"),
        (lambda text: find_relay(f"https://{text}"), "needs a token"),
        (lambda text: find_relay(ADDRESS, token=text).choose_name("west"), "named west, but its token is for east"),
        (lambda text: find_relay(ADDRESS, token=text).choose_name(text), "its token is for east"),
    ],
)
def test_error_about_a_misplaced_token_does_not_show_it(misuse, message, keys):
    token = keys.invite("east")
    with pytest.raises(UsageError, match=message) as caught:
        misuse(token.reveal())
    assert token.secret[:20].lower() not in f"{caught.value} {caught.value.in_python()}".lower()


def test_addresses_of_a_relay():
    assert parse_relay_address("HTTPS://[::1]:8443/") == ("::1", 8443)
    for address in ("https://", "https://hub:0", "https://hub:70000", "https://hub:x", "https://a b", "https://[::1"):
        with pytest.raises(UsageError, match="must be https://HOST:PORT"):
            parse_relay_address(address)


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no such permissions.")
def test_only_the_owner_can_read_the_keys_and_they_hold_no_secret_of_a_token(tmp_path):
    previous = os.umask(0)
    try:
        (tmp_path / "keys").mkdir()
        keys = KeyFolder(tmp_path / "keys")
        assert keys.prepare()
        token = keys.invite("east")
    finally:
        os.umask(previous)
    (keys.path / "tls" / "key.pem").chmod(0o644)  # as after a copy
    assert not keys.prepare()
    assert keys.read_fingerprint() == token.fingerprint
    paths = [keys.path, *keys.path.rglob("*")]
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o700, 0o600}
    assert not any(token.secret in str(path) or (path.is_file() and token.secret in path.read_text()) for path in paths)


def test_revoke_ends_all_tokens_of_one_name(keys):
    tokens = [keys.invite(name) for name in ("east", "east", "west")]
    assert keys.revoke("east") == 2
    assert [keys.find(token.secret) is None for token in tokens] == [True, True, False]
    assert [keys.was_revoked(token.secret) for token in tokens] == [True, True, False]
    with pytest.raises(UsageError, match=r"no valid token for east\. These names have one: west"):
        keys.revoke("east")


def test_folder_that_is_missing_for_a_moment_revokes_nobody(keys, tmp_path):
    invitation = keys.find(keys.invite("east").secret)
    keys.path.rename(tmp_path / "away")
    assert not keys.is_withdrawn(invitation)


def test_damaged_key_is_reported_and_not_replaced(keys):
    (keys.path / "tls" / "key.pem").write_text("nothing")
    assert not keys.prepare()
    with pytest.raises(UsageError, match="Restore that folder from a backup"):
        keys.make_context()


def test_formats_of_the_first_release_still_open(keys):
    (keys.path / "tokens" / "f2b8f3bd2f3e6b3a.json").write_text('{"format": 1, "name": "0/2", "read_only": true}')
    assert keys.list_invitations() == [("f2b8f3bd2f3e6b3a", "0/2", True)]
    assert Token.parse(f"anabranch1.MC8y.{'A' * 43}.{'s' * 43}", "It") == Token("0/2", bytes(32), "s" * 43)


def make_pair():
    return [Streams(Wires("g", ["a#0", "b#0"], f"{site}#0"), lambda: None) for site in "ab"]


def carry(source, target, rng):
    frames = list(iter(source.take_frame, None))
    rng.shuffle(frames)
    for frame in frames:
        target.accept(frame)
    return len(frames)


def test_sender_stays_a_bounded_distance_ahead_and_other_tags_still_pass():
    rng, (sender, receiver) = random.Random(0), make_pair()
    data = rng.randbytes(2 * MAX_EARLY * MAX_PART_BYTES + 5)
    out, small = bytearray(len(data)), bytearray(2)
    sending = sender.send(memoryview(data), 1, 7)
    assert carry(sender, receiver, rng) == MAX_EARLY
    assert not sending.done()
    sender.send(memoryview(b"hi"), 1, 8)
    assert carry(sender, receiver, rng) == 1
    assert receiver.receive(memoryview(small), 0, 8).done()
    receiving = receiver.receive(memoryview(out), 0, 7)
    while carry(receiver, sender, rng) + carry(sender, receiver, rng):
        pass
    assert (sending.done(), receiving.done(), bytes(small)) == (True, True, b"hi")
    assert out == data


def test_message_of_another_size_ends_the_wait_with_an_error():
    sender, receiver = make_pair()
    receiving = receiver.receive(memoryview(bytearray(3)), 0, 0)
    sender.send(memoryview(b"hi"), 1, 0)
    receiver.accept(sender.take_frame())
    with pytest.raises(LinkError, match="2 bytes, where 3 were expected"):
        receiving.wait()


@pytest.fixture
def hub():
    hub = Hub()
    hub.job = Job(attempt="1", group="1", members=["a#1", "b#2"], transfers={"c#3": Transfer("t", "a#1")})
    return hub


def send(hub, process, size=1, **event):
    hub.connect(session := Session(process, lambda: None, lambda: None))
    hub.receive(session, json.dumps({"type": "event", "event": event | {"id": "x"}, "size": size}))


@pytest.mark.parametrize(
    "event",
    [
        {"kind": "vote", "attempt": "1", "site": "b#2"},
        {"kind": "arrive", "attempt": "1", "site": "b#2", "arrival": [4, 0, 1, 1, 1, 1, 0, 0, 0]},
        {"kind": "enter", "attempt": "1", "site": "c#3", "limit": 9, "round_trip": 0, "connections": 0},
        {"kind": "request", "group": "1", "site": "c#3", "turn": 0, "round_trip": 0, "connections": 0},
        {"kind": "admit", "group": "1", "site": "a#1", "sender": "b#2", "transfer": "u", "size": 1, "limit": 9},
        {"kind": "vote", "attempt": "1", "site": "b#2", "sender": "a#1"},
        {"kind": "call", "attempt": "1", "site": "b#2"},
        {"kind": "hello", "site": "c#3"},
        {"kind": "forget", "site": "b#2"},
        {"kind": "snapshot", "job": Job().to_json()},
    ],
    ids=lambda event: event["kind"],
)
def test_site_cannot_act_for_another(event, hub):
    before = hub.job
    with pytest.raises(Malformed):
        send(hub, "a#1#0", **event)
    assert hub.job is before


def test_vote_of_a_site_needs_each_of_its_processes(hub):
    for process, votes in (("a#1#0", []), ("a#1#0", []), ("b#2#1", []), ("a#1#1", ["a#1"])):
        send(hub, process, 2, kind="vote", attempt="1", site=process[:3])
        assert hub.job.votes == votes


def test_member_that_a_restarted_relay_has_not_seen_is_not_reported_as_absent(hub):
    hub.connect(session := Session("a#1#0", lambda: None, lambda: None))
    hub.tick()
    hub.receive(session, json.dumps({"type": "beat", "status": {"time": 1}}))
    answer = json.loads(hub.make_answer(session))
    assert (answer["absent"], list(answer["beats"])) == ([], ["a#1#0"])


def test_member_has_departed_once_it_says_so_or_stays_away_after_its_connection_has_ended(hub):
    sessions = [Session(process, lambda: None, lambda: None) for process in ("a#1#0", "b#2#0")]
    hub.tick()
    hub.heartbeats["a#1#0"].silence = 60
    assert hub.list_departed() == []  # The relay may have been restarted.
    for session in sessions:
        hub.connect(session)
        hub.receive(session, json.dumps({"type": "beat", "status": {"time": 1}}))
    hub.heartbeats["a#1#0"].silence = 60
    hub.disconnect(sessions[1])
    assert hub.list_departed() == []  # One is frozen, and the other may be connecting again.
    hub.heartbeats["b#2#0"].silence = 60
    assert hub.list_departed() == ["b#2"]
    hub.receive(sessions[0], json.dumps({"type": "bye"}))
    assert hub.list_departed() == ["a#1", "b#2"]


def test_site_cannot_inflate_the_job_or_resist_its_removal(hub):
    def claim(count):
        job = Job(members=["a#1"], awaited=["x" * 997] * count).to_json()
        send(hub, "a#1#0", kind="claim", attempt=hub.job.attempt, job=job, round_trip=0, connections=0)

    with pytest.raises(Malformed, match="too large"):
        claim(263)
    claim(261)
    hub.expel("a#1", "x" * 1000)
    assert hub.job.members == []


def test_site_that_takes_no_steps_has_no_speed():
    def get_speed(now, silence=0, departed=(), **status):
        heartbeat = Heartbeat(SiteStatus(time=now, speed_expires=70, tokens_per_second=9, **status), silence=silence)
        return JobMonitor().observe(make_job(1), {"a#1#0": heartbeat}, departed)["sites"][0]["tokens_per_second"]

    assert [get_speed(69), get_speed(71), get_speed(69, 5)] == [9, 0, 0]
    assert [get_speed(69, missing=0), get_speed(69, missing=1), get_speed(69, departed=["a#1"])] == [9, 0, 0]


def test_title_has_the_step_of_the_leading_site_if_the_length_of_the_job_is_known():
    heartbeats = {"a#1#0": Heartbeat(SiteStatus(step=1190)), "b#2#0": Heartbeat(SiteStatus(step=1204))}
    assert format_title(JobMonitor().observe(make_job(12), heartbeats)) == "round 12, 2 sites"
    heartbeats["a#1#0"].renew(SiteStatus(step=1190, total_steps=5000))
    assert format_title(JobMonitor().observe(make_job(12), heartbeats)) == "round 12, 2 sites, step 1,204 of 5,000"


def make_job(number, members=("a#1", "b#2"), **fields):
    return Job(attempt=str(number), position=Position(7, number, 0), members=list(members), **fields)


def test_long_job_keeps_a_bounded_and_even_history_of_its_loss():
    monitor = JobMonitor()
    for number in range(1, 1201):
        heartbeats = {
            f"{site}#0": Heartbeat(SiteStatus(round_loss=(number, number + n))) for n, site in enumerate(("a#1", "b#2"))
        }
        status = monitor.observe(make_job(number), heartbeats)
    assert status["losses"] == [{"round": number, "loss": number + 0.5} for number in [*range(1, 1200, 4), 1200]]
    assert monitor.observe(make_job(6), {})["losses"][-1]["round"] == 5  # The job has continued from a checkpoint.


def test_each_phase_has_its_own_line_on_the_page():
    monitor = JobMonitor()
    for number, phase in enumerate(["layer <1>", "layer <1>", "fine-tuning"], 1):
        heartbeats = {"a#1#0": Heartbeat(SiteStatus(task="later", round_loss=(number, 1.0), round_task=phase))}
        status = monitor.observe(make_job(number), heartbeats)
    page = pages.render_page(status | RELAY)
    assert [line.count(",") for line in re.findall('polyline points="(.*?)"', page)] == [2, 1]
    assert re.findall("</b> (.*?)</span>", page) == ["layer &lt;1&gt;", "fine-tuning"]


def test_each_drop_is_listed_once_with_its_round_and_reason():
    monitor, dropped = JobMonitor(), {"b#2": "it fell silent"}
    monitor.observe(make_job(3, setbacks={"old": Setback(1, "it missed the deadline")}), {})
    monitor.follow(make_job(3, ["a#1"], dropped=dropped))
    status = monitor.observe(make_job(4, ["a#1"], last=Commit("3", 16, {"a#1": 1}, dropped)), {})
    drops = [(drop["site"], drop["round"], drop["reason"]) for drop in status["drops"]]
    assert drops == [("old", None, "it missed the deadline"), ("b", 4, "it fell silent")]
    assert [site["state"] for site in status["sites"]] == ["trains", "has left or failed", "has left or failed"]


def test_revoked_site_is_not_shown_as_failed():
    status = JobMonitor().observe(make_job(3, ["a#1"], dropped={"b#2": "its token was revoked"}), {})
    assert [site["state"] for site in status["sites"]] == ["trains", "was revoked"]


def test_names_and_reasons_stay_text_on_the_page_and_in_the_metrics():
    name = '<img src=x onerror="a\\b">'
    job = make_job(2, [f"{name}#1s2"], dropped={"b#2": "</li><script>"})
    figures = {"step": 8, "loss": 2.5, "tokens_per_second": 1e4, "link_bytes_per_second": 1e6, "round_loss": [2, 2.75]}
    status = (
        JobMonitor().observe(job, {f"{name}#1s2#{rank}": Heartbeat(SiteStatus.from_json(figures)) for rank in range(2)})
        | RELAY
    )
    page = pages.render_page(status)
    assert "<img" not in page
    assert "<script" not in page
    assert "<td>2.5</td><td>10,000</td><td>-</td><td>16 Mbit/s</td>" in page
    samples = [
        sample
        for each in pytest.importorskip("prometheus_client.parser").text_string_to_metric_families(
            pages.render_metrics(status)
        )
        for sample in each.samples
    ]
    values = {(sample.name.removeprefix("anabranch_"), *sample.labels.values()): sample.value for sample in samples}
    expected = {("site_loss", name): 2.5, ("site_member", "b"): 0, ("loss",): 2.75, ("refusals_total", "unknown"): 3}
    assert expected.items() <= values.items()
