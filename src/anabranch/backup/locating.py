"""Finding the backups in a directory again, after the working directory has changed or they have moved with the run."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from anabranch.backup.bucket import Bucket, get_protocol, make_absolute
from anabranch.backup.manifest import read_record
from anabranch.errors import StorageError


def find_backups(url: str, site: str | None, directory: Path) -> str:
    """Return the absolute address of the backups of the run in `directory`, which were written to `url`.

    That is `url` itself, unless it has none of them and a place near the run does.
    """
    return next(iter_copies(url, site, directory), make_absolute(url))


def iter_copies(url: str, site: str | None, directory: Path) -> Iterator[str]:
    """Yield each place for which the directory `url` may stand, if its last backup of `site` is of the same run.

    The first is `url` itself. The others are the ends of its path, below the working directory or a parent of the run's
    `directory`. Only the run's ID tells that such a place is the right one.
    """
    if get_protocol(url) != "file":
        return
    path = Path(url.removeprefix("file://"))
    ends = [Path(*path.parts[start:]) for start in range(1, len(path.parts))] if path.is_absolute() else [path]
    bases = [Path(), *directory.resolve().parents]
    run = read_record(directory).run
    seen = set[Path]()
    for address in map(make_absolute, [url, *(str(base / end) for end in ends for base in bases)]):
        upload = None
        with suppress(StorageError, OSError, RuntimeError):  # A place that cannot be read is no candidate.
            place = Path(address.removeprefix("file://")).expanduser().resolve()
            if place not in seen and place.is_dir():
                seen.add(place)
                upload = Bucket(address).for_site(site).read_last_upload()
        if upload and upload.run == run:
            yield address
