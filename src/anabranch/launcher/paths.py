"""The paths in a command's words and in a configuration, in the ways in which people write them."""

import glob
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path, PurePosixPath, PureWindowsPath

from anabranch.sites import find_name_problem
from anabranch.utils.platforms import IS_WINDOWS

_OUTPUT_OPTION = re.compile(
    r"-*([\w-]+\.)*(o|out|output|outputs|backup|(run|exp|experiment|project).?name|"
    r"((out|output|save|log|logging|work|default.root).?(dir|path|folder|file)))"
)
_ABSOLUTE = re.compile(r"""(?:^|(?<=[=,:@\["']))(?:~|/(?!/)|[A-Za-z]:[\\/])[^,\]"']*""")
_SEPARATORS = re.compile(r"""[,:;@\[\]"']""")
_SETTING = re.compile(r"""([\w.-]+)["']?(?:\s*[:=]\s*| +)["']?([^\s"',;]{1,1000})""")
_QUOTED = re.compile(r"""["']([^"'\n]{1,200})["']""")
_CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".sh", ".bash", ".ps1", ".py")
_MAX_CONFIGURATION_BYTES = 256 << 10
_MAX_PATH = 1000
_MAX_OPTION = 200
_SIGNS = 4  # A path follows one of the first equals signs in a word, or the last.


def shorten_command(command: Sequence[str], root: Path) -> list[str]:
    """Return `command` as another machine can run it in its own copy of the folder `root`."""
    return [_shorten_program(command[0], root), *(shorten(word, root) for word in command[1:])]


def shorten(word: str, root: Path) -> str:
    """Return `word` with relative paths in place of those that lead into `root`, also by ~ or a link."""
    word = _ABSOLUTE.sub(lambda match: _shorten_path(match[0], root), word)
    option, equals, value = word.rpartition("=")
    is_windows_path = IS_WINDOWS and not Path(value).is_absolute() and _exists(value)
    return f"{option}{equals}{Path(value).as_posix()}" if is_windows_path else word


def is_environment(folder: Path) -> bool:
    """Return whether `folder` is an environment of Python or of conda."""
    return (folder / "pyvenv.cfg").is_file() or (folder / "conda-meta").is_dir()


def list_named(words: Sequence[str]) -> list[str]:
    """Return the existing paths that a command names, also in values, lists, patterns, `-m MODULE` or `MODULE:NAME`."""
    candidates = [words[0]] if "/" in words[0] and "=" not in words[0] else []
    for before, word in pairwise(["", *words]):
        if not (before or word.startswith("--")):
            continue
        candidates += _split_word(word)
        value = word.partition("=")[2] or word
        if module := re.fullmatch(r"(\w+)[\w.]*" + ("" if before == "-m" else r":\w+.*"), value):
            candidates += [module[1], f"{module[1]}.py"]
    return list(dict.fromkeys(path for each in candidates for path in _expand(each)))


def list_output_values(words: Sequence[str]) -> list[str]:
    """Return the values of options such as --output_dir. This guess only ever keeps a file from being sent."""
    pairs = [*pairwise(words), *(word.split("=", 1) for word in words if "=" in word)]
    return [value for option, value in pairs if _OUTPUT_OPTION.fullmatch(option) and "\0" not in value]


def is_configuration(name: str) -> bool:
    """Return whether the file with that `name` is a script or a configuration."""
    return name.endswith(_CONFIGURATIONS)


def read_configured(path: Path, root: Path) -> tuple[list[str], list[str]]:
    """Return the existing paths that a configuration or a script at `path` names, and the values of its outputs."""
    text = ""
    with suppress(OSError):
        if path.suffix in _CONFIGURATIONS and path.is_file() and path.stat().st_size <= _MAX_CONFIGURATION_BYTES:
            text = re.sub(r"(?m)(^|\s)#.*", "", path.read_text("utf-8-sig", "replace"))
    keys = [key for key in re.finditer(r"[\w.-]+", text) if len(key[0]) <= _MAX_OPTION]
    settings = (_SETTING.match(text, key.start()) for key in keys if _OUTPUT_OPTION.fullmatch(key[0].lower()))
    outputs = dict.fromkeys(shorten(each[2], root) for each in settings if each)
    words = _QUOTED.findall(text)
    if path.suffix == ".py":  # A pattern without a folder is usually meant for one that the code has chosen.
        words = [word for word in words if not word.startswith("*")]
    else:
        words += [part for word in text.split() if not word.endswith(":") for part in _split_word(word)]
    values = dict.fromkeys(shorten(word, root) for word in dict.fromkeys(words) if len(word) <= _MAX_PATH)
    named = [each for value in values if value not in outputs for each in _expand(value)]
    return [each for each in named if Path(each).parts and not is_outside(each)], list(outputs)


def list_outside(words: Sequence[str]) -> list[str]:
    """Return the paths in a command that lead out of its working folder on any system."""
    pieces = (piece for word in words[1:] if "://" not in word for piece in re.split(r"""[=,;@\[\]"']""", word))
    return list(dict.fromkeys(filter(is_outside, pieces)))


def is_outside(path: str) -> bool:
    """Return whether `path` is absolute, begins with ~, or has a part that goes up."""
    is_absolute = PurePosixPath(path).is_absolute() or PureWindowsPath(path).is_absolute()
    return is_absolute or path.startswith("~") or ".." in PureWindowsPath(os.path.normpath(path)).parts


def _shorten_program(word: str, root: Path) -> str:
    """Return the name of a program that is installed here, and elsewhere has another path."""
    path = Path(shorten(word, root))
    if len(Path(word).parts) == 1 and word == path.name:
        return word
    is_installed = (
        path.is_absolute()
        or find_name_problem(path.as_posix())
        or (path.parents[1:] and is_environment(path.parents[1]))
    )
    return path.name.removesuffix(".exe") if is_installed else f"./{path.as_posix()}"


def _shorten_path(text: str, root: Path) -> str:
    with suppress(OSError, RuntimeError, ValueError):
        path = Path(os.path.normpath(Path(text).expanduser()))
        for start in [*reversed(path.parents), path] if path.is_absolute() else ():
            if not start.exists():
                break
            if start.resolve().is_relative_to(root):
                inner = (start.resolve() / path.relative_to(start)).relative_to(root).as_posix()
                return inner + "/" * text.endswith("/")
    return text


def _split_word(word: str) -> Iterator[str]:
    """Yield `word` and the entries of any list in it, each also without a name and an equals sign at its start."""
    parts = word.split("=")
    last_address = max((number for number, part in enumerate(parts) if "://" in part), default=-1)
    for entry in (word, *map(str.strip, _SEPARATORS.split("=".join(parts[last_address + 1 :])))):
        yield from (entry.split("=", signs)[-1] for signs in range(min(_SIGNS, entry.count("=")) + 1))
        yield entry.rpartition("=")[2]


def _expand(value: str) -> list[str]:
    """Return `value` if it exists, or else the paths that it matches. A pattern needs a folder or a suffix."""
    if _exists(value):
        return [value]
    pattern = re.sub(r"\{[^{}]*(\.\.|,)[^{}]*\}", "*", value)
    is_pattern = re.search(r"[*?\[]", pattern) and re.search(r"^(\./)?\w[^*?\[]*/|\.\w+$", pattern)
    if not is_pattern or is_outside(pattern) or "\0" in pattern:
        return []
    return sorted(glob.glob(pattern, recursive=True))  # noqa: PTH207 - it skips hidden files, as a shell does


def _exists(path: str) -> bool:
    return os.path.exists(path)  # noqa: PTH110 - it never raises
