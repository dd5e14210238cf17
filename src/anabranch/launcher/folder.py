"""The hidden folder in which `host` and `join` keep their state, inside the working folder.

.anabranch/job-N/job.json           the command of `host`, its options and how far it has come
.anabranch/job-N/keys/              the coordinator's keys
.anabranch/job-N/offer.json         the command and the files that other sites get
.anabranch/job-N/kept/              copies of the offered files that are small, or that the job rewrites
.anabranch/job-N/coordinator.log
.anabranch/job-N/invited/NAME.token the tokens that `host` prints
.anabranch/job-N/NAME/              a site on this machine: its token, its log, and where its checkpoints are
.anabranch/job-N/NAME/saved/        its checkpoints, if its program has no place for them
.anabranch/job-N/NAME/attempt-K/    the files of its script that a resume has replaced
.anabranch/lasting/keys/            the keys of the lasting tokens, with the key of the tunnel that all jobs share
.anabranch/lasting/place.json       the port, the address and the relay of those jobs
.anabranch/environments/            the packages that `join` has installed for jobs
.anabranch/NAME-HASH/               the same for a site of `join`
.anabranch/NAME-HASH/run.json       the command of that site's unfinished job, and any offer
.anabranch/NAME-HASH/series         the name of the folder of the lasting token with which that site has joined
.anabranch/NAME-HASH/out            the name of its run, if that is one of `anabranch train`
.anabranch/NAME-HASH/lineage.json   the identity and the hosts of that job, once a site has taken it over
"""

import hashlib
import json
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from itertools import count
from pathlib import Path
from typing import Any, Literal, NamedTuple

from anabranch import __version__
from anabranch.errors import UsageError
from anabranch.hosted.site import COPIES, SEEDS, STATE_FOLDER, DataRule, HostedSite, Lineage
from anabranch.migrations.launcher import (
    JOB_FORMAT,
    OFFER_FORMAT,
    is_stored_site_run,
    upgrade_job_record,
    upgrade_shared_files,
)
from anabranch.sites import KeyFolder, Offer, SharedFiles, Token, read_token
from anabranch.utils.files import storage_error, write_bytes, write_json
from anabranch.utils.launch_info import HOST
from anabranch.utils.platforms import delete_file, delete_tree, rename, try_lock

ROOT = Path(STATE_FOLDER)
LASTING_KEYS = KeyFolder(ROOT / "lasting" / "keys")
FETCHED = "fetched"
"""The name of the file in a site's folder that lists what it has fetched."""

_QUEUE = "queue.lock"
_QUEUE_SECONDS = 30.0
_RUN = "out"
_SERIES = "series"
_PRIVATE_FOLDER = 0o700
_PRIVATE_FILE = 0o600


@dataclass(frozen=True)
class JobRecord:
    """The content of `job.json`.

    Attributes:
        command: The program and its arguments.
        state: "begun" after the job's first round, and "finished" once its last training and its command have.
        address: The value of --address, if there was one.
        listen: Where the coordinator listens, if that must stay the same for the tokens to work.
        invited_address: The address in the printed tokens, which may have several hosts, as in HOST,HOST:PORT.
        token_file: The token for a coordinator that runs elsewhere.
        strategy: The value of --strategy.
        split_batches: Whether the job divides its batches.
        run_name: The directory in `runs` for `anabranch train` without --out, once it has been chosen.
        sends_nothing: Whether other sites get only the command.
        measurements: The text of what the job's check has measured, if it had one.
        seed: The seed of the global generators at all its sites, if it has one.
        hash_seed: Their PYTHONHASHSEED in that case.
        variables: The names of the environment variables that other sites get.
        round: The last round that its coordinator has seen.
        step: The step of that round.
        sites: The names of the sites that have trained.
        saved: The step of each site's last checkpoint, as far as it has reported that.
        site_name: The name of the host's site, which stays a friend's after --take-over.
        site_folder: In that case, the folder that this site has had, as seen from the working folder.
        files: The hashes of the small files that its command uses, by their names, if it offers none.
        has_own_data: Whether a site may have other examples than the host.
        is_edited: Whether the user has resumed it with other files, variables or arguments.
        salt: The key of the hashes that stand for a table's categories, if it has begun with --send-nothing.
        relay: With --internet, the URL of its relay of iroh, or "" until a public one has been chosen.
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
    round: int = 0
    step: int = 0
    sites: list[str] = field(default_factory=list)
    saved: dict[str, int] = field(default_factory=dict)
    site_name: str = HOST
    site_folder: str | None = None
    files: dict[str, str] = field(default_factory=dict)
    has_own_data: bool = False
    is_edited: bool = False
    salt: str = ""
    relay: str | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """The fields of `HostedSite` with which a check runs the command as the job's first site would."""
        return {"strategy": self.strategy, "seed": self.seed, "hash_seed": self.hash_seed}


class SiteRun(NamedTuple):
    """The `command` of another site, its working `folder` as seen from that of `join`, and the host's `offer`."""

    command: list[str]
    folder: str
    offer: Offer | None


@dataclass(frozen=True)
class SiteFolder:
    """The folder at `path` of one site on this machine."""

    path: Path

    @classmethod
    def of_token(cls, token: Token) -> "SiteFolder":
        """Return the folder of the site that joins with `token`."""
        for site in cls.list_unfinished():  # After a take-over, it keeps the folder of its earlier token.
            if (own := site.read_token()) and (own.name, own.fingerprint) == (token.name, token.fingerprint):
                return site
        name = re.sub(r"[^\w-]", "-", token.name)[:40]
        return cls(ROOT / f"{name}-{hashlib.sha256(token.fingerprint + token.name.encode()).hexdigest()[:8]}")

    @classmethod
    def list_joined(cls) -> list["SiteFolder"]:
        """Return the sites that have joined in the working folder, or whose fetched files are that folder."""
        outer = cls(Path("..", ROOT, Path.cwd().name.removeprefix("job-")))
        sites = [*(cls(path.parent) for path in sorted(ROOT.glob("*/site.token"))), outer]
        return [site for site in sites if site.token_file.is_file()]

    @classmethod
    def list_unfinished(cls) -> list["SiteFolder"]:
        """Return the sites that have joined in the working folder, and whose jobs have not finished."""
        return [cls(path.parent) for path in sorted(ROOT.glob("*/run.json"))]

    def read_token(self) -> Token | None:
        """Return the token with which the site has last joined, unless that is missing or damaged."""
        with suppress(UsageError, OSError):
            return read_token(token_file=str(self.token_file))
        return None

    def has_other_coordinator(self, token: Token) -> bool:
        """Return whether the site has last joined a coordinator with another certificate than that of `token`."""
        own = self.read_token()
        return own is not None and own.fingerprint != token.fingerprint

    def read_lineage(self) -> Lineage:
        """Return the identity and the hosts of the job that the site has joined."""
        token = self.read_token()
        first = Lineage(token.fingerprint.hex(), [HOST], token.name) if token else Lineage("", [HOST], "")
        return self.describe("").read_lineage() or first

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
        """Return the `seed` and the `hash_seed` that the site has stored for its job, if it has received them."""
        with suppress(OSError, ValueError, RecursionError):
            match json.loads((self.path / SEEDS).read_bytes()):
                case {"format": 1, "seed": int() | None as seed, "hash_seed": str() | None as hash_seed}:
                    return {"seed": seed, "hash_seed": hash_seed}
        return None

    def write_seeds(self, seed: int | None, hash_seed: str | None) -> None:
        """Store the seeds of the site's job, which are None if it has none."""
        write_json(self.path / SEEDS, {"format": 1, "seed": seed, "hash_seed": hash_seed})

    def read_series(self) -> "SiteFolder | None":
        """Return the folder of the lasting token with which the site has joined, if it has."""
        with suppress(OSError, ValueError):
            return SiteFolder(ROOT / (self.path / _SERIES).read_text("ascii"))
        return None

    def is_staying(self) -> bool:
        """Return whether the site's launcher has a lasting token, and so waits for further jobs."""
        series = self.read_series()
        return series is not None and series.is_running()

    def write_series(self, series: "SiteFolder") -> None:
        """Replace what `read_series` returns."""
        make_private_folder(self.path)
        write_bytes(self.path / _SERIES, series.path.name.encode())

    def list_earlier(self) -> list["SiteFolder"]:
        """Return the idle sites of the other jobs of this site's lasting token, unless they were taken over."""
        series = self.read_series()
        sites = [SiteFolder(path.parent) for path in ROOT.glob(f"*/{_SERIES}")] if series else []
        others = [site for site in sites if site != self and site.read_series() == series]
        return [site for site in others if not (site.is_running() or (site.files / ROOT).exists())]

    def is_running(self) -> bool:
        """Return whether a launcher runs the site."""
        if not (self.path / "lock").exists():
            return False
        with self.locked_briefly() as is_free:
            return not is_free

    def read_run(self) -> SiteRun | None:
        """Return what another site has last run, unless its job has finished."""
        with suppress(OSError, ValueError, RecursionError, UsageError):
            match json.loads((self.path / "run.json").read_bytes()):
                case {"format": 1, "command": list(command), "folder": str(folder), "offer": str() | None as offer}:
                    return SiteRun(command, folder, Offer.parse(offer) if offer else None)
        return None

    def write_run(self, run: SiteRun) -> None:
        """Replace what `read_run` returns."""
        write_json(self.path / "run.json", {"format": 1, **run._asdict(), "offer": run.offer and run.offer.text})

    def read_saved_step(self) -> int | None:
        """Return the step of the site's last checkpoint, 0 if it has none, or None if its program does not tell."""
        saved = self.describe("").read_saved()
        return saved.step if saved else None

    def has_state(self) -> bool:
        """Return whether this is a friend's site that has saved an unfinished job."""
        step = self.read_saved_step()
        has_run = any(path.exists() for path in self.describe("").list_checkpoints())
        return bool(self.read_run() and (has_run if step is None else step))

    def read_data_rule(self) -> DataRule:
        """Return what the launcher has last found for the examples of a site that has joined."""
        rule: DataRule = self.describe("").read_note("data", 1) or "same"
        return rule

    def write_data_rule(self, rule: DataRule) -> None:
        """Replace what `read_data_rule` returns."""
        self.describe("").write_note("data", rule)

    def choose_run(self, name: str, *, is_new: bool) -> Path:
        """Return the site's directory for `anabranch train`. It is `runs/name`, unless that is another job's."""
        record = self.path / _RUN
        if record.is_file() and not is_new:
            return Path(record.read_text("utf-8"))
        taken = {path.read_text("utf-8") for path in ROOT.glob(f"*/{_RUN}")}
        paths = (Path("runs", name + (f".{number}" if number else "")) for number in count())
        paths = (path for path in paths if path.as_posix() not in taken)
        path = next(x for x in paths if not x.exists() or (not is_new and is_stored_site_run(x)))
        make_private_folder(self.path)
        write_bytes(record, path.as_posix().encode())
        return path

    def has_loop_copy(self) -> bool:
        """Return whether the site has trained a loop without `out`, whose variables no checkpoint has."""
        signs = (".rank-0.lock", "checkpoint-*/rank-0.safetensors")  # A copy of the folder may lack hidden files.
        return any(any((self.path / COPIES).glob(f"training-*/*/{sign}")) for sign in signs)

    def choose_attempt(self) -> str:
        """Return a new folder for the files that the site's script replaces, or "" if it resumes no such loop."""
        paths = (self.path / f"attempt-{number}" for number in count(1))
        return str(next(path for path in paths if not path.exists()).resolve()) if self.has_loop_copy() else ""

    def forget_job(self, *, is_new: bool = False) -> None:
        """Let the site's next job resume nothing, not even a backup if it `is_new` by --new. All checkpoints stay."""
        make_private_folder(self.path)
        for path in self.path.glob("*.json"):
            delete_file(path, missing_ok=True)
        if (self.path / COPIES).exists():
            names = (self.path / f"{COPIES}-earlier-{number}" for number in count(1))
            rename(self.path / COPIES, next(path for path in names if not path.exists()))
        self.describe("").write_outputs({"rule": "set aside" if is_new else "continue", "paths": []})

    def delete_copies(self) -> None:
        """Delete the checkpoints that the user has not asked for, because their job has finished."""
        delete_tree(self.path / COPIES, ignore_errors=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create the folder, and keep other launchers out of it."""
        with ExitStack() as undo:
            with _queueing(self.path / _QUEUE):
                is_locked = undo.enter_context(locking(self.path / "lock"))
            if not is_locked:
                raise UsageError(
                    "This site is already running in this folder. Stop it first. Each site needs a token of its "
                    "own, which `anabranch invite NAME` prints at the host."
                )
            yield

    @contextmanager
    def locked_briefly(self) -> Iterator[bool]:
        """Yield whether no launcher runs the site. One that starts meanwhile waits, and is not refused."""
        with _queueing(self.path / _QUEUE), locking(self.path / "lock") as is_locked:
            yield is_locked


@dataclass(frozen=True)
class JobFolder:
    """The folder of the job with this `number` that `host` has started here."""

    number: int

    @classmethod
    def list_all(cls) -> list["JobFolder"]:
        """Return the jobs of the working folder, the oldest first."""
        names = (re.fullmatch(r"job-(\d{1,7})", path.parent.name) for path in ROOT.glob("job-*/job.json"))
        return [cls(number) for number in sorted(int(name[1]) for name in names if name)]

    def is_running(self) -> bool:
        """Return whether a process runs its coordinator."""
        return _is_held(self.path / "coordinator.lock")

    @property
    def path(self) -> Path:
        """The folder."""
        return ROOT / f"job-{self.number}"

    @property
    def keys(self) -> KeyFolder:
        """The keys of its coordinator."""
        return KeyFolder(self.path / "keys")

    @property
    def kept(self) -> Path:
        """The folder with copies of offered files, by their hashes."""
        return (self.path / "kept").resolve()

    def read_shared(self) -> SharedFiles | None:
        """Return what its coordinator offers to other sites, if anything."""
        with suppress(OSError, ValueError, LookupError, TypeError, RecursionError, UsageError):
            return _parse_shared((self.path / "offer.json").read_bytes(), Path.cwd().resolve(), self.kept)
        return None

    def write_shared(self, shared: SharedFiles) -> None:
        """Replace what its coordinator offers."""
        make_private_folder(self.path)
        content = {name: getattr(shared, name) for name in ("stamps", "withdrawn", "rewritten", "retired")}
        write_json(self.path / "offer.json", {"format": OFFER_FORMAT, "offer": shared.offer.text, **content})

    def get_site(self, name: str = HOST) -> SiteFolder:
        """Return the folder of its site `name` on this machine."""
        return SiteFolder(self.path / name)

    def get_own_site(self, record: JobRecord) -> SiteFolder:
        """Return the folder of the host's site, which by the job's `record` may have been a friend's."""
        return SiteFolder(Path(record.site_folder).resolve()) if record.site_folder else self.get_site()

    def list_sites(self) -> list[SiteFolder]:
        """Return its sites on this machine."""
        return [SiteFolder(path.parent) for path in self.path.glob("*/site.token")]

    def read(self) -> JobRecord:
        """Return the job's record."""
        path = self.path / "job.json"
        try:
            content = dict(json.loads(path.read_bytes()))
            if content["format"] > JOB_FORMAT:
                raise UsageError(f"{path} is from a newer release. Upgrade Anabranch, or start another job with --new.")
            return JobRecord(**upgrade_job_record(content, Path.cwd().name))
        except (OSError, ValueError, TypeError, KeyError, RecursionError):
            raise UsageError(f"{path} is damaged. Restore it, or start another job with --new.") from None

    def write(self, record: JobRecord) -> None:
        """Replace the job's record."""
        make_private_folder(self.path)
        write_json(self.path / "job.json", {"format": JOB_FORMAT, **asdict(record)})


@lru_cache(maxsize=1)  # Each site keeps asking whether the offer has changed.
def _parse_shared(text: bytes, folder: Path, kept: Path) -> SharedFiles | None:
    content = json.loads(text)
    if content["format"] not in range(1, OFFER_FORMAT + 1):
        return None
    content = upgrade_shared_files(content, kept)
    rest = (content["withdrawn"], kept, content["rewritten"], content["retired"])
    return SharedFiles(Offer.parse(content["offer"]), folder, content["stamps"], *rest)


def check_nesting(folder: Path) -> None:
    """Raise a `UsageError` if a file in the `folder` of a job or a site is too deeply nested to be read."""
    for path in [*folder.glob("*.json"), folder / SEEDS, folder / FETCHED]:
        try:
            with suppress(OSError, ValueError):
                json.loads(path.read_bytes())
        except RecursionError:
            raise UsageError(f"{path} is damaged: it is nested too deeply. Restore it, or pass --new.") from None


def save_token(token: Token, path: Path) -> None:
    """Write `token` to a file at `path` that only its owner can read."""
    make_private_folder(path.parent)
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
    make_private_folder(path.parent)
    path.touch()
    with try_lock(path, shared=False) as is_locked:
        yield is_locked is not False


@contextmanager
def _queueing(path: Path) -> Iterator[None]:
    """Wait for the lock at `path`, which is held only for moments, unless its process has been suspended."""
    deadline = time.monotonic() + _QUEUE_SECONDS
    while True:
        with locking(path) as is_locked:
            if is_locked or time.monotonic() > deadline:
                yield
                return
        time.sleep(0.01)


def _is_held(path: Path) -> bool:
    if not path.exists():
        return False
    with try_lock(path, shared=False) as is_locked:
        return is_locked is False


def make_private_folder(path: Path) -> None:
    """Create the folder at `path` inside the hidden one, which only its owner can read, and which git ignores."""
    try:
        ROOT.mkdir(_PRIVATE_FOLDER, exist_ok=True)
        if not (ignore := ROOT / ".gitignore").exists():
            ignore.write_text("# This folder holds secret keys.\n*\n", encoding="ascii")
        path.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)
    except OSError as error:
        raise storage_error(path, error) from None
