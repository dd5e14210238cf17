"""The choice of the files that `host` offers to further sites, and the list that it prints of them."""

import json
import os
import re
import stat
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.launcher.libraries import list_versions
from anabranch.launcher.lines import ByteProgress, say
from anabranch.sites import MAX_FILES, Offer, OfferedFile, SharedFiles, find_name_problem, hash_file
from anabranch.utils.formatting import escape_unprintable, format_bytes, format_count, format_name_list, shell_quote
from anabranch.utils.platforms import IS_WINDOWS

_OUTPUT_OPTION = re.compile(
    r"-*([\w-]+\.)*(o|out|output|outputs|backup|((out|output|save|log|logging|work|default.root).?(dir|path|folder|file)))"
)
_CHECKPOINT = re.compile(r"checkpoint-\d+|checkpoints|lightning_logs|runs|wandb|mlruns|__pycache__")
_KEY_NAME = re.compile(r".*\.(token|pem|key|p12|pfx)|id_(rsa|dsa|ecdsa|ed25519)", re.IGNORECASE)
_KEY_CONTENT = re.compile(rb"PRIVATE KEY-----|anabranch\d+\.[\w.-]{80}")
_INSPECTED_BYTES = 4096
_LISTED_FILES = 12


def choose_files(
    command: Sequence[str],
    sent: Sequence[str],
    earlier: SharedFiles | None,
    outputs: Collection[str],
    *,
    sends_nothing: bool,
) -> SharedFiles:
    """Return the offer of `command`, with the files that it names, those in `sent`, and those of an `earlier` offer.

    `outputs` has the folders to which the command is known to write.
    """
    root = Path.cwd().resolve()
    words = [_shorten_program(command[0], root), *(_shorten(word, root) for word in command[1:])]
    is_same = earlier is not None and list(earlier.offer.command) == words
    data_arguments = earlier.offer.data_arguments if earlier and is_same else _find_data_arguments(words)
    names = set[str]()
    if not sends_nothing:
        finder = _Finder(root, [*map(Path, outputs), *_list_output_arguments(command, sent)])
        paths = [each.name for each in earlier.offer.files if Path(each.name).exists()] if earlier else []
        paths += [] if is_same else _list_named(words if data_arguments is None else data_arguments)
        names = {name for path in [*paths, *sent] for name in finder.iter_files(Path(path))}
        finder.report()
        if data_arguments is not None and not names <= {*finder.list_files(_list_named(data_arguments))}:
            data_arguments = None  # The host has sent more than data.
    shared = _hash_files(sorted(names), root, earlier)
    offer = Offer(words, shared.offer.files, data_arguments, list_versions())
    if name := offer.find_collision():
        raise UsageError(f"{name} differs from another name only in its case, as some systems forbid. Rename it.")
    return shared._replace(offer=offer)


def check_sent(paths: Sequence[str]) -> None:
    """Raise a `UsageError` unless all `paths` of --send exist inside the working folder."""
    for path in map(Path, paths):
        if not path.exists():
            raise UsageError(
                f"--send {shell_quote(path)} does not exist. Check its name. For several paths, repeat --send."
            )
        if not path.resolve().is_relative_to(Path.cwd().resolve()):
            raise UsageError(f"--send {shell_quote(path)} leads out of the working folder. Copy it into that.")


def format_files(files: Sequence[OfferedFile]) -> list[str]:
    """Return a line with the size of each of the `files`. Of many, those in one folder share a line."""
    sizes = Counter[str]()
    counts = Counter[str]()
    for each in files:
        folder, slash, _ = each.name.partition("/")
        name = each.name if len(files) <= _LISTED_FILES else folder + slash
        sizes[name] += each.size
        counts[name] += 1
    names = {name: f"{name} ({format_count(counts[name], 'file')})" if name[-1] == "/" else name for name in sizes}
    return [f"  {format_bytes(size):>9}  {escape_unprintable(names[name])}" for name, size in sizes.items()]


def _find_data_arguments(words: Sequence[str]) -> list[str] | None:
    start = 3 if words[1:3] == ["-m", "anabranch"] else 1 if Path(words[0]).stem == "anabranch" else 0
    if not start or words[start : start + 1] != ["train"]:
        return None
    command = [sys.executable, "-P", "-m", "anabranch.training.joining.offering", *words[start + 1 :]]
    with suppress(ValueError, IndexError):
        output = subprocess.run(command, capture_output=True, check=False).stdout
        arguments = json.loads(output.splitlines()[-1])
        return arguments and [_shorten(word, Path.cwd().resolve()) for word in arguments]
    return None


def _shorten_program(word: str, root: Path) -> str:
    """Return the name of a program that is installed here, and elsewhere has another path."""
    path = Path(_shorten(word, root))
    if len(Path(word).parts) == 1 and word == path.name:
        return word
    is_installed = (
        path.is_absolute()
        or find_name_problem(path.as_posix())
        or (path.parents[1:] and _is_environment(path.parents[1]))
    )
    return path.name.removesuffix(".exe") if is_installed else f"./{path.as_posix()}"


def _is_environment(folder: Path) -> bool:
    return (folder / "pyvenv.cfg").is_file() or (folder / "conda-meta").is_dir()


def _shorten(word: str, root: Path) -> str:
    """Return `word` with a relative path in place of an absolute one inside `root`."""
    option, equals, value = word.rpartition("=")
    path = Path(value)
    if path.is_absolute() and path.is_relative_to(root):
        return f"{option}{equals}{path.relative_to(root).as_posix()}"
    is_windows_path = IS_WINDOWS and not path.is_absolute() and os.path.exists(value)  # noqa: PTH110 - it never raises
    return f"{option}{equals}{path.as_posix()}" if is_windows_path else word


def _list_named(words: Sequence[str]) -> list[str]:
    """Return the existing paths that a command names, also as values, in lists, as `-m MODULE` or `MODULE:NAME`."""
    candidates = [words[0]] if "/" in words[0] and "=" not in words[0] else []
    for before, word in pairwise(["", *words]):
        if not (before or word.startswith("--")):
            continue
        value = word.partition("=")[2] or word
        candidates += [word, value, *value.split(",")]
        if module := re.fullmatch(r"(\w+)[\w.]*" + ("" if before == "-m" else r":\w+.*"), value):
            candidates += [module[1], f"{module[1]}.py"]
    return [each for each in dict.fromkeys(candidates) if os.path.exists(each)]  # noqa: PTH110 - it never raises


def _list_output_arguments(words: Sequence[str], sent: Sequence[str]) -> list[Path]:
    """Return the paths that follow options such as --output_dir. This guess only ever keeps a file from being sent."""
    pairs = [*pairwise(words), *(word.split("=", 1) for word in words if "=" in word)]
    values = (value for option, value in pairs if _OUTPUT_OPTION.fullmatch(option) and "\0" not in value)
    return [Path(value).resolve() for value in values if value not in sent]


class _Finder:
    """The search for the files that may be sent from the folder `root`, which are none in these `outputs`."""

    def __init__(self, root: Path, outputs: Collection[Path]) -> None:
        self._root = root
        self._outputs = [path for path in outputs if not root.is_relative_to(path)]
        self._left_out = dict[str, dict[str, None]]()  # the names by their reason
        self._logs = list[os.stat_result]()
        for descriptor in (1, 2):
            with suppress(OSError):
                self._logs.append(os.fstat(descriptor))

    def iter_files(self, path: Path, *, is_named: bool = True) -> Iterator[str]:
        """Yield the names of the files at or below `path` that may be sent."""
        absolute = Path(os.path.abspath(path))  # noqa: PTH100 - a link must keep its name
        name = absolute.relative_to(self._root).as_posix() if absolute.is_relative_to(self._root) else str(path)
        try:
            if reason := self._find_obstacle(absolute, name, is_named=is_named):
                self._left_out.setdefault(reason, {})[name] = None
            elif absolute.is_dir():
                for child in sorted(absolute.iterdir()):
                    yield from self.iter_files(child, is_named=False)
            else:
                yield name
        except OSError:
            self._left_out.setdefault("unreadable", {})[name] = None

    def list_files(self, paths: Sequence[str]) -> list[str]:
        """Return the names that `iter_files` yields for all `paths`."""
        return [name for path in paths for name in self.iter_files(Path(path))]

    def _find_obstacle(self, path: Path, name: str, *, is_named: bool) -> str:
        target = path.resolve()
        if not (path.is_relative_to(self._root) and target.is_relative_to(self._root)):
            return "outside this folder"
        if any(part[0] == "." for each in (path, target) for part in each.relative_to(self._root).parts):
            return "hidden"
        if any(map(target.is_relative_to, self._outputs)) or any(os.path.samestat(x, path.stat()) for x in self._logs):
            return "outputs"
        if path.is_dir():
            if (path / "tls" / "key.pem").exists():
                return "keys"
            if not is_named and (_CHECKPOINT.fullmatch(path.name) or _is_environment(path)):
                return "outputs"
            return "links to folders" if path.is_symlink() and not is_named else ""
        if not path.is_file():
            return "not plain files"
        if problem := find_name_problem(name):
            return f"named with {problem}"
        with path.open("rb") as file:
            has_key = _KEY_CONTENT.search(file.read(_INSPECTED_BYTES))
        return "keys" if has_key or _KEY_NAME.fullmatch(path.name) or _KEY_NAME.fullmatch(target.name) else ""

    def report(self) -> None:
        """Say what has been left out so far."""
        if groups := [f"{format_name_list([*names], 5)} ({reason})" for reason, names in self._left_out.items()]:
            say(f"Not sent: {'; '.join(groups)}.")


def _hash_files(names: Sequence[str], root: Path, earlier: SharedFiles | None) -> SharedFiles:
    if len(names) > MAX_FILES:
        raise UsageError(
            f"The job has {len(names):,} files to send, and the limit is {MAX_FILES:,}. Pack them into a few, or pass "
            "--send-nothing and copy them by hand."
        )
    known = {(x.name, x.size, earlier.stamps[x.name]): x.digest for x in earlier.offer.files} if earlier else {}
    states = {name: (root / name).stat() for name in names}
    keys = {name: (name, state.st_size, state.st_mtime_ns) for name, state in states.items()}
    files = []
    with closing(ByteProgress("Reading", sum(key[1] for key in keys.values() if key not in known))) as progress:
        for name, state in states.items():
            digest = known.get(keys[name]) or hash_file(root / name, progress.count).hexdigest()
            files.append(OfferedFile(name, state.st_size, digest, bool(state.st_mode & stat.S_IXUSR)))
    return SharedFiles(Offer((), files), root, {name: state.st_mtime_ns for name, state in states.items()})
