"""The start of a run that has backups: the checks of its address, the choice of a backup, and its download."""

import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from anabranch.backup.bucket import Bucket, is_repository
from anabranch.backup.manifest import DamagedBackup, Manifest, Record, read_record
from anabranch.backup.owners import check_current, check_outside, check_unmixed
from anabranch.errors import CheckpointError, StorageError, flag
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.formatting import format_bytes
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.notices import notice
from anabranch.utils.platforms import delete_tree, rename, try_lock
from anabranch.utils.status import announce

DOWNLOAD_LOCK = ".download.lock"

_LISTINGS = 3


@contextmanager
def opening_backups(url: str, site: str | None, directory: Path, *, has_state: bool) -> Iterator[Bucket]:
    """Check that `directory` may be backed up to `url`, and yield the place of `site`, so that it can be restored.

    Only the launcher's first process checks. `has_state` tells whether the directory has a state of its own. A place
    that has backups can be restored even if it takes no new ones.
    """
    check_outside(url, directory)
    address = Bucket(url)
    bucket = address.for_site(site)
    if get_launcher_rank():
        yield bucket
        return
    failure = _probe(bucket)
    record = read_record(directory)
    check_unmixed(address, site, record.run)
    if has_state:
        listing = bucket.list_backups()
        check_current(bucket, listing, record, directory)
        if record.is_writer and record.number and not listing.manifests:
            notice(f"This run has begun backups before, but {bucket.url} has none. The next ones go there.")
    if is_repository(url):
        notice(
            f"{url} is a repository, where each backup takes over a dozen commits and deleted ones stay in the "
            "history. The hub limits the commits per hour and the storage, so uploads may fail. Let each site save "
            f"rarely, as with {flag('checkpoint_seconds', 1800)}, or pass a bucket or a directory as {flag('backup')}."
        )
    yield bucket
    if failure:
        notice(f"{failure} The backups there can be read, and new ones are tried while training continues.")


def _probe(bucket: Bucket) -> StorageError | None:
    """Return why `bucket` takes no new files, if it does not. Raise that error if it has nothing to restore either."""
    try:
        bucket.probe()
    except StorageError as failure:
        with suppress(StorageError):
            if bucket.list_folders():
                return failure
        raise
    return None


def use_newest[T](buckets: Sequence[Bucket], use: Callable[[Bucket, Manifest], T], step: int | None = None) -> T | None:
    """Return what `use` makes of the newest intact backup in the `buckets`, or of that at `step`, or None.

    Raises:
        CheckpointError: All backups are damaged.
    """
    problems = dict[str, str]()
    for _ in range(_LISTINGS):  # A running job may replace its backups while they are read.
        candidates = []
        for bucket in buckets:
            listing = bucket.list_backups()
            problems |= {f"{bucket.url}/{folder}": text for folder, text in listing.damaged.items()}
            order = None
            for manifest in listing.manifests:
                order = min(order or manifest.order, manifest.order)  # A site's own backups keep their sequence.
                candidates.append((order, bucket, manifest))
        for _, bucket, manifest in sorted(candidates, key=lambda candidate: candidate[0], reverse=True):
            place = f"{bucket.url}/{manifest.folder}"
            if place in problems or step not in (None, manifest.step):
                continue
            try:
                result = use(bucket, manifest)
            except DamagedBackup as error:
                problems[place] = str(error)
                continue
            if problems:
                notice(f"{_describe_damage(problems)} The backup of step {manifest.step:,} is used.")
            return result
        if not problems:
            return None
    raise CheckpointError(f"{_describe_damage(problems)} No intact one is left. Repair them, or use another address.")


def _describe_damage(problems: Mapping[str, str]) -> str:
    return " ".join(f"The backup {place} is damaged ({text})." for place, text in [*problems.items()][:_LISTINGS])


def download_files(bucket: Bucket, manifest: Manifest, names: Collection[str], directory: Path) -> None:
    """Download those of the files with these `names` that `directory` lacks."""
    missing = [name for name in names if not (directory / name).exists()]
    if any(name.endswith(".safetensors") for name in missing):
        size = format_bytes(sum(manifest.files[name].size for name in missing))
        announce(f"Downloading the backup of step {manifest.step:,} from {bucket.url} ({size}).")
    for name in missing:
        stored = manifest.files[name]
        try:
            bucket.download(name, stored, directory)
        except DamagedBackup as error:
            if stored.folder == manifest.folder:
                raise
            notice(f"All backups at {bucket.url} share a damaged file, which is left out: {error}.")


@contextmanager
def locking_downloads(directory: Path) -> Iterator[bool]:
    """Wait for any other process that downloads to `directory`, and yield whether its file system has locks."""
    make_folder(directory)
    while True:
        with ExitStack() as stack:
            try:
                (directory / DOWNLOAD_LOCK).touch()
                is_locked = stack.enter_context(try_lock(directory / DOWNLOAD_LOCK, shared=False))
            except OSError as error:
                raise storage_error(directory, error) from error
            if is_locked is not False:
                yield bool(is_locked)
                return
        time.sleep(0.1)


def restore(
    bucket: Bucket,
    directory: Path,
    is_restored: Callable[[], bool],
    step: int | None = None,
    check: Callable[[Manifest], None] = lambda _: None,
) -> None:
    """Fill `directory` from the newest backup, if there is one, unless it `is_restored`. Several processes may call it.

    The folders whose names begin with "checkpoint" appear last, and each at once. With `step`, only the checkpoint of
    that step is added. `check` may refuse a backup before it is downloaded.
    """

    def download(bucket: Bucket, manifest: Manifest) -> None:
        with locking_downloads(directory) as is_locked:
            if is_restored():
                return
            check(manifest)
            publisher = bucket.list_backups().last_publisher
            for stale in directory.glob(".download-*") if is_locked else ():
                delete_tree(stale, ignore_errors=True)
            names = [name for name in manifest.files if step is None or name.startswith("checkpoint")]
            with tempfile.TemporaryDirectory(prefix=".download-", dir=directory) as staging:
                download_files(bucket, manifest, names, Path(staging))
                if step is None:
                    # A machine that is still running may have added backups. This start replaces that machine.
                    Record(manifest.run, bucket.list_backups().last_number, publisher).write(Path(staging))
                if not is_restored():
                    _move_entries(Path(staging), directory)

    try:
        if not is_restored():
            use_newest([bucket], download, step)
    except OSError as error:
        raise storage_error(directory, error) from error


def _move_entries(source: Path, target: Path) -> None:
    for entry in sorted(source.iterdir(), key=lambda path: (path.name.startswith("checkpoint"), path.name)):
        if not (target / entry.name).is_dir():
            rename(entry, target / entry.name)
        elif entry.name == "checkpoints":
            _move_entries(entry, target / entry.name)
