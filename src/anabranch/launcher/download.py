"""A site's copies of the offered files. Each is checked by its hash before it gets its name."""

import asyncio
import hashlib
import json
import shutil
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import IO

from anabranch.errors import CommunicationError, StorageError, UsageError
from anabranch.launcher.failures import KnownRefusal, report_change
from anabranch.launcher.folder import FETCHED, SiteFolder
from anabranch.launcher.lines import ByteProgress, say
from anabranch.sites import DialError, FileChanged, OfferedFile, Relay, fetch_files, hash_file
from anabranch.utils.files import storage_error, write_json
from anabranch.utils.formatting import format_bytes, format_count, format_name_list
from anabranch.utils.platforms import delete_file, delete_tree, rename

_SPARE_BYTES = 100 << 20
_MAX_FAILURES = 6  # in a row, without any progress
_MAX_DAMAGED = 3
_MAX_CHANGES = 3
_REWRITE_SECONDS = 0.5
_EXECUTABLE = 0o700
_PRIVATE_FOLDER = 0o700


def download(relay: Relay, site: SiteFolder, files: Sequence[OfferedFile], folders: Sequence[str] = ()) -> None:
    """Give `site` the `files` from `relay` and the `folders`, and delete the files of any earlier offer."""
    try:
        _Download(relay, site).run(files, folders)
    except OSError as error:
        raise storage_error(site.files, error) from None


def _read_names(record: Path) -> set[str]:
    with suppress(FileNotFoundError, ValueError, RecursionError):
        return {*json.loads(record.read_bytes())}
    return set()


def _has_content(path: Path, offered: OfferedFile) -> bool:
    return path.is_file() and path.stat().st_size == offered.size and hash_file(path, int).hexdigest() == offered.digest


class _Download:
    def __init__(self, relay: Relay, site: SiteFolder) -> None:
        self._relay = relay
        self._site = site
        self._folder = site.files
        self._partials = site.path / "partial"
        self._record = site.path / FETCHED
        self._copies = dict[str, list[OfferedFile]]()  # the missing files, by their hash
        self._queue = list[OfferedFile]()
        self._file: IO[bytes] | None = None
        self._digest = hashlib.sha256()
        self._received = 0
        self._damaged = 0

    def run(self, files: Sequence[OfferedFile], folders: Sequence[str]) -> None:
        self._remove_others(files)
        if files:
            self._locate(files[0].name)
            self._folder.mkdir(_PRIVATE_FOLDER, exist_ok=True)
            with suppress(PermissionError):  # Some file systems have no modes.
                self._folder.chmod(_PRIVATE_FOLDER)
        for name in folders:
            self._locate(name).mkdir(parents=True, exist_ok=True)
        for each in self._find_missing(files):
            self._copies.setdefault(each.digest, []).append(each)
        self._partials.mkdir(exist_ok=True)
        self._take_earlier_files()
        self._check_space()
        self._take_local_copies()
        if self._copies:
            total = sum(each.size - start for each, start in self._list_wanted())
            say(f"Fetching {format_count(len(self._copies), 'file')}, {format_bytes(total)}, to {self._folder}.")
            with closing(ByteProgress("Fetched", total)) as self._progress:
                self._fetch_all()
        delete_tree(self._partials)

    def _locate(self, name: str) -> Path:
        path = self._folder / name
        if self._folder.is_symlink() or not path.parent.resolve().is_relative_to(self._folder.resolve()):
            raise UsageError(f"A link leads {path} out of the job's folder. Remove that link.")
        return path

    def _remove_others(self, files: Sequence[OfferedFile]) -> None:
        """Delete the files that are no longer offered. A command could run one to which nobody has agreed."""
        names = [each.name for each in files]
        for name in _read_names(self._record) - {*names}:
            delete_file(self._locate(name), missing_ok=True)
        write_json(self._record, names)

    def _find_missing(self, files: Sequence[OfferedFile]) -> list[OfferedFile]:
        present = {each for each in files if self._locate(each.name).is_file()}
        with closing(ByteProgress("Verifying", sum(each.size for each in present))) as progress:
            intact = {x for x in present if hash_file(self._locate(x.name), progress.count).hexdigest() == x.digest}
        if differing := sorted(each.name for each in present - intact):
            say(f"These files differ from the host's, and are fetched again: {format_name_list(differing, 5)}")
        return [each for each in files if each not in intact]

    def _list_wanted(self) -> list[tuple[OfferedFile, int]]:
        """Return each content that is missing, and how many of its bytes have arrived. That is less than all."""
        wanted = []
        for digest, [first, *_] in self._copies.items():
            partial = self._partials / digest
            wanted.append((first, min(partial.stat().st_size, max(0, first.size - 1)) if partial.exists() else 0))
        return wanted

    def _check_space(self) -> None:
        needed = sum(each.size * len(self._copies[each.digest]) - start for each, start in self._list_wanted())
        free = shutil.disk_usage(self._partials).free
        if needed and needed + _SPARE_BYTES > free:
            raise StorageError(
                f"The job's files need {format_bytes(needed)}, but this disk has only {format_bytes(free)} free. Make "
                "room, or join in a folder on another disk."
            )

    def _take_earlier_files(self) -> None:
        """Move here what other jobs of a lasting token have fetched. A link would let one job change another's file."""
        for site in self._site.list_earlier():
            fetched = _read_names(site.path / FETCHED)
            for digest, copies in list(self._copies.items()):
                paths = (site.files / each.name for each in copies if each.name in fetched)
                if path := next((x for x in paths if not x.is_symlink() and _has_content(x, copies[0])), None):
                    rename(path, self._partials / digest)
                    self._keep(digest)

    def _take_local_copies(self) -> None:
        """Create the empty files, and copy those that an earlier job has fetched."""
        others = [folder for folder in Path().glob("job-*") if folder != self._folder]
        for digest, [first, *_] in list(self._copies.items()):
            if not first.size:
                (self._partials / digest).touch()
                self._keep(digest)
                continue
            for path in (folder / first.name for folder in others):
                if _has_content(path, first):
                    shutil.copyfile(path, self._partials / digest)
                    self._keep(digest)
                    break

    def _fetch_all(self) -> None:
        failures = 0
        changes = 0
        while self._copies:
            wanted = self._list_wanted()
            self._queue = [each for each, _ in reversed(wanted)]
            received = self._received
            try:
                asyncio.run(fetch_files(self._relay, wanted, self._write))
            except FileChanged as error:
                changes += 1
                if changes < _MAX_CHANGES:  # The host may be writing the same content again.
                    time.sleep(_REWRITE_SECONDS)
                    continue
                names = [each.name for each in self._copies.get(str(error), ())]
                report_change(self._relay, names)
                raise KnownRefusal(
                    f"{format_name_list(names) or 'A file'} has changed at the host since its job began, and the host "
                    "has been told. Once it has restored that file or resumed the job, run this command again."
                ) from None
            except DialError as error:
                failures = 1 if self._received > received else failures + 1
                if failures == _MAX_FAILURES or error.cause in ("token", "certificate"):
                    raise CommunicationError(
                        f"The files cannot be fetched from {self._relay}: {error}. The same command continues here."
                    ) from None
                time.sleep(2 ** (failures - 1))
            finally:
                if self._file:
                    self._file.close()
                    self._file = None

    def _write(self, piece: bytes) -> None:
        offered = self._queue[-1]
        partial = self._partials / offered.digest
        if self._file is None:
            self._file = partial.open("ab")
            self._file.seek(self._file.truncate(min(self._file.tell(), offered.size - 1)))
            self._digest = hash_file(partial, int)
        self._file.write(piece)
        self._digest.update(piece)
        self._received += len(piece)
        self._progress.count(len(piece))
        if self._file.tell() < offered.size:
            return
        self._file.close()
        self._file = None
        self._queue.pop()
        if self._digest.hexdigest() == offered.digest:
            self._keep(offered.digest)
            return
        delete_file(partial)
        self._damaged += 1
        if self._damaged == _MAX_DAMAGED:
            raise CommunicationError(f"{offered.name} keeps arriving damaged. Ask the host to run its command again.")
        say(f"{offered.name} has arrived damaged, and is fetched again.")

    def _keep(self, digest: str) -> None:
        partial = self._partials / digest
        copies = self._copies.pop(digest)
        for each in copies:
            source = partial if each is copies[-1] else shutil.copyfile(partial, self._partials / "copy")
            if each.is_executable:
                source.chmod(_EXECUTABLE)
            (path := self._locate(each.name)).parent.mkdir(parents=True, exist_ok=True)
            rename(source, path)
