"""The site that `anabranch host` and `join` hand to the processes of their command, and the notes of those."""

import json
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal, NamedTuple

from anabranch.errors import StorageError, UsageError
from anabranch.utils.files import write_json
from anabranch.utils.launch_info import HOSTED, get_launcher_rank, is_hosted
from anabranch.utils.platforms import delete_file, delete_tree

Event = Literal[
    "python",
    "joined",
    "refused",
    "checked",
    "lacks seeds",
    "counts batches",
    "unfinished",
    "unsaved",
    "other data",
    "skipped",
    "late",
    "pretended",
    "marked",
]

NOT_JOINED = 3
"""The launcher's exit code after a command that has succeeded, or has trained, without being a site."""

STATE_FOLDER = ".anabranch"
"""The name of the launcher's hidden folder inside its working folder."""

SEEDS = "seeds"
"""The name of the file in a site's folder that has its job's seeds."""

COPIES = "saved"
"""The name of the folder in a site's folder with the checkpoints that the user has not asked for."""

Consent = Literal["exact", "auto"]

DataRule = Literal["same", "matched", "own"]
"""Whether a site's examples must be the job's, are known to be, or may be its own."""

_OUTPUTS = "outputs.json"
_CONSENT = "consent.json"
_LINEAGE = "lineage.json"
_FORMAT = 1  # of the site's notes
_KEPT_CHECKPOINTS = 10
_BEGUN = "begun-"
_ENDED = "ended-"
_REASON = "reason"
_REPLACED_OUTPUTS = "replaced outputs"
_CREATED = "created"  # `boot/anabranch_files.py` writes this.
_SEED = "ANABRANCH_SEED"  # `boot/anabranch_seeds.py` sets this.
_VARIABLES = "variables"  # `boot/sitecustomize.py` writes this and the next two.
_ERROR = "error"
_MISSING = "missing"


@dataclass(frozen=True)
class HostedSite:
    """The site that a command is to be.

    Attributes:
        version: The launcher's release of Anabranch.
        token_file: The absolute path of the site's token, which has the coordinator's address.
        folder: The site's own folder, which outlasts this start of the command.
        receipts: A temporary folder of this start, with a file for each `Event`.
        run_name: The name of the run directory of `anabranch train`, unless it has --out.
        is_first: Whether the site defines the job. Any other waits for that, and adopts its strategy.
        publishes: Whether it may upload to a hub and report to trackers.
        has_host: Whether its coordinator is that of `anabranch host`, which has the host's results.
        strategy: The launcher's --strategy.
        split_batches: Whether the first site's job divides its batches.
        start_sites: The number of sites for which the job waits at its start.
        output_name: The name to add to the tool's output folder, because another site has the same one.
        allows_other_steps: Whether optimizers may step while the process is no site.
        check: What the command is only run to find out. It then has no token, and its output goes to `receipts`.
        measurements: For the first site, the text of what the job's check has measured.
        sums: For a check of those, the `CheckReport.sums` of an earlier one.
        aligns_noise: Whether a check may give the parts of a batch the random numbers of the whole.
        seed: The job's seed for the global generators of Python, NumPy and torch, if it has one.
        hash_seed: The job's PYTHONHASHSEED, if it has one.
        watched: The absolute path of the folder in which a check notes what the command reads and writes, or "".
        data: What holds for the site's examples.
        snapshot: The file from which `boot/anabranch_snapshot.py` learns the job's code and order of files, or "".
        attempt: The folder in which a resumed loop keeps the earlier files that its script replaces, or "".
        started: The time at which the launcher has started the command.
        salt: The key of the hashes that must stand for a table's categories in the job's definition, or "".
    """

    version: str
    token_file: str
    folder: str
    receipts: str
    run_name: str
    is_first: bool = False
    publishes: bool = False
    has_host: bool = False
    strategy: str | None = None
    split_batches: bool = True
    start_sites: int | None = None
    output_name: str = ""
    allows_other_steps: bool = False
    check: Literal["", "fingerprint", "result", "result and speed", "sums"] = ""
    measurements: str | None = None
    sums: Mapping[str, bool] = field(default_factory=dict)
    aligns_noise: bool = True
    seed: int | None = None
    hash_seed: str | None = None
    watched: str = ""
    data: DataRule = "same"
    snapshot: str = ""
    attempt: str = ""
    started: float = 0.0
    salt: str = ""

    @classmethod
    def read(cls) -> "HostedSite":
        """Return the site of this process, which `is_hosted`."""
        return cls(**json.loads(os.environ[HOSTED]))

    @property
    def text(self) -> str:
        """The value of the environment variable."""
        return json.dumps(asdict(self))

    @property
    def seed_texts(self) -> list[str] | None:
        """The job's two seeds as its sites publish them, if it has any."""
        return None if self.seed is None else [str(self.seed), str(self.hash_seed)]

    @property
    def process_seed(self) -> int | None:
        """The seed that this process has got. A child of the script has another than the job's."""
        return json.loads(os.environ[_SEED])[0] if _SEED in os.environ else self.seed

    def ask_for_restart(self, seed_texts: Sequence[str]) -> None:
        """Tell the launcher that the command must begin again with the job's seeds, which have these `seed_texts`."""
        write_json(Path(self.folder, SEEDS), {"format": 1, "seed": int(seed_texts[0]), "hash_seed": seed_texts[1]})
        self.leave_receipt("lacks seeds")

    def leave_receipt(self, event: Event) -> None:
        """Tell the launcher that `event` has happened."""
        with suppress(OSError):  # The launcher has ended.
            Path(self.receipts, event).touch()

    def withdraw_receipt(self, event: Event) -> None:
        """Tell the launcher that `event` no longer holds."""
        with suppress(OSError):
            Path(self.receipts, event).unlink()

    def has_receipt(self, event: Event) -> bool:
        """Return whether `event` has happened in any process of the command."""
        return Path(self.receipts, event).exists()

    def leave_reason(self, message: str, lines: str = "") -> None:
        """Tell the launcher the `message` and the `lines` to copy with which this process ends, unless another has."""
        with suppress(OSError), Path(self.receipts, _REASON).open("x", encoding="ascii") as file:
            json.dump([os.getpid(), message, lines], file)

    def read_reason(self) -> tuple[int, str, str] | None:
        """Return the ID of the process that has called `leave_reason`, and its arguments."""
        with suppress(OSError, ValueError):
            pid, message, lines = json.loads(Path(self.receipts, _REASON).read_bytes())
            return pid, message, lines
        return None

    def move_output(self, folder: str | os.PathLike[str]) -> str:
        """Return the site's own counterpart of the tool's output `folder`."""
        if self.check:
            return self._move_to_receipts(Path(folder))
        text = os.fspath(folder).rstrip("/\\")
        if not self.output_name or any(part.endswith(self.output_name) for part in Path(text).parts):
            return os.fspath(folder)
        if "://" not in text and Path.cwd().is_relative_to(Path(folder).resolve()):
            return str(Path(folder, self.output_name))
        return f"{text}-{self.output_name}"

    def _move_to_receipts(self, folder: Path) -> str:
        if folder.is_relative_to(self.receipts):
            return str(folder)
        process.outputs.append(str(folder.resolve()))
        with Path(self.receipts, _REPLACED_OUTPUTS).open("a", encoding="ascii") as file:
            file.write(json.dumps(str(folder.resolve())) + "\n")
        return str(Path(self.receipts, "output", folder.resolve().name))

    def list_read_variables(self) -> list[str]:
        """Return the names of the environment variables that the user's own files have read in a check."""
        with suppress(FileNotFoundError):
            return sorted(set(Path(self.receipts, _VARIABLES).read_text("utf-8", "replace").split()))
        return []

    def list_missing(self) -> list[str]:
        """Return the names of the files for lack of which a process of the command may have failed."""
        with suppress(FileNotFoundError):
            return Path(self.receipts, _MISSING).read_text("utf-8", "replace").splitlines()
        return []

    def leave_error(self, line: str) -> None:
        """Tell the launcher the `line` of an error that this process has already shown."""
        with suppress(OSError), Path(self.receipts, _ERROR).open("a", encoding="utf-8", errors="replace") as file:
            file.write(f"{' '.join(line.split())}\n")

    def read_error(self) -> str:
        """Return the last line of the first error of any process, or "". Later ones tend to follow from that."""
        with suppress(FileNotFoundError):
            return Path(self.receipts, _ERROR).read_text("utf-8", "replace").partition("\n")[0]
        return ""

    def delete_leftovers(self) -> None:
        """Delete what a checked command has created once it trained, and what a tool has put in its output before."""
        created = dict[Path, bool]()
        for note in Path(self.receipts, _CREATED).glob("*"):
            with suppress(ValueError):  # Its process has been killed.
                name, is_late = json.loads(note.read_bytes())
                created[Path(name)] = is_late or self.has_receipt("pretended")
        with suppress(FileNotFoundError):
            for output in map(Path, map(json.loads, Path(self.receipts, _REPLACED_OUTPUTS).read_bytes().splitlines())):
                if output in created:
                    delete_tree(output, ignore_errors=True)
                created |= {folder: True for folder in output.parents if folder in created}
        for path in sorted((path for path, is_leftover in created.items() if is_leftover), reverse=True):
            with suppress(OSError):  # A folder may have other files.
                (Path.rmdir if path.is_dir() and not path.is_symlink() else delete_file)(path)

    def read_note(self, name: str, number: int = 0) -> Any:
        """Return what any start has noted as `name` for the present training or that with `number`, or None."""
        return _read_note(self._get_note_path(name, number))

    def write_note(self, name: str, value: object) -> None:
        """Keep `value` for later starts of the command. Only the first process of the site writes it."""
        if get_launcher_rank() == 0:
            write_json(self._get_note_path(name), {"format": _FORMAT, "value": value})

    @property
    def copies(self) -> Path:
        """The folder in which the site saves the process's present job, if its program has no place for that."""
        return Path(self.folder, COPIES, f"training-{process.job_number}")

    def get_final_path(self, number: int = 0) -> Path:
        """Return the file for the result of the present training, or of that with `number`."""
        return Path(self.folder, COPIES, f"final-{number or process.job_number}.safetensors")

    def has_last_final(self, *, of_friend: bool = False) -> bool:
        """Return whether the site has the result of its latest training. One `of_friend` has been reached elsewhere."""
        latest = max(self._list_saved_notes(), default=0)
        if not (latest and self.get_final_path(latest).exists()):
            return False
        return not (of_friend and self.read_note("ended", latest))

    def forget_last_final(self) -> None:
        """Delete the result of the latest training that has begun here, which an edited script may train further."""
        if self.is_first and self.data != "matched" and self.has_last_final(of_friend=True):
            return
        latest = max(self._list_saved_notes(), default=0)
        for path in Path(self.folder, COPIES).glob("final-*.safetensors"):
            if int(path.stem.partition("-")[2]) >= latest:
                delete_file(path)

    def _list_saved_notes(self) -> dict[int, Path]:
        return {int(x): path for path in Path(self.folder).glob("saved-*.json") if (x := path.stem[6:]).isdecimal()}

    def read_outputs(self) -> dict[str, Any] | None:
        """Return the job's "paths", and its "rule", which --new makes "set aside". A stored job may lack both."""
        outputs: dict[str, Any] | None = _read_note(Path(self.folder, _OUTPUTS))
        return outputs

    def write_outputs(self, outputs: Mapping[str, Any]) -> None:
        """Replace what `read_outputs` returns."""
        write_json(Path(self.folder, _OUTPUTS), {"format": _FORMAT, "value": outputs})

    def read_consent(self) -> Consent | None:
        """Return what the user has allowed a job that began without a strategy, or None for any other job."""
        consent: Consent | None = _read_note(Path(self.folder, _CONSENT))
        return consent

    def write_consent(self, consent: Consent) -> None:
        """Replace what `read_consent` returns, for all trainings of the job. A running site soon sees that."""
        write_json(Path(self.folder, _CONSENT), {"format": _FORMAT, "value": consent})

    def read_lineage(self) -> "Lineage | None":
        """Return the identity of the site's job and its hosts, if a site has taken the job over."""
        match _read_note(Path(self.folder, _LINEAGE)):
            case [str() as origin, list() as hosts, str() as first_name] if origin:
                return Lineage(origin, hosts, first_name)
        return None

    def write_lineage(self, lineage: "Lineage") -> None:
        """Replace what `read_lineage` returns. An empty origin stands for a job that has its first host."""
        write_json(Path(self.folder, _LINEAGE), {"format": _FORMAT, "value": lineage})

    def read_saved(self) -> "Saved | None":
        """Return the last checkpoint of the site's latest training, or None if its program does not tell."""
        notes = self._list_saved_notes()
        match _read_note(notes[max(notes)]) if notes else None:
            case [int() as step, str() as path]:
                checkpoint = self._find_path(path)
                return Saved(step, str(checkpoint)) if step and checkpoint.exists() else Saved(0, "")
        return None

    def list_checkpoints(self) -> list[Path]:
        """Return the paths to which the site has begun to save its present job, the newest first."""
        return [self._find_path(each) for each in self.read_note("checkpoints") or ()]

    def add_checkpoint(self, path: str | os.PathLike[str]) -> None:
        """Note that the site is about to save to `path`. Its folder may also hold the checkpoints of earlier jobs."""
        paths = dict.fromkeys([Path(path).resolve(), *self.list_checkpoints()])
        self.write_note("checkpoints", [self.name_path(each) for each in paths][:_KEPT_CHECKPOINTS])

    def name_path(self, path: str | os.PathLike[str]) -> str:
        """Return the name of `path` in the site's notes. Inside the working folder it is relative, as that may move."""
        absolute = Path(path).resolve()
        base = self._find_path("")
        return absolute.relative_to(base).as_posix() if absolute.is_relative_to(base) else str(absolute)

    def _find_path(self, name: str) -> Path:
        folder = Path(self.folder).absolute()
        base = next((each.parent for each in folder.parents if each.name == STATE_FOLDER), folder)
        return base.resolve() / name

    def _get_note_path(self, name: str, number: int = 0) -> Path:
        return Path(self.folder, f"{name}-{number or process.job_number}.json")


def _read_note(path: Path) -> Any:
    with suppress(OSError, ValueError, RecursionError):
        match json.loads(path.read_bytes()):
            case {"format": 1, "value": value}:
                return value
    return None


class Saved(NamedTuple):
    """The `step` of a site's checkpoint at `path`, or 0 if it has none."""

    step: int
    path: str


class Lineage(NamedTuple):
    """The `origin` and the `hosts` of a job, as its `Offer` has them, and the site's `first_name` in that job."""

    origin: str
    hosts: Sequence[str]
    first_name: str


@dataclass
class _Process:
    """The state of a hosted process.

    Attributes:
        has_trained: Whether an earlier call of `spread` has returned. A check sees only the first.
        launcher_options: The launcher's `SiteOptions`, for as long as it is inside `spread`.
        open_sites: The number of its loops and runs that have joined the job, and not yet ended.
        outputs: The output folders that a check has replaced.
        own_strategy: The strategy that a checked script has named, if any.
        own_compress: The codec that it has named, if any.
        on_save: Function that gets what a user's own loop saves in a file, once it has been a site.
        earlier_files: The launcher's `EarlierFiles`, if the script has been resumed.
        misses_host: Whether the present trainer has ended its training while the host was away.
        can_save: Function that tells whether the site could be saved if its training ended now.
        find_open_step: Function that returns the step that the site should finish after a signal, or None.
        end_check: Function that a check calls last, with the steps of the training. It may refuse the job.
    """

    has_trained: bool = False
    launcher_options: Any = None
    open_sites: int = 0
    outputs: list[str] = field(default_factory=list)
    own_strategy: str = ""
    own_compress: str = ""
    on_save: Callable[[object], None] | None = None
    earlier_files: Any = None
    misses_host: bool = False
    can_save: Callable[[], bool] = lambda: True
    find_open_step: Callable[[], int | None] = lambda: None
    end_check: Callable[[int], None] | None = None
    _number: int = 1

    @property
    def job_number(self) -> int:
        """The number of its present or next training, among those of all the command's processes."""
        if is_hosted() and not self.open_sites:  # Within a training, another rank may already have ended it.
            receipts = HostedSite.read().receipts
            while Path(receipts, f"{_ENDED}{self._number}").exists():
                self._number += 1
        return self._number

    @property
    def is_first_training(self) -> bool:
        """Whether it has yet to begin the one training that a check has seen."""
        return not self.has_trained and self.job_number == 1

    def check_training(self) -> None:
        """Raise a `UsageError` if the next training would resume one that has failed with other arguments."""
        path = Path(HostedSite.read().receipts, f"{_BEGUN}{self.job_number}")
        arguments = json.dumps([Path(sys.argv[0]).name, *sys.argv[1:]])
        if get_launcher_rank() or self.open_sites:
            return
        with suppress(OSError):
            if path.exists() and path.read_text("ascii") != arguments:
                raise UsageError(
                    f"Training {self.job_number} of this command has not finished, and one with other arguments cannot "
                    "take its place. Fix the cause, and run the command again. In a shell script, add `set -e`."
                )
            path.write_text(arguments, "ascii")

    def open_site(self) -> None:
        """Note that a training has joined the job."""
        self._number = self.job_number
        self.open_sites += 1

    def end_training(self) -> None:
        """Tell all processes of the command that the present training has finished."""
        with suppress(OSError):
            Path(HostedSite.read().receipts, f"{_ENDED}{self._number}").touch()

    @property
    def is_joining(self) -> bool:
        """Whether it is inside `spread`."""
        return self.launcher_options is not None

    @property
    def is_site(self) -> bool:
        """Whether what it trains now is a part of the job."""
        return self.is_joining or self.open_sites > 0


process = _Process()


def note_checkpoint(path: str | os.PathLike[str]) -> None:
    """Call `HostedSite.add_checkpoint`, if this process is hosted."""
    if is_hosted():
        HostedSite.read().add_checkpoint(path)


def note_saved(step: int, path: str | os.PathLike[str]) -> None:
    """Tell the launcher, if this process has one, that the site can resume from that `step` with `path`."""
    if is_hosted():
        with suppress(StorageError):
            hosted = HostedSite.read()
            hosted.write_note("saved", Saved(step, hosted.name_path(path)))
            hosted.withdraw_receipt("unsaved")


def note_unsaved() -> None:
    """Tell the launcher, if this process has one, that a checkpoint has failed."""
    if is_hosted():
        HostedSite.read().leave_receipt("unsaved")


def may_publish() -> bool:
    """Return whether this process may report to trackers. Of a hosted job, only the host's does."""
    return not is_hosted() or HostedSite.read().publishes


def list_former_hosts() -> Sequence[str]:
    """Return the names of the sites from which the job of this process has been taken over."""
    lineage = HostedSite.read().read_lineage() if is_hosted() else None
    return lineage.hosts[:-1] if lineage else ()


def get_first_name(name: str) -> str:
    """Return the name under which the site of this process saves. A take-over may have changed that to `name`."""
    lineage = HostedSite.read().read_lineage() if is_hosted() else None
    return lineage.first_name if lineage else name
