"""How the tests handle each program that a page calls: run it, run a shortened form, or only check its arguments."""

import contextlib
import io
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from unittest import mock

import pytest
from documented_options import parse_command
from markdown_pages import ROOT
from packaging.specifiers import SpecifierSet
from reproducing import reproduce
from shortened import shorten_command
from stage import Stage
from time_limits import scale_timeout
from tiny_calibration import TINY

from anabranch.cli.main import main
from anabranch.data.sources import _digits_table
from anabranch.errors import UsageError
from anabranch.utils.launch import find_mpirun

_DIGITS = _digits_table()

SHORTENING_PATCHES: dict[str, object] = {
    "anabranch.cli.sample.LEARNING_STEPS": 5,
    "anabranch.data.sources._digits_table": lambda: _DIGITS[:600],
    "anabranch.cli.calibrate.COARSE": TINY,
    "anabranch.cli.calibrate._has_mpi": lambda: False,
}
"""Patches that shorten commands where no option can. Otherwise label units train for 1,000 steps, calibration takes
half a minute (tests/calibrate covers it on two ranks), and all digits are used, although a third suffices."""


class CommandError(AssertionError):
    """A documented command is invalid or fails."""


def anabranch(argv: Sequence[str]) -> None:
    """Run an `anabranch` command in this process, because a new process takes seconds to start."""
    if has_no_mpi() and "mpi" in argv:
        return
    if argv:
        parse_command(argv)
    if argv and argv[0] == "reproduce" and "--help" not in argv:
        reproduce(argv[1:])
        return
    with pytest.MonkeyPatch.context() as patch:
        for name, value in SHORTENING_PATCHES.items():
            patch.setattr(name, value)
        code = main(shorten_command(argv))
    may_report_problems = argv[:1] == ["doctor"]  # doctor exits with 1 if this machine has problems
    if code > int(may_report_problems):
        raise CommandError(f"anabranch {shlex.join(argv)} ended with exit code {code}")


def pip(argv: Sequence[str]) -> None:
    """Check without installing that the extras and constraints file exist, and that other packages are pinned."""
    if argv[0] != "install":
        raise CommandError(f"no rule for pip {argv[0]}")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    rest = list(argv[1:])
    while rest:
        argument = rest.pop(0)
        if argument in ("-c", "-r"):
            (ROOT / rest.pop(0)).stat()
        elif argument == "--index-url":
            rest.pop(0)
        elif argument not in ("-e", "--editable", "--no-deps", "--upgrade", "-U"):
            _check_requirement(argument, project)


def _check_requirement(argument: str, project: dict[str, dict[str, object]]) -> None:
    match = re.fullmatch(r"(?P<name>\.|[\w.-]+?)(?:\[(?P<extras>[\w,-]+)\])?(?P<version>[<>=]=.*)?", argument)
    if match is None:
        raise CommandError(f"pip cannot install '{argument}'")
    extras = set(filter(None, (match["extras"] or "").split(",")))
    if match["name"] in (".", project["name"]):
        if unknown := extras - set(project["optional-dependencies"]):
            raise CommandError(f"pyproject.toml has no extra {', '.join(unknown)}")
        return
    pinned = (ROOT / "constraints.txt").read_text().lower().splitlines()
    versions = [line.partition("==")[2].split()[0] for line in pinned if line.startswith(f"{match['name'].lower()}==")]
    if not any(SpecifierSet(match["version"] or "").contains(version) for version in versions):
        raise CommandError(f"constraints.txt has no {argument}")


def python(argv: Sequence[str]) -> None:
    """Run a page's script in this process. For a benchmark, only check the options (tests/benchmarks runs it)."""
    if argv[0].startswith("benchmarks/"):
        text = _help(argv[0]) if len(argv) > 1 else ""
        if unknown := [argument for argument in argv[1:] if argument.startswith("--") and argument not in text]:
            raise CommandError(f"{argv[0]} has no {', '.join(unknown)}")
        (ROOT / argv[0]).stat()
        return
    if argv[:2] == ["-m", "venv"]:
        _make_environment(Path(argv[2]))
        return
    if argv[0].startswith("-"):
        raise CommandError(f"no rule for python {argv[0]}")
    _run_as_main(Path(argv[0]), argv[1:])


def _make_environment(folder: Path) -> None:
    """Create an empty virtual environment. The packages are already installed in the current one."""
    (folder / "bin").mkdir(parents=True)
    (folder / "bin/activate").touch()


def source(argv: Sequence[str]) -> None:
    """Check that the file of `. FILE` exists. Sourcing it would only change shell variables."""
    Path(argv[0]).stat()


@cache
def _help(script: str) -> str:
    """Return the `--help` output of a benchmark script."""
    output = io.StringIO()
    patched_path = mock.patch.object(sys, "path", [str((ROOT / script).parent), *sys.path])
    with patched_path, contextlib.redirect_stdout(output), contextlib.suppress(SystemExit):
        _run_as_main(ROOT / script, ["--help"])
    return output.getvalue()


def _run_as_main(path: Path, arguments: Sequence[str]) -> None:
    with mock.patch.object(sys, "argv", [str(path), *arguments]):
        runpy.run_path(str(path), run_name="__main__")


def exists(program: str) -> Callable[[Sequence[str]], None]:
    """Return a handler that only checks that `program` exists. CI runs such programs separately."""

    def check_exists(_argv: Sequence[str]) -> None:
        if shutil.which(program) is None and not (ROOT / program).exists():
            raise CommandError(f"there is no {program}")

    return check_exists


def run_program(argv: Sequence[str], stage: Stage, seconds: int) -> None:
    """Run a command in a subprocess whose PATH contains only the programs of `stage`.

    Raises:
        CommandError: If the program is unknown or fails.
    """
    if shutil.which(argv[0], path=stage.path) is None:
        raise CommandError(f"no rule for '{argv[0]}': see docs/reference/development.md")
    if has_no_mpi() and re.search(r"\b(mpirun|mpiexec|srun)\b", " ".join(argv)):
        return
    environment = os.environ | {"PATH": stage.path}
    process = subprocess.run(
        [str(shutil.which(argv[0], path=stage.path)), *argv[1:]],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=scale_timeout(seconds),
    )
    print(process.stdout, process.stderr)
    if process.returncode:
        raise CommandError(f"{argv[0]} ended with exit code {process.returncode}")


@cache
def has_no_mpi() -> bool:
    """Return whether mpirun is missing. If so, commands that need it are skipped."""
    try:
        find_mpirun()
    except UsageError:
        return True
    return False


PROGRAMS: dict[str, Callable[[Sequence[str]], None]] = {
    "anabranch": anabranch,
    "pip": pip,
    "python": python,
    "python3": python,
    ".": source,
    **{name: exists(name) for name in ("pytest", "ruff", "mypy", "sphinx-build")},
    **{name: exists(name) for name in (".ci/run", ".ci/full", ".ci/check", ".ci/cuda", ".ci/windows", ".ci/versions")},
    ".ci/beside": exists(".ci/beside"),
    ".ci/tools": exists(".ci/tools"),
}
