"""One process's part in what the sites agree on beside their rounds: the polls, the job's length and its batch.

These waits never remove a site. They continue without one that has failed, has passed the step, or is busy otherwise.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from anabranch.comm.processes import read_join_seconds
from anabranch.sites.log.events import Answer, Close
from anabranch.sites.log.job import REGULAR, Job, get_name
from anabranch.sites.log.polls import MAX_VALUES
from anabranch.sites.protocol.watcher import check_wait, describe_coordinator
from anabranch.sites.transport.base import BasePeers
from anabranch.utils.formatting import escape_unprintable, format_name_list
from anabranch.utils.status import announce

Answers = dict[str, dict[str, float]]
"""Named numbers, by the name of the site that has given them."""

_PAUSE_SECONDS = 0.01
_REPORT_SECONDS = 15.0
_MAX_NAME = 200


class Polling:
    """The polls of a site's first process with its `peers`.

    Attributes:
        should_stop: Function that tells whether a signal has asked this process to stop, which ends any wait.
    """

    def __init__(self, peers: BasePeers) -> None:
        self.should_stop: Callable[[], object] = lambda: False
        self._peers = peers
        self._client = peers.client
        self._limit = read_join_seconds()
        self._step = -1
        self._counts = dict[str, int]()

    def gather(
        self,
        kind: str,
        step: int,
        values: Mapping[str, float],
        seconds: float | None = None,
        *,
        is_binding: bool = False,
    ) -> Answers:
        """Return the `values` of all sites that call this for the same `kind` at the same `step`.

        Wait at most `seconds` for a site that makes no progress. Default: half of the limit on all waits. If the
        result `is_binding`, a site that cannot learn it gets no answers, and otherwise its own.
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
            result = self._run(local_answer, self._limit / 2 if seconds is None else seconds)
            for site, texts in (result if result or is_binding else {local_answer.site: local_answer.values}).items():
                with suppress(ValueError):
                    numbers = {names.get(name, name): float(text) for name, text in texts.items()}
                    answers.setdefault(get_name(site), {}).update(numbers)
        return dict(sorted(answers.items()))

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
        for job, waited in () if is_settled else self._follow():
            live = [site for site in job.members if not self._peers.explain_failure(site)]
            if published := [x for site in live if (x := client.get_heartbeat(site).status.recipe)]:
                recipe = published[0]
            if published or live[:1] in ([], [self._peers.site]):
                break
            check_wait(client, waited, self._limit, "the first site to name its loader")
        client.update_status(recipe=recipe)
        return recipe

    def _run(self, own: Answer, patience: float) -> dict[str, dict[str, str]]:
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
            awaited = [site for site in job.participants if site not in poll.answers and self._may_come(job, site, own)]
            if not awaited or waited > patience:
                client.post(Close(topic=own.topic))
            elif waited > _REPORT_SECONDS and not is_reported:
                is_reported = True
                names = escape_unprintable(format_name_list([*map(get_name, awaited)]))
                announce(f"Waiting for the results of {names} at step {own.step:,}, for up to {patience:,.0f} s.")
        return {}

    def _may_come(self, job: Job, site: str, own: Answer) -> bool:
        if self._peers.explain_failure(site) or (job.is_finished and site not in job.roster):
            return False
        arrival = job.arrivals.get(site)
        is_in_later_round = arrival is not None and (arrival.phase != REGULAR or arrival.step > own.step)
        is_elsewhere = any(site in x.answers and x.step >= own.step for x in job.polls.values() if not x.is_closed)
        status = self._client.get_heartbeat(site).status
        return not (is_in_later_round or is_elsewhere or status.is_interrupted or (status.step or 0) > own.step)

    def _follow(self) -> Iterator[tuple[Job, float]]:
        """Yield the job at short intervals, with the seconds since any member took a step."""
        client = self._client
        pause = client.system.make_event()  # The round in flight is the one thread that may call `client.wait`.
        steps = None
        since = client.clock
        began = client.system.now()
        while not self.should_stop():
            job = client.job
            if job and job.attempt and not client.is_unreachable:
                if steps != (steps := [client.get_heartbeat(site).status.step for site in job.members]):
                    since = client.clock
                began = client.system.now()
                yield job, client.clock - since
            elif client.status.finished:  # Nobody restores a finished job, and its model must not wait.
                return
            check_wait(client, client.system.now() - began, self._limit, describe_coordinator(client))
            client.refresh()
            pause.wait(_PAUSE_SECONDS)
