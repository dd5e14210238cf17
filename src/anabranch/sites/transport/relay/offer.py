"""The command and the files that the coordinator of `anabranch host` offers to its sites.

An offer comes from another machine, so `Offer.parse` trusts nothing. A name that it accepts stays inside the job's
folder on Linux, macOS and Windows.
"""

import hashlib
import json
import re
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from anabranch.errors import UsageError

MAX_FILES = 50_000
MAX_COMMAND_CHARACTERS = 8000
SEEDS = 1 << 32
MAX_NAME_BYTES = 160  # Windows allows 260 characters with the folder.

# Format 1 had no seeds, variables or fingerprint, 2 no folders or edition, 3 no origin, and 4 no order or own data.
# Format 5 had the versions of some known libraries, whether or not the job imported them.
_FORMAT = 6
_MAX_HOSTS = 100
_MAX_VERSIONS = 1000
_BLOCK_BYTES = 1 << 20
_HASH = re.compile(r"[0-9a-f]{64}")
# Whatever matches these two is a plain requirement to pip, and never an option, a URL or the name of an archive.
_PACKAGE = re.compile(r"[a-z0-9]([a-z0-9-]{0,98}[a-z0-9])?")
_VERSION = re.compile(r"(\d{1,9}!)?\d{1,20}(\.\d{1,20}){0,7}([._-]?(a|b|rc|post|dev)\d{0,20}){0,3}", re.ASCII)
_FORBIDDEN = re.compile(r'[\\<>:"|?*]')
_STATE = re.compile(r"\.(anabranch|git)$", re.IGNORECASE)  # The launcher and git would obey what is in these.
_DEVICE = re.compile(r"(CON|PRN|AUX|NUL|CONIN\$|CONOUT\$|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE)


class OfferedFile(NamedTuple):
    """A file with that `name` in the job's folder, with slashes. Its `size` bytes have that SHA-256 `digest`."""

    name: str
    size: int
    digest: str
    is_executable: bool = False


@dataclass(frozen=True)
class Offer:
    """The command and the files that another site needs.

    Attributes:
        command: The program and its arguments.
        files: The files that it needs in its working folder.
        data_arguments: If the job is one of `anabranch train` that needs only data, the arguments that name those.
        versions: The release of Anabranch, and those of the packages that the command imports, by their names.
        seed: The job's seed for the global generators, if it has one.
        hash_seed: The job's PYTHONHASHSEED, if it has one.
        variables: The environment variables that the host has chosen to send.
        fingerprint: The text of what the host's check has seen of the program, which a site's must match.
        folders: The empty folders that the command needs, such as those of its outputs.
        edition: The `digest` with which the host's program has started. Adding or withdrawing a file keeps it.
        origin: After a take-over, the fingerprint of the job's first coordinator in hex, which identifies the job.
        hosts: In that case, the names of the sites that have been its host, the present one last.
        is_ordered: Whether the files are in the order in which the host's folders list them.
        has_own_data: Whether a site may have other examples than the host.
        unindexed: The names of the packages that the host has from a folder or a URL, and not from an index.
    """

    command: Sequence[str]
    files: Sequence[OfferedFile] = ()
    data_arguments: Sequence[str] | None = None
    versions: Mapping[str, str] = field(default_factory=dict)
    seed: int | None = None
    hash_seed: str | None = None
    variables: Mapping[str, str] = field(default_factory=dict)
    fingerprint: str | None = None
    folders: Sequence[str] = ()
    edition: str = ""
    origin: str = ""
    hosts: Sequence[str] = ()
    is_ordered: bool = False
    has_own_data: bool = False
    unindexed: Sequence[str] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "folders", tuple(self.folders))
        object.__setattr__(self, "hosts", tuple(self.hosts))
        object.__setattr__(self, "unindexed", tuple(self.unindexed))

    @property
    def text(self) -> str:
        """The offer as it is stored and sent."""
        return json.dumps({"format": _FORMAT, **vars(self)}, ensure_ascii=False, separators=(",", ":"))

    @property
    def digest(self) -> str:
        """The hash of the command, the files and any variables, which is what a user agrees to."""
        content = [self.command, sorted(self.files), *sorted(self.variables.items()), *self.folders]
        return hashlib.sha256(json.dumps(content).encode()).hexdigest()

    @classmethod
    def parse(cls, text: str) -> "Offer":
        """Return the offer with that `text`, or raise a `UsageError` that names what is invalid."""
        try:
            content = json.loads(text)
        except (ValueError, RecursionError):
            raise _make_error("it is not JSON") from None
        match content:
            case {"format": 1 | 2 | 3 | 4 | 5 | 6, "command": command, "files": list(files), "versions": dict()}:
                data_arguments = content.get("data_arguments")
            case _:
                raise _make_error(f"it does not have format {_FORMAT}")
        if not (_is_command(command) and command and (data_arguments is None or _is_command(data_arguments))):
            raise _make_error(f"its command is not a list of texts with at most {MAX_COMMAND_CHARACTERS:,} characters")
        if len(files) > MAX_FILES:
            raise _make_error(f"it has {len(files):,} files, and the limit is {MAX_FILES:,}")
        offer = cls(command, [*map(_parse_file, files)], data_arguments)
        offer = _add_packages(_add_folders(offer, content), content)
        offer = replace(
            offer, is_ordered=bool(content.get("is_ordered")), has_own_data=bool(content.get("has_own_data"))
        )
        if name := offer.find_collision():
            raise _make_error(f"the name {name!r} stands for two files or folders")
        return _add_origin(_add_program_settings(offer, content), content)

    def find_collision(self) -> str:
        """Return a name that some systems could not tell from that of another file or folder, or ""."""
        keys = [PurePosixPath(unicodedata.normalize("NFC", each.name).casefold()) for each in self.files]
        folders = [PurePosixPath(unicodedata.normalize("NFC", name).casefold(), "file") for name in self.folders]
        taken = {parent for key in [*keys, *folders] for parent in key.parents}
        for key, each in zip(keys, self.files, strict=True):
            if key in taken:
                return each.name
            taken.add(key)
        return ""


def find_name_problem(name: str, *, may_hide: bool = False) -> str:
    """Return why a file with that `name` cannot be sent, or "" if it can. One that the host has named `may_hide`."""
    parts = name.split("/")
    is_printable = name.isprintable() or all(x.isprintable() or unicodedata.category(x) == "Zs" for x in name)
    if not is_printable or _FORBIDDEN.search(name):
        return "a sign that some systems forbid"
    if len(name.encode()) > MAX_NAME_BYTES:
        return f"more than {MAX_NAME_BYTES} bytes"
    if "" in parts or ".." in parts:
        return "a path that leads out of the folder"
    if any(part.startswith(".") and (not may_hide or _STATE.match(part)) for part in parts):
        return "a hidden part"
    return "a part that Windows forbids" if any(x[-1] in ". " or _DEVICE.fullmatch(x) for x in parts) else ""


def hash_file(path: Path, count: Callable[[int], object]) -> "hashlib._Hash":
    """Return the SHA-256 hash of the file at `path`, and pass the size of each block to `count`."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(_BLOCK_BYTES):
            digest.update(block)
            count(len(block))
    return digest


def is_hash_seed(text: object) -> bool:
    """Return whether `text` is a number that Python accepts as PYTHONHASHSEED."""
    return isinstance(text, str) and bool(re.fullmatch(r"[0-9]{1,10}", text)) and int(text) < SEEDS


def is_variable_name(name: str) -> bool:
    """Return whether an offer may have an environment variable with that `name`. The launcher sets some itself."""
    is_reserved = name.upper().startswith("ANABRANCH_") or name.upper() in ("PYTHONPATH", "PYTHONHASHSEED")
    return bool(re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]{0,99}", name)) and not is_reserved


def _add_folders(offer: Offer, content: Mapping[str, Any]) -> Offer:
    folders = content.get("folders", [])
    edition = content.get("edition", "")
    is_list = isinstance(folders, list) and len(folders) <= MAX_FILES
    if not (is_list and all(isinstance(name, str) and not find_name_problem(name) for name in folders)):
        raise _make_error("a folder has no valid name")
    return replace(offer, folders=folders, edition=edition if _HASH.fullmatch(str(edition)) else "")


def _add_packages(offer: Offer, content: Mapping[str, Any]) -> Offer:
    entries = [*content["versions"].items()][:_MAX_VERSIONS]
    versions = {name: x for name, x in entries if _PACKAGE.fullmatch(name) and type(x) is str and _VERSION.fullmatch(x)}
    unindexed = content.get("unindexed")
    names = [name for name in versions if isinstance(unindexed, list) and name in unindexed]
    return replace(offer, versions=versions, unindexed=names)


def _add_program_settings(offer: Offer, content: Mapping[str, Any]) -> Offer:
    seed = content.get("seed")
    hash_seed = content.get("hash_seed")
    if (seed, hash_seed) != (None, None) and not (type(seed) is int and 0 <= seed < SEEDS and is_hash_seed(hash_seed)):
        raise _make_error("its seeds are invalid")
    variables = content.get("variables", {})
    if not (
        isinstance(variables, dict) and all(map(is_variable_name, variables)) and _is_command([*variables.values()])
    ):
        raise _make_error("its environment variables are invalid")
    fingerprint = content.get("fingerprint") if isinstance(content.get("fingerprint"), str) else None
    return replace(offer, seed=seed, hash_seed=hash_seed, variables=variables, fingerprint=fingerprint)


def _add_origin(offer: Offer, content: Mapping[str, Any]) -> Offer:
    match content:
        case {"origin": str(origin), "hosts": list(hosts)} if _HASH.fullmatch(origin):
            return replace(offer, origin=origin, hosts=[str(name)[:100] for name in hosts[-_MAX_HOSTS:]])
    return offer


def _is_command(words: object) -> bool:
    if not (isinstance(words, list) and all(isinstance(word, str) for word in words)):
        return False
    text = " ".join(words)
    return len(text) <= MAX_COMMAND_CHARACTERS and not re.search("[\0\ud800-\udfff]", text)


def _parse_file(entry: Any) -> OfferedFile:
    match entry:
        case [str(name), int(size), str(digest), bool(is_executable)] if 0 <= size < 1 << 60 and _HASH.fullmatch(
            digest
        ):
            if problem := find_name_problem(name, may_hide=True):
                raise _make_error(f"the name {name[:60]!r} has {problem}")
            return OfferedFile(name, size, digest, is_executable)
    raise _make_error("a file has no valid name, size and hash")


def _make_error(problem: str) -> UsageError:
    return UsageError(
        f"This job is refused, because {problem}. Use the same release of Anabranch at all sites, and join only a host "
        "that you trust."
    )
