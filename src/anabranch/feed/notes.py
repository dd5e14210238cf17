"""The facts that one site finds and all need, also at a later start: the job's `Measurements`, and its notes."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from anabranch.feed.pass_state import JobGenerators
from anabranch.hosted.measurements import LossScale, Measurements
from anabranch.hosted.site import HostedSite, process
from anabranch.job.elastic_group import ElasticGroup
from anabranch.utils.launch_info import is_hosted

_NOTE = "measurements"
_KEPT_LABELS = 2  # A loop may look at its first batch before it begins the pass.


class JobMeasurements:
    """The knowledge that one of these `sites` has of its training. Each site publishes its own in its heartbeats.

    Attributes:
        known: What this site has measured or adopted.
    """

    def __init__(self, sites: ElasticGroup | None) -> None:
        self._membership = sites.membership if sites else None
        self.known = Measurements()
        self._keep(read_checked())  # Others may ask for it as soon as this site has entered the job.

    def adopt(self, *, is_resumed: bool) -> None:
        """Take what the other sites know. One that `is_resumed` may be alone, and then has its note. Collective."""
        if not self._membership:
            return
        hosted = HostedSite.read() if is_hosted() else None
        texts = self._membership.board.list_measurements()
        if is_resumed:
            texts.append(self._membership.processes.broadcast_text((hosted and hosted.read_note(_NOTE)) or ""))
        candidates = [self.known, *map(Measurements.parse, texts)]
        self._keep(max(candidates, key=lambda each: (each.is_checked, each.scale is not None)))
        if hosted:
            hosted.write_note(_NOTE, self.known.text)

    def add_scale(self, scale: LossScale, trainer: str) -> None:
        """Note the `scale` that this site's `trainer` has shown, which spares later sites a trial."""
        self._keep(replace(self.known, scale=scale, trainer=trainer))

    def _keep(self, measurements: Measurements) -> None:
        if self._membership and measurements != self.known:
            self._membership.board.publish_measurements(measurements.text)
        self.known = measurements


def read_checked() -> Measurements:
    """Return what the launcher's check has measured for the training that this process now begins, if anything."""
    return Measurements.parse(HostedSite.read().measurements if is_hosted() and process.is_first_training else None)


class JobNotes:
    """The latest texts on which these `sites` have agreed, for each topic by a label such as the number of a pass.

    The methods that ask the other sites are collective.

    Attributes:
        is_writer: Whether this process's texts hold, because it is the first of the job's first site.
        generators: The global generators of that site.
        restored_torch: The state that this site's checkpoint has given torch's generator, if it has one of its own.
    """

    def __init__(self, sites: ElasticGroup | None, *, is_first_site: bool) -> None:
        self._membership = sites.membership if sites else None
        self._texts = dict[str, dict[str, str]]()
        self._own = set[tuple[str, str]]()  # those whose draws the site's `generators` include
        self._readers = dict[str, Callable[[], str]]()
        self._saved = dict[str, str]()
        self._is_received = False  # whether those are from another site
        self.restored_torch: Tensor | None = None
        self.is_writer = is_first_site and not (sites and sites.membership.processes.rank)
        # A site with an older one beside it gets seeds of its own, so its generators are no longer the job's.
        is_oldest = not sites or sites.membership.members[:1] == [sites.membership.name]
        self.generators = JobGenerators(is_first_site=self.is_writer and is_oldest)
        if sites and is_first_site:
            sites.membership.board.report_writer(is_writer=True)

    def agree(self, topic: str, label: str, read: Callable[[], str]) -> str:
        """Return the job's text for that `topic` and `label`. If it has none yet, this site offers that of `read`."""
        self._readers[topic] = read
        if (text := self._texts.get(topic, {}).get(label)) is not None:
            return text
        own = read()
        text = self._membership.board.agree_on_note(f"{topic}: {label}", own) if self._membership else own
        self._keep(topic, label, text, is_own=text == own)
        return text

    def post(self, topic: str, label: str, text: str) -> None:
        """Offer a `text` for which no site waits."""
        self._keep(topic, label, text)
        if self._membership:
            self._membership.board.post_note(f"{topic}: {label}", text)

    def wait(self, topic: str, label: str) -> None:
        """Wait until the writer has posted such a text, or has reached its next round without one."""
        if self._membership:
            self._membership.board.agree_on_note(f"{topic}: {label}", "")

    def list_texts(self, topic: str) -> dict[str, str]:
        """Return the texts on `topic` that this site has or that the job offers now, by their labels."""
        notes = self._membership.board.list_notes() if self._membership else {}
        prefix = f"{topic}: "
        offered = {name.removeprefix(prefix): text for name, text in notes.items() if name.startswith(prefix)}
        return offered | self._texts.get(topic, {})

    def is_own(self, topic: str, label: str) -> bool:
        """Return whether this site has made the text for that `topic` and `label`, or has a later state of `topic`."""
        return (topic, label) in self._own

    def take_saved(self, topic: str) -> str | None:
        """Return and forget what the reader of `topic` gave for the state that this site has loaded or received."""
        return self._saved.pop(topic, None)

    def describe(self) -> dict[str, Any]:
        """Return the texts and the present ones of their readers, for a checkpoint or a newcomer."""
        present = {topic: read() for topic, read in self._readers.items()}
        return {"texts": self._texts, "present": present | self._saved} if self._texts else {}

    def restore(self, description: Mapping[str, Any]) -> None:
        """Take the result of `describe`."""
        self._saved = dict(description.get("present", {}))
        self._is_received = False
        self.restored_torch = None
        for topic, texts in description.get("texts", {}).items():
            for label, text in texts.items():
                self._keep(str(topic), str(label), str(text), is_own=topic in self._saved)

    def note_restored_torch(self, state: Tensor) -> None:
        """Note the `state` of torch's generator that belongs to the site's checkpoint, unless the job is past that."""
        if not self._is_received:
            self.restored_torch = state

    def receive(self, description: Mapping[str, Any]) -> None:
        """Take the result of another site's `describe`. That site has missed nothing, so its texts hold from now on."""
        self.restore(description)
        self._is_received = True
        self.generators.is_first_site = False
        if self._membership:
            self._membership.board.report_writer(is_writer=False)

    def _keep(self, topic: str, label: str, text: str, *, is_own: bool = False) -> None:
        texts = self._texts.setdefault(topic, {})
        if texts.get(label) == text:
            return
        texts[label] = text
        self._own.discard((topic, label))
        if is_own:
            self._own.add((topic, label))
        for outdated in list(texts)[:-_KEPT_LABELS]:
            del texts[outdated]
            self._own.discard((topic, outdated))
