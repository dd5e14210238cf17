"""The files that a script has saved before a resume, which it must not replace without a trace.

Its variables begin afresh, so it takes its first score for the best one, and saves over the best model.
"""

import builtins
import io
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from types import ModuleType
from typing import Any

from anabranch.hosted.site import STATE_FOLDER, HostedSite
from anabranch.launcher.lines import say


class EarlierFiles:
    """The files from before the present start of the `hosted` site."""

    def __init__(self, hosted: HostedSite) -> None:
        self._hosted = hosted
        self._folder = Path.cwd().resolve()

    def watch(self) -> None:
        """Keep any visible file of the working folder aside before Python opens it for writing or renames over it."""
        builtins.open = io.open = self._wrap(io, "open", lambda file, mode="r", *_, **__: "w" in mode and file)
        for name in ("rename", "replace"):
            setattr(os, name, self._wrap(os, name, lambda src, dst, **places: not places and src != dst and dst))

    def keep(self, target: object, *, is_model: bool = False) -> None:
        """Copy the file at `target` aside if it is an earlier one. One that `is_model` may lie anywhere."""
        if not isinstance(target, str | os.PathLike):
            return
        path = Path(target).resolve()
        is_inside = path.is_relative_to(self._folder)
        name = path.relative_to(self._folder if is_inside else path.anchor)
        is_visible = is_inside and not any(
            x.startswith(".") or x in ("__pycache__", "site-packages") for x in name.parts
        )
        if not (is_visible or (is_model and STATE_FOLDER not in name.parts)):
            return
        copy = Path(self._hosted.attempt, name)
        with suppress(FileNotFoundError, FileExistsError, NotADirectoryError):  # Another rank may be faster.
            if path.is_file() and path.stat().st_size and path.stat().st_mtime < self._hosted.started:
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.touch(exist_ok=False)
                shutil.copy2(path, copy)
                say(f"The script replaces {target}. The earlier file is now {copy}.")

    def _wrap(self, module: ModuleType, name: str, find_target: Callable[..., object]) -> Any:
        function = getattr(module, name)

        @wraps(function)
        def keep_and_call(*args: Any, **keywords: Any) -> Any:
            self.keep(find_target(*args, **keywords))
            return function(*args, **keywords)

        keep_and_call.__module__ = module.__name__  # Pickle looks for it there.
        return keep_and_call
