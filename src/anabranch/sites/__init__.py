"""Training across sites that fail and join: the protocol, its two transports and its status.

A site is a group of processes that trains one copy of the model. Training code uses `Membership` in `member.py`, and
imports only the names below. docs/reference/protocol.md describes the protocol, and says where each part lives.

    board.py      a site's polls, and the facts that it publishes
    definition.py what the job trains and how, which every site adopts
    log/          the events and the heartbeats, and the state of the job that follows from them
    protocol/     one process's decisions in admission, rounds, state transfer and eviction
    transport/    the direct path and the relay
    monitoring/   the job's status

There is no leader. The coordinator only puts the events in order, and the sites can restore all that it holds.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.sites.definition import (
        FROZEN_PROPERTY,
        KEEPS_EXACT,
        LOCAL,
        LONE_ORDER,
        MAX_DEFINITION_BYTES,
        ORDER_SITE,
        SPLIT_BATCHES,
        JobDefinition,
        Property,
        Scalar,
        compare_properties,
        format_difference,
        hash_text,
        is_neutral_option,
        make_definition_error,
        parse_choice,
        shorten,
    )
    from anabranch.sites.log.gain import describe_gain, read_gain
    from anabranch.sites.log.heartbeats import choose_beat_seconds
    from anabranch.sites.log.job import (
        CLOSING,
        ENDING,
        HASH_BITS,
        REGULAR,
        Commit,
        Position,
        find_center,
        get_name,
        get_size,
        make_token,
    )
    from anabranch.sites.log.origins import UNKNOWN_MODEL
    from anabranch.sites.log.pace import describe_balance, describe_shares
    from anabranch.sites.log.rollbacks import Rollback, add_rollback, get_last_rollback, merge_histories
    from anabranch.sites.log.shares import (
        Division,
        divide_batch,
        divide_equally,
        fit_costs,
        locate_share,
        plan_division,
    )
    from anabranch.sites.log.step_clock import StepClock
    from anabranch.sites.log.verdicts import (
        DIFFERENT_WEIGHTS,
        NEW,
        NO_ITEMS,
        SHIFTED,
        SURE,
        Arrival,
        count_work,
        find_place,
        has_different_data,
    )
    from anabranch.sites.log.whole_steps import Repeat, can_take_whole, leave_out_late, list_doubtful, list_faulty
    from anabranch.sites.member import Hooks, Membership, Record, Rejoined, Round
    from anabranch.sites.monitoring.job_log import JobLog
    from anabranch.sites.monitoring.progress import ProgressMeter
    from anabranch.sites.processes import SiteProcesses
    from anabranch.sites.protocol.attachments import Attachment
    from anabranch.sites.protocol.exchange import EarlyExchange
    from anabranch.sites.protocol.layout import Layout
    from anabranch.sites.protocol.lobby import DefinedJob, Lobby
    from anabranch.sites.protocol.mesh import Mesh, Route
    from anabranch.sites.protocol.rounds import Proposal, RoundFunction
    from anabranch.sites.protocol.transfer import Mean, Replay, State
    from anabranch.sites.settings import (
        SiteHistory,
        SiteSettings,
        check_site_options,
        explain_differences,
        find_coordinator,
    )
    from anabranch.sites.transport.addresses import DEFAULT_PORT, check_address, listen
    from anabranch.sites.transport.base import SITE_CONNECTIONS, LinkError
    from anabranch.sites.transport.direct.store_client import Coordinator
    from anabranch.sites.transport.relay.dialer import DialError, fetch_status
    from anabranch.sites.transport.relay.files import (
        FINISHED,
        Reports,
        SharedFiles,
        Visit,
        fetch_files,
        fetch_offer,
        report_absence,
        report_mismatch,
        visit_host,
    )
    from anabranch.sites.transport.relay.finals import fetch_final, send_final
    from anabranch.sites.transport.relay.keys import KeyFolder
    from anabranch.sites.transport.relay.local import describe_listener, listening_locally
    from anabranch.sites.transport.relay.offer import (
        MAX_COMMAND_CHARACTERS,
        MAX_FILES,
        Offer,
        OfferedFile,
        find_name_problem,
        hash_file,
        is_hash_seed,
        is_variable_name,
    )
    from anabranch.sites.transport.relay.reaching import (
        NoAddressAnswers,
        choose_address,
        find_token_address,
        race_addresses,
        reach_coordinator,
        resolve_token,
    )
    from anabranch.sites.transport.relay.server import RelayServer
    from anabranch.sites.transport.relay.tickets import Ticket, fetch_ticket
    from anabranch.sites.transport.relay.tokens import (
        Relay,
        Token,
        check_no_token,
        check_relay_url,
        check_same_coordinator,
        find_relay,
        format_host,
        is_relay_address,
        normalize_relay_address,
        parse_relay_address,
        read_token,
        strip_invitation,
        using_token,
    )
    from anabranch.sites.transport.relay.transfer import FileChanged
    from anabranch.sites.transport.tunnel.control import (
        Tunnel,
        check_iroh,
        describe_lost_relay,
        describe_path,
        describe_relay,
        find_site_tunnel,
    )
    from anabranch.sites.transport.tunnel.messages import TunnelSettings

__all__ = [
    "CLOSING",
    "DEFAULT_PORT",
    "DIFFERENT_WEIGHTS",
    "ENDING",
    "FINISHED",
    "FROZEN_PROPERTY",
    "HASH_BITS",
    "KEEPS_EXACT",
    "LOCAL",
    "LONE_ORDER",
    "MAX_COMMAND_CHARACTERS",
    "MAX_DEFINITION_BYTES",
    "MAX_FILES",
    "NEW",
    "NO_ITEMS",
    "ORDER_SITE",
    "REGULAR",
    "SHIFTED",
    "SITE_CONNECTIONS",
    "SPLIT_BATCHES",
    "SURE",
    "UNKNOWN_MODEL",
    "Arrival",
    "Attachment",
    "Commit",
    "Coordinator",
    "DefinedJob",
    "DialError",
    "Division",
    "EarlyExchange",
    "FileChanged",
    "Hooks",
    "JobDefinition",
    "JobLog",
    "KeyFolder",
    "Layout",
    "LinkError",
    "Lobby",
    "Mean",
    "Membership",
    "Mesh",
    "NoAddressAnswers",
    "Offer",
    "OfferedFile",
    "Position",
    "ProgressMeter",
    "Property",
    "Proposal",
    "Record",
    "Rejoined",
    "Relay",
    "RelayServer",
    "Repeat",
    "Replay",
    "Reports",
    "Rollback",
    "Round",
    "RoundFunction",
    "Route",
    "Scalar",
    "SharedFiles",
    "SiteHistory",
    "SiteProcesses",
    "SiteSettings",
    "State",
    "StepClock",
    "Ticket",
    "Token",
    "Tunnel",
    "TunnelSettings",
    "Visit",
    "add_rollback",
    "can_take_whole",
    "check_address",
    "check_iroh",
    "check_no_token",
    "check_relay_url",
    "check_same_coordinator",
    "check_site_options",
    "choose_address",
    "choose_beat_seconds",
    "compare_properties",
    "count_work",
    "describe_balance",
    "describe_gain",
    "describe_listener",
    "describe_lost_relay",
    "describe_path",
    "describe_relay",
    "describe_shares",
    "divide_batch",
    "divide_equally",
    "explain_differences",
    "fetch_files",
    "fetch_final",
    "fetch_offer",
    "fetch_status",
    "fetch_ticket",
    "find_center",
    "find_coordinator",
    "find_name_problem",
    "find_place",
    "find_relay",
    "find_site_tunnel",
    "find_token_address",
    "fit_costs",
    "format_difference",
    "format_host",
    "get_last_rollback",
    "get_name",
    "get_size",
    "has_different_data",
    "hash_file",
    "hash_text",
    "is_hash_seed",
    "is_neutral_option",
    "is_relay_address",
    "is_variable_name",
    "leave_out_late",
    "list_doubtful",
    "list_faulty",
    "listen",
    "listening_locally",
    "locate_share",
    "make_definition_error",
    "make_token",
    "merge_histories",
    "normalize_relay_address",
    "parse_choice",
    "parse_relay_address",
    "plan_division",
    "race_addresses",
    "reach_coordinator",
    "read_gain",
    "read_token",
    "report_absence",
    "report_mismatch",
    "resolve_token",
    "send_final",
    "shorten",
    "strip_invitation",
    "using_token",
    "visit_host",
]

export_lazily(
    __name__,
    {
        "sites.definition": "FROZEN_PROPERTY LOCAL MAX_DEFINITION_BYTES "
        "JobDefinition Property Scalar compare_properties "
        "format_difference hash_text make_definition_error parse_choice shorten ORDER_SITE SPLIT_BATCHES KEEPS_EXACT "
        "LONE_ORDER is_neutral_option",
        "sites.log.gain": "describe_gain read_gain",
        "sites.log.heartbeats": "choose_beat_seconds",
        "sites.transport.base": "SITE_CONNECTIONS LinkError",
        "sites.log.job": "CLOSING ENDING HASH_BITS REGULAR Commit Position find_center get_name get_size make_token",
        "sites.log.origins": "UNKNOWN_MODEL",
        "sites.log.pace": "describe_balance describe_shares",
        "sites.log.step_clock": "StepClock",
        "sites.log.rollbacks": "Rollback add_rollback get_last_rollback merge_histories",
        "sites.log.shares": "Division divide_batch divide_equally fit_costs locate_share plan_division",
        "sites.log.verdicts": "DIFFERENT_WEIGHTS NEW NO_ITEMS SHIFTED SURE Arrival count_work find_place "
        "has_different_data",
        "sites.log.whole_steps": "Repeat can_take_whole leave_out_late list_doubtful list_faulty",
        "sites.member": "Hooks Membership Record Rejoined Round",
        "sites.monitoring.progress": "ProgressMeter",
        "sites.processes": "SiteProcesses",
        "sites.protocol.attachments": "Attachment",
        "sites.protocol.exchange": "EarlyExchange",
        "sites.protocol.layout": "Layout",
        "sites.protocol.lobby": "DefinedJob Lobby",
        "sites.protocol.mesh": "Mesh Route",
        "sites.protocol.rounds": "Proposal RoundFunction",
        "sites.protocol.transfer": "Mean Replay State",
        "sites.settings": "SiteHistory SiteSettings check_site_options explain_differences find_coordinator",
        "sites.transport.direct.store_client": "Coordinator",
        "sites.monitoring.job_log": "JobLog",
        "sites.transport.addresses": "DEFAULT_PORT check_address listen",
        "sites.transport.relay.dialer": "DialError fetch_status",
        "sites.transport.relay.keys": "KeyFolder",
        "sites.transport.relay.local": "describe_listener listening_locally",
        "sites.transport.relay.server": "RelayServer",
        "sites.transport.relay.reaching": "NoAddressAnswers choose_address find_token_address reach_coordinator "
        "race_addresses resolve_token",
        "sites.transport.relay.offer": (
            "MAX_COMMAND_CHARACTERS MAX_FILES Offer OfferedFile find_name_problem hash_file is_hash_seed "
            "is_variable_name"
        ),
        "sites.transport.relay.files": (
            "FINISHED Reports SharedFiles Visit fetch_files fetch_offer report_absence report_mismatch visit_host"
        ),
        "sites.transport.relay.finals": "fetch_final send_final",
        "sites.transport.tunnel.control": "Tunnel check_iroh describe_lost_relay describe_path describe_relay "
        "find_site_tunnel",
        "sites.transport.tunnel.messages": "TunnelSettings",
        "sites.transport.relay.tickets": "Ticket fetch_ticket",
        "sites.transport.relay.transfer": "FileChanged",
        "sites.transport.relay.tokens": "Relay check_no_token find_relay is_relay_address "
        "check_relay_url parse_relay_address using_token check_same_coordinator "
        "Token format_host normalize_relay_address read_token strip_invitation",
    },
)
