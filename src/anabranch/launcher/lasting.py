"""The lasting tokens of a host's folder, and the port and the tunnel at which all its jobs then listen."""

import json
import socket
import sys
from contextlib import closing
from dataclasses import asdict, dataclass, replace

from anabranch.errors import UsageError
from anabranch.launcher.coordinator import (
    LOOPBACK,
    describe_listening,
    describe_reach,
    find_listening_address,
    is_loopback,
    open_port,
)
from anabranch.launcher.folder import LASTING_KEYS, JobFolder, JobRecord, make_private_folder
from anabranch.launcher.lines import say
from anabranch.sites import Token, Tunnel, TunnelSettings, check_iroh, format_host, parse_relay_address
from anabranch.utils.files import write_json
from anabranch.utils.formatting import format_name_list

_PLACE = LASTING_KEYS.path.with_name("place.json")
_FORMAT = 1


@dataclass(frozen=True)
class Place:
    """The content of `place.json`, whose fields are those of a `JobRecord`."""

    listen: str
    address: str | None = None
    relay: str | None = None


def read_place() -> Place | None:
    """Return where the folder's jobs must listen, if it has a valid lasting token."""
    if not LASTING_KEYS.list_invitations():
        return None
    try:
        fields = dict(json.loads(_PLACE.read_bytes()))
        if fields.pop("format") > _FORMAT:
            raise UsageError(f"{_PLACE} is from a newer release. Upgrade Anabranch.")
        return Place(**fields)
    except (OSError, ValueError, TypeError, KeyError, RecursionError):
        raise UsageError(f"{_PLACE} is damaged. Restore it, or revoke the lasting tokens and invite again.") from None


def revoke_for_all_jobs(name: str) -> int:
    """End the lasting tokens of `name`, and its tokens for single jobs. Return the number of the lasting ones."""
    count = LASTING_KEYS.revoke(name)
    for job in JobFolder.list_all():
        if job.keys.has_name(name):
            job.keys.revoke(name)
    return count


def invite_for_all_jobs(name: str, address: str | None, relay: str | None) -> Token:
    """Return a lasting token for `name`, and say from where it works.

    `address` is that of --address. `relay` is the URL of --relay, or "" for --internet.
    """
    make_private_folder(LASTING_KEYS.path)
    LASTING_KEYS.prepare()
    place = _add_relay(_add_address(read_place() or _choose_place(address), address), relay)
    write_json(_PLACE, {"format": _FORMAT, **asdict(place)})
    invited = address or place.address or describe_listening(place.listen)
    token = LASTING_KEYS.invite(name).with_hosts(invited)
    if sys.stderr.isatty():  # A script may take all output for the token.
        say(
            f"With `anabranch join TOKEN`, {name} gets all jobs of this folder. Keep the token as secret as a password."
        )
        say(describe_reach(JobRecord(listen=place.listen, invited_address=invited, relay=place.relay)))
    for job in filter(JobFolder.is_running, JobFolder.list_all()):
        if (record := job.read()).listen != place.listen or (place.relay and record.relay != place.relay):
            say(f"Job {job.number} has begun with other addresses, so this token may reach only the later ones.")
    return replace(token, tunnel=LASTING_KEYS.find_tunnel(place.relay), is_lasting=True)


def _choose_place(address: str | None) -> Place:
    """Return the place of a first lasting token. It is that of any unfinished job, so that the token opens that too."""
    for job in JobFolder.list_all()[-1:]:
        record = job.read()
        if record.listen and (record.state != "finished" or job.is_running()) and (job.is_running() or not address):
            if record.relay:
                LASTING_KEYS.write_tunnel_secret(job.keys.read_tunnel_secret())
            return Place(record.listen, address or record.address, record.relay or None)
    if address:
        return Place(find_listening_address(address), address)
    with open_port(None) as listener:
        host, port = listener.getsockname()[:2]
    return Place(f"{format_host(host)}:{port}")


def _add_address(place: Place, address: str | None) -> Place:
    """Return `place` for one more token. The port stays, since the earlier tokens name it."""
    if address is None:
        return place
    host, port = parse_relay_address(f"https://{place.listen}")
    wanted_host, _, wanted_port = find_listening_address(address).rpartition(":")
    if int(wanted_port) != port:
        say(f"This folder's jobs listen on port {port}, so the token works only if its address is forwarded there.")
    if is_loopback(host) and not is_loopback(wanted_host):
        return replace(place, listen=f"{wanted_host}:{port}")
    return place


def _add_relay(place: Place, relay: str | None) -> Place:
    if relay and place.relay not in (None, relay):
        raise UsageError(
            f"This folder's jobs already use the relay {place.relay}. Remove --relay, or first finish those jobs and "
            "revoke all lasting tokens."
        )
    if relay is None or place.relay:
        return place
    check_iroh()
    if relay:
        return replace(place, relay=relay)
    with socket.create_server((LOOPBACK, 0)) as inlet:  # Only a tunnel can find the nearest public relay.
        settings = TunnelSettings("", inlet.getsockname()[1], LASTING_KEYS.read_tunnel_secret().hex())
        with closing(Tunnel(settings)) as tunnel:
            return replace(place, relay=tunnel.state.relay)


def adopt_place(record: JobRecord, *, may_tunnel: bool) -> JobRecord:
    """Return the `record` of a job with the folder's place, unless the job has one, or another job listens there."""
    if (place := read_place()) is None:
        return record
    if record.listen is None and not _is_taken(place):
        record = replace(record, listen=place.listen, address=place.address)
    if may_tunnel and place.relay and not (record.relay or _is_taken(place)):
        check_iroh()
        record = replace(record, relay=place.relay)
    return record


def _is_taken(place: Place) -> bool:
    running = [job.read() for job in JobFolder.list_all() if job.is_running()]
    return any(x.listen == place.listen or (place.relay and x.relay == place.relay) for x in running)


def share_tunnel(folder: JobFolder, record: JobRecord) -> None:
    """Give the job in `folder` the tunnel's key of the lasting tokens, if it has their place and no key in use."""
    place = read_place()
    has_tunnel = folder in JobFolder.list_all() and folder.read().relay  # Its own tokens then name its key.
    if place and place.relay and record.relay == place.relay and not (has_tunnel or _is_taken(place)):
        make_private_folder(folder.path)
        folder.keys.prepare()
        folder.keys.write_tunnel_secret(LASTING_KEYS.read_tunnel_secret())


def count_lasting_sites(record: JobRecord) -> int:
    """Say whether the lasting tokens reach the job of `record`, and return the number of names for which they do."""
    if (place := read_place()) is None:
        return 0
    names = sorted({each.name for each in LASTING_KEYS.list_invitations()})
    port = place.listen.rpartition(":")[2]
    if str(record.listen).rpartition(":")[2] != port:
        say(f"The lasting tokens lead to port {port}, but this job listens on {record.listen}, so they may miss it.")
        return 0
    say(f"With a lasting token, {format_name_list(names)} can join this job.")
    return len(names)
