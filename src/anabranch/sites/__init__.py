"""Training across sites that fail and join: the protocol, its two transports and its status.

A site is a group of processes that trains one copy of the model. Training code uses `Membership` in `member.py`, and
imports only the names below. docs/reference/protocol.md describes the protocol, and says where each part lives.

    log/          the events and the heartbeats, and the state of the job that follows from them
    protocol/     one process's decisions in admission, rounds, state transfer and eviction
    transport/    the direct path and the relay
    monitoring/   the job's status

There is no leader. The coordinator only puts the events in order, and the sites can restore all that it holds.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.sites.log.job import CLOSING, ENDING, HASH_BITS, REGULAR, Position, make_token
    from anabranch.sites.log.pace import StepClock, describe_balance
    from anabranch.sites.log.verdicts import Arrival
    from anabranch.sites.member import Hooks, Membership, Record, Rejoined, Round
    from anabranch.sites.monitoring.progress import ProgressMeter
    from anabranch.sites.processes import SiteProcesses
    from anabranch.sites.protocol.layout import Layout
    from anabranch.sites.protocol.mesh import Mesh, Route
    from anabranch.sites.protocol.rounds import Proposal, RoundFunction
    from anabranch.sites.protocol.transfer import Mean, Replay, State
    from anabranch.sites.settings import SiteSettings, check_fixed_options, check_site_options, find_coordinator
    from anabranch.sites.transport.direct.store_client import Coordinator
    from anabranch.sites.transport.relay.tokens import (
        Relay,
        check_no_token,
        find_relay,
        is_relay_address,
        parse_relay_address,
    )

__all__ = [
    "CLOSING",
    "ENDING",
    "HASH_BITS",
    "REGULAR",
    "Arrival",
    "Coordinator",
    "Hooks",
    "Layout",
    "Mean",
    "Membership",
    "Mesh",
    "Position",
    "ProgressMeter",
    "Proposal",
    "Record",
    "Rejoined",
    "Relay",
    "Replay",
    "Round",
    "RoundFunction",
    "Route",
    "SiteProcesses",
    "SiteSettings",
    "State",
    "StepClock",
    "check_fixed_options",
    "check_no_token",
    "check_site_options",
    "describe_balance",
    "find_coordinator",
    "find_relay",
    "is_relay_address",
    "make_token",
    "parse_relay_address",
]

export_lazily(
    __name__,
    {
        "sites.log.job": "CLOSING ENDING HASH_BITS REGULAR Position make_token",
        "sites.log.pace": "StepClock describe_balance",
        "sites.log.verdicts": "Arrival",
        "sites.member": "Hooks Membership Record Rejoined Round",
        "sites.monitoring.progress": "ProgressMeter",
        "sites.processes": "SiteProcesses",
        "sites.protocol.layout": "Layout",
        "sites.protocol.mesh": "Mesh Route",
        "sites.protocol.rounds": "Proposal RoundFunction",
        "sites.protocol.transfer": "Mean Replay State",
        "sites.settings": "SiteSettings check_fixed_options check_site_options find_coordinator",
        "sites.transport.direct.store_client": "Coordinator",
        "sites.transport.relay.tokens": "Relay check_no_token find_relay is_relay_address parse_relay_address",
    },
)
