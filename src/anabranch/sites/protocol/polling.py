"""One process's part in what the sites agree on beside their rounds: polls, notes, the job's length and its batch.

These waits never remove a site. They continue without one that has failed, has passed the step, or is busy otherwise.
None is circular, because none is for a site that waits itself: in a later round, in another poll, or for this site.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from anabranch.comm.processes import read_join_seconds
from anabranch.sites.log.events import Answer, Close, Note
from anabranch.sites.log.heartbeats import EVALUATES, SiteStatus
from anabranch.sites.log.job import REGULAR, Job, get_name
from anabranch.sites.log.polls import MAX_VALUES
from anabranch.sites.protocol.watcher import check_wait, describe_coordinator
from anabranch.sites.system import WaitClock
from anabranch.sites.transport.base import BasePeers
from anabranch.utils.formatting import escape_unprintable, format_name_list
from anabranch.utils.status import announce

Answers = dict[str, dict[str, float]]
"""Named numbers, by the name of the site that has given them."""

_PAUSE_SECONDS = 0.01
_REPORT_SECONDS = 15.0
_MAX_NAME = 200
_RECIPE = "recipe"
_ENDED_PASS = "ended_pass"
_NOTE = "note "
_REMEMBERED_TOPICS = 64
_PIECE_LENGTH = 1000  # The relay takes no longer string.


class Polling:
    """The polls of a site's first process with its `peers`, until the event `closed` is set.

    Attributes:
        should_stop: Function that tells whether a signal has asked this process to stop, which ends any wait.
    """

    def __init__(self, peers: BasePeers, closed: threading.Event) -> None:
        self.should_stop: Callable[[], object] = lambda: False
        self._peers = peers
        self._closed = closed
        self._client = peers.client
        self._limit = read_join_seconds()
        self._step = -1
        self._counts = dict[str, int]()
        self._noted = deque[str](maxlen=_REMEMBERED_TOPICS)

    def gather(
        self,
        kind: str,
        step: int,
        values: Mapping[str, float],
        seconds: float | None = None,
        *,
        is_binding: bool = False,
        is_insistent: bool = False,
    ) -> Answers:
        """Return the `values` of all sites that call this for the same `kind` at the same `step`.

        Wait at most `seconds` for a site that makes no progress. Default: half of the limit on all waits. If the
        result `is_binding`, a site that cannot learn it gets no answers, and otherwise its own. A poll that
        `is_insistent` waits for the end of other polls at its step. No step may have two kinds of those.
        """
        if step != self._step:
            self._step = step
            self._counts = {}
        self._counts[kind] = self._counts.get(kind, 0) + 1
        names = {name[-_MAX_NAME:]: name for name in values}
        entries = [(short, repr(float(values[name]))) for short, name in names.items()]
        answers: Answers = {}
        for start in range(0, max(1, len(entries)), MAX_VALUES):
            topic = f"{kind} {step} {self._counts[kind]} {start}"
            local_answer = Answer(
                site=self._peers.site, topic=topic, step=step, values=dict(entries[start:][:MAX_VALUES])
            )
            result = self._run(local_answer, self._limit / 2 if seconds is None else seconds, is_insistent)
            for site, texts in (result if result or is_binding else {local_answer.site: local_answer.values}).items():
                with suppress(ValueError):
                    numbers = {names.get(name, name): float(text) for name, text in texts.items()}
                    answers.setdefault(get_name(site), {}).update(numbers)
        return dict(sorted(answers.items()))

    def forget_polls(self) -> None:
        """Restart the count of each step's polls, because the job has gone back and takes its steps again."""
        self._counts = {}

    def agree_on_length(self) -> tuple[int, int]:
        """Return the steps of the job and of an epoch, from those that the members have published, or zeros.

        The oldest member takes the longest of those that start with it, or its own if the job splits its batches.
        Every other site takes the result.
        """
        client = self._client
        length = (0, 0)
        for job, waited in self._follow():
            live = [site for site in job.members if not self._peers.explain_failure(site)]
            statuses = {site: client.get_heartbeat(site).status for site in live} | {self._peers.site: client.status}
            offers = {site: (int(x.total_steps), x.epoch_steps or 0) for site, x in statuses.items() if x.total_steps}
            settled = [site for site in offers if not statuses[site].may_lengthen]
            deciding = settled[:1] or list(offers)[: 1 if job.splits else None]
            length = max((offers[site] for site in deciding), default=length)
            if any(status.step is None for status in statuses.values()) and waited < client.timeout:
                continue  # A site publishes its length before its step.
            if settled or next(iter(offers), self._peers.site) == self._peers.site or waited > self._limit / 2:
                break
        return length

    def agree_on_recipe(self, own: list[int], *, is_settled: bool) -> list[float]:
        """Publish and return the recipe of any member that has one. The oldest member may use its `own`.

        So does a site whose recipe `is_settled`, because it belongs to its training state.
        """
        client = self._client
        recipe: list[float] = list(own)
        with self._awaiting(_RECIPE):
            for job, waited in () if is_settled else self._follow():
                live = [site for site in job.members if not self._peers.explain_failure(site)]
                if published := [x for site in live if (x := client.get_heartbeat(site).status.recipe)]:
                    recipe = published[0]
                if published or live[:1] in ([], [self._peers.site]):
                    break
                check_wait(client, waited, self._limit, "the first site to name its loader")
            client.update_status(recipe=recipe)
        return recipe

    def agree_on_note(self, topic: str, own: str) -> str:
        """Return the text of the job's note on `topic`. If no other site is going to post one, it is this one's `own`.

        An empty one is not posted.
        """
        client = self._client
        self._noted.append(topic)
        job = client.job or Job()
        if topic in job.notes:
            return job.notes[topic].text
        with self._awaiting(_NOTE + topic):
            for job, waited in self._follow(self._find_writer):
                if topic in job.notes:
                    return job.notes[topic].text
                if waited < self._limit / 2 and self._may_get_note(job, self._find_writer(job)):
                    continue
                if not own or self._peers.site not in job.members:
                    break
                self.post_note(topic, own)
                if len(job.members) == 1:
                    break
        return own

    def post_note(self, topic: str, text: str) -> None:
        """Offer the other sites that `text` on `topic`, without waiting for the coordinator."""
        pieces = [text[start : start + _PIECE_LENGTH] for start in range(0, len(text), _PIECE_LENGTH)]
        self._client.post(Note(site=self._peers.site, topic=topic, step=self._client.status.step or 0, pieces=pieces))

    def await_evaluation(self, topic: str) -> str:
        """Return the note on `topic` of the site that evaluates for all, or "" if this one must evaluate."""
        client = self._client
        known = client.job or Job()
        is_own = topic not in known.notes and self._find_evaluator(known) == self._peers.site
        with self._awaiting(_NOTE + topic):
            for job, waited in () if is_own else self._follow(self._find_evaluator):
                if topic in job.notes:
                    self._noted.append(topic)
                    return job.notes[topic].text
                evaluator = self._find_evaluator(job)
                status = client.get_heartbeat(evaluator).status
                # It has left this evaluation out, and may now wait for this site.
                is_past = status.awaits not in (None, _NOTE + topic) and status.step == client.status.step
                patience = client.timeout if status.finished or is_past else self._limit / 2
                if waited > patience or not self._may_get_note(job, evaluator):
                    break
        return ""

    def post_evaluation(self, topic: str, text: str) -> None:
        """Give the other sites the `text` for which they wait in `await_evaluation`. This one may end right after."""
        self._noted.append(topic)
        known = self._client.job or Job()
        if self._peers.site not in known.participants:
            return
        self.post_note(topic, text)
        for job, waited in self._follow() if known.is_finished and len(known.participants) > 1 else ():
            if topic in job.notes or waited > self._client.timeout:
                break

    def _find_writer(self, job: Job) -> str:
        return self._find_first(job.members, lambda status: status.writes_notes)

    def _find_evaluator(self, job: Job) -> str:
        return self._find_first(job.participants, lambda status: status.is_host)

    def _find_first(self, sites: Sequence[str], is_preferred: Callable[[SiteStatus], bool | None]) -> str:
        """Return the oldest of the live `sites` that `is_preferred`, or else of all. Without any, it is this one."""
        client = self._client
        live = [site for site in sites if not self._peers.explain_failure(site)]
        statuses = {site: client.get_heartbeat(site).status for site in live} | {self._peers.site: client.status}
        return min(live, key=lambda site: not is_preferred(statuses[site]), default=self._peers.site)

    def _may_get_note(self, job: Job, writer: str) -> bool:
        """Return whether the `writer` of a note is another site, which has yet to go past this one's step."""
        client = self._client
        status = client.get_heartbeat(writer).status
        if writer == self._peers.site or status.stalled or status.is_interrupted:
            return False
        # An arrival follows the note in the log, and a heartbeat may overtake that.
        steps = [each.arrivals[writer].step for each in (job, job.last) if each and writer in each.arrivals]
        is_ending = writer in job.arrivals and job.arrivals[writer].phase != REGULAR
        return not is_ending and max(steps, default=0) <= (client.status.step or 0)

    def end_pass(self, turn: int, step: int) -> None:
        """Publish that this site's loop has ended the pass with the number `turn` at `step`."""
        self._client.update_status(ended_pass=[turn, step])

    def has_longer_pass(self, turn: int, step: int) -> bool:
        """Call `end_pass`, and return whether another member takes a later step in that pass."""
        self.end_pass(turn, step)
        with self._awaiting(_ENDED_PASS):
            for job, waited in self._follow():
                others = [site for site in job.members if site != self._peers.site]
                findings = {self._takes_later_step(job, site, turn, step) for site in others}
                is_open = None in findings and waited < self._limit / 2
                if self._peers.site not in job.members or not (is_open or True in findings):
                    break
                if True in findings:
                    return True
        return False

    def _takes_later_step(self, job: Job, site: str, turn: int, step: int) -> bool | None:
        """Return whether `site` goes past `step` in the pass `turn`, or None until that is known."""
        status = self._client.get_heartbeat(site).status
        arrival = job.arrivals.get(site)
        ended_turn, ended_step = _get_ended_pass(status)
        if self._peers.explain_failure(site) or status.is_interrupted:
            return False
        if ended_turn >= turn:
            return ended_turn == turn and ended_step > step
        # An arrival may be newer than the heartbeat, and belong to the next pass.
        if (status.step or 0) > step or (arrival and arrival.step > step and status.exchanges == job.attempt):
            return True
        return False if arrival and arrival.phase != REGULAR and arrival.step <= step else None

    @contextmanager
    def _awaiting(self, field: str) -> Iterator[None]:
        self._client.update_status(awaits=field)
        try:
            yield
        finally:
            self._client.update_status(awaits=None)

    def _run(self, own: Answer, patience: float, is_insistent: bool) -> dict[str, dict[str, str]]:
        client = self._client
        is_reported = False
        for job, waited in self._follow():
            poll = job.polls.get(own.topic)
            if poll and poll.is_closed:
                return poll.answers
            if own.site not in job.participants:
                break
            if poll is None or own.site not in poll.answers:
                client.post(own)
                continue
            absent = [site for site in job.participants if site not in poll.answers]
            awaited = [site for site in absent if self._may_come(job, site, own.step, is_insistent=is_insistent)]
            if not awaited or waited > patience:
                client.post(Close(topic=own.topic))
            elif waited > _REPORT_SECONDS and not is_reported:
                is_reported = True
                names = escape_unprintable(format_name_list([*map(get_name, awaited)]))
                announce(f"Waiting for the results of {names} at step {own.step:,}, for up to {patience:,.0f} s.")
        return {}

    def _may_come(self, job: Job, site: str, step: int, *, is_insistent: bool) -> bool:
        if self._peers.explain_failure(site) or (job.is_finished and site not in job.roster):
            return False
        arrival = job.arrivals.get(site)
        if arrival and (arrival.phase != REGULAR or arrival.step > step):
            return False
        first = step + 1 if is_insistent else step
        if any(site in poll.answers and poll.step >= first for poll in job.polls.values() if not poll.is_closed):
            return False
        status = self._client.get_heartbeat(site).status
        return not (self._holds_up(status) or status.is_interrupted or (status.step or 0) > step)

    def _holds_up(self, other: SiteStatus) -> bool:
        """Return whether the site with the status `other` waits for a field that this one has yet to publish."""
        local_status = self._client.status
        if other.awaits == _RECIPE:
            return not local_status.recipe
        if other.awaits and other.awaits.startswith(_NOTE):
            return other.awaits.removeprefix(_NOTE) not in self._noted
        return other.awaits == _ENDED_PASS and _get_ended_pass(local_status)[0] < _get_ended_pass(other)[0]

    def _follow(self, find_awaited: Callable[[Job], str] | None = None) -> Iterator[tuple[Job, float]]:
        """Yield the job at short intervals, with the seconds since any member took a step or the awaited evaluated."""
        client = self._client
        pause = client.system.make_event()  # The round in flight is the one thread that may call `client.wait`.
        steps = None
        since = client.clock
        outage = WaitClock(client.system)
        while not (self.should_stop() or self._closed.is_set()):
            job = client.job
            if job and job.attempt and not client.is_unreachable:
                if steps != (steps := [client.get_heartbeat(site).status.step for site in job.members]):
                    since = client.clock
                if find_awaited and client.get_heartbeat(find_awaited(job)).status.activity == EVALUATES:
                    since = client.clock
                outage.restart()
                yield job, client.clock - since
            elif client.status.finished:  # Nobody restores a finished job, and its model must not wait.
                return
            check_wait(client, outage.read(), self._limit, describe_coordinator(client))
            client.refresh()
            pause.wait(_PAUSE_SECONDS)


def _get_ended_pass(status: SiteStatus) -> tuple[float, float]:
    turn, step, *_ = [*(status.ended_pass or []), -1, 0]
    return turn, step
