"""Check that this version of Anabranch keeps the promises of the released ones.

    python compat/check.py              check the public names and options, the programs and the stored files
    python compat/check.py --only NAME  check only `surface`, a program, or a stored or owed folder
    python compat/check.py --add        add this version's new documented names and options to api.json

It prints a line for each failure, and exits with code 1 if there is one. It needs only Anabranch.
"""

import argparse
import builtins
import contextlib
import dataclasses
import gc
import importlib
import inspect
import io
import json
import multiprocessing
import os
import pkgutil
import re
import runpy
import shlex
import shutil
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib.metadata import entry_points
from itertools import chain, zip_longest
from multiprocessing.context import ForkProcess
from pathlib import Path
from typing import Any, TypeVar
from unittest import mock

HERE = Path(__file__).resolve().parent
REFERENCE = Path("docs/reference")  # in the project's root; only --add reads it
SECONDS = 150  # for one program, or for all that is done with one stored folder
STARTING_MPI = ("MpiCommunicator",)  # which to look up needs a library that not every machine has
OPTIONAL = ("SpreadCallback",)  # which need transformers or Lightning: programs check them
SLOW_IMPORTS = ("torch._dynamo", "numba")  # which dozens of checks would each import
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
HELP_ENTRY = re.compile(r"^  --(\[no-\])?([a-z][a-z0-9-]*)(?: (\S+))?(?=  |$)(.*(?:\n {8}.*)*)", re.MULTILINE)
WITH_TOPICS = ("train", "simulate", "compare")  # their plain --help lists only some of the options
WITHOUT_TYRO = ("host", "check")
ARGUMENTS = {"predict": ["x", "y"]} | {name: ["x"] for name in ("reproduce", "report", "evaluate", "sample", "export")}
ARGUMENTS |= {"invite": ["x", "--keys", "y"], "revoke": ["x", "--keys", "y"], "status": ["x"], "join": ["x"]}
ARGUMENTS["split"] = ["--model", "mlp:4-2"]  # what each command requires
DEFAULTS_IN_WORDS = {"reproduce": ("--repeats", "--dtype", "--jobs", "--out")}  # their value is None until the run
Task = tuple[str, Callable[[], Iterator[str]]]  # its name, and what tells its failures


# The surface: what api.json holds, of the present version


def surface(recorded: dict[str, Any]) -> dict[str, Any]:
    """Describe the public names of the recorded modules, and the single names that are recorded of other modules."""
    values = {}
    for module in recorded["modules"]:
        found = importlib.import_module(module)
        for name in getattr(found, "__all__", None) or dir(found):
            if name not in STARTING_MPI and not name.startswith("_") and _public(getattr(found, name), found):
                values[f"{module}.{name}"] = getattr(found, name)
    for path in recorded["names"].keys() - values.keys():  # an alias counts, listed in __all__ or not
        with contextlib.suppress(ImportError, AttributeError):
            values[path] = pkgutil.resolve_name(path)
    names = {path: described(value) for path, value in values.items()}
    classes = {path: value for path, value in values.items() if inspect.isclass(value)}
    for path, kind in classes.items():  # a base class counts under each of its public names
        names[path]["bases"] |= {at.split(".")[-1]: True for at, base in classes.items() if base in kind.__mro__[1:]}
    return names


def _public(value: Any, module: Any) -> bool:
    """Return whether the module lists the value or, if it has no `__all__`, defines it."""
    home = str(getattr(value, "__module__", ""))
    own = home.startswith("anabranch.") if module.__name__ == "anabranch" else home == module.__name__
    return hasattr(module, "__all__") or (own and not isinstance(value, TypeVar))


def described(value: Any) -> Any:
    """Describe a class by its parameters, bases and members, a function by its parameters, and the rest by type."""
    if inspect.isclass(value):
        bases = {
            base.__name__: True for base in value.__mro__[1:-1] if base.__module__.startswith(("anabranch", "builtins"))
        }
        return {"call": parameters(value), "bases": bases, "members": dict(sorted(members(value)))}
    return {"call": parameters(value)} if inspect.isroutine(value) else {"value": type(value).__name__}


def members(kind: type) -> Iterator[tuple[str, Any]]:
    """Public methods with their parameters, properties and fields, without those of other packages' bases."""
    for base in reversed(kind.__mro__):
        if base.__module__.startswith("anabranch"):
            for name in {**vars(base), **inspect.get_annotations(base)}:
                if not name.startswith("_"):
                    value = inspect.getattr_static(kind, name, None)
                    routine = inspect.isroutine(value) or isinstance(value, classmethod | staticmethod)
                    yield name, parameters(getattr(kind, name)) if routine else "attribute"


def parameters(function: Any) -> dict[str, Any] | None:
    """Kind and default of each, in order."""
    try:
        found = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return {
        p.name: {"kind": p.kind.name} | ({} if p.default is p.empty else {"default": plain(p.default)}) for p in found
    }


def plain(value: Any) -> Any:
    """As JSON has it; a dataclass by its fields, so that a new one changes nothing."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if value is None or isinstance(value, str | bool | int) or (isinstance(value, float) and value - value == 0):
        return value
    return re.sub(r" at 0x[0-9a-f]+", "", getattr(value, "__qualname__", repr(value)))


def documented() -> Iterator[str]:
    """Yield the names that the API reference lists. They belong to the module in their heading, unless dotted."""
    for page in sorted(REFERENCE.glob("*.md")):
        for section in re.split(r"^(?=## )", page.read_text(encoding="utf-8"), flags=re.MULTILINE):
            heading = re.match(r"## .*`(anabranch[\w.]*)`", section)
            for item in re.findall(r"^- \[(`[^\]]+`)\]\(\.\./\.\./src/", section, flags=re.MULTILINE):
                for name in re.findall("`(.+?)`", item):
                    if name.split(".")[-1] not in STARTING_MPI + OPTIONAL:
                        yield f"{heading[1] if heading and '.' not in name else 'anabranch'}.{name}"


def options(name: str) -> dict[str, Any]:
    """Return the options and aliases in a command's help, with the defaults and choices that its parser confirms."""
    usual, entries = parsed(name), HELP_ENTRY.findall(help_page(name))
    if usual is None:
        raise SystemExit(f"The options of anabranch {name} cannot be read. Add it to ARGUMENTS or WITHOUT_TYRO.")
    if not entries:
        raise SystemExit(f"The help of anabranch {name} lists no options that HELP_ENTRY recognizes.")
    found: dict[str, Any] = {flag: {"default": None, "choices": {}} for flag in ("-h", "--help")}
    for negatable, word, values, lines in entries:
        option, text = f"--{word}", " ".join(lines.split())
        choices = [x for x in values.split("|") if "|" in values and re.fullmatch(r"[a-z0-9-]+", x)]
        choices = [x for x in choices if parsed(name, option, x) is not None]
        if values:  # a default in words is None to the parser
            stated = re.findall(r"Default: (\S+?)[.,]?(?: |$)", text)
            default = next((x for x in (*stated, "None", *choices) if parsed(name, option, x) == usual), None)
        else:
            default = str(parsed(name, option) == usual)
            if negatable and default == "False" and parsed(name, f"--no-{word}") != usual:  # It is unset by default.
                default = None
        found.setdefault(option, {"default": default, "choices": dict.fromkeys(choices, True)})
        for other in [f"--no-{word}"] * bool(negatable) + re.findall(r"Alias: (--[a-z-]+)", text):
            found.setdefault(other, {"default": default, "choices": {}})
    return found


def help_page(name: str) -> str:
    """Return the help that lists all options of a command."""
    return said_by(name, "--help", *["all"] * (name in WITH_TOPICS))


def said_by(*words: str) -> str:
    """Return what a command writes to standard output."""
    with tempfile.TemporaryFile("w+") as file:
        kept = os.dup(1)
        sys.stdout.flush()
        os.dup2(file.fileno(), 1)
        try:
            command(*words)
        finally:
            sys.stdout.flush()
            os.dup2(kept, 1)
        file.seek(0)
        return file.read()


@cache
def program() -> Callable[[list[str]], int]:
    """Return what the command `anabranch` calls. Looking it up reads the metadata of every installed package."""
    (script,) = entry_points(group="console_scripts", name="anabranch")
    main: Callable[[list[str]], int] = script.load()
    return main


def command(*words: str) -> int:
    """Run `anabranch WORDS` in this process."""
    return program()(list(words))


class Parsed(BaseException):
    """Ends a command when its options have been parsed."""


def parsed(name: str, *words: str) -> Any:
    """Return the options that a command reads from these words, or None if it refuses them. It does not run."""
    import tyro

    owner, parser = tyro, "cli"
    if name in WITHOUT_TYRO:
        owner, parser = importlib.import_module("anabranch.cli.launcher_arguments"), "parse_plain_options"
    parse = getattr(owner, parser)

    def stop(*args: Any, **kwargs: Any) -> None:
        raise Parsed(parse(*args, **kwargs))

    try:
        with mock.patch.object(owner, parser, stop), contextlib.redirect_stderr(io.StringIO()):
            command(name, *ARGUMENTS.get(name, ()), *words)
    except Parsed as result:
        return result.args[0]
    return None


def lost_options(name: str, recorded: dict[str, Any]) -> Iterator[str]:
    """Options, defaults and choices that a command has lost. The parser decides, so --help may be laid out freely."""
    usual = parsed(name)
    if usual is None:
        yield f"anabranch {name} is gone, or takes other arguments"
        return
    known = {option: old for option, old in recorded.items() if option.startswith("-")}  # for RUN, see ARGUMENTS
    in_words = DEFAULTS_IN_WORDS.get(name, ())
    valued = [(x, old["default"]) for x, old in known.items() if old["default"] not in (None, "True", "False")]
    confirmed = set(valued) - set(failing(valued, lambda *words: bool(parsed(name, *words) == usual)))
    for option, old in known.items():
        if option in in_words:
            if not is_unset(usual, parsed(name, option, next(iter(old["choices"]), "7"))):
                yield f"anabranch {name} {option} is gone, or has a fixed default now"
        elif (option, old["default"]) not in confirmed and not has_default(name, option, old, usual):
            yield f"anabranch {name} {option} is gone, or its default is no longer {old['default']}"
    page, refused = help_page(name), set()
    choices = [[(option, choice) for choice in old["choices"]] for option, old in known.items()]
    for pairs in zip_longest(*choices):  # one choice of each option at a time
        refused.update(failing(list(filter(None, pairs)), lambda *words: parsed(name, *words) is not None))
    for option, choice in chain(*choices):
        # The parser takes any text for some options, which are checked later: then the help must name the choice.
        exists = re.search(rf"\b{re.escape(choice)}\b", page) or parsed(name, option, "no-such-choice") is None
        if (option, choice) in refused or not exists:
            yield f"anabranch {name} {option} no longer takes {choice}"


def failing(pairs: list[tuple[str, str]], passes: Callable[..., bool]) -> list[tuple[str, str]]:
    """Return the options and values that do not pass. Parsing is slow, so try them together, and then in halves."""
    if not pairs or passes(*chain(*pairs)):
        return []
    half = len(pairs) // 2
    return failing(pairs[:half], passes) + failing(pairs[half:], passes) if half else pairs


def has_default(name: str, option: str, old: dict[str, Any], usual: Any) -> bool:
    """Whether the command takes the option, and giving its recorded default changes nothing."""
    if option in ("-h", "--help"):
        return command(name, option) == 0
    default = old["default"]
    if (switched := parsed(name, option)) is not None:  # a flag
        return default is None or (switched == usual) == (option.startswith("--no-") == (default == "False"))
    if default is None:
        return parsed(name, option, next(iter(old["choices"]), "1")) is not None
    return bool(parsed(name, option, default) == usual)


def is_unset(usual: Any, given: Any) -> bool:
    """Whether the one field in which the options differ is None by default."""
    return given is not None and [old for at, old in vars(usual).items() if old != vars(given)[at]] == [None]


def lost(old: Any, new: Any, where: str) -> Iterator[str]:
    """Yield what `old` has and `new` lacks: a name, a parameter, a default, a choice. Additions are fine."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name, value in old.items():
            if name not in new:
                yield f"{where}: {name} is gone"
            else:
                yield from lost(value, new[name], f"{where}: {name}" if where else name)
        if old and all(isinstance(value, dict) and "kind" in value for value in [*old.values(), *new.values()]):
            yield from _order(old, new, where)
    elif old != new and new not in POSITIONAL[1:]:  # a parameter that may now be given in both ways
        yield f"{where} was {old!r}, and is {new!r}"


def _order(old: dict[str, Any], new: dict[str, Any], where: str) -> Iterator[str]:
    before, now = ([name for name, p in each.items() if p["kind"] in POSITIONAL] for each in (old, new))
    if now[: len(before)] != before and set(before) <= set(now):
        yield f"{where}: parameters were in the order {before}, and are {now}"
    for name in new.keys() - old.keys():
        if "default" not in new[name] and not new[name]["kind"].startswith("VAR_"):
            yield f"{where}: the new parameter {name} must be given"


def check_surface() -> Iterator[str]:
    """api.json against the present version."""
    recorded = json.loads((HERE / "api.json").read_text(encoding="utf-8"))
    yield from lost(recorded["names"], surface(recorded), "names")
    for name, known in recorded["commands"].items():
        yield from lost_options(name, known)


def additions(recorded: dict[str, Any]) -> dict[str, Any]:
    """Return the recorded and documented names, without private parameters and base classes, and the options."""
    wanted = dict.fromkeys([*recorded["names"], *documented()])
    found = surface(recorded | {"names": wanted})
    if missing := wanted.keys() - found.keys():
        raise SystemExit(f"These names cannot be imported: {', '.join(sorted(missing))}")
    names = {path: found[path] for path in wanted}
    public = {path.split(".")[-1] for path in names} | set(dir(builtins))
    for entry in names.values():
        if entry.get("call"):
            entry["call"] = {name: p for name, p in entry["call"].items() if not name.startswith("_")}
        if "bases" in entry:
            entry["bases"] = {base: True for base in entry["bases"] if base in public}
    return {"names": names, "commands": {name: options(name) for name in recorded["commands"]}}


def added(old: Any, new: Any) -> Any:
    """`old`, with what only `new` has."""
    if not (isinstance(old, dict) and isinstance(new, dict)):
        return old
    return {name: added(value, new.get(name)) for name, value in old.items()} | {
        k: v for k, v in new.items() if k not in old
    }


# Programs, and what was stored


def check_program(path: Path) -> Iterator[str]:
    """Run a program, which must end without an exception."""
    sys.argv = [path.name]
    runpy.run_path(str(path), run_name="__main__")
    yield from ()


def check_stored(folder: Path) -> Iterator[str]:
    """Open a copy in all the ways that its opened.json lists, and compare what comes out."""
    shutil.copytree(folder, ".", dirs_exist_ok=True)
    for step in json.loads(Path("opened.json").read_text(encoding="utf-8"))["open"]:
        first, *words = shlex.split(step["run"])
        if first == "python":
            yield from check_program(Path(words[0]))
        elif code := command(*words):
            yield f"{step['run']}: exit code {code}: {last_line(Path('../said'))}"
            continue
        for name, right in step.get("gives", {}).items():
            if not Path(name).exists() or not Path(name).stat().st_size:
                yield f"{step['run']}: there is no {name}"
            elif name.endswith(".safetensors") and right:
                yield from far(Path(name), Path(right["like"]), right["within"], step["run"])
            elif right:
                yield from wrong(json.loads(Path(name).read_text(encoding="utf-8")), right, f"{step['run']}: {name}")


def last_line(said: Path) -> str:
    """Of what a process has said, which is where a command names what is wrong."""
    return (said.read_text(encoding="utf-8", errors="replace").strip().splitlines() or ["no message"])[-1]


def wrong(found: Any, right: Any, where: str) -> Iterator[str]:
    """Numbers stand as [value, tolerance]. Hashes hold on one processor alone: another one is told, and no failure."""
    if isinstance(right, dict):
        for name, value in right.items():
            at = int(name) if isinstance(found, list) else name
            try:
                inner = found[at]
            except (KeyError, IndexError):
                yield f"{where} has no {name}"
                continue
            yield from wrong(inner, value, f"{where}, {name}")
    elif isinstance(right, list):
        if not isinstance(found, int | float) or not abs(found - right[0]) <= right[1]:
            yield f"{where} is {found}, not {right[0]} ± {right[1]}"
    elif found != right:
        yield f"{'note: ' * where.endswith('sha256')}{where} is {found!r}, not {right!r}"


def far(found: Path, like: Path, within: float, where: str) -> Iterator[str]:
    """Whether two files of tensors differ by more than a fraction of their length."""
    from safetensors.torch import load_file

    new, old = load_file(found), load_file(like)
    for name, tensor in old.items():
        if name not in new or new[name].shape != tensor.shape:
            yield f"{where}: {found} has no {name} of shape {list(tensor.shape)}"
        elif not (distance := float((new[name] - tensor).double().norm() / (tensor.double().norm() + 1e-9))) <= within:
            yield f"{where}: {found}, {name} is {distance:.2g} of its length away, more than {within:g}"


# Running them


def in_a_folder_of_its_own(task: Task, place: Path) -> None:
    """One task, in this process, which was made for it."""
    _, failures = task
    with (place / "said").open("w") as said:
        os.dup2(said.fileno(), 1)
        os.dup2(said.fileno(), 2)
    (place / "work").mkdir()
    os.chdir(place / "work")
    sys.path.insert(0, str(place / "work"))
    os.environ |= {
        "ANABRANCH_PAGES": "none",
        "COLUMNS": "120",
        "PYTHONWARNINGS": "ignore",
        "PYTHONPATH": ":".join(sys.path),
    }
    warnings.simplefilter("ignore")
    try:
        found = list(failures())
    except BaseException as error:  # a program may raise anything, and end itself
        line = (str(error).strip().splitlines() or [""])[0]
        own = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.name == "<module>"]
        line += f" ({Path(own[0].filename).name}, line {own[0].lineno})" if own else ""
        found = [f"{type(error).__name__}: {line}"] if not isinstance(error, SystemExit) or error.code else []
    (place / "found.json").write_text(json.dumps(found))


def failures_of(tasks: list[Task], jobs: int, seconds: float) -> Iterator[tuple[str, str]]:
    """Each task in a process forked from this one, which has imported torch: that saves seconds for each."""
    for library in SLOW_IMPORTS:
        importlib.import_module(library)
    gc.freeze()  # A collection in a child would copy the memory of all modules.
    context, waiting = multiprocessing.get_context("fork"), list(tasks)
    running: dict[str, tuple[ForkProcess, Path, float]] = {}
    with tempfile.TemporaryDirectory(prefix="compat-") as top:
        while waiting or running:
            while waiting and len(running) < jobs:
                task = waiting.pop(0)
                (place := Path(top) / task[0]).mkdir()
                process = context.Process(target=in_a_folder_of_its_own, args=(task, place))
                process.start()
                running[task[0]] = process, place, time.monotonic()
            time.sleep(0.02)
            for name, (process, place, began) in list(running.items()):
                if process.is_alive() and time.monotonic() - began < seconds:
                    continue
                late = process.is_alive()
                process.kill()
                process.join()
                del running[name]
                found = place / "found.json"
                ended = f"it {'was too slow' if late else 'died'}: {last_line(place / 'said')}"
                yield from ((name, text) for text in (json.loads(found.read_text()) if found.exists() else [ended]))


def main() -> int:
    """Run the checks; return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", metavar="NAME", action="append", default=[])
    parser.add_argument("--skip", metavar="NAME", action="append", default=[], help="a check that is itself wrong")
    parser.add_argument("--add", action="store_true")
    parser.add_argument(
        "--seconds", type=float, default=SECONDS, help="time limit of one check; raise it on a busy machine"
    )
    parser.add_argument("--jobs", type=int, default=min(2, len(os.sched_getaffinity(0))))
    asked, began = parser.parse_args(), time.monotonic()
    import anabranch

    _ = anabranch.fit, anabranch.BernoulliRBM  # are imported when they are named: before the processes are forked
    if asked.add:
        if not REFERENCE.is_dir():
            parser.error(f"--add reads {REFERENCE}: run it from the project's root")
        os.environ["COLUMNS"] = "120"
        recorded = json.loads((HERE / "api.json").read_text(encoding="utf-8"))
        text = json.dumps(added(recorded, additions(recorded)), indent=1, ensure_ascii=False)
        (HERE / "api.json").write_text(text + "\n", encoding="utf-8")
        return 0
    stored, programs = sorted(HERE.glob("stored/*/opened.json")), sorted(HERE.glob("programs/*.py"))
    stored += [path for path in sorted(HERE.glob("owed/*/opened.json")) if path.parent.name in asked.only]
    tasks: list[Task] = [("surface", check_surface)]
    tasks += [(path.parent.name, partial(check_stored, path.parent)) for path in stored]
    tasks += [(path.stem, partial(check_program, path)) for path in programs]
    chosen = [task for task in tasks if task[0] in (asked.only or [task[0]]) and task[0] not in asked.skip]
    if (unknown := set(asked.only) - {name for name, _ in tasks}) or not chosen:
        known = ", ".join(name for name, _ in tasks)
        parser.error(f"there is no {', '.join(unknown) or 'check left'}: choose one of {known}")
    failed = 0
    for name, text in failures_of(chosen, asked.jobs, asked.seconds):
        failed += not text.startswith("note: ")
        print(f"{name}: {text}", flush=True)
    print(f"{failed} failures in {len(chosen)} checks, {time.monotonic() - began:.0f} s")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
