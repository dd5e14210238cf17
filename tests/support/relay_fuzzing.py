"""Fuzzing of all that the relay parses. The gate runs a few seeds; for more, run this file with their number.

Each seed sends valid messages of a job, and mutations of them, to a real `Hub` and `Switch`. A message may be rejected
as `Malformed`, but nothing else may go wrong: the answers must stay readable for the sites, and the pages must render.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from contextlib import suppress

from anabranch.errors import UsageError
from anabranch.sites.log.events import PROTOCOL
from anabranch.sites.log.job import Job, parse_job
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.monitoring.monitor import JobMonitor
from anabranch.sites.transport.base import BaseConnections
from anabranch.sites.transport.relay import pages
from anabranch.sites.transport.relay.hub import Hub, Session
from anabranch.sites.transport.relay.messages import MAX_PART_BYTES, SIGNAL_FRAME, FrameHeader, Malformed, parse_process
from anabranch.sites.transport.relay.streams import MAX_EARLY, Streams
from anabranch.sites.transport.relay.switch import End, Switch
from anabranch.sites.transport.relay.tokens import Token

SITES = ["a#1", "b#2", "c#3"]
ODD = [None, True, -1, 0, 1, 2**63, 10**400, 0.5, 1e299, -1e299, 1e308, float("nan"), float("inf"), "", "a#1", "b#2"]
ODD += ["<script>", "\ud800", "\x1b[2J\n", "x" * 2000, [], {}, [[]], [1, 2], {"a#1": 1}, ["a#1", "a#1"], [2**62, 1e99]]


class Wires(BaseConnections):
    """Connections whose frames the caller carries."""

    start = open = close = None


def draw_message(rng, job, site):
    link = {"round_trip": 0.1, "connections": 0}
    claimed = job if job.members and rng.random() < 0.7 else Job(settings_hash="h", definition="h", members=[site])
    arrival = Arrival(4, 0, 1, rng.random(), 1.0, 0.5, 8, 0.1, 0, 0.3, 0.1, 0.05, 2.0, 0, 7, 1.5, 1, 1, 2, 9, 0)
    events = [
        *[
            {
                "kind": "arrive",
                "attempt": job.attempt,
                "site": site,
                "arrival": list(arrival),
                "choice": rng.choice([None, "{", '{"every": 2}']),
            }
        ]
        * 4,
        *[{"kind": "vote", "attempt": job.attempt, "site": site}] * 4,
        {"kind": "drop", "attempt": job.attempt, "sites": {rng.choice(SITES): "why"}, "is_link": True},
        {"kind": "request", "group": job.group, "site": site, "turn": 0, **link},
        {
            "kind": "admit",
            "group": job.group,
            "site": rng.choice(SITES),
            "sender": site,
            "transfer": "t",
            "size": 1,
        },
        {"kind": "cancel", "transfer": "t", "reason": "why", "is_link": False},
        {"kind": "call", "attempt": job.attempt, "site": site},
        {"kind": "enter", "attempt": job.attempt, "site": site, **link},
        {"kind": "claim", "attempt": job.attempt, "job": claimed.to_json(), **link},
        {"kind": "answer", "site": site, "topic": "t", "step": 4, "values": {"loss": "nan"}},
        {"kind": "close", "topic": "t"},
        {"kind": "resume", "attempt": job.attempt},
    ]
    status = {"time": rng.random(), "timeout": 10.0, "step": 3, "loss": 2.5, "round_loss": [job.position.round, 2.0]}
    status |= {"waits": True, "missing": 0, "tokens_per_second": 9.0, "link_bytes_per_second": 1e6, "settings": "h"}
    status |= {"gain": [30.0, 12.5, "<a>", False]}
    messages = [{"type": "event", "event": event | {"id": f"{rng.getrandbits(32):x}"}, "size": 1} for event in events]
    messages += [{"type": "beat", "status": status}] * 4 + [
        {"type": "settings", "protocol": PROTOCOL, "digest": "h", "text": "{}"}
    ]
    return json.loads(json.dumps(rng.choice([*messages, {"type": "bye"}])))


def mutate_value(rng, value):
    if not (isinstance(value, dict | list) and value) or rng.random() < 0.05:
        return rng.choice(ODD)
    keys = list(value) if isinstance(value, dict) else list(range(len(value)))
    nested = [key for key in keys if isinstance(value[key], dict | list)]
    key, choice = rng.choice(keys + nested * 3), rng.random()
    if choice < 0.1:
        del value[key]
    elif choice < 0.15 and isinstance(value, dict):
        value[rng.choice(["site", "sender", "job", "kind", "\ud800"])] = rng.choice(ODD)
    else:
        value[key] = mutate_value(rng, value[key])
    return value


def mutate_text(rng, text):
    start = rng.randrange(len(text))
    insert = rng.choice(["", '"', "[" * 3000, "}", "\\", "9" * 5000, "-", "e999", "\0", "é", "#", ".", text[:start]])
    return text[:start] + insert + text[start + rng.choice([0, 1, 5, len(text)]) :]


def fuzz_hub(rng, counts):
    monitor = JobMonitor()
    hub = Hub(monitor.follow)
    sessions = {site: Session(f"{site}#0", lambda: None, lambda: None) for site in SITES}
    for session in sessions.values():
        hub.connect(session)
    for _ in range(300):
        site, choice = rng.choice(SITES), rng.random()
        message = draw_message(rng, hub.job, site)
        text = json.dumps(mutate_value(rng, message) if choice < 0.4 else message)
        before = hub.job
        try:
            hub.receive(sessions[site], mutate_text(rng, text) if choice > 0.9 else text)
            counts["accepted"] += 1
        except Malformed:
            counts["rejected"] += 1
            assert hub.job is before
        if hub.job.attempt == before.attempt:  # No site has arrived or voted for another.
            assert hub.job.arrivals.keys() - before.arrivals.keys() <= {site}
            assert set(hub.job.votes) - set(before.votes) <= {site}
        counts["commits"] += hub.job.last != before.last
        hub.tick()
        answer = json.loads(hub.make_answer(sessions[site]) or "{}", parse_constant=reject_constant)
        assert "job" not in answer or parse_job(answer["job"]) == hub.job
        status = monitor.observe(hub.job, hub.heartbeats) | {
            "relay": {"connections": 0, "relayed_bytes": 0, "refusals": {}}
        }
        json.dumps(status, allow_nan=False)
        assert b"<script" not in pages.render_page(status).encode()
        pages.render_metrics(status).encode()


def reject_constant(name):
    raise AssertionError(f"{name} is not JSON.")


def draw_frame(rng):
    header = FrameHeader(rng.choice([0, 0, 0, 1, 7]), *rng.choices(range(4), k=2), rng.randrange(2), rng.randrange(200))
    frame = header.pack(bytes(rng.choice([0, 0, 8, 8, MAX_PART_BYTES + 1])))
    return rng.choice([frame, frame, frame, frame[: rng.randrange(17)], rng.randbytes(rng.randrange(40))])


async def fuzz_frames(rng, counts):
    streams = {site: Streams(Wires("g", [f"{each}#0" for each in SITES], f"{site}#0"), lambda: None) for site in SITES}
    switch, job = Switch(lambda _: None), Job(group="g", members=SITES)
    for site in SITES:

        async def deliver(frame, site=site):
            if frame != SIGNAL_FRAME:
                assert FrameHeader.pack(FrameHeader(0, SITES.index(sender), 0, 0, 0))[1:3] == frame[1:3]
                counts["forwarded"] += 1
                streams[site].accept(frame)

        lane = await switch.attach(job, "g", 0, f"{site}#0", End(deliver, lambda: None))
    for _ in range(300):
        sender = rng.choice(SITES)
        if rng.random() < 0.1:
            streams[sender].receive(memoryview(bytearray(8)), rng.randrange(3), rng.randrange(2))
        with suppress(Malformed):
            await switch.forward(lane, sender, draw_frame(rng))
    assert all(len(stream.early) <= MAX_EARLY for each in streams.values() for stream in each._incoming.values())


def fuzz_names(rng):
    token = Token("0/2", bytes(32), "s" * 43)
    for _ in range(50):
        with suppress(UsageError):
            assert len(Token.parse(mutate_text(rng, token.reveal()), "It").fingerprint) == 32
        with suppress(Malformed):
            assert "#" not in parse_process(mutate_text(rng, "east#0123abcd#12"))


def fuzz(seeds):
    counts = Counter()
    for seed in seeds:
        rng = random.Random(seed)
        try:
            fuzz_hub(rng, counts)
            asyncio.run(fuzz_frames(rng, counts))
            fuzz_names(rng)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


if __name__ == "__main__":
    print(dict(fuzz(range(int(sys.argv[1])))))
