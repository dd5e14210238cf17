"""The stored formats of backups.

    URL/SITE/claim-2-1767225600000-918273   an empty file, by which a machine becomes the only writer
             000007-3fa9c2d1/manifest.json  written last, with the size and the checksum of each file
                             …              the files, under their paths in the directory
    DIRECTORY/backup.json                   the run's ID, and the last backup that the directory knows

Nothing in a store is renamed or replaced, so a kill leaves only files without a manifest. A manifest comes from
elsewhere, so `Manifest.parse` trusts nothing. Format 1 has no claims and no job, and its numbers order the backups.
"""

import hashlib
import json
import re
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from anabranch.errors import CheckpointError
from anabranch.utils.files import write_json

FORMAT = 2
MANIFEST = "manifest.json"
RECORD = "backup.json"
FOLDER = re.compile(r"[0-9]{6,12}-[0-9a-f]{8}")

_CLAIM = re.compile(r"claim-([1-9][0-9]{0,11})-(0|[1-9][0-9]{0,17})-(0|[1-9][0-9]{0,17})")
_PATH = re.compile(r"\w[\w.-]*(/\w[\w.-]*){0,3}")


class DamagedBackup(CheckpointError):
    """A backup that lacks a file, or has a wrong one. Another backup may do, which is not so after an outage."""


class Claim(NamedTuple):
    """One start of a run, which asks to write its backups. The greatest claim wins.

    Attributes:
        number: One more than that of the latest claim at the time of the start.
        milliseconds: That time. It only decides between starts that have not seen each other, since clocks differ.
        id: A random number, which decides the rest.
    """

    number: int = 0
    milliseconds: int = 0
    id: int = 0

    @classmethod
    def parse(cls, name: str) -> "Claim | None":
        """Return the claim in the file `name`, or None if that is another file."""
        return cls(*map(int, match.groups())) if (match := _CLAIM.fullmatch(name)) else None

    @property
    def name(self) -> str:
        """The name of its file."""
        return f"claim-{self.number}-{self.milliseconds}-{self.id}"

    def make_next(self) -> "Claim":
        """Return the claim of a run that starts now, and has seen this one."""
        return Claim(self.number + 1, time.time_ns() // 10**6, secrets.randbits(32))


class StoredFile(NamedTuple):
    """A file of a backup. One that several backups share has a `folder` of its own."""

    folder: str
    size: int
    sha256: str


class Manifest(NamedTuple):
    """The description of the complete backup in `folder`.

    Attributes:
        run: The random ID of the directory that was backed up.
        key: A text that is equal for two backups of one state.
        time: The time since 1970 at which that state was saved.
        step: Its number of steps.
        order: Numbers by which the backups of a job's sites are compared. The highest are the latest.
        is_kept: Whether newer backups leave it in place.
        files: The files, by their paths in the directory.
        job: The ID of the job across sites, or "" if there is none or it is not known.
        claim: That of its writer.
        sequence: Numbers by which the backups of one site are compared. Steps could not do that, since they can go
            back. Nor could the folders' numbers, since a kept state may be uploaded after a newer one.
    """

    folder: str
    run: str
    key: str
    time: float
    step: int
    order: list[int]
    is_kept: bool
    files: Mapping[str, StoredFile]
    job: str
    claim: Claim
    sequence: list[int]

    @classmethod
    def parse(cls, folder: str, text: bytes) -> "Manifest":
        """Return the manifest with that `text`, or raise `DamagedBackup`."""
        try:
            content = dict(json.loads(text))
            if content["format"] > FORMAT:
                raise CheckpointError(f"The backup {folder} is from a newer release of Anabranch. Upgrade it.")
            files = {name: StoredFile(str(x[0]), int(x[1]), str(x[2])) for name, x in content["files"].items()}
            if not all(_PATH.fullmatch(name) and FOLDER.fullmatch(x.folder) for name, x in files.items()):
                raise DamagedBackup("its manifest names a path outside the run")
            if content.pop("sha256") != _hash_json(content):
                raise DamagedBackup("its manifest does not match its checksum")
            claim = Claim(*map(int, content.get("claim", ())))
            return cls(
                folder=folder,
                run=str(content["run"]),
                key=str(content["key"]),
                time=float(content["time"]),
                step=int(content["step"]),
                order=list(map(int, content["order"])),
                is_kept=bool(content["is_kept"]),
                files=files,
                job=str(content.get("job", "")),
                claim=claim,
                sequence=list(map(int, content.get("sequence") or place_last(claim, get_number(folder)))),
            )
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
            raise DamagedBackup("its manifest cannot be read") from None

    def encode(self) -> bytes:
        """Return the manifest as it is stored."""
        content = {"format": FORMAT, **self._asdict()}
        return json.dumps(content | {"sha256": _hash_json(content)}).encode()


def place_last(claim: Claim, number: int) -> list[int]:
    """Return the `Manifest.sequence` of a newest state, which the writer with `claim` uploads as backup `number`."""
    return [*claim, number, 1]


def place_before(later: Manifest, order: list[int]) -> list[int]:
    """Return the `Manifest.sequence` of a kept state with that `order`, just before the backup `later`."""
    return [*later.sequence[: len(Claim._fields) + 1], 0, *order]


class Record(NamedTuple):
    """A directory's record of its backups, so that neither another run nor an outdated copy pushes them out.

    Attributes:
        run: The random ID of the run.
        number: The number of the last backup that the directory has begun to upload, or has seen at its download.
        claim: The claim under which that backup was written.
        is_writer: Whether that claim is the directory's own.
    """

    run: str
    number: int = 0
    claim: Claim = Claim()
    is_writer: bool = False

    def write(self, directory: Path) -> None:
        """Store this record in `directory`."""
        write_json(directory / RECORD, {"format": FORMAT, **self._asdict()})


def read_record(directory: Path) -> Record:
    """Return the record in `directory`, or that of a new run if there is none."""
    with suppress(FileNotFoundError, NotADirectoryError, ValueError, LookupError, TypeError):
        content = dict(json.loads((directory / RECORD).read_bytes()))
        claim = Claim(*map(int, content.get("claim", ())))
        return Record(str(content["run"]), int(content["number"]), claim, bool(content.get("is_writer")))
    return Record(secrets.token_hex(8))


def format_job(job_id: int) -> str:
    """Return the ID of a job as a manifest has it."""
    return f"{job_id:012x}"


def get_number(folder: str) -> int:
    """Return the number of the backup in `folder`."""
    return int(folder.partition("-")[0])


def name_folder(number: int) -> str:
    """Return a new name for a folder of the backup with that `number`."""
    return f"{number:06d}-{secrets.token_hex(4)}"


def _hash_json(content: object) -> str:
    return hashlib.sha256(json.dumps(content, sort_keys=True).encode()).hexdigest()
