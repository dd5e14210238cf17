"""The way of a job's `Measurements` from its check to each of its sites, and to their later starts."""

from dataclasses import replace

from anabranch.strategies.multisite.elastic_group import ElasticGroup
from anabranch.utils.hosted_site import HostedSite, process
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.measurements import LossScale, Measurements

_NOTE = "measurements"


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
        texts = self._membership.list_measurements()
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
            self._membership.publish_measurements(measurements.text)
        self.known = measurements


def read_checked() -> Measurements:
    """Return what the launcher's check has measured for the training that this process now begins, if anything."""
    return Measurements.parse(HostedSite.read().measurements if is_hosted() and not process.has_trained else None)
