"""The place at which a site learns its job's definition, before it reads its data and builds its model.

If there is no job yet, the sites take turns in the order of the roster. The first starts with its own options, and the
others wait for the job that it starts. A turn lasts as long as the heartbeat, so a site that fails holds nobody up.
This only keeps sites from deriving different jobs. `Admission` still checks every site.
"""

from collections.abc import Callable
from typing import NamedTuple

from anabranch.comm.processes import read_join_seconds
from anabranch.sites.definition import JobDefinition, make_definition_error
from anabranch.sites.log.heartbeats import SiteStatus
from anabranch.sites.log.job import Job, Origin, Position, get_name, make_site_id, make_token
from anabranch.sites.log.origins import Weights
from anabranch.sites.protocol.admission import GRACE_TIMEOUTS, find_settle_seconds
from anabranch.sites.protocol.watcher import check_wait, describe_coordinator
from anabranch.sites.system import WaitClock
from anabranch.sites.transport.client import JobClient
from anabranch.sites.transport.direct.store_client import Coordinator, StoreClient
from anabranch.sites.transport.relay.offer import is_hash_seed
from anabranch.sites.transport.relay.tokens import Relay
from anabranch.utils.formatting import escape_unprintable
from anabranch.utils.status import log_wrapped

_LOOK_SECONDS = 10.0
_REPORT_SECONDS = 2.0
_UNCLEAR_SECONDS = 0.5  # A heartbeat that has not changed in this time since it was first read is a dead process's.
_A_MOMENT = "the job's definition"


class DefinedJob(NamedTuple):
    """An unfinished job, as its coordinator knows it. `is_running` tells whether any of its members is alive."""

    definition: JobDefinition
    position: Position
    is_running: bool
    rollbacks: str = ""

    def has_later_plan(self, position: Position | None, rollbacks: str) -> bool:
        """Return whether the job has gone back or changed its plan since a site's state."""
        site = Weights(position or self.position.with_generation(0), Origin(rollbacks=rollbacks))
        return Weights(self.position, Origin(rollbacks=self.rollbacks)).compare_plans(site) > 0


class Lobby:
    """The connection over which the site `name` waits for its job. It ends by itself once that site has connected.

    Args:
        coordinator: The store or the relay.
        name: The name of the site.
        position: The identifier of the site's checkpoint, if it resumes. Such a site goes before new ones.
        may_define: Whether the site takes a turn, and so may start the job.
    """

    def __init__(
        self, coordinator: Coordinator | Relay, name: str, position: Position | None = None, *, may_define: bool = True
    ) -> None:
        self._limit = read_join_seconds()
        self._site = make_site_id(name, make_token())
        self._position = position
        self._may_define = may_define
        self._client = _connect(coordinator, f"{self._site}#0")
        self._client.update_status(defines=may_define, position=position)

    def announce(self, position: Position | None, rollbacks: str) -> None:
        """Show the state with which the site will resume, so that those with an earlier plan let it go first."""
        self._client.update_status(position=position, rollbacks=rollbacks or None)

    def close(self) -> None:
        """Give up the site's turn, and disconnect."""
        self._client.close()

    def look(self) -> DefinedJob | None:
        """Return the job if there is one. Wait neither for other sites nor for a coordinator that is down."""
        client = self._client
        deadline = client.system.now() + min(_LOOK_SECONDS, self._limit)
        while client.wait(None) is None:
            if client.problem or client.system.now() > deadline:
                return None
        return self._wait(lambda _: "")

    def has_predecessor(self) -> bool:
        """Return whether another site is about to define the job, or has done so."""
        return self._client.job is not None and bool(self._find_predecessor(self._client.job))

    def wait_for_turn(self, *, awaits_others: bool = False) -> DefinedJob | None:
        """Return the job once it is defined, or None once it is this site's turn to define it.

        With `awaits_others`, a site that resumes alone first gives the others time to return with another plan.
        """

        def find_obstacle(job: Job) -> str:
            if not self._may_define:
                if job.is_finished:
                    return "a new job, since the last has finished (its sites and their backups have its model)"
                return "the first site to start the job"
            if self._site not in job.roster or any(map(self._is_unclear, job.roster)):
                return _A_MOMENT
            if predecessor := self._find_predecessor(job):
                return f"the site {get_name(predecessor)}, which defines the job"
            seconds = GRACE_TIMEOUTS * self._client.timeout
            if awaits_others and not self._list_others(job) and self._client.clock < seconds:
                return f"the other sites, which may have changed the plan, for up to {seconds:.0f} s"
            settle_seconds = find_settle_seconds(self._client.coordinator, self._limit)
            may_be_restored = not job.attempt and self._client.clock < settle_seconds
            return _A_MOMENT if may_be_restored else ""

        return self._wait(find_obstacle)

    def find_seeds(self) -> list[str] | None:
        """Return the valid seeds that the job's oldest member has from its launcher, if any."""
        client = self._client
        waited = WaitClock(client.system)
        statuses = list[SiteStatus]()
        while not statuses and client.job and client.job.members and waited.read() < client.timeout:
            # A site publishes them before its step.
            statuses = [x for site in client.job.members if (x := client.get_heartbeat(site).status).step is not None]
            if not statuses:
                client.refresh()
                client.wait(client.job)
        seeds = statuses[0].seeds if statuses else None
        return seeds if seeds and len(seeds) == 2 and all(map(is_hash_seed, seeds)) else None

    def hand_over(self) -> None:
        """Keep the turn until the site's own processes have connected, and then disconnect."""
        client = self._client
        earlier = set(client.job.roster if client.job else ())

        def stop_if_connected(_elapsed: float) -> None:
            for site in self._list_others(client.job or Job()).keys() - earlier:
                if get_name(site) == get_name(self._site) and client.get_heartbeat(site).beats > 3:
                    client.stop()

        client.on_poll = stop_if_connected

    def _wait(self, find_obstacle: Callable[[Job], str]) -> DefinedJob | None:
        """Wait until the job is defined, or until `find_obstacle` names nothing to wait for."""
        client = self._client
        waited = WaitClock(client.system)
        reported = {_A_MOMENT}
        unread_since = client.clock
        while True:
            client.refresh()
            job = client.wait(client.job)
            if job is None or client.is_unreachable:
                obstacle = describe_coordinator(client)
            elif any(map(self._is_unclear, job.members)):
                obstacle = _A_MOMENT
            else:
                is_running = any(map(self._is_alive, job.members))
                # A site that resumes a stopped job must still let one with a newer plan go first.
                is_settled = is_running or (job.has_progress and self._position is None)
                obstacle = "" if is_settled else find_obstacle(job)
                if obstacle:
                    unread_since = client.clock
                elif not (is_running or job.has_progress):
                    return None
                elif text := client.get_definition(job.definition):
                    definition = JobDefinition.parse(text)
                    return DefinedJob(definition, job.position, is_running, job.origin.rollbacks)
                elif client.clock - unread_since > GRACE_TIMEOUTS * client.timeout:
                    raise make_definition_error("the coordinator does not have it")
            seconds = waited.read()
            obstacle = obstacle or _A_MOMENT
            if seconds > _REPORT_SECONDS and obstacle not in reported:
                reported.add(obstacle)
                log_wrapped(escape_unprintable(f"Waiting for {obstacle}."))
            check_wait(client, seconds, self._limit, obstacle)

    def _find_predecessor(self, job: Job) -> str:
        """Return the ID of a live site that defines the job before this one may, or ""."""
        order = [*job.roster, self._site]
        local_weights = Weights.of_site(self._client.status)
        for site, status in self._list_others(job).items():
            is_starting = status.settings is not None and not status.waits
            is_ahead = status.position and (
                self._position is None or Weights.of_site(status).compare_plans(local_weights) > 0
            )
            is_earlier = self._position is None and order.index(site) < order.index(self._site)
            if is_starting and self._position is None:
                return site
            if (status.defines or is_starting) and (is_ahead or is_earlier):
                return site
        return ""

    def _list_others(self, job: Job) -> dict[str, SiteStatus]:
        sites = [site for site in job.roster if site != self._site and self._is_alive(site)]
        return {site: self._client.get_heartbeat(site).status for site in sites}

    def _is_alive(self, site: str) -> bool:
        heartbeat = self._client.get_heartbeat(site)
        return heartbeat.beats > 1 and not (heartbeat.status.finished or self._client.is_silent(site))

    def _is_unclear(self, site: str) -> bool:
        heartbeat = self._client.get_heartbeat(site)
        return heartbeat.beats < 2 and heartbeat.silence < _UNCLEAR_SECONDS


def _connect(coordinator: Coordinator | Relay, process: str) -> JobClient:
    if isinstance(coordinator, Relay):  # Only this path needs aiohttp.
        from anabranch.sites.transport.relay.client import RelayClient

        return RelayClient(coordinator, process)
    return StoreClient(coordinator, process)
