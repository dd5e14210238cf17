"""The user's consent to `auto`, in a job that has begun without a strategy and so keeps exact steps."""

import time
from contextlib import suppress
from typing import Literal

from anabranch.errors import StorageError, flag
from anabranch.hosted.site import HostedSite
from anabranch.sites import Commit, Membership
from anabranch.utils.launch_info import is_hosted

_LOOK_SECONDS = 0.5


class Consent:
    """The consent as the site with that `membership` knows it. It `is_named` if the site was started with `auto`.

    `anabranch host --strategy auto` leaves a note in the host's folder. Only the oldest member's proposals count, which
    the host need not be. So it shows its consent to the others.
    """

    def __init__(self, membership: Membership, *, is_named: bool) -> None:
        self._membership = membership
        self._hosted = HostedSite.read() if is_hosted() else None
        self._is_named = is_named
        self._looks_at = 0.0

    @property
    def remedy(self) -> str:
        """The sentence that tells the user how to consent."""
        if self._hosted:
            return "To change the running job, run `anabranch host --strategy auto` in this folder."
        return f"To change to that, resume the job with {flag('strategy', 'auto')}."

    def is_mine_to_give(self, commit: Commit) -> bool:
        """Return whether this site's user decides on the strategy of the job that has made `commit`."""
        if self._hosted:
            return self._hosted.is_first
        return next(iter(commit.arrivals)) == self._membership.settings.site

    def is_given(self) -> bool:
        """Return whether the user of any member has consented."""
        board = self._membership.board
        if time.monotonic() >= self._looks_at:
            self._looks_at = time.monotonic() + _LOOK_SECONDS
            if self._is_named or self._read_note() == "auto":
                board.allow_auto()
        return board.is_auto_allowed()

    def remember(self) -> None:
        """Store that the job has changed, in case this site takes it over with an earlier checkpoint."""
        self._write_note("auto")

    def _read_note(self) -> str | None:
        note = self._hosted.read_consent() if self._hosted else None
        if note is None:  # The launcher learns from it that this job can change.
            self._write_note("exact")
        return note

    def _write_note(self, consent: Literal["exact", "auto"]) -> None:
        if self._hosted and self._membership.processes.rank == 0:
            with suppress(StorageError):  # A full disk is no reason to end a job.
                self._hosted.write_consent(consent)
