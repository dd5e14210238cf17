"""The decisions by which a process starts, resumes, restores or joins a job, without harming what has been trained.

- A site with untrained weights never starts a job while the store or a live site knows of a completed round.
- Only a state with the same definition replaces that of a job with members, and only if `log/origins.py` allows it. A
  later rollback or generation may also bring another plan to a job without members.
- A member never leaves for a site without a checkpoint. If that may belong to a new job, it is turned away.
- A site that has missed a rollback never resumes the job.
- A job without members continues from a saved state, but trains only once the other sites had time to return.
- A site asks for admission only when it and every member reach each other, and ever more rarely if it keeps failing.

Like the rounds in `rounds.py`, these methods read the latest state of the job and post what is missing from it.
"""

import math
import os
from collections import deque
from dataclasses import replace
from typing import Literal

from anabranch.comm.long_link import read_connections
from anabranch.comm.processes import read_join_seconds
from anabranch.errors import CommunicationError, JobFinished, UsageError, flag
from anabranch.sites.definition import KEEPS_EXACT, parse_choice
from anabranch.sites.log.debug import trace
from anabranch.sites.log.events import (
    NO_MEMORY,
    OTHER_DATA,
    OTHER_STATE,
    TOO_SLOW,
    Admit,
    Cancel,
    Claim,
    Drop,
    Enter,
    LinkEvent,
    Request,
    Resume,
)
from anabranch.sites.log.job import Job, Origin, Position, get_name
from anabranch.sites.log.origins import Verdict, Weights, compare_origins, describe_unrelated
from anabranch.sites.log.rollbacks import compare_histories, get_last_rollback, merge_histories
from anabranch.sites.log.verdicts import DIFFERENT_WEIGHTS
from anabranch.sites.protocol.recovery import Recovery
from anabranch.sites.settings import SiteSettings
from anabranch.sites.transport.base import BasePeers
from anabranch.utils.formatting import format_count
from anabranch.utils.launch_info import NEW_JOB, is_hosted

Place = Literal["member", "pending", "outside"]
"""A site's standing in a job. It is "pending" while it is being decided, and "outside" while the site must wait."""

GRACE_TIMEOUTS = 3
"""The number of heartbeat timeouts for which a resumed job waits for sites that may hold a newer state."""

SETTLE_SECONDS = 1.0  # Running sites restore their job to a restarted coordinator within this time.
_UNREACHABLE_TIMEOUTS = 6
_MAX_BACKOFF_TIMEOUTS = 30
_MAX_LINK_SETBACKS = 3
_DRIFT_ROUNDS = 200  # Rounding errors need far more rounds to part the weights again.
_CONNECTION = "a connection to the site"
_CHECKPOINT = "a site with a checkpoint"
_REPLACED = "it was stalled, and was started again"
_REFUSAL = "refusal of "  # This begins the name of a transfer that exists only to be canceled.
_NEW_JOB = "To begin a new job instead, stop all sites and restart the coordinator, or use another one"


class Admission:
    """One process's standing in a job across sites, and its requests to become a member.

    `position` identifies the training state that the site holds, and `peers` are its links to the other sites.

    Attributes:
        is_outside: Whether the site has to wait before it can be a member.
        missing_round: The round that the job has reached, if this untrained site waits for its state, and else 0.
        waiting_for: A phrase for messages that names what the site waits for, or "".
        warnings: Sentences for the user, which the training thread removes and shows.
        recovery: The sites that have trained this one's state.
    """

    def __init__(self, settings: SiteSettings, position: Position, peers: BasePeers) -> None:
        self.is_outside = False
        self.missing_round = 0
        self.waiting_for = ""
        self.warnings = deque[str]()
        self._settings = settings
        self._site = settings.site
        self._peers = peers
        self._client = peers.client
        self._limit = read_join_seconds()
        self._connections = read_connections() or 0
        self._position = position
        self._origin = Origin()
        self._comparison: tuple[object, str] = (None, "")  # the last definition that was compared, and how it differs
        self._has_contributed = False
        self._trained_lineage = ""  # that of the job in which the site has trained its present state
        self._held: Job | None = None  # the job whose state the site holds as a member
        self._seen: Job | None = None  # the last unfinished job in the store
        self._finished: Job | None = None  # the site's own job, once that has finished
        self._later_round = 0  # the latest that another site with these settings has been seen to hold
        self._fewest_setbacks = math.inf
        self._timers = dict[str, tuple[object, float]]()
        self._warned = dict[str, object]()
        self._traced_place = ("", "")
        self._was_member = False
        self._is_member = False
        self._drifted_at: int | None = None  # the round in which its weights last differed from the others'
        self._refusals = dict[str, str]()  # the reason of each that may not have reached the log, by its transfer
        self.recovery = Recovery(settings, self._client)  # first, since `settings` tells others that it has reported
        self._client.update_status(settings=settings.digest, position=position)

    # The site's state.

    @property
    def position(self) -> Position:
        """The identifier of the training state that the site holds."""
        return self._position

    @property
    def weights(self) -> Weights:
        """The identity of the site's weights."""
        return Weights(self._position, self._origin)

    def restore(self, position: Position, base: str | None = None) -> None:
        """Record that the site has a state with the identifier `position`, which began from the model `base`."""
        if base is not None:
            self._origin = self._origin._replace(base=base)
        if position != self._position:
            trace(self._client.process, "has loaded a saved state of round %d", position.round)
            self._origin = self._origin._replace(is_resumed=True)
            self._trained_lineage = ""
            self._position = position
            self._held = None
            self._client.update_status(position=position, is_trained=position.round > 0)

    def restore_rollbacks(self, history: str) -> None:
        """Record the `history` of the rollbacks of the state that the site is about to restore."""
        self._origin = self._origin._replace(rollbacks=history)
        self._client.update_status(rollbacks=history or None)

    def adopt(self, job: Job, *, has_contributed: bool) -> None:
        """Record that the site holds the state of `job`, by a round to which it `has_contributed` or by a transfer."""
        self._position = job.position
        self.recovery.record(job, has_contributed=has_contributed)
        if job.attempt:  # A replayed round brings only its position.
            self._origin = job.origin
        self._has_contributed |= has_contributed
        self._trained_lineage = job.lineage if has_contributed else ""
        self._client.update_status(position=job.position, rollbacks=self._origin.rollbacks or None)
        if has_contributed:
            self._client.update_status(is_trained=True)

    def hold(self, job: Job | None) -> None:
        """Record that this process has the state of `job` as a member, so that it can restore `job` to the store."""
        self._held = None if job and job.is_finished else job

    def discard_unused(self) -> None:
        """Forget the outcome of a round or a transfer that the site's other processes have missed."""
        if self._held and self._held.position != self._position:
            self._held = None

    def is_displaced_by(self, job: Job) -> bool:
        """Return whether the site has trained rounds that the state of `job` may not contain."""
        position = self._position
        is_outdated = self.weights.compare_plans(Weights.of(job)) < 0
        is_replaced = self._has_contributed and not self._is_in(job)
        return ((is_outdated or is_replaced) and position.round > 0) or self._trained_lineage not in ("", job.lineage)

    # The store's state.

    def defend(self) -> None:
        """Put the job back into a store that has lost it, or that is behind this process. Call this regularly."""
        job = self._client.job
        if job is None or self._client.status.finished:
            return
        self._observe(job)
        for transfer in job.transfers.values():
            if transfer.sender == self._site and transfer.name in self._refusals:  # Its `Cancel` was lost.
                self._post_refusal(transfer.name)
        newer = self._find_newer(job)
        seconds = self._measure("behind", job.attempt if newer else None)
        if newer and (self._settings.site_rank == 0 or seconds > SETTLE_SECONDS):
            self._post_claim(job, newer)

    def _observe(self, job: Job) -> None:
        is_ours = job.settings_hash == self._settings.digest
        if job.is_finished and self._seen and self._seen.position.origin == job.position.origin and is_ours:
            self._finished = job
        if job.attempt:
            self._seen = None if job.is_finished else job
        held = self._held
        is_outside = is_ours and self._site not in job.members
        if held and is_outside and compare_origins(Weights.of(held), Weights.of(job)) == "follow":
            self._held = None

    def _find_newer(self, job: Job) -> Job | None:
        """Return the job with which this process should replace `job`, the one in the store, or None."""
        held = self._held
        if not job.attempt:
            seen = self._seen
            return held if held and (seen is None or Weights.of(held).is_after(Weights.of(seen))) else seen
        if held is None:
            return None
        if job.settings_hash == held.settings_hash:
            ours = Weights.of(held)
            if job.position.job_id == held.position.job_id and not ours.compare_plans(Weights.of(job)):
                lost = job.position.round + job.lost_rounds - held.position.round  # This site may have missed a commit.
                held = replace(held, lost_rounds=max(held.lost_rounds, lost))
            return held if compare_origins(ours, Weights.of(job)) == "replace" else None
        return None if job.members or job.has_progress else held

    # Becoming a member.

    def request(self, job: Job, *, is_ending: bool = False, has_caught_up: bool = False) -> Place:
        """Ask for this site to become a member of `job` if it is not one, and return its standing.

        A site whose training `is_ending` does not ask for another site's state. One that is receiving it asks only once
        it `has_caught_up`.

        Raises:
            UsageError: The site does not fit the job.
            CommunicationError: The job has finished without the site, or a member cannot be reached.
        """
        self._observe(job)
        if self._is_member and self._site not in job.members and not is_ending:
            self._check_drift(job)
        self._is_member = self._site in job.members
        place: Place = "outside"
        waiting_for = ""
        if has_caught_up or self._site not in job.transfers:
            place, waiting_for = self._choose_place(job, is_ending=is_ending)
        if (place, waiting_for) != self._traced_place:
            self._traced_place = (place, waiting_for)
            trace(
                self._client.process, "has the standing %s%s", place, waiting_for and f", and waits for {waiting_for}"
            )
        self.is_outside = place == "outside"
        self.waiting_for = waiting_for
        if waiting_for != _CHECKPOINT:
            self.missing_round = 0
        if place == "member":
            self._held = job
            self._was_member = True
        if not waiting_for.startswith(_CONNECTION):
            self._timers.pop("unreachable", None)
        self._client.update_status(waits=self.is_outside and not is_ending and self._site not in job.transfers)
        return place

    def _check_drift(self, job: Job) -> None:
        """Raise a `UsageError` if `job` has just removed this site for its weights, soon after doing so before."""
        if job.get_setback(self._site).reason != DIFFERENT_WEIGHTS:
            return
        earlier = self._drifted_at
        self._drifted_at = self._position.round
        if earlier is not None and 0 <= (rounds := self._position.round - earlier) <= _DRIFT_ROUNDS:
            raise UsageError(
                f"The weights of the site {get_name(self._site)} differ from the others' again, "
                f"{format_count(rounds, 'round')} after they last did, so another transfer would not help. Its steps "
                "are not those of the other sites. Give all the same optimizer and clipping, call "
                "replica.average_gradients() before any change of the gradients, and let only the optimizer change "
                "the weights. If all that holds, test this machine's memory. Or let the job take local steps with "
                f"{flag('strategy', 'auto')}, whose result is close to that of one machine. The job continues without "
                "this site."
            )

    def withdraw(self) -> None:
        """Stop waiting for admission, until the next call of `request`."""
        self.is_outside = False
        self.missing_round = 0
        self.waiting_for = ""
        self._client.update_status(waits=False)

    def _choose_place(self, job: Job, *, is_ending: bool) -> tuple[Place, str]:
        """Post the request that suits `job`, and return the site's standing and a phrase for what it waits for."""
        is_member = self._site in job.members
        if is_member and job.position == self._position:
            return "member", ""
        if self._find_newer(job):
            return "pending", ""
        if finished := self._find_missed_end(job):
            if is_ending:
                return "outside", ""
            # An untrained site may as well belong to a new run, which any other of its sites would start.
            is_untrained = self._position.round == 0 and self._settings.may_start and not self._finished
            if is_untrained and self._measure("finished", job.attempt) < GRACE_TIMEOUTS * self._client.timeout:
                return "outside", "another site to start a new job, since the last has finished without this one"
            raise JobFinished(
                f"The job at {self._client.coordinator} has finished at step {finished:,} without this site. Take the "
                "model from a site that finished it. To train again, restart the coordinator."
            )
        if is_member and self._compare_weights(job) == "replace":
            return self._claim(job)
        if is_member:
            self._client.post(Drop(attempt=job.attempt, sites={self._site: OTHER_STATE}))
            return "pending", ""
        if job.members:
            return self._join(job, is_ending=is_ending)
        if is_ending and job.has_progress and Weights.of(job).is_after(self.weights):
            return "outside", ""
        return self._start(job)

    def _find_missed_end(self, job: Job) -> int:
        """Return the step at which the other sites have finished this site's job without it, or 0."""
        finished = self._finished or job
        if not (finished.is_finished and finished.last and Weights.of(finished).is_after(self.weights)):
            return 0
        # Without a saved state, only its name shows that a site was lost from this job, and wants no new run.
        was_meant = finished.get_setback(self._site).times > 0 or not self._settings.may_start
        was_lost = finished.settings_hash == self._settings.digest and was_meant
        is_own = self._position.job_id == finished.position.job_id or (was_lost and self._position.round == 0)
        return finished.last.step if self._finished or is_own else 0

    def _start(self, job: Job) -> tuple[Place, str]:
        """Start or resume `job`, which has no members, unless a better state than this site's must be awaited."""
        settings = self._settings
        known_round = job.position.round + job.lost_rounds if job.has_progress else 0
        if known_round and not self._has_new_plan(job) and (conflict := self._find_conflict(job)) is not None:
            problem = f"{conflict}. That job has no sites now, but is unfinished at round {known_round:,}. {_NEW_JOB}"
            return self._refuse(job, problem) if conflict else ("pending", "")
        if self._has_newer_fellow(job):
            return "outside", "a site with a newer state"
        if self._is_in(job) and compare_histories(job.origin.rollbacks, self._origin.rollbacks) > 0:
            step = get_last_rollback(job.origin.rollbacks).step
            remedy = "Resume a site that has, or repeat that command here"
            self.warn("rollback", step, f"The job has gone back to step {step:,}, but this site has not. {remedy}.")
            return "outside", f"a site that has gone back to step {step:,}"
        known_round = max(known_round, 0 if job.is_finished else self._later_round)
        is_displaced = job.has_progress and not self._is_in(job) and self._compare_weights(job) != "replace"
        # A checkpoint from within the first round has all of its steps, and repeats it.
        has_first_round = known_round == 1 and self._origin.is_resumed and self._is_in(job)
        is_untrained = not (self._position.round or self._position.generation or has_first_round)
        if is_displaced or (known_round and is_untrained):
            self.missing_round = known_round
            return "outside", _CHECKPOINT
        if not (self._position.round or self._origin.is_resumed or self._is_in(job) or settings.may_start):
            return "outside", "the first site, which starts the job"
        has_base = job.settings_hash == settings.digest and job.origin.base and job.position.round == 0
        if has_base and not self.weights.is_trained:
            self.warn("base", job.origin, f"The job began from a trained model, which this site lacks. {_NEW_JOB}.")
            return "outside", "a site with the trained model"
        # A heartbeat shows only after two readings whether its site is alive.
        heartbeats = [self._client.get_heartbeat(site) for site in job.roster if site != self._site]
        is_unclear = any(heartbeat.beats < 2 and heartbeat.silence < 0.5 for heartbeat in heartbeats)
        may_be_restarted = bool(settings.coordinator.host) and not (job.attempt or settings.initial_sites)
        if may_be_restarted and self._measure("empty", True) < find_settle_seconds(settings.coordinator, self._limit):
            return "pending", ""
        return ("pending", "") if is_unclear and not settings.initial_sites else self._claim(job)

    def _is_in(self, job: Job) -> bool:
        """Return whether the site holds a state of `job`, however old."""
        return self._position.job_id == job.position.job_id

    def _compare_weights(self, job: Job) -> Verdict:
        return compare_origins(self.weights, Weights.of(job))

    def _has_new_plan(self, job: Job) -> bool:
        """Return whether this site continues `job` after a change of its plan, and so may have other settings.

        The generations are equal if the plan has changed twice since the site's checkpoint.
        """
        return self._is_in(job) and self._position.generation > 0 and self.weights.compare_plans(Weights.of(job)) >= 0

    def _has_newer_fellow(self, job: Job) -> bool:
        """Return whether a live site with the same settings holds more rounds, other than those of a finished job."""
        states = [Weights.of_site(self._client.get_heartbeat(site).status) for site in self._peers.list_fellows()]
        current = [each for each in states if not (job.is_finished and each.position.origin == job.position.origin)]
        self._later_round = max([self._later_round, *(each.position.round for each in current)])
        return any(each.is_after(self.weights) for each in current)

    def _get_position(self, site: str) -> Position:
        if site == self._site:
            return self._position
        return self._client.get_heartbeat(site).status.position or Position(0, 0, 0)

    def _claim(self, job: Job) -> tuple[Place, str]:
        """Ask to replace `job` with one that continues from this site's state."""
        settings = self._settings
        position = self._position
        if settings.site_rank:
            return "pending", ""
        # The present members stay, since each may be about to load a newer state. One with an older state then leaves.
        members = list(dict.fromkeys([*(() if job.attempt else settings.initial_sites), self._site, *job.members]))
        rollbacks = merge_histories(job.origin.rollbacks, self._origin.rollbacks)
        claimed = Job(
            settings_hash=settings.digest,
            definition=settings.definition.id,
            position=position,
            origin=job.origin._replace(rollbacks=rollbacks) if self._is_in(job) else self._origin,
            members=members,
            lineage=f"{self._site} {position.round}",
            start_sites=settings.start_sites,
            splits=bool(settings.definition.splits),
        )
        if job.has_progress and not self._is_in(job):
            self.warn(
                "replaced",
                job.position.origin,
                f"The job had begun again, and reached round {job.position.round:,}. This site's state of round "
                f"{position.round:,} replaces that. {self.recovery.advise_new_start('here')}",
            )
        if job.members:
            claimed = replace(claimed, round_trip=job.round_trip, connections=job.connections)
        if job.has_progress and position == job.position:
            claimed = replace(claimed, lineage=job.lineage, last=job.last)
        if job.has_progress and self._is_in(job) and not self.weights.compare_plans(Weights.of(job)):
            awaited = list(map(get_name, job.last.weights)) if job.last and not job.awaited else job.awaited
            claimed = replace(
                claimed,
                norm=job.norm if position == job.position else 0.0,
                expected=max(job.expected, len(awaited)),
                awaited=awaited,
                setbacks=job.early_finishers,
                lost_rounds=max(0, job.position.round + job.lost_rounds - position.round),
            )
        is_latest = self._has_contributed and position == job.position
        is_complete = is_latest or bool(settings.initial_sites)
        expected = claimed.expected or position.sites
        if expected > 1 and position.round and not (claimed.awaited or claimed.expected):
            claimed = replace(claimed, awaited=self.recovery.names)
        gone = set(claimed.awaited) & set(settings.history.gone)
        expected -= len(gone)
        claimed = replace(claimed, awaited=[name for name in claimed.awaited if name not in gone])
        was_alone = expected < 2 and set(claimed.awaited) <= {get_name(self._site)}
        claimed = replace(claimed, expected=0 if is_complete or was_alone else expected)
        self._post_claim(job, claimed)
        return "pending", ""

    def _join(self, job: Job, *, is_ending: bool) -> tuple[Place, str]:
        """Ask to enter or be admitted to `job`, which has members, or to replace it if this site's state is newer."""
        failed = {member: reason for member in job.members if (reason := self._peers.explain_failure(member))}
        same_name = [member for member in job.members if get_name(member) == get_name(self._site)]
        # An outsider may misjudge, so it leaves the members to each other as long as one of them is alive.
        dropped = failed if len(failed) == len(job.members) else {n: failed[n] for n in same_name if n in failed}
        if job.settings_hash == self._settings.digest:
            dropped |= {member: _REPLACED for member in same_name if self._client.get_heartbeat(member).status.stalled}
        if dropped:
            self._client.post(Drop(attempt=job.attempt, sites=dropped))
            return "pending", ""
        if (conflict := self._find_conflict(job)) is not None:
            is_name = job.settings_hash == self._settings.digest and bool(same_name)
            witnesses = [self._client.get_heartbeat(member) for member in (same_name if is_name else job.members)]
            is_certain = any(heartbeat.beats > 2 and heartbeat.silence <= 0 for heartbeat in witnesses)
            return self._refuse(job, conflict) if conflict and is_certain else ("pending", "")
        is_current = self.may_enter(job, self._site)
        is_newer = self._compare_weights(job) == "replace"
        if is_ending and not (is_current or is_newer):
            return "outside", ""
        if obstacle := self._find_broken_link([member for member in job.members if member not in failed]):
            is_brief = is_ending and self._measure("unreachable", True) < self._client.timeout
            return "pending" if is_brief else "outside", obstacle
        if is_newer:
            return self._claim(job)
        if obstacle := self._back_off(job):
            return "outside", obstacle
        size = self._settings.site_size
        if is_current:
            entry = Enter(attempt=job.attempt, site=self._site)
            self._client.post_together(self._with_link(entry), size)
            return "pending", ""
        if self._site not in job.candidates:
            self._warn_of_resumed_job(job)
            request = Request(group=job.group, site=self._site, turn=job.get_setback(self._site).times)
            self._client.post_together(self._with_link(request), size)
        return "outside", "the end of the current round, at which this site is admitted"

    def _warn_of_resumed_job(self, job: Job) -> None:
        """Tell the user of a new site that asks to join `job` if that has just come from a checkpoint."""
        settings = self._settings
        is_replaced = self._was_member and not self._is_in(job)
        is_resumed = is_replaced or (job.expected > 0 and settings.may_start)
        if settings.history.is_new and is_resumed and self._position.round == 0 < job.position.round:
            holder = get_name(job.members[0])
            self.warn(
                "resumed",
                job.position.job_id,
                f"This site has no checkpoint, and continues the job that {holder} has resumed at round "
                f"{job.position.round:,}. {self.recovery.advise_new_start(f'at {holder}')}",
            )

    def _find_conflict(self, job: Job) -> str | None:
        """Return why this site does not fit `job`, or None if it does. The reason is "" until it is known."""
        settings = self._settings
        difference = self._compare_definition(job)
        if difference is None:
            is_lost = self._measure("unread", job.definition) > GRACE_TIMEOUTS * self._client.timeout
            return "the coordinator does not have the job's definition. Restart it" if is_lost else ""
        if difference and job.members and self._has_new_plan(job):
            return f"{difference}. To change the plan, stop all sites, and resume this one first"
        fresh_start = settings.history.fresh_start
        is_of_other_job = self._position.round > 0 and not self._is_in(job)
        if difference and is_of_other_job:
            return (
                f"it holds the state of another job. To join this one, {fresh_start}. The two jobs differ as follows: "
                f"{difference}"
            )
        if difference:
            return difference
        if get_name(self._site) in map(get_name, job.members):
            return (
                "a running site has the same name. Give each site a name of its own. A token holds the name, so each "
                "site needs its own from `anabranch invite NAME`"
            )
        if self._compare_weights(job) == "refuse":
            return describe_unrelated(self.weights, Weights.of(job), fresh_start)
        if is_of_other_job and (problem := self.recovery.find_other_data(job.members)) is not None:
            return problem
        return None

    def _compare_definition(self, job: Job) -> str | None:
        """Return how this site differs from the definition of `job`, "" if it does not, or None until that is read."""
        occasion = (job.definition, bool(job.members))
        if self._comparison[0] != occasion:
            if (text := self._client.get_definition(job.definition)) is None:
                return None
            difference = self._settings.describe_difference(text, is_running=bool(job.members))
            self._comparison = (occasion, difference)
        return self._comparison[1]

    def _refuse(self, job: Job, problem: str) -> tuple[Place, str]:
        """Raise a `UsageError` for the `problem` that keeps this site out of `job`.

        A site that has been training waits instead if another job has taken its coordinator.
        """
        is_taken = self._has_contributed and (job.settings_hash != self._settings.digest or not self._is_in(job))
        if is_taken and self._measure("taken", job.settings_hash) < self._limit:
            return "outside", f"the coordinator at {self._client.coordinator}, which another job uses"
        trace(self._client.process, "is refused: %s", problem)
        raise UsageError(f"The site {get_name(self._site)} cannot join {self._client.coordinator}: {problem}.")

    def _find_broken_link(self, members: list[str]) -> str:
        """Return a phrase for one of the `members` that this process and it cannot both reach, or "" if there is none.

        If that lasts, raise a `CommunicationError`. A site that has been training waits much longer than a newcomer.
        """
        peers = self._peers
        unlinked = [member for member in members if not (peers.reaches(member) and peers.is_reached_by(member))]
        seconds = self._measure("unreachable", True if unlinked else None)
        if not unlinked:
            return ""
        own_misses = peers.list_misses(self._site)
        missed = [each for each in unlinked if each in own_misses or self._site in peers.list_misses(each)]
        link = peers.describe_link(self._site, (missed or unlinked)[0])
        timeout = self._client.timeout
        if seconds > (self._limit if self._has_contributed else min(self._limit, _UNREACHABLE_TIMEOUTS * timeout)):
            raise CommunicationError(f"This site cannot join the job, because {link}. {peers.remedy}.")
        if seconds > 2 * timeout:
            self.warn("link", self._position, f"This site waits outside the job, because {link}. {peers.remedy}.")
        return f"{_CONNECTION} {get_name(unlinked[0])}"

    def _back_off(self, job: Job) -> str:
        """Return a phrase for the pause that this site must make after repeated removals from `job`, or "" for none.

        Raise a `CommunicationError` if a site that has never completed a round keeps losing a link,
        or if its link is too slow for the job. Raise a `UsageError` if a member has turned it away for its data.
        """
        setback = job.get_setback(self._site)
        self._fewest_setbacks = min(self._fewest_setbacks, setback.times)
        times = setback.times - self._fewest_setbacks
        if times and setback.reason == OTHER_DATA:
            advice = self.recovery.advise_new_start(f"at {get_name(job.members[0])}")
            raise UsageError(
                f"The site {get_name(self._site)} cannot join {self._client.coordinator}: {OTHER_DATA}. To continue "
                f"that job, give this site its earlier data or another name. {advice}"
            )
        if times and setback.reason.startswith(TOO_SLOW):
            raise CommunicationError(f"This site cannot join, because {setback.reason}. {_advise_slow_newcomer(job)}")
        if times and setback.reason == NO_MEMORY:
            text = f"This site cannot join yet, because {NO_MEMORY}."
            if times >= _MAX_LINK_SETBACKS + len(job.members):
                raise CommunicationError(f"{text} Free some memory there, or start all sites together.")
            self.warn("memory", True, f"{text} It tries again.")
        if setback.is_link and times >= _MAX_LINK_SETBACKS and not self._has_contributed:
            raise CommunicationError(
                f"This site was removed from the job {times} times, at last because {setback.reason}. "
                f"{self._peers.remedy}."
            )
        # A failed link or copy costs the members more than a site that exits.
        free = 1 if setback.is_link or setback.reason == NO_MEMORY else 2
        pause = min(2 ** min(setback.times - free, 10) - 1, _MAX_BACKOFF_TIMEOUTS) * self._client.timeout
        if self._measure("setback", setback.times) < pause:
            return f"the end of a pause of {pause:.0f} s, since this site was removed {setback.times} times in a row"
        return ""

    def _post_claim(self, job: Job, successor: Job) -> None:
        self._client.post(self._with_link(Claim(attempt=job.attempt, job=successor.to_json())))

    def _with_link(self, event: LinkEvent) -> LinkEvent:
        return replace(event, round_trip=self._client.round_trip, connections=self._connections)

    # The other sites.

    def list_waiting(self, job: Job) -> list[str]:
        """Return the IDs of the live sites that have asked to be admitted to `job`, and that reach its members."""
        peers = self._peers
        return [
            site
            for site in job.candidates
            if self._client.get_heartbeat(site).is_live
            and peers.reaches(site)
            and not peers.explain_failure(site)
            and not any(site in peers.list_misses(each) or each in peers.list_misses(site) for each in job.members)
        ]

    def check_newcomer(self, site: str) -> bool:
        """Return whether this site may send its saved state to `site`, and turn that away if not.

        Warn if it may be a mistake.
        """
        status = self._client.get_heartbeat(site).status
        if not (status.is_new and self._get_position(site).round == 0 < self._position.round):
            return True
        name = get_name(site)
        advice = self.recovery.advise_new_start("here")
        if self.recovery.find_other_data([site]):
            self.turn_away(site, OTHER_DATA)
            self.warn(
                "refusal",
                site,
                f"The site {name} has no checkpoint, and other data than this site's checkpoint records, so it is "
                f"turned away. To continue this job, give {name} its earlier data or another name. {advice}",
            )
            return False
        data = " It has other data than before." if self.recovery.has_other_data(site) else ""
        self.warn(
            "newcomer",
            name,
            f"The site {name} has no checkpoint, and continues from this site's round {self._position.round:,}.{data} "
            f"{advice}",
        )
        return True

    def warn_of_memory(self) -> None:
        """Tell the user that this site could not serve a newcomer."""
        text = "This site lacks the memory to copy its state for a newcomer. It trains on, and that one tries again."
        self.warn("copy", True, text)

    def turn_away(self, site: str, reason: str) -> None:
        """Begin a transfer to the candidate `site` and cancel it, since only that records a `reason` in the job."""
        job = self._client.job
        if job is None or self._settings.site_rank:
            return
        name = f"{_REFUSAL}{site} {job.get_setback(site).times}"
        self._refusals[name] = reason
        self._client.post(Admit(group=job.group, site=site, sender=self._site, transfer=name, size=0))
        self._post_refusal(name)

    def _post_refusal(self, transfer: str) -> None:
        self._client.post(Cancel(transfer=transfer, reason=self._refusals[transfer], is_link=False))

    def may_enter(self, job: Job, site: str) -> bool:
        """Return whether `site` holds the state of `job`, and so can take part in the current round.

        A site that was dropped from this round must first receive the state. The exception is one that was dropped
        only for its state, since it may have loaded the right one since.
        """
        is_barred = site not in job.transfers and job.dropped.get(site, OTHER_STATE) != OTHER_STATE
        return self._get_position(site) == job.position and not is_barred

    def list_current(self, job: Job) -> list[str]:
        """Return the IDs of the members of `job` that say that they hold its state."""
        return [member for member in job.members if self._get_position(member) == job.position]

    def awaits_newer_state(self, job: Job, present: list[str]) -> bool:
        """Return whether the resumed `job` must still wait for sites that may hold a newer state than its own.

        `present` has the IDs of the sites that have returned. When the wait ends, any lost rounds are reported.
        """
        seconds = self._measure("grace", True if job.expected else None)
        if job.expected:
            statuses = {site: self._client.get_heartbeat(site).status for site in present}
            statuses[self._site] = self._client.status
            if self._settings.history.gone:  # A take-over hands out new tokens, so any machine may have any name.
                statuses = {site: status for site, status in statuses.items() if status.is_trained}
            names = [get_name(site) for site, status in statuses.items() if not status.is_provisional]
            trained = sum(bool(status.is_trained) for status in statuses.values())
            are_all_back = bool(job.awaited) and set(job.awaited) <= set(names)
            # Default names change with each start. But a count includes sites that left the job long ago.
            are_all_back |= trained >= job.expected and not job.lost_rounds
            is_over = seconds > GRACE_TIMEOUTS * self._client.timeout or (
                are_all_back and not self._has_newer_fellow(job)
            )
            if is_over and self._settings.site_rank == 0:
                self._client.post(Resume(attempt=job.attempt))
            return True
        if job.lost_rounds:
            reached = job.position.round + job.lost_rounds
            self.warn(
                "lost",
                job.position,
                f"The job had reached round {reached:,}, but no site holds that state any more. It continues from "
                f"round {job.position.round:,}, and has lost {format_count(job.lost_rounds, 'round')}.",
            )
        return False

    def warn_untrained(self, reached: int) -> None:
        """Tell the user that this site has no trained state, and waits because the job has `reached` that round."""
        lack = "from another start of it" if self._position.round else "untrained"
        text = f"The job has reached round {reached:,}, but this site's weights are {lack}, so it waits."
        self.warn("untrained", reached, f"{text} Resume a site that has a checkpoint. {_NEW_JOB}.")

    def warn(self, topic: str, occasion: object, text: str) -> None:
        """Queue `text` for the user, unless the last warning on `topic` was for the same `occasion`."""
        if self._warned.get(topic) != occasion:
            self._warned[topic] = occasion
            self.warnings.append(text)

    def _measure(self, timer: str, state: object) -> float:
        """Return for how many seconds of the client's clock `state` has been the value passed for `timer`."""
        last, since = self._timers.get(timer, (None, self._client.clock))
        if state != last:
            since = self._client.clock
        self._timers[timer] = (state, since)
        return self._client.clock - since


def find_settle_seconds(coordinator: object, limit: float) -> float:
    """Return how long a site with that `limit` on its waits lets others restore a job to an empty `coordinator`."""
    return 0.0 if os.environ.get(NEW_JOB) == str(coordinator) else min(SETTLE_SECONDS, limit / 4)


def _advise_slow_newcomer(job: Job) -> str:
    """Return what helps a site whose link cannot carry the rounds of `job`."""
    if not (job.last and parse_choice(job.last.choice).get(KEEPS_EXACT)):
        return f"Use a faster link, or start the job with {flag('start_sites')}, so that it waits for this site."
    change = "run `anabranch host --strategy auto` in the host's folder"
    if not is_hosted():
        change = f"resume the job with {flag('strategy', 'auto')}"
    return (
        "On this link, exact steps would be slower than one machine. For faster steps with a close result, "
        f"{change}, and join again."
    )
