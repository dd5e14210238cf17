"""The patches by which a checked process changes no older file, and notes each file that it creates.

A write to an older file goes to a stand-in, which later reads then get. Deleting or renaming one only seems to work.
All processes of the command share the stand-ins and the notes, and `HostedSite.delete_leftovers` reads those.
`sitecustomize.py` imports this, so it uses only the standard library too.
"""

from __future__ import annotations

import builtins
import hashlib
import io
import json
import mmap
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from types import ModuleType
from typing import Any

_WRITING = os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_APPEND
_MAX_COPIED_BYTES = 100_000_000
_DIVERTED = "diverted"  # the mode in the audit event of a write that has gone to a stand-in
_SYSTEM_FOLDERS = ("/dev", "/proc", "/sys", "~/.triton", "~/.nv", "~/.config/matplotlib")
# These write without Python's `open`. Each gets its file as its second argument, or by that keyword.
_NATIVE_WRITERS = {
    "torch.serialization": ("save", "f"),
    "torch.export": ("save", "f"),
    "torch.jit._script": ("RecursiveScriptModule.save", "f"),
    "safetensors": ("serialize_file", "filename"),
}


class _Files:
    """The files of a checked command with that folder of `receipts`."""

    def __init__(self, receipts: str) -> None:
        self._receipts = os.path.realpath(receipts)
        self._working_folder = os.path.realpath("")
        self._deleted: set[str] = set()
        named = [path for name, path in os.environ.items() if "CACHE" in name or name in ("HF_HOME", "TORCH_HOME")]
        folders = [*_SYSTEM_FOLDERS, sys.prefix, sys.base_prefix, *filter(None, named)]
        folders = [os.path.realpath(os.path.expanduser(each)) for each in folders]
        self._unprotected = [self._receipts, *(x for x in folders if not _is_inside(self._working_folder, x))]

    def _locate(self, name: object, *, follows_link: bool = True) -> str:
        """Return the real path with that `name`, or "" for a descriptor, a cache and the check's own files."""
        if not isinstance(name, (str, bytes, os.PathLike)):
            return ""
        folder, last = os.path.split(os.path.abspath(os.fsdecode(name)))
        path = os.path.join(os.path.realpath(folder), last)
        path = os.path.realpath(path) if follows_link else path
        working = self._working_folder.split(os.sep)  # A project may lie in a folder with any name.
        parts = [x.lower() for depth, x in enumerate(path.split(os.sep)) if [x] != working[depth : depth + 1]]
        is_cache = any("cache" in x or x.startswith("torchinductor") or x.endswith(".lock") for x in parts)
        return "" if is_cache or any(_is_inside(path, each) for each in self._unprotected) else path

    def _get_entry(self, kind: str, path: str) -> str:
        return os.path.join(self._receipts, kind, hashlib.sha256(os.fsencode(path)).hexdigest())

    def _get_stand_in(self, path: str) -> str:
        return os.path.join(self._get_entry("stand-ins", path), os.path.basename(path))

    def _is_older(self, path: str) -> bool:
        """Return whether `path` exists, although the command has created neither it nor a folder around it."""
        if not (path and os.path.lexists(path)):
            return False
        while not os.path.exists(self._get_entry("created", path)):
            if path == (path := os.path.dirname(path)):
                return True
        return False

    def _has_begun(self) -> bool:
        return os.path.exists(os.path.join(self._receipts, "joined"))

    def _note_creation(self, path: str, *, is_pretended: bool = False) -> None:
        os.makedirs(os.path.join(self._receipts, "created"), exist_ok=True)
        with open(self._get_entry("created", path), "w") as file:
            json.dump([path, is_pretended or self._has_begun()], file)

    def _note_pretence(self) -> None:
        """Note that the script's preparation has not really happened, so that none of its new files may claim that."""
        if not self._has_begun():
            open(os.path.join(self._receipts, "pretended"), "w").close()

    def watch(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Follow an audit event. Refuse a write to an older file that has not come through `divert`."""
        if event == "open" and arguments[2] & (_WRITING | os.O_CREAT) and arguments[1] != _DIVERTED:
            path = self._locate(arguments[0])
            is_change = arguments[2] & _WRITING and not arguments[2] & os.O_EXCL
            if is_change and os.path.isfile(path) and self._is_older(path):
                raise PermissionError(f"A check of Anabranch changes no older file, such as {path}.")
        elif event in ("os.mkdir", "os.link", "os.symlink"):
            path = self._locate(arguments[event != "os.mkdir"], follows_link=False)
        else:
            return
        if path and not os.path.lexists(path):
            self._note_creation(path)

    def divert(self, name: Any, flags: int) -> Any:
        """Return what to open with those `flags` in place of `name`, or None if that may only be read."""
        if not (flags & _WRITING or os.path.isdir(os.path.join(self._receipts, "stand-ins"))):
            return name
        if not (path := self._locate(name)):
            return name
        stand_in = self._get_stand_in(path)
        if os.path.exists(stand_in):
            return stand_in
        is_refused = flags & os.O_EXCL and path not in self._deleted
        if is_refused or not (flags & _WRITING and os.path.isfile(path) and self._is_older(path)):
            return name
        is_empty = flags & (os.O_TRUNC | os.O_EXCL) or path in self._deleted
        is_large = os.path.getsize(path) > _MAX_COPIED_BYTES
        if is_large and not (is_empty or flags & os.O_APPEND):
            return None
        sys.audit("open", path, _DIVERTED, os.O_WRONLY)  # The launcher must learn of this write too.
        os.makedirs(os.path.dirname(stand_in), exist_ok=True)
        if not (is_empty or is_large):
            _copy(path, stand_in)
        if not flags & os.O_APPEND:
            self._note_pretence()
        return stand_in

    def open(self, open_file: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **keywords: Any) -> Any:
        letters = {"w": os.O_WRONLY | os.O_TRUNC, "x": os.O_WRONLY | os.O_EXCL, "a": os.O_APPEND, "+": os.O_RDWR}
        target = self.divert(file, sum(letters.get(letter, 0) for letter in set(mode)))
        if target is None and file is not None:
            mmap.mmap = _PrivateMap  # type: ignore[misc]
            return open_file(file, mode.replace("+", ""), *args, **keywords)
        return open_file(target, mode, *args, **keywords)

    def open_descriptor(self, open_file: Callable[..., int], path: Any, flags: int, *args: Any, **keywords: Any) -> int:
        if (target := self.divert(path, flags)) is None:
            return open_file(path, flags & ~_WRITING, *args, **keywords)
        return open_file(target, flags if target is path else flags | os.O_CREAT, *args, **keywords)

    def change(self, change: Callable[..., None], path: Any, *args: Any, **keywords: Any) -> None:
        """Call `change`, such as `os.chmod`, unless `path` is older."""
        if not self._is_older(self._locate(path)):
            change(path, *args, **keywords)

    def delete(self, delete: Callable[..., None], path: Any, *, dir_fd: int | None = None) -> None:
        if dir_fd is not None:  # Nothing tells whose file that is.
            return
        if not self._is_older(located := self._locate(path, follows_link=False)):
            delete(path)
            return
        self._deleted.add(located)
        self._note_pretence()
        with suppress(FileNotFoundError):
            os.remove(self._get_stand_in(located))

    def make_folder(self, make: Callable[..., None], path: Any, *args: Any, **keywords: Any) -> None:
        if (located := self._locate(path, follows_link=False)) in self._deleted and os.path.isdir(located):
            self._deleted.remove(located)
        else:
            make(path, *args, **keywords)

    def rename(self, rename: Callable[..., None], src: Any, dst: Any, **folders: Any) -> None:
        source, target = (self._locate(each, follows_link=False) for each in (src, dst))
        if self._is_older(target):
            self._note_pretence()
            if os.path.isfile(src) and os.path.isfile(target):
                _copy(src, dst)
                os.remove(src)
        elif self._is_older(source):
            self._note_pretence()
            self._deleted.add(source)
            with suppress(OSError):  # Windows may not allow links.
                os.symlink(source, dst)
                self._note_creation(target or os.path.abspath(dst), is_pretended=True)
        else:
            rename(src, dst, **folders)
            inside = [os.path.join(folder, x) for folder, *names in os.walk(target) for each in names for x in each]
            for path in [target, *inside] if target else ():
                self._note_creation(path)


class _PrivateMap(mmap.mmap):
    """A map whose changes stay in memory. `numpy.memmap` opens its file for writing, even if the script only reads."""

    def __new__(cls, *args: Any, **keywords: Any) -> Any:
        if keywords.get("access") == mmap.ACCESS_WRITE:
            keywords["access"] = mmap.ACCESS_COPY
        return super().__new__(cls, *args, **keywords)


def protect_files(receipts: str) -> dict[str, Callable[[ModuleType], None]]:
    """Protect the older files for as long as this process lasts. Return the patches for libraries, by their modules."""
    files = _Files(receipts)
    builtins.open = io.open = _replace(io.open, files.open, "io")
    replacements: dict[str, Callable[..., Any]] = {"open": files.open_descriptor, "mkdir": files.make_folder}
    replacements |= dict.fromkeys(("remove", "unlink", "rmdir"), files.delete)
    replacements |= dict.fromkeys(("rename", "replace"), files.rename)
    replacements |= dict.fromkeys(("chmod", "truncate", "utime"), files.change)
    for name, replacement in replacements.items():
        setattr(os, name, _replace(getattr(os, name), replacement, "os"))
    sys.modules.pop("shutil", None)  # Imported again, it finds that `rmtree` must name whole paths.
    sys.addaudithook(files.watch)
    return {module: partial(_divert_writer, *writer) for module, writer in _NATIVE_WRITERS.items()}


def _replace(function: Callable[..., Any], replacement: Callable[..., Any], module: str) -> Any:
    @wraps(function)
    def replaced(*args: Any, **keywords: Any) -> Any:
        return replacement(function, *args, **keywords)

    replaced.__module__ = module  # Pickle looks for it there.
    return replaced


def _divert_writer(name: str, keyword: str, module: ModuleType) -> None:
    def divert(target: Any) -> Any:
        if not isinstance(target, (str, os.PathLike)):
            return target
        with open(target, "wb") as file:
            return file.name

    def write(function: Callable[..., Any], *args: Any, **keywords: Any) -> Any:
        if keyword in keywords:
            return function(*args, **{**keywords, keyword: divert(keywords[keyword])})
        return function(args[0], divert(args[1]), *args[2:], **keywords)

    kind, _, name = name.rpartition(".")
    owner = getattr(module, kind) if kind else module
    if hasattr(owner, name):
        setattr(owner, name, _replace(getattr(owner, name), write, module.__name__))


def _copy(source: Any, target: Any) -> None:
    import shutil

    with open(source, "rb") as reader, open(target, "wb") as writer:
        shutil.copyfileobj(reader, writer)


def _is_inside(path: str, folder: str) -> bool:
    return path == folder or path.startswith(os.path.join(folder, ""))
