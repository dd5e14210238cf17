"""When one process asks to remove other members: those that have failed, are too slow, or cannot be reached."""

from anabranch.sites.log.events import Call, Drop
from anabranch.sites.log.job import Job
from anabranch.sites.log.verdicts import choose_connected
from anabranch.sites.protocol.watcher import JobWatcher
from anabranch.sites.settings import SiteSettings
from anabranch.sites.transport.base import BasePeers

_MAX_FAILURES = 2  # attempts in a row that fail without a known cause, after which a suspect is removed


class EvictionPolicy:
    """One process's rules for removing members from a job. Each method posts a `Drop` if its rule applies."""

    def __init__(self, settings: SiteSettings, peers: BasePeers, watcher: JobWatcher) -> None:
        self._settings = settings
        self._peers = peers
        self._client = peers.client
        self._watcher = watcher
        self._entered_at: dict[tuple[str, int], float] = {}  # by a member and the times that it was removed before

    def drop_failed(self, job: Job) -> bool:
        """Ask to remove sites that have exited or stopped sending heartbeats from `job`. Return True if any have."""
        others = [member for member in job.members if member != self._settings.site]
        failed = {member: reason for member in others if (reason := self._peers.explain_failure(member))}
        if failed:
            self._client.post(Drop(attempt=job.attempt, sites=failed))
        return bool(failed)

    def drop_slow(self, job: Job, arrived: set[str], since: float) -> bool:
        """Call the members that are late for the current round, and return whether this has asked to remove any.

        `arrived` has the IDs of the sites that have reached the round, and `since` is the time at which the wait began.
        A site is removed if it does not answer the call, unless fewer than `min_sites` would remain.
        """
        client = self._client
        deadline = self._settings.deadline
        slow = [member for member in job.members if member not in arrived]
        stays = [(member, job.get_setback(member).times) for member in job.members]
        self._entered_at = {stay: self._entered_at.get(stay, client.clock) for stay in stays}
        interrupted = [member for member in job.list_absent() if client.get_heartbeat(member).status.is_interrupted]
        if interrupted and len(job.members) - len(interrupted) >= self._settings.min_sites:
            client.post(Drop(attempt=job.attempt, sites=dict.fromkeys(interrupted, "its loop was interrupted")))
            return True
        # A site whose training hangs still sends heartbeats. Even without a deadline, it must go before the wait of
        # the others ends with an error.
        if not self._watcher.is_hung:
            if deadline is None or not slow:
                return False
            overdue = client.clock - since - deadline
            if overdue <= 0:
                return False
            if not job.due_step and self._settings.site_rank == 0:
                client.post(Call(attempt=job.attempt, site=self._settings.site))
            slow = [member for member in slow if not self._may_answer(job, member, overdue, deadline)]
        # With too few sites, the job would only wait for the same ones to return.
        if not slow or len(job.members) - len(slow) < self._settings.min_sites:
            return False
        client.post(Drop(attempt=job.attempt, sites=dict.fromkeys(slow, "it missed the deadline")))
        return True

    def drop_unreachable(self, job: Job) -> bool:
        """Return whether members of `job` have lost a link, and if so, ask to keep the most that reach each other."""
        peers = self._peers
        if not self._has_misses(job, is_certain=True):
            return False
        # Links that broke at the same time are not found at the same time, so doubtful ones count too.
        outsiders = [site for site in peers.list_fellows() if site not in job.members]
        misses = {site: peers.list_misses(site) for site in [*job.members, *outsiders]}
        connected = choose_connected(job.members, outsiders, misses)
        reasons = dict[str, str]()
        for member in job.members:
            for other in job.members:
                is_broken = other in misses[member] or member in misses[other]
                if member not in connected and other in connected and is_broken:
                    reasons.setdefault(member, peers.describe_link(member, other))
        self._client.post(Drop(attempt=job.attempt, sites=reasons, is_link=True))
        return True

    def retry_or_drop_suspect(self, job: Job) -> None:
        """Ask to repeat a round whose exchange has failed. If that keeps happening without a cause, remove a site."""
        is_link = self._has_misses(job, is_certain=False)
        if is_link or job.failures < _MAX_FAILURES:
            self._client.post(Drop(attempt=job.attempt, sites={}, is_link=is_link))
            return
        # All sites answer, and only the connections for the data fail. Without a removal, they would try for ever.
        suspect = self._peers.choose_suspect(job.members)
        other = next(member for member in job.members if member != suspect)
        reason = self._peers.describe_link(suspect, other)
        self._client.post(Drop(attempt=job.attempt, sites={suspect: reason}, is_link=True))

    def _may_answer(self, job: Job, member: str, overdue: float, deadline: float) -> bool:
        """Return whether to wait on for `member`, which has been `overdue` for some seconds after the `deadline`."""
        client = self._client
        status = client.get_heartbeat(member).status
        stay = (member, job.get_setback(member).times)
        open_polls = [poll for poll in job.polls.values() if not poll.is_closed and poll.step == status.step]
        if status.awaits or any(member in poll.answers for poll in open_polls):
            self._entered_at[stay] = client.clock  # It waits for a slower site, which is the one to blame.
        # A site that has entered while this one was waiting could not answer any sooner.
        overdue = min(overdue, client.clock - self._entered_at[stay])
        if job.due_step and status.skips_to == job.due_step:  # It has answered, and must only keep moving.
            overdue = min(overdue, self._watcher.idle_seconds)
        step_seconds = status.step_seconds
        if step_seconds is None:  # It is in its first step.
            step_seconds = client.timeout / 4
        # It sees the call only between two steps.
        return overdue <= max(deadline, client.timeout / 2) + 2 * step_seconds

    def _has_misses(self, job: Job, *, is_certain: bool) -> bool:
        misses = (self._peers.list_misses(member, is_certain=is_certain) for member in job.members)
        return any(site in job.members for sites in misses for site in sites)
