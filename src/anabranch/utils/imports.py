"""Importing of user code that an option names, as in `--model module:function`."""

import importlib
import sys
import sysconfig
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from anabranch.errors import UsageError, flag
from anabranch.utils.formatting import capitalize_first

_PACKAGE_DIR = Path(__file__).parents[1]
_STANDARD_LIBRARY = Path(sysconfig.get_path("stdlib"))


@dataclass(frozen=True)
class ImportOption:
    """The wording of error messages for an option that names Python code, such as `--model module:function`.

    Attributes:
        option: Name of the option, such as "model".
        kind: Kind of object that the path must name: "function" or "class".
        advice: Advice to show if the module cannot be imported.
    """

    option: str
    kind: str
    advice: str


def import_callable(path: str, spec: ImportOption) -> Callable[..., Any]:
    """Import and return the function or class at the import path `path`, written as `module:name`.

    The working directory is searched too.
    """
    module_name, _, name = path.partition(":")
    option = flag(spec.option)
    if (cwd := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, cwd)
    try:
        module = importlib.import_module(module_name)
    except ImportError as error:
        raise UsageError(
            f"Cannot import '{module_name}' for {option} ({error}). {capitalize_first(spec.advice)}"
        ) from error
    except (Exception, SystemExit) as error:  # user code may raise anything, and a script may call sys.exit
        raise wrap_user_exception(f"Importing '{module_name}' for {option}", error) from error
    target: Callable[..., Any] | None = getattr(module, name, None)
    if not callable(target):
        raise UsageError(
            f"Module '{module_name}' has no {spec.kind} '{name}'. Give {option} in the form module:{spec.kind}."
        )
    return target


def is_import_path(text: str) -> bool:
    """Return whether `text` has the form of an import path, module:name."""
    module, _, name = text.partition(":")
    return bool(module) and name.partition(".")[0].isidentifier()


def wrap_user_exception(subject: str, error: Exception | SystemExit) -> UsageError:
    """Return a `UsageError` that reports an exception from user code, with the file and line if they are known.

    `subject` is the start of the message, and names the call that failed.
    """
    text = (str(error).strip().splitlines() or ["no message"])[0]
    user_frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_user_code(frame.filename)]
    location = (
        f" in {user_frames[-1].filename}, line {user_frames[-1].lineno}. Fix the error there" if user_frames else ""
    )
    return UsageError(f"{subject} raised {type(error).__name__} ({text}){location}.")


def _is_user_code(filename: str) -> bool:
    """Return whether a file is user code: not part of Anabranch, an installed package or the standard library."""
    path = Path(filename)
    installed = {"site-packages", "dist-packages"} & set(path.parts) or path.is_relative_to(_STANDARD_LIBRARY)
    return not (installed or filename.startswith("<frozen") or path.is_relative_to(_PACKAGE_DIR))
