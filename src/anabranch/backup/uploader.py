"""The thread that backs up a directory while training continues, and the wait for its last upload."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from anabranch.backup.bucket import Bucket
from anabranch.backup.writer import BackupWriter, Progress, SavedState
from anabranch.errors import AnabranchError, StorageError, UsageError
from anabranch.utils.notices import notice
from anabranch.utils.platforms import raise_open_file_limit
from anabranch.utils.status import announce

SILENT_SECONDS = 300.0
"""The time without progress after which the wait for the last upload ends."""

_SLOWEST_BYTES_PER_SECOND = 250_000
_LOOK_SECONDS = 1.0
_RETRY_SECONDS = 10.0
_REPORT_SECONDS = 2.0
_WORTH_FINISHING = 0.5


class _Overtaken(StorageError):
    """The end of an upload, because a newer state should go first."""


class Uploader:
    """A thread that backs up a directory.

    Args:
        bucket: The site's place.
        directory: The directory that holds the states.
        find_states: Function that returns the kept states, and then the newest.
        awaits_admission: Whether the run is a site, which its job may yet refuse. It then displaces no other machine
            before `take_over`.
    """

    def __init__(
        self,
        bucket: Bucket,
        directory: Path,
        find_states: Callable[[], list[SavedState]],
        *,
        awaits_admission: bool = False,
    ) -> None:
        self._url = bucket.url
        self._directory = directory
        self._find_states = find_states
        self._writer = BackupWriter(bucket, directory, self._note_progress)
        self._may_write = not (awaits_admission and self._writer.displaces_another)
        self._takes_over = False
        self._failure: Exception | None = None
        self._give_up_at = time.monotonic()
        self._is_cancelled = False
        self._is_ending = False
        self._began_before_end = False  # whether the upload in flight was chosen before the last state was known
        self._state: SavedState | None = None  # that of the upload in flight
        self._has_newest = False  # whether the newest state had its backup when that upload was chosen
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._keep_uploading, daemon=True, name="anabranch backup")
        raise_open_file_limit()
        self._thread.start()

    @property
    def saved_at(self) -> float | None:
        """The time of the state in the newest backup, if there is one."""
        return next((manifest.time for manifest in self._writer.manifests), None)

    def take_over(self) -> None:
        """Stop any earlier machine from writing, now that this one trains. Further calls do nothing."""
        if not self._takes_over:
            self._may_write = True
            self._takes_over = True
            self._wake.set()

    def finish(self) -> None:
        """Wait until the newest state is backed up, or raise a `StorageError`."""
        began = time.monotonic()
        self._give_up_at = max(self._give_up_at, began + SILENT_SECONDS)
        self._is_ending = True
        self._wake.set()
        self._thread.join(_REPORT_SECONDS)
        if self._thread.is_alive():
            announce(f"Uploading the last backup to {self._url} …")
        while self._thread.is_alive() and time.monotonic() < self._give_up_at:
            self._thread.join(_LOOK_SECONDS)
        if self._thread.is_alive():
            self.cancel()
            self._failure = StorageError(f"{self._url} has not answered for {SILENT_SECONDS:.0f} s or more.")
        if failure := self._failure:
            remedy = "" if isinstance(failure, UsageError) else " The same command tries again."
            lack = "all kept checkpoints" if self._has_newest else "the newest state"
            raise StorageError(
                f"The last backup has failed, so only {self._directory} has {lack}. {_describe(failure)}{remedy}"
            )

    def cancel(self) -> None:
        """End the thread soon, without completing an upload."""
        self._is_cancelled = True
        self._wake.set()

    def _keep_uploading(self) -> None:
        is_last = False
        while not (is_last or self._is_cancelled):
            self._wake.clear()
            is_last = self._is_ending
            failure = self._try_uploads() if self._may_write else None
            # The second try has a new connection, which is all that expired keys or an idle link need.
            if isinstance(failure, StorageError) and not self._failure:
                failure = self._try_uploads()
            if isinstance(failure, FileNotFoundError) and not is_last:  # A newer checkpoint has replaced this one.
                failure = self._failure
            is_new = failure and not self._failure
            self._failure = failure
            if isinstance(failure, UsageError):
                self._notice(f"This run makes no more backups. {failure.marked}")
                return
            if is_new:
                self._notice(f"The backup has failed, and is tried again while training continues. {failure}")
            if not self._is_ending:
                self._wake.wait(_RETRY_SECONDS if failure else _LOOK_SECONDS)

    def _try_uploads(self) -> Exception | None:
        """Upload all missing states, and return the error that has prevented it, if any."""
        try:
            while self._upload_next():
                pass
            if self._takes_over and not self._is_ending:
                self._writer.claim()
        except Exception as error:  # A thread has no caller that could report it.
            return error
        return None

    def _upload_next(self) -> bool:
        """Upload the most urgent state, and return whether there was one."""
        writer = self._writer
        self._began_before_end = not self._is_ending
        states = self._find_states()
        state = writer.choose_state(states)
        if state is None:
            return False
        self._state = state
        self._has_newest = state is not states[-1]
        try:
            writer.upload(state, is_newest=not self._has_newest)
        except _Overtaken:
            return True
        finally:
            self._state = None
        try:
            writer.tidy()
        except StorageError as error:
            self._notice(f"Old backups remain, and their deletion is tried again with the next. {error}")
        if writer.choose_state(states) is state:
            raise StorageError(f"{self._url} does not list the files that were just written. Use another store.")
        return True

    def _note_progress(self, progress: Progress) -> None:
        if self._is_cancelled:
            raise StorageError("The upload was cancelled.")
        self._give_up_at = time.monotonic() + SILENT_SECONDS + progress.buffered / _SLOWEST_BYTES_PER_SECOND
        if not (self._state and self._is_ending and self._began_before_end and progress.fraction < 1):
            return
        self._began_before_end = False
        # A spot machine has little time left, which the last state needs.
        last = self._writer.choose_state(self._find_states()[-1:])
        is_nearly_done = progress.fraction >= _WORTH_FINISHING and not self._has_newest
        if last and last.key != self._state.key and not is_nearly_done:
            raise _Overtaken

    def _notice(self, text: str) -> None:
        if not (self._is_ending or self._is_cancelled):  # `finish` reports what matters then.
            with suppress(Warning):  # A filter may have made it an error.
                notice(text)


def _describe(error: Exception) -> str:
    return error.marked if isinstance(error, AnabranchError) else str(error)


@contextmanager
def finishing(uploader: Uploader) -> Iterator[None]:
    """Wait for the last upload after the block. If the block has failed, its error comes first."""
    try:
        yield
    except (Exception, SystemExit):
        try:
            uploader.finish()
        except StorageError as error:
            notice(error.marked)
        raise
    else:
        uploader.finish()
    finally:
        uploader.cancel()
