"""A clock for sites that are threads, so that their shares and `auto`'s choice do not depend on the machine's load."""

import threading

from anabranch.job.job_steps import RoundWork
from anabranch.sites import Membership
from anabranch.sites.monitoring import gain_meter
from anabranch.sites.protocol.exchange import Exchanger

_LOCAL = threading.local()


def spend(seconds):
    """Let that much time pass for the site of this thread. Nothing else moves its clock."""
    _LOCAL.seconds = read() + seconds


def read():
    return getattr(_LOCAL, "seconds", 0.0)


def install(monkeypatch, round_seconds=lambda step: 0.001):
    """Time all steps by `spend`. A round takes no processor time, and `round_seconds` of its step on the link."""

    def add_times(_, proposal):
        seconds = round_seconds(proposal.arrival.step)
        arrival = proposal.arrival._replace(round_seconds=seconds, vote_seconds=seconds / 2, round_trip=seconds / 4)
        return proposal._replace(arrival=arrival)

    monkeypatch.setattr(Membership, "read_work_time", lambda _: read())
    monkeypatch.setattr(gain_meter, "read_script_time", read)
    monkeypatch.setattr(Exchanger, "add_times", add_times)
    monkeypatch.setattr(RoundWork, "take", lambda *_, **__: 0.0)
