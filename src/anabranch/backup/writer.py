"""The only writer of a site's backups.

Stores have no locks, so each start stores a `Claim`, and a writer stops for good once it sees a greater one. It looks
before each upload, manifest and deletion. It may freeze just after a look, so one late operation must do no harm:

- It deletes only folders that it had listed before the look. Those are older than its successor's.
- Its manifest sorts below all of its successor's. If the successor has deleted the files, the backup does not count
  as one of those that stay.
"""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from anabranch.backup.bucket import Bucket, Listing
from anabranch.backup.manifest import Manifest, StoredFile, name_folder, place_before, place_last, read_record
from anabranch.backup.owners import check_job, check_same_run, make_conflict_error
from anabranch.errors import CheckpointError, StorageError, UsageError, flag

_KEPT = 2


@dataclass(frozen=True)
class SavedState:
    """A state in a directory that can be backed up. The attributes are those of a `Manifest`, and these.

    Attributes:
        paths: The files.
        checksums: The SHA-256 hashes that some of them must have.
        shared: Those that never change, and are uploaded only once.
    """

    key: str
    time: float
    step: int
    order: list[int]
    is_kept: bool
    paths: Sequence[Path]
    checksums: Mapping[Path, str] = field(default_factory=dict)
    shared: Collection[Path] = ()
    job: str = ""


class Progress(NamedTuple):
    """The progress of a backup.

    Attributes:
        fraction: The part of its bytes that has been written, or 1 within a file that later backups will share.
        buffered: The bytes of the current file that have been written. Some libraries send them only on closing it.
    """

    fraction: float = 1.0
    buffered: int = 0


class BackupWriter:
    """The writer of the backups of `directory` to `bucket`, for one start of a run.

    A `StorageError` from its methods may pass. A `UsageError` means that the place belongs to someone else.

    Args:
        bucket: The site's place.
        directory: The directory that holds the states.
        report: Function that is called whenever the work advances. An error from it ends that work.

    Attributes:
        manifests: The backups that stay, from the newest on.
        displaces_another: Whether the latest claim at the start was that of another directory.
    """

    def __init__(self, bucket: Bucket, directory: Path, report: Callable[[Progress], None] = lambda _: None) -> None:
        self._bucket = bucket
        self._directory = directory
        self._report = report
        self._shared = dict[Path, StoredFile]()
        self._has_claimed = False
        self._record = record = read_record(directory)
        listing = bucket.list_backups()
        check_same_run(bucket, listing, record, directory)
        if listing.last_publisher > record.claim:
            raise make_conflict_error(bucket, directory, is_same_run=True)
        self.manifests = listing.manifests
        self.displaces_another = bool(listing.claims) and not (record.is_writer and max(listing.claims) == record.claim)
        self._claim = max([record.claim, *listing.claims]).make_next()

    def choose_state(self, states: Sequence[SavedState]) -> SavedState | None:
        """Return the next of the `states` to upload, or None. They are the kept ones, and then the newest."""
        keys = [manifest.key for manifest in self.manifests]
        # The newest state must be the newest backup, also after a return to a kept one.
        if states and [states[-1].key] != keys[:1]:
            return states[-1]
        missing = (state for state in reversed(states[:-1]) if not any(key.startswith(state.key) for key in keys))
        return next(missing, None)

    def claim(self) -> None:
        """Become the only writer, unless this one has done so already."""
        if self._has_claimed:
            return
        bucket = self._bucket
        check_same_run(bucket, bucket.list_backups(), self._record, self._directory)
        self._check_claims()
        try:
            bucket.store_claim(self._claim)
        except StorageError:  # The remains of an earlier start may have filled the store.
            with suppress(StorageError):
                self.tidy()
            bucket.store_claim(self._claim)
        listing = bucket.list_backups()
        try:
            check_same_run(bucket, listing, self._record, self._directory)
        except UsageError:  # Another run has completed its first backup meanwhile, and should keep the place.
            bucket.delete_claim(self._claim)
            raise
        self._check_claims()
        self._record = self._record._replace(claim=self._claim, is_writer=True)
        self._record.write(self._directory)
        self._has_claimed = True
        self.manifests = listing.manifests
        for claim in listing.claims:
            if claim < self._claim:
                with suppress(StorageError):
                    bucket.delete_claim(claim)

    def upload(self, state: SavedState, *, is_newest: bool) -> None:
        """Back up `state`. Unless it `is_newest`, the newest state must already have its backup."""
        self.claim()
        listing = self._bucket.list_backups()
        self._check_claims()
        if state.job and not listing.manifests:
            check_job(self._bucket, state.job)
        with suppress(StorageError):  # A folder that cannot be deleted must not end the backups.
            self._delete_unused(listing)
        self._record = self._record._replace(number=max(self._record.number, listing.last_number) + 1)
        self._record.write(self._directory)
        folder = name_folder(self._record.number)
        try:
            files = self._upload_files(state, folder)
        except (StorageError, CheckpointError):
            with suppress(StorageError):  # The remains take space that other sites may need.
                self.tidy()
            raise
        sequence = place_last(self._claim, self._record.number)
        if self.manifests and not is_newest:
            later = takewhile(lambda manifest: manifest.order > state.order, self.manifests[1:])
            sequence = place_before([self.manifests[0], *later][-1], state.order)
        # A finished run whose checkpoints were deleted no longer knows its job.
        job = state.job or next((each.job for each in self.manifests if each.job), "")
        manifest = Manifest(
            folder=folder,
            run=self._record.run,
            key=state.key,
            time=state.time,
            step=state.step,
            order=state.order,
            is_kept=state.is_kept,
            files=files,
            job=job,
            claim=self._claim,
            sequence=sequence,
        )
        self._check_claims()
        self._bucket.publish(manifest)
        self.manifests = sorted([manifest, *self.manifests], key=lambda each: each.sequence, reverse=True)

    def tidy(self) -> None:
        """Delete the remains of failed uploads, and the backups that newer ones have replaced."""
        self._delete_unused(self._bucket.list_backups())

    def _upload_files(self, state: SavedState, own_folder: str) -> dict[str, StoredFile]:
        files = {}
        with ExitStack() as stack:
            # Open files outlast the deletion of their checkpoint.
            sources = {path: stack.enter_context(path.open("rb")) for path in state.paths}
            sizes = {path: os.fstat(source.fileno()).st_size for path, source in sources.items()}
            total = sum(size for path, size in sizes.items() if path not in state.shared)
            done = 0

            def report(path: Path, written: int) -> None:
                self._report(Progress(1.0 if path in state.shared else (done + written) / total, written))

            for path, source in sources.items():
                name = path.relative_to(self._directory).as_posix()
                is_shared = path in state.shared
                folder = name_folder(self._record.number) if is_shared else own_folder
                stored = self._shared.get(path) if is_shared else None
                stored = stored or self._bucket.upload(folder, name, source, sizes[path], partial(report, path))
                if state.checksums.get(path, stored.sha256) != stored.sha256:
                    raise CheckpointError(f"{path} does not match its checksum.")
                if is_shared:
                    self._shared[path] = stored
                else:
                    done += stored.size
                files[name] = stored
        self._shared = {path: stored for path, stored in self._shared.items() if path in state.shared}
        return files

    def _delete_unused(self, listing: Listing) -> None:
        self._shared = {path: stored for path, stored in self._shared.items() if stored.folder in listing.folders}
        staying = list[Manifest]()
        for manifest in listing.manifests:
            self._report(Progress())
            if self._bucket.has_files(manifest) if len(staying) < _KEPT else manifest.is_kept:
                staying.append(manifest)
        self.manifests = staying
        # What is left of a kept backup may still be the only copy of a model.
        protected = [*staying, *(manifest for manifest in listing.manifests if manifest.is_kept)]
        used = {stored.folder for manifest in protected for stored in manifest.files.values()}
        used |= {manifest.folder for manifest in protected}
        used |= {stored.folder for stored in self._shared.values()}
        for folder in listing.folders:
            if folder not in used:
                self._report(Progress())
                self._check_claims()
                self._bucket.delete(folder)

    def _check_claims(self) -> None:
        """Raise a `UsageError` if another start has become the writer."""
        claims = self._bucket.list_claims()
        if self._has_claimed and not claims:  # A user or a lifecycle rule has emptied the place.
            self._bucket.store_claim(self._claim)
            claims = self._bucket.list_claims()
        latest = max(claims, default=self._claim)
        if latest > self._claim or (self._has_claimed and latest != self._claim):
            raise UsageError(
                f"A run that started later has taken over {self._bucket.url}. If that one replaces this, stop this "
                f"one. Otherwise give each run its own {flag('backup')}."
            )
