"""The search for the files below some paths that `host` may send, and the reasons for which others stay."""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from anabranch.hosted.check_report import Accesses
from anabranch.launcher.credentials import classify_file
from anabranch.launcher.lines import say
from anabranch.launcher.paths import is_environment
from anabranch.sites import find_name_problem, hash_file
from anabranch.utils.formatting import format_name_list, shell_quote

_OUTPUT_FOLDER = re.compile(r"checkpoint-\d+|checkpoints|lightning_logs|wandb|mlruns|__pycache__")
_SIGNS_OF_RUNS = ("events.out.tfevents*", "*/events.out.tfevents*", "*/config.toml", "*/*/weights/*.pt")
_CREDENTIAL = "credential"


class Finder:
    """The search for the files that may be sent from the folder `root`.

    Args:
        root: The working folder.
        outputs: The paths to which the command probably writes. Only a file that was read is sent from those.
        seen: What the check has seen.
        sent: The paths of --send. A credential or a hidden file travels only if it is one of those.
        offered: The hash of each file that the job already offers.
        held: The paths that the host has withdrawn, which yield to a `sent` one inside them.
    """

    def __init__(
        self,
        root: Path,
        outputs: Iterable[str],
        seen: Accesses,
        sent: Collection[str],
        offered: Mapping[str, str],
        held: Collection[str],
    ) -> None:
        self._root = root
        resolved = (Path(each).resolve() for each in outputs)
        self._outputs = [path for path in resolved if not root.is_relative_to(path)]
        self._sent = set(map(_to_absolute, sent))
        self._inputs = set(map(_to_absolute, [*seen.read, *seen.imported, *offered]))
        self._around_inputs = {parent for path in self._inputs for parent in path.parents}
        self._written = set(map(_to_absolute, seen.written))
        self._offered = offered
        self._held = set(map(_to_absolute, held))
        self._left_out = dict[str, dict[str, None]]()  # the names by their reason
        self._logs = list[os.stat_result]()
        for descriptor in (1, 2):
            with suppress(OSError):
                self._logs.append(os.fstat(descriptor))

    def find(self, paths: Iterable[str]) -> set[str]:
        """Return the names of the files at or below the `paths` that may be sent."""
        return {name for path in paths for name in self._iter_files(_to_absolute(path), is_named=True)}

    def list_folders(self, named: Iterable[str], written: Iterable[str]) -> set[str]:
        """Return the `named` folders that are empty, and those that exist at or around the `written` paths."""
        paths = [path for path in map(_to_absolute, named) if path.is_dir() and not any(path.iterdir())]
        paths += [path if path.is_dir() else path.parent for path in map(_to_absolute, written)]
        inner = [path for path in paths if path.is_dir() and self._root in path.parents]
        return {name for path in inner if not find_name_problem(name := path.relative_to(self._root).as_posix())}

    def report(self) -> None:
        """Say what has been left out so far."""
        reasons = {reason: [*names] for reason, names in self._left_out.items()}
        credentials = reasons.pop(_CREDENTIAL, [])
        if groups := [f"{format_name_list(names, 5)} ({reason})" for reason, names in reasons.items()]:
            say(f"Not sent: {'; '.join(groups)}.")
        if credentials:
            say(
                f"These files look like credentials, and are not sent: {format_name_list(credentials, 20)}. One "
                f"travels only by its own name, as in --send {shell_quote(Path(credentials[0]))}."
            )

    def _iter_files(self, path: Path, *, is_named: bool, is_output: bool = False) -> Iterator[str]:
        name = path.relative_to(self._root).as_posix() if path.is_relative_to(self._root) else os.path.relpath(path)
        try:
            reason = self._find_ban(path, name, is_named=is_named)
            is_output = not reason and (is_output or self._seems_output(path, is_named=is_named))
            if is_output and path not in self._inputs and path not in self._around_inputs:
                reason = "outputs"
            if reason:
                self._left_out.setdefault(reason, {})[name] = None
            elif path.is_dir():
                for child in sorted(path.iterdir()):
                    yield from self._iter_files(child, is_named=False, is_output=is_output)
            else:
                yield name
        except OSError:
            self._left_out.setdefault("unreadable", {})[name] = None

    def _find_ban(self, path: Path, name: str, *, is_named: bool) -> str:
        """Return why `path` must stay, whether or not the command reads it, or ""."""
        target = path.resolve()
        if not (path.is_relative_to(self._root) and target.is_relative_to(self._root)):
            return "outside this folder"
        is_known = name in self._offered and target == path  # A link may now lead elsewhere.
        if not is_known and (self._is_hidden(path) or self._is_hidden(target)):
            return "hidden"
        if name not in self._offered and (self._is_withdrawn(path) or self._is_withdrawn(target)):
            return "withdrawn"
        if any(os.path.samestat(each, path.stat()) for each in self._logs):
            return "outputs"
        around = path.parents if is_named else ()  # A search has already passed those of any other path.
        folders = [each for each in (path, *around) if self._root in each.parents and each.is_dir()]
        if any((each / "tls" / "key.pem").exists() for each in folders):
            return "keys"
        if any(map(is_environment, folders)):
            return "environments"
        if path.is_dir():
            return "links to folders" if path.is_symlink() and not is_named else ""
        if not path.is_file():
            return "not plain files"
        if problem := find_name_problem(name, may_hide=True):
            return f"named with {problem}"
        kind = classify_file(path)
        return "" if kind == _CREDENTIAL and self._is_chosen(path, name) else kind

    def _is_hidden(self, path: Path) -> bool:
        """Return whether `path` has a hidden part, apart from those that the host has typed."""
        start = next((each for each in (path, *path.parents) if each in self._sent), self._root)
        return any(part[0] == "." for part in path.relative_to(start).parts)

    def _is_withdrawn(self, path: Path) -> bool:
        nearest = next((each for each in (path, *path.parents) if each in self._held or each in self._sent), None)
        return nearest in self._held

    def _is_chosen(self, path: Path, name: str) -> bool:
        """Return whether the host has named this very file, now or with its present content."""
        return path in self._sent or (name in self._offered and self._offered[name] == hash_file(path, int).hexdigest())

    def _seems_output(self, path: Path, *, is_named: bool) -> bool:
        if any(map(path.resolve().is_relative_to, self._outputs)) or (path in self._written and path not in self._sent):
            return True
        if is_named or not path.is_dir():
            return False
        if path.name == "runs":  # It may also be a class of the data.
            return path.parent == self._root or any(any(path.glob(sign)) for sign in _SIGNS_OF_RUNS)
        return bool(_OUTPUT_FOLDER.fullmatch(path.name))


def _to_absolute(path: str) -> Path:
    return Path(os.path.abspath(path))  # noqa: PTH100 - a link must keep its name
