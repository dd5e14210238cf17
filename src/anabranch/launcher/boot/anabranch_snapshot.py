"""The patches by which a process of a job sees the job's version of its code, and the host's order of its files.

`sitecustomize.py` imports this, so it uses only the standard library too.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache, wraps
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType
from typing import Any

# A script has no spec, by which `multiprocessing` knows that its workers must run the file.
_RUNNER = "__spec__ = __package__ = None; exec(compile({source!r}, __file__, 'exec'))"


def rank_names(names: Sequence[str]) -> dict[str, dict[str, int]]:
    """Return for each folder the place of its entries among these `names` of files, which have slashes."""
    folders: dict[str, dict[str, int]] = {}
    for name in names:
        parts = name.split("/")
        for depth, part in enumerate(parts):
            ranks = folders.setdefault("/".join(parts[:depth]), {})
            ranks.setdefault(part, len(ranks))
    return folders


def reorder(
    entries: Sequence[Any], ranks: Mapping[str, int], get_name: Callable[[Any], str] = os.fsdecode
) -> list[Any]:
    """Return `entries` in the order of their `ranks`. Those without one keep their places."""
    known = iter(sorted((x for x in entries if get_name(x) in ranks), key=lambda x: ranks[get_name(x)]))
    return [next(known) if get_name(x) in ranks else x for x in entries]


def follow_snapshot(path: str) -> None:
    """Let this process follow the snapshot that the launcher has written to `path`."""
    with open(path, "rb") as file:
        snapshot = json.load(file)
    if snapshot["order"]:
        _keep_order(snapshot["folder"], snapshot["order"])
    if snapshot["code"]:
        _keep_code(snapshot["folder"], snapshot["code"])


def _name_path(path: Any, folder: str) -> str:
    """Return the name of `path` in the job's `folder`, or its absolute one if it is elsewhere."""
    real = os.path.realpath(os.fsdecode(path))
    return "" if real == folder else real.removeprefix(os.path.join(folder, "")).replace(os.sep, "/")


class _Entries:
    """The result of `os.scandir`, with these `entries`."""

    def __init__(self, entries: Sequence[Any]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._entries)

    def __enter__(self) -> _Entries:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter(())


def _keep_order(folder: str, names: Sequence[str]) -> None:
    list_folder = os.listdir
    scan_folder = os.scandir
    get_folders = cache(lambda: rank_names(names))

    def find_ranks(path: Any) -> Mapping[str, int]:
        return {} if isinstance(path, int) else get_folders().get(_name_path(path or ".", folder), {})

    @wraps(list_folder)
    def listdir(path: Any = None) -> list[Any]:
        entries = list_folder(path)
        return reorder(entries, ranks) if (ranks := find_ranks(path)) else entries

    @wraps(scan_folder)
    def scandir(path: Any = None) -> Any:
        entries = scan_folder(path)
        if not (ranks := find_ranks(path)):
            return entries
        with entries:
            return _Entries(reorder(list(entries), ranks, lambda entry: os.fsdecode(entry.name)))

    os.supports_fd.update(new for old, new in ((list_folder, listdir), (scan_folder, scandir)) if old in os.supports_fd)
    listdir.__module__ = scandir.__module__ = "os"  # Pickle looks for them there.
    os.listdir = listdir
    os.scandir = scandir


class _Script(SourceFileLoader):
    """The finder and loader with which Python runs the `source` in place of the script at `path`."""

    def __init__(self, path: str, source: bytes) -> None:
        super().__init__("__main__", path)
        self._source = source

    def find_spec(self, name: str, _target: object = None) -> ModuleSpec | None:
        if name != "__main__":
            return None
        sys.path[0] = os.path.dirname(os.path.realpath(self.path))
        return ModuleSpec(name, self, origin=self.path)

    def get_code(self, _name: str) -> CodeType:
        return compile(_RUNNER.format(source=self._source), "<anabranch>", "exec")


def _keep_code(folder: str, copies: Mapping[str, str]) -> None:
    get_code = SourceFileLoader.get_code
    file_names = {name.rpartition("/")[2] for name in copies}

    def read_replaced(path: str) -> bytes | None:
        """Return the job's version of the file at `path`, if that has been edited since."""
        copy = copies.get(_name_path(path, folder)) if os.path.basename(path) in file_names else None
        if not (copy and os.path.isfile(copy)):
            return None
        with open(copy, "rb") as kept, open(path, "rb") as present:
            return source if (source := kept.read()) != present.read() else None

    def get_kept_code(self: SourceFileLoader, name: str) -> CodeType | None:
        source = read_replaced(self.path)
        return get_code(self, name) if source is None else self.source_to_code(source, self.path)

    def find_script(path: str) -> _Script:
        if not os.path.isfile(path) or (source := read_replaced(path)) is None:
            raise ImportError
        return _Script(path, source)

    SourceFileLoader.get_code = get_kept_code  # type: ignore[method-assign,assignment]
    sys.path_hooks.insert(0, find_script)  # Python asks these hooks before it reads a script.
