"""The messages on a division of the batch that leaves a site without examples, or the batch incomplete."""

from collections.abc import Mapping

from anabranch.errors import UsageError
from anabranch.sites import Arrival, Division, Membership, can_take_whole, get_name, list_doubtful
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.formatting import escape_unprintable, format_count
from anabranch.utils.notices import notice
from anabranch.utils.shares import Parts

_ELSEWHERE = "The site that has the doubt prints its cause."
_DECLARE = "If the loss is a mean or a sum over the examples, loss_reduction in spread can declare that."


def check_doubts(arrivals: Mapping[str, Arrival]) -> None:
    """Raise a `UsageError` if a round with these `arrivals` had a doubtful part, and no site can do without parts."""
    if (doubtful := list_doubtful(arrivals)) and not can_take_whole(arrivals):
        raise UsageError(
            f"{_describe_doubt(doubtful[0])} No site can take the whole batch instead, so the job stops before that "
            f"step. {_DECLARE} Otherwise let each site add a batch of its own."
        )


class ShareReports:
    """The messages of the site with that `membership` on its shares."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._is_batch_smaller = False
        self._is_undivided = False
        self._has_waited = False

    def show(self, division: Division, arrivals: Mapping[str, Arrival], share: BatchShare, *, is_repeat: bool) -> None:
        """Say what is new about the `division` that follows from these `arrivals`. One that `is_repeat` may pass."""
        if self._membership.processes.rank:
            return
        takers = [site for site, count in division.counts.items() if count]
        self._report_smaller_batch(sum(division.counts.values()), share.batch)
        if division.is_undivided:
            if len(arrivals) > 1 and not (is_repeat and division.parts is Parts.WANTED):
                self._report_undivided(takers[0], arrivals)
        elif division.counts.get(self._membership.settings.site) == 0 and not (is_repeat or self._has_waited):
            self._has_waited = True
            reason = ", since batch norm needs enough examples in each" if share.least > 1 else ""
            notice(
                f"This site waits until another leaves. A batch has parts for only {format_count(len(takers), 'site')}"
                f"{reason}. A larger batch or more accumulation can use more."
            )

    def _report_undivided(self, taker: str, arrivals: Mapping[str, Arrival]) -> None:
        if self._is_undivided:
            return
        self._is_undivided = True
        doubter = max(arrivals, key=lambda site: (arrivals[site].parts, site == self._membership.settings.site))
        cause = "" if doubter == self._membership.settings.site else f" {_ELSEWHERE} {_DECLARE}"
        subject = "It" if taker == doubter else f"The site {escape_unprintable(get_name(taker))}"
        notice(
            f"{_describe_doubt(doubter)} {subject} now takes whole batches, and the others wait. The result stays that "
            f"of one machine.{cause}"
        )

    def _report_smaller_batch(self, taken: int, batch: int) -> None:
        was_smaller = self._is_batch_smaller
        self._is_batch_smaller = 0 < taken < batch
        if self._is_batch_smaller and not was_smaller:
            notice(
                f"Because of max_share, the present sites take only {taken / batch:.0%} of each batch, so the result "
                "differs from one site's. To wait for more sites instead, pass min_sites."
            )


def _describe_doubt(site: str) -> str:
    return (
        f"The site {escape_unprintable(get_name(site))} cannot be sure that the parts of a batch add up to the whole."
    )
