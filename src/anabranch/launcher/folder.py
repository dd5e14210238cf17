"""The hidden folder in which `host` and `join` keep their state, inside the working folder.

.anabranch/job-N/job.json           the command of `host`, its options and how far it has come
.anabranch/job-N/keys/              the coordinator's keys
.anabranch/job-N/offer.json         the command and the files that further sites get
.anabranch/job-N/coordinator.log
.anabranch/job-N/invited/NAME.token the tokens that `host` prints
.anabranch/job-N/NAME/              a site on this machine: its token, its log, and where its checkpoints are
.anabranch/NAME-HASH/               the same for a site of `join`
"""

import hashlib
import json
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, Literal

from anabranch import __version__
from anabranch.errors import UsageError
from anabranch.sites import KeyFolder, Offer, SharedFiles, Token
from anabranch.utils.files import storage_error, write_json
from anabranch.utils.hosted_site import SEEDS, HostedSite
from anabranch.utils.launch_info import HOST
from anabranch.utils.platforms import delete_file, rename, try_lock

ROOT = Path(".anabranch")

_JOB_FORMAT = 3  # Format 1 had no measurements, and 2 no seeds and no variables.
_OFFER_FORMAT = 2  # Format 1 had no seeds, no variables and no fingerprint.
_PRIVATE_FOLDER = 0o700
_PRIVATE_FILE = 0o600


@dataclass(frozen=True)
class JobRecord:
    """The content of `job.json`.

    Attributes:
        command: The program and its arguments.
        state: "begun" after the job's first round, and "finished" once the command has succeeded.
        address: The value of --address, if there was one.
        listen: Where the coordinator listens, if that must stay the same for the tokens to work.
        invited_address: The address in the printed tokens, which may have several hosts, as in HOST,HOST:PORT.
        token_file: The token for a coordinator that runs elsewhere.
        strategy: The value of --strategy.
        split_batches: Whether the job divides its batches.
        run_name: The directory in `runs` for `anabranch train` without --out, once it has been chosen.
        sends_nothing: Whether further sites get only the command.
        measurements: The text of what the job's check has measured, if it had one.
        seed: The seed of the global generators at all its sites, if it began with split batches in 0.8 or later.
        hash_seed: Their PYTHONHASHSEED in that case.
        variables: The names of the environment variables that further sites get.
    """

    command: list[str] = field(default_factory=list)
    state: Literal["new", "begun", "finished"] = "new"
    address: str | None = None
    listen: str | None = None
    invited_address: str | None = None
    token_file: str | None = None
    strategy: str | None = None
    split_batches: bool = True
    run_name: str | None = None
    sends_nothing: bool = False
    measurements: str | None = None
    seed: int | None = None
    hash_seed: str | None = None
    variables: list[str] = field(default_factory=list)

    @property
    def settings(self) -> dict[str, Any]:
        """The fields of `HostedSite` with which a check runs the command as the job's first site would."""
        return {"strategy": self.strategy, "seed": self.seed, "hash_seed": self.hash_seed}


@dataclass(frozen=True)
class SiteFolder:
    """The folder at `path` of one site on this machine."""

    path: Path

    @classmethod
    def of_token(cls, token: Token) -> "SiteFolder":
        """Return the folder of the site that joins with `token`."""
        name = re.sub(r"[^\w-]", "-", token.name)[:40]
        return cls(ROOT / f"{name}-{hashlib.sha256(token.fingerprint + token.name.encode()).hexdigest()[:8]}")

    @property
    def token_file(self) -> Path:
        """The site's private copy of its token."""
        return self.path / "site.token"

    @property
    def files(self) -> Path:
        """The visible folder to which the site fetches its job's files."""
        return Path(f"job-{self.path.name}")

    def describe(self, run_name: str, **options: Any) -> HostedSite:
        """Return the site as its command sees it. `options` are further fields of `HostedSite`."""
        return HostedSite(
            __version__, str(self.token_file.resolve()), str(self.path.resolve()), "", run_name, **options
        )

    def read_seeds(self) -> dict[str, Any] | None:
        """Return the `seed` and the `hash_seed` that the site has stored for its job, if it has ever been told."""
        with suppress(OSError, ValueError):
            match json.loads((self.path / SEEDS).read_bytes()):
                case {"format": 1, "seed": int() | None as seed, "hash_seed": str() | None as hash_seed}:
                    return {"seed": seed, "hash_seed": hash_seed}
        return None

    def write_seeds(self, seed: int | None, hash_seed: str | None) -> None:
        """Store the seeds of the site's job, which are None if it has none."""
        write_json(self.path / SEEDS, {"format": 1, "seed": seed, "hash_seed": hash_seed})

    def forget_job(self) -> None:
        """Delete the notes with which the site would resume. The tool's checkpoints stay."""
        for path in self.path.glob("*.json"):
            delete_file(path, missing_ok=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the folder, and keep other launchers out of it."""
        with locking(self.path / "lock") as is_locked:
            if not is_locked:
                raise UsageError(
                    "This site is already running in this folder. Stop it first. A further site needs a token of its "
                    "own, which `anabranch invite NAME` prints at the host."
                )
            yield


@dataclass(frozen=True)
class JobFolder:
    """The folder of the job with this `number` that `host` has started here."""

    number: int

    @classmethod
    def find_newest(cls) -> "JobFolder | None":
        """Return the last job of the working folder, if there is one."""
        names = (re.fullmatch(r"job-(\d{1,7})", path.parent.name) for path in ROOT.glob("job-*/job.json"))
        return max((cls(int(name[1])) for name in names if name), key=lambda job: job.number, default=None)

    @property
    def path(self) -> Path:
        """The folder."""
        return ROOT / f"job-{self.number}"

    @property
    def keys(self) -> KeyFolder:
        """The keys of its coordinator."""
        return KeyFolder(self.path / "keys")

    def read_shared(self) -> SharedFiles | None:
        """Return what its coordinator offers to further sites, if anything."""
        with suppress(OSError, ValueError, LookupError, TypeError, UsageError):
            return _parse_shared((self.path / "offer.json").read_bytes(), Path.cwd().resolve())
        return None

    def write_shared(self, shared: SharedFiles) -> None:
        """Replace what its coordinator offers."""
        _make_private_folder(self.path)
        content = {"format": _OFFER_FORMAT, "offer": shared.offer.text, "stamps": shared.stamps}
        write_json(self.path / "offer.json", content)

    def get_site(self, name: str = HOST) -> SiteFolder:
        """Return the folder of its site `name` on this machine."""
        return SiteFolder(self.path / name)

    def forget_sites(self) -> None:
        """Let none of its sites on this machine resume what another command has saved."""
        for path in self.path.glob("*/site.token"):
            SiteFolder(path.parent).forget_job()

    def read(self) -> JobRecord:
        """Return the job's record."""
        path = self.path / "job.json"
        try:
            content = dict(json.loads(path.read_bytes()))
            if content.pop("format") > _JOB_FORMAT:
                raise UsageError(f"{path} is from a newer release. Upgrade Anabranch, or start another job with --new.")
            return JobRecord(**content)
        except (OSError, ValueError, TypeError, KeyError):
            raise UsageError(f"{path} is damaged. Restore it, or start another job with --new.") from None

    def write(self, record: JobRecord) -> None:
        """Replace the job's record."""
        _make_private_folder(self.path)
        write_json(self.path / "job.json", {"format": _JOB_FORMAT, **asdict(record)})


@lru_cache(maxsize=1)  # Each site keeps asking whether the offer has changed.
def _parse_shared(text: bytes, folder: Path) -> SharedFiles | None:
    content = json.loads(text)
    if content["format"] not in range(1, _OFFER_FORMAT + 1):
        return None
    return SharedFiles(Offer.parse(content["offer"]), folder, content["stamps"])


def save_token(token: Token, path: Path) -> None:
    """Write `token` to a file at `path` that only its owner can read."""
    _make_private_folder(path.parent)
    partial = path.with_suffix(".partial")
    try:
        partial.touch(_PRIVATE_FILE)
        partial.write_text(f"{token.reveal()}\n", encoding="ascii")
        rename(partial, path)
    except OSError as error:
        raise storage_error(path, error) from None


@contextmanager
def locking(path: Path) -> Iterator[bool]:
    """Try to lock the file at `path`, which is created if need be, and yield whether no other process holds it."""
    _make_private_folder(path.parent)
    path.touch()
    with try_lock(path, shared=False) as is_locked:
        yield is_locked is not False


def _make_private_folder(path: Path) -> None:
    try:
        ROOT.mkdir(_PRIVATE_FOLDER, exist_ok=True)
        if not (ignore := ROOT / ".gitignore").exists():
            ignore.write_text("# This folder holds secret keys.\n*\n", encoding="ascii")
        path.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error(path, error) from None
