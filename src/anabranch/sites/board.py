"""The facts that a site publishes to the others beside its rounds, and the polls in which it asks them."""

import json
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from anabranch.sites.log.job import Commit, Job, get_name
from anabranch.sites.processes import SiteProcesses
from anabranch.sites.protocol.polling import Answers
from anabranch.sites.protocol.rounds import RoundProtocol


class Place(Protocol):
    """The attributes of `Membership` that say whether a site takes part in the rounds."""

    last: Commit | None
    is_following: bool
    has_left: bool


class JobBoard:
    """A site's polls, and the facts that the sites publish about themselves.

    Args:
        protocol: This process's part in the job.
        processes: The processes of the site.
        place: The site's place in the job.
        ask: Function that makes a call in the site's first process, and returns its result in all of them.
    """

    def __init__(
        self,
        protocol: RoundProtocol,
        processes: SiteProcesses,
        place: Place,
        ask: Callable[[Callable[[], object]], Any],
    ) -> None:
        self._client = protocol.client
        self._polling = protocol.polling
        self._site = protocol.settings.site
        self._processes = processes
        self._place = place
        self._ask = ask

    @property
    def _job(self) -> Job:
        return self._client.job or Job()

    def report_task(self, name: str) -> None:
        """Show which of the job's several tasks the site trains."""
        self._client.update_status(task=name)

    def gather(self, kind: str, step: int, values: Mapping[str, float], *, is_binding: bool = False) -> Answers:
        """Return the `values` of the first processes of all sites that call this for that `kind` at `step`."""
        return dict(self._ask(partial(self._polling.gather, kind, step, values, is_binding=is_binding)))

    def is_unanimous(self, kind: str, step: int, *, is_insistent: bool = True) -> bool:
        """Return whether all sites of the last round call this for that `kind` before they go past `step`.

        `is_insistent` is that of `Polling.gather`.
        """
        sites = set(map(get_name, self._place.last.weights)) if self._place.last else set()
        if self._place.is_following or len(sites) < 2:
            return True
        ask = partial(self._polling.gather, kind, step, {"": 0}, is_insistent=is_insistent)
        return sites <= set(self._ask(ask))

    def end_pass(self, turn: int, step: int) -> None:
        """Publish that the site's loop has ended the pass with the number `turn` at `step`."""
        self._polling.end_pass(turn, step)

    def has_longer_pass(self, turn: int, step: int) -> bool:
        """Call `end_pass`, and return whether another member takes a later step in that pass."""
        if self._place.is_following or self._place.has_left:
            return False
        return bool(self._ask(partial(self._polling.has_longer_pass, turn, step)))

    def get_max_share(self, site: str) -> float:
        """Return the largest part of a batch that the site with that ID takes, or 0 if it has named none."""
        status = self._client.status if site == self._site else self._client.get_heartbeat(site).status
        return status.max_share or 0.0

    def gather_results(self, values: Mapping[str, float], seconds: float) -> Answers:
        """Return the test results of the sites that answer within some `seconds`. Only the first process calls this."""
        step = max(self._place.last.step if self._place.last else 0, self._client.status.step or 0)
        return self._polling.gather("test", step, values, seconds)

    def report_generators(self, hashes: list[str], seeds: list[str] | None = None) -> None:
        """Publish the `hashes` of the site's random number generators, and any `seeds` of its job, before it enters."""
        self._client.update_status(generators=hashes, seeds=seeds)

    def list_older_generators(self) -> set[str]:
        """Return the hashes that the older members have published, or if this site is none, all other sites."""
        job = self._job
        site = self._site
        others = [each for each in job.roster if get_name(each) != get_name(self._site)]
        older = job.members[: job.members.index(site)] if site in job.members else others
        return {x for each in older for x in self._client.get_heartbeat(each).status.generators or ()}

    def agree_on_length(self) -> tuple[int, int]:
        """Return the steps of the job and of an epoch, as `Polling.agree_on_length` does."""
        steps, epoch_steps = self._ask(self._polling.agree_on_length)
        return steps, epoch_steps

    def agree_on_recipe(self, own: list[int], *, is_settled: bool) -> list[Any]:
        """Return the recipe of a loop's job, as `Polling.agree_on_recipe` does."""
        ask = partial(self._polling.agree_on_recipe, own, is_settled=is_settled)
        return list(self._ask(ask))

    def report_writer(self, *, is_writer: bool) -> None:
        """Note whether the other sites should wait for this one's notes. Otherwise the oldest member writes them."""
        self._client.update_status(writes_notes=is_writer)

    def agree_on_note(self, topic: str, own: str) -> str:
        """Return the job's note on `topic`, as `Polling.agree_on_note` does."""
        return str(self._ask(partial(self._polling.agree_on_note, topic, own)))

    def post_note(self, topic: str, text: str) -> None:
        """Call `Polling.post_note` in the first process."""
        if self._processes.rank == 0:
            self._polling.post_note(topic, text)

    def report_host(self, *, is_host: bool) -> None:
        """Note whether this site evaluates for all while it is a member. Otherwise the oldest does."""
        self._client.update_status(is_host=is_host)

    def has_host(self) -> bool:
        """Return whether this site or another participant has reported itself as the host."""
        others = (self._client.get_heartbeat(site).status for site in self._job.participants)
        return any(status.is_host for status in (self._client.status, *others))

    def await_evaluation(self, topic: str) -> str:
        """Return the result of `Polling.await_evaluation`."""
        return str(self._ask(partial(self._polling.await_evaluation, topic)))

    def post_evaluation(self, topic: str, text: str) -> None:
        """Call `Polling.post_evaluation` in the first process."""
        self._ask(partial(self._polling.post_evaluation, topic, text))

    def list_notes(self) -> dict[str, str]:
        """Return the job's notes by their topics. Collective."""
        notes = {topic: note.text for topic, note in self._job.notes.items()}
        return (
            dict(json.loads(self._processes.broadcast_text(json.dumps(notes)))) if self._processes.size > 1 else notes
        )

    def publish_measurements(self, text: str) -> None:
        """Publish the `text` of what this site knows of its loop."""
        if self._processes.rank == 0:
            self._client.update_status(measurements=text)

    def list_measurements(self) -> list[str]:
        """Return the texts that the members have published, beginning with the oldest. Collective."""
        members = self._job.members if self._processes.rank == 0 else ()
        texts = [self._client.get_heartbeat(site).status.measurements for site in members]
        return list(json.loads(self._processes.broadcast_text(json.dumps([text for text in texts if text]))))

    def exchange_data_marks(self, marks: Sequence[float]) -> dict[str, list[float]]:
        """Publish the `marks` of the site's data, and return those of the other members by their names."""
        if self._client.status.data_marks != list(marks):
            self._client.update_status(data_marks=list(marks))
        others = [site for site in self._job.members if get_name(site) != get_name(self._site)]
        return {get_name(site): x for site in others if (x := self._client.get_heartbeat(site).status.data_marks)}

    def allow_auto(self) -> None:
        """Publish that this site's user lets the job change to `auto`."""
        self._client.update_status(allows_auto=True)

    def is_auto_allowed(self) -> bool:
        """Return whether this site or another member has called `allow_auto`."""
        others = (self._client.get_heartbeat(site).status for site in self._job.members)
        return any(status.allows_auto for status in (self._client.status, *others))

    def report_examples(self, count: int) -> None:
        """Publish the size of the site's training data."""
        self._client.update_status(examples=count)

    def list_other_examples(self) -> set[int | None]:
        """Return the sizes that the other sites of the last round have published."""
        others = self._place.last.arrivals.keys() - {self._site} if self._place.last else ()
        return {self._client.get_heartbeat(site).status.examples for site in others}
