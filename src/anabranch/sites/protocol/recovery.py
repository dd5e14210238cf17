"""Telling the recovery of a job from the start of a new one, at which a site still has an earlier job's checkpoint.

In both, some sites bring a checkpoint to a coordinator that does not know it, and others bring none. A checkpoint
therefore records the sites of its last round, each with a few numbers that identify its data. If a site of that name
now has other data, whichever of the two comes second is refused. Otherwise the checkpoint wins, and both sides get a
notice. It also wins if its user has just changed its plan, which a repeated command of yesterday's never does.
"""

from collections.abc import Iterable, Sequence

from anabranch.sites.definition import compare_properties
from anabranch.sites.log.job import Job, get_name
from anabranch.sites.settings import SiteSettings
from anabranch.sites.transport.client import JobClient


class Recovery:
    """The sites that have trained the state of one site, and their data.

    Args:
        settings: Those of the site.
        client: Its connection to the coordinator.

    Attributes:
        is_saved: Whether that state comes from a checkpoint, and its sites may still be returning.
    """

    def __init__(self, settings: SiteSettings, client: JobClient) -> None:
        self._settings = settings
        self._client = client
        self._sites = {name: list(data) for name, data in settings.history.sites.items()}
        self.is_saved = bool(self._sites)
        self._has_had_round = False
        history = settings.history
        client.update_status(data=list(history.data) or None, is_new=(history.is_new and settings.may_start) or None)

    @property
    def names(self) -> list[str]:
        """The names of the sites in the state's last round, if they are known."""
        return list(self._sites)

    def describe(self) -> dict[str, list[float]]:
        """Return the data of those sites by their names, for `SiteHistory.sites` after a restart."""
        return dict(self._sites)

    def record(self, job: Job, *, has_contributed: bool) -> None:
        """Note the sites of the last round of `job`, whose state this site now holds."""
        if job.last is None:
            return
        sites = {get_name(site): self._find_data(site) for site in job.last.weights}
        # A checkpoint from within a round first completes that, before any site without one can join.
        self.is_saved &= has_contributed and not (self._has_had_round or self._sites.keys() <= sites.keys())
        self._has_had_round = True
        self._sites = self._sites | sites if self.is_saved else sites

    def find_other_data(self, sites: Iterable[str]) -> str | None:
        """Return why the saved state does not fit these `sites`, or None. The reason is "" until it is known."""
        for site in () if self._settings.history.is_continued else sites:
            if (has_other_data := self.has_other_data(site)) is None:
                return ""
            if has_other_data:
                name = get_name(site)
                return (
                    f"its checkpoint belongs to another job, in which the site {name} had other data. To join the new "
                    f"job, {self._settings.history.fresh_start}. To continue the earlier one, give {name} its earlier "
                    "data or another name"
                )
        return None

    def has_other_data(self, site: str) -> bool | None:
        """Return whether the saved state records other data for `site` than it has now, or None until that is known."""
        name = get_name(site)
        if not (self.is_saved and self._sites.get(name)) or name == get_name(self._settings.site):
            return False
        status = self._client.get_heartbeat(site).status
        if status.settings is None:
            return None
        return bool(status.data) and not _is_same_data(self._sites[name], status.data or ())

    def advise_new_start(self, place: str) -> str:
        """Return a sentence for a user who did not mean to resume. `place` tells where the checkpoint is."""
        fresh_start = self._settings.history.fresh_start
        return f"To begin a new job instead, stop all sites and restart the coordinator. Then, {place}, {fresh_start}."

    def _find_data(self, site: str) -> list[float]:
        status = self._client.status if site == self._settings.site else self._client.get_heartbeat(site).status
        return status.data or self._sites.get(get_name(site), [])


def _is_same_data(saved: Sequence[float], present: Sequence[float]) -> bool:
    return saved[0] == present[0] and not compare_properties({"sums": list(saved[1:])}, {"sums": list(present[1:])})
