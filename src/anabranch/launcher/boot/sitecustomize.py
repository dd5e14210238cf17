"""The file that Python runs at the start of each process of a launched command, since its folder is on PYTHONPATH.

Any interpreter may run it, also one without Anabranch, so it imports only the standard library. It patches nothing
until the program imports a training library, whose order of imports thus stays the same.
"""

from __future__ import annotations

import atexit
import json
import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

_HOSTED = "ANABRANCH_HOSTED"
_FILE = os.path.realpath(__file__)
_ACCESSES = frozenset({"open", "exec", "import", "os.rename", "os.listdir", "os.scandir"})
_READERS = ("getenv", "get", "__contains__", "setdefault", "expandvars")
_WATCHED = (
    *("torch", "safetensors.torch"),
    *("transformers.trainer", "transformers.training_args", "lightning.pytorch", "pytorch_lightning"),
    "transformers.integrations.integration_utils",
)


def _patch(hosted: dict[str, Any], module: ModuleType) -> None:
    try:
        from anabranch import __version__

        problem = "" if __version__ == hosted["version"] else f"has Anabranch {__version__}"
    except ImportError:
        problem = "lacks Anabranch"
    if problem:
        _leave_receipt(hosted, "refused")
        message = (
            f"The command's Python {problem}, but needs the launcher's release, {hosted['version']}. In its "
            "checkout, run:\n"
            f"  {sys.executable} -m pip install ."
        )
        if (path := getattr(sys.modules.get("anabranch"), "__file__", None) or "").endswith("anabranch.py"):
            message = f"{path} hides the package of that name. Rename the file."
        print(f"anabranch: {message}", file=sys.stderr)
        raise SystemExit(2)
    from anabranch.launcher.hooks import patch_module

    patch_module(module)


def _note_variables(hosted: dict[str, Any]) -> None:
    """List each variable that is set, and that a file of the working folder reads. No value is written anywhere."""
    folder = os.path.join(os.path.abspath(""), "")
    noted: set[str] = set()
    copying: list[object] = []

    class Environment(type(os.environ)):  # type: ignore[misc]
        def keys(self) -> Any:
            if not _is_compiling():
                copying[:] = [_locate(sys._getframe(1))]  # A copy of all variables reads each in the same instruction.
            return super().keys()

        def __getitem__(self, name: str) -> str:
            value: str = super().__getitem__(name)
            if _is_compiling():
                return value
            frame: Any = sys._getframe(1)
            while frame.f_back and frame.f_code.co_name in _READERS and not _is_users(frame, folder):
                frame = frame.f_back
            if name not in noted and _is_users(frame, folder) and _locate(frame) not in copying:
                noted.add(name)
                _leave_receipt(hosted, "variables", name)
            return value

    os.environ.__class__ = Environment


def _is_compiling() -> bool:
    """Return whether torch is tracing the caller, which it cannot follow into the frames."""
    compiler = sys.modules.get("torch.compiler")
    return hasattr(compiler, "is_dynamo_compiling") and compiler.is_dynamo_compiling()  # type: ignore[union-attr]


def _is_users(frame: Any, folder: str) -> bool:
    name = frame.f_code.co_filename
    is_installed = "-packages" in name or name.startswith(("<", os.path.dirname(os.path.dirname(json.__file__))))
    return not is_installed and os.path.abspath(name).startswith(folder)


def _locate(frame: Any) -> object:
    return frame.f_code, frame.f_lasti


def _leave_receipt(hosted: dict[str, Any], event: str, *lines: str) -> None:
    with suppress(OSError), open(os.path.join(hosted["receipts"], event), "ab") as file:
        file.write(os.fsencode("".join(f"{line}\n" for line in lines)))


def _note_accesses(hosted: dict[str, Any]) -> None:
    """List what the process imports, reads, lists and writes in the watched folder, by Python's audit events."""
    root = os.path.join(hosted["watched"], "")
    noted: set[tuple[str, str]] = set()

    def note(kind: str, path: object) -> None:
        if not isinstance(path, (str, bytes, os.PathLike)):
            return
        absolute = os.path.abspath(os.fsdecode(path))
        if "-packages" in absolute or "__pycache__" in absolute or (kind, absolute) in noted:
            return
        noted.add((kind, absolute))
        folder, name = os.path.split(absolute)
        inner = absolute if absolute.startswith(root) else os.path.join(os.path.realpath(folder), name)
        if inner.startswith(root) and (kind == "written" or os.path.exists(inner)) and not _is_own(inner):
            _leave_receipt(hosted, "accesses", json.dumps([kind, inner[len(root) :].replace(os.sep, "/")]))

    def note_module(path: object) -> None:
        """List a file of a module, unless it is in a package that is already listed, as thousands are."""
        if isinstance(path, str) and os.path.isabs(path) and ("package", os.path.dirname(path)) not in noted:
            if os.path.basename(path) == "__init__.py":
                noted.add(("package", os.path.dirname(path)))
            _leave_receipt(hosted, "accesses", json.dumps(["modules", path]))

    def watch(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _ACCESSES:
            return
        with suppress(OSError, ValueError, AttributeError):
            if event == "open":
                is_written = arguments[2] & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND | os.O_EXCL)
                note("written" if is_written else "read", arguments[0])
                note("written", arguments[0] if arguments[2] & os.O_RDWR else None)
            elif event in ("exec", "import"):
                note("imported", path := arguments[0].co_filename if event == "exec" else arguments[1])
                note_module(path)
            elif event == "os.rename":
                note("written", arguments[1])
            elif not re.search(r"importlib|pkgutil|pkg_resources", sys._getframe(1).f_code.co_filename):
                note("listed", arguments[0])

    _leave_receipt(hosted, "accesses", json.dumps(["commands", getattr(sys, "orig_argv", ["python"])]))
    _leave_receipt(hosted, "accesses", *(json.dumps(["search_paths", os.path.abspath(path)]) for path in sys.path))
    sys.addaudithook(watch)


def _is_own(path: str) -> bool:
    """Return whether `path` belongs to Anabranch, whose source may lie in the working folder."""
    return path.startswith(os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(_FILE))), ""))


def _note_error(hosted: dict[str, Any], folder: str) -> None:
    """Note the error that has ended the process, and any file that it lacks, as seen from the `folder` of its start."""
    if not isinstance(error := getattr(sys, "last_value", None), Exception):
        return
    text = " ".join(str(error).split()).encode(errors="replace").decode()
    _leave_receipt(hosted, "error", f"{type(error).__name__}: {text}" if text else type(error).__name__)
    names = []
    if isinstance(error, ModuleNotFoundError) and error.name:
        names = [error.name.replace(".", "/") + ending for ending in ("", ".py")]
    elif isinstance(error, OSError):  # Some libraries have the name only in their message.
        names = [str(error.filename)] if error.filename else re.findall(r"[^\s'\"]*[/.]\w[^\s'\"]*\w", str(error))[:8]
        names = [name for name in names if not os.path.exists(name)]
    with suppress(ValueError):
        _leave_receipt(hosted, "missing", *(os.path.relpath(name, folder).replace(os.sep, "/") for name in names))


class _Loader:
    """A wrapper of the `loader` of one module, which applies some `patches` once that module has run."""

    def __init__(self, loader: Any, patches: Sequence[Callable[[ModuleType], None]]) -> None:
        self._loader = loader
        self._patches = patches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._loader
        if module.__spec__:
            module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        for patch in self._patches:
            patch(module)


class _Finder:
    """An import hook that lets the others find a module in any of the `tables` of patches, and wraps its loader."""

    def __init__(self, tables: Sequence[Mapping[str, Callable[[ModuleType], None]]]) -> None:
        self._patches = {name: [x[name] for x in tables if name in x] for table in tables for name in table}
        self._searched: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._patches or name in self._searched:  # Another hook may ask all, as this one does.
            return None
        self._searched.add(name)
        try:
            specs = (each.find_spec(name, path, target) for each in sys.meta_path if hasattr(each, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._searched.discard(name)
        if spec and spec.loader and not isinstance(spec.loader, _Loader):
            spec.loader = _Loader(spec.loader, self._patches[name])  # type: ignore[assignment]
        return spec


def _run_hidden_sitecustomize() -> None:
    here = os.path.dirname(os.path.realpath(__file__))
    spec = PathFinder.find_spec("sitecustomize", [path for path in sys.path if os.path.realpath(path) != here])
    if spec and spec.loader:
        sys.modules["anabranch_sitecustomize"] = sys.modules["sitecustomize"]  # The import hook lives on.
        sys.modules["sitecustomize"] = module = module_from_spec(spec)
        spec.loader.exec_module(module)


def _prepare_site(hosted: dict[str, Any]) -> None:
    _leave_receipt(hosted, "python")
    tables: list[Any] = [dict.fromkeys(_WATCHED, partial(_patch, hosted))]
    if hosted.get("check"):
        tables.append(import_module("anabranch_files").protect_files(hosted["receipts"]))
        _note_variables(hosted)
    if hosted.get("seed") is not None:
        tables.append(import_module("anabranch_seeds").seed_process(hosted["seed"], hosted["receipts"]))
    if not hosted.get("publishes"):
        tables.append(import_module("anabranch_publishing").silence_site())
    if hosted.get("watched"):
        _note_accesses(hosted)
    if hosted.get("snapshot"):
        import_module("anabranch_snapshot").follow_snapshot(hosted["snapshot"])
    atexit.register(_note_error, hosted, os.path.abspath(""))
    sys.meta_path.insert(0, _Finder(tables))


if __name__ == "sitecustomize":
    if _HOSTED in os.environ:
        _prepare_site(json.loads(os.environ[_HOSTED]))
    _run_hidden_sitecustomize()
