"""The protection of a user's files from a checked process, which must neither overwrite nor delete an older one."""

import builtins
import io
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

_EVENTS = frozenset({"open", "os.remove", "os.rename", "shutil.rmtree"})


def protect_files(began: float, spare_folder: Path, on_danger: Callable[[Path], None]) -> None:
    """Protect the files that are older than the time `began`, for as long as this process lasts.

    `open` writes to a stand-in in `spare_folder`. Before anything else destroys such a file, `on_danger` is called.
    That covers the working folder, without its hidden folders and the Python environment, where libraries keep caches.
    """
    folder = Path.cwd()
    owner = os.getpid()
    stand_ins = dict[Path, Path]()
    open_file = io.open

    def is_protected(path: Path) -> bool:
        return os.getpid() == owner and _is_users(path, folder) and _has_older_content(path, began)

    @wraps(open_file)
    def open_stand_in(file: Any, mode: str = "r", *args: Any, **keywords: Any) -> Any:
        if path := _to_path(file):
            if "w" in mode and path not in stand_ins and path.is_file() and is_protected(path):
                stand_ins[path] = spare_folder / f"{owner}-{len(stand_ins)}{path.suffix}"
                sys.audit("open", str(path), mode, os.O_WRONLY)  # The launcher must learn of this write too.
            file = stand_ins.get(path, file)
        return open_file(file, mode, *args, **keywords)

    def watch(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _EVENTS and (path := _to_path(_find_target(event, arguments))) and is_protected(path):
            on_danger(path.relative_to(folder))

    builtins.open = open_stand_in
    io.open = open_stand_in
    sys.addaudithook(watch)


def _to_path(name: object) -> Path | None:
    """Return the absolute path with that `name`, or None for a descriptor."""
    if not isinstance(name, str | bytes | os.PathLike):
        return None
    return Path(os.path.normpath(Path(os.fsdecode(name)).absolute()))


def _find_target(event: str, arguments: tuple[Any, ...]) -> object:
    """Return the name whose content an audited `event` would destroy, unless that is relative to a descriptor."""
    if event == "open":
        return arguments[0] if arguments[2] & os.O_TRUNC else None
    if event == "os.rename":
        return arguments[1] if arguments[3] == -1 else None
    return arguments[0] if arguments[1] in (None, -1) else None


def _is_users(path: Path, folder: Path) -> bool:
    is_installed = path.is_relative_to(sys.prefix) and not folder.is_relative_to(sys.prefix)
    if is_installed or not path.is_relative_to(folder):
        return False
    return not any(name.startswith(".") or name == "__pycache__" for name in path.relative_to(folder).parts[:-1])


def _has_older_content(path: Path, began: float) -> bool:
    with suppress(OSError):
        files = filter(Path.is_file, path.rglob("*") if path.is_dir() else [path])
        return any(status.st_size and status.st_mtime < began for status in map(Path.stat, files))
    return False
