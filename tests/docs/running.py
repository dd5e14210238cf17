"""Run all code blocks of a page from top to bottom, and report the location of any failure."""

import contextlib
import io
import json
import linecache
import os
import shutil
import sys
import tomllib
import types
import warnings
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from markdown_pages import ROOT, Block, blocks
from programs import PROGRAMS, run_program
from shell import Command, NeedsShell, commands
from stage import HUB_MODEL, USER_IMAGES, Stage, write_hub_model, write_images
from warm_python import python

from anabranch.simulation.cluster import load_cluster
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import read_toml

NO_CODE = (
    "text",
    "console",
    "diff",
)
"""Languages of the blocks that are not run. Any other language needs a handler."""

TIMEOUT_SECONDS = 120
"""Timeout for a script, whose ranks could deadlock."""


@dataclass(frozen=True)
class StepResult:
    """The result of one Python block or shell command.

    Attributes:
        block: The block that was run.
        command: The arguments as written on the page. Empty for Python.
        output: Captured stdout and stderr.
        names: The Python namespace afterwards.
    """

    block: Block
    command: tuple[str, ...]
    output: str
    names: dict[str, Any]


@dataclass(frozen=True)
class Ran:
    """The working directory of a page that was run, and the results of its steps in order."""

    folder: Path
    steps: tuple[StepResult, ...]

    def python_results(self) -> list[StepResult]:
        return [item for item in self.steps if item.block.language == "python"]

    def command_results(self, *argv: str) -> list[StepResult]:
        """Return the results of the commands that begin with `argv`."""
        return [item for item in self.steps if item.command[: len(argv)] == argv and item.command]


def run_page(page: str, folder: Path) -> Ran:
    """Run all blocks of a page.

    Raises:
        AssertionError: If a block fails or its language is not supported.
    """
    python()  # sets variables that later pages need, too
    kept = mock.patch.dict(os.environ)  # a page's Python may set variables
    with kept, pytest.MonkeyPatch.context() as patch, _unload_modules(folder):
        running = _PageRunner(page, Stage(folder), patch)
        if any(HUB_MODEL in block.text for block in blocks(page) if block.language not in NO_CODE):
            write_hub_model(running.stage.here / HUB_MODEL)
        commands_text = " ".join(block.text for block in blocks(page, "sh"))
        if "examples/" in commands_text:
            shutil.copytree(ROOT / "examples", running.stage.here / "examples")
        if f" {USER_IMAGES} " in commands_text and not any(USER_IMAGES in x.text for x in blocks(page, "python")):
            write_images(running.stage.here / USER_IMAGES)
        for block in blocks(page):
            running.block(block)
    return Ran(running.stage.here, tuple(running.steps))


@contextlib.contextmanager
def _unload_modules(folder: Path) -> Iterator[None]:
    """Unload the modules imported from `folder` on exit, so that the next page does not reuse them."""
    try:
        yield
    finally:
        files = {name: getattr(module, "__file__", None) or "" for name, module in sys.modules.items()}
        for name, file in files.items():
            if file.startswith(str(folder)):
                del sys.modules[name]


class _PageRunner:
    """A runner for the blocks of one page, which share a namespace and a working directory."""

    def __init__(self, page: str, stage: Stage, patch: pytest.MonkeyPatch) -> None:
        self.page, self.stage, self.patch = page, stage, patch
        self.steps: list[StepResult] = []
        self.module = types.ModuleType(f"page_{page.removesuffix('.md').replace('/', '_').replace('-', '_')}")
        patch.setitem(sys.modules, self.module.__name__, self.module)  # classes are looked up by module name
        patch.setattr(sys, "path", [str(stage.here), *sys.path])
        patch.setattr(sys, "executable", python())
        patch.chdir(stage.here)
        for name, value in stage.environment.items():
            patch.setenv(name, value)

    def block(self, block: Block) -> None:
        kinds: dict[str, Callable[[Block], None]] = {
            "python": self.python,
            "sh": self.shell,
            "toml": self.toml,
            "json": self.json,
            **dict.fromkeys(NO_CODE, lambda block: None),
        }
        if block.language not in kinds:
            raise AssertionError(
                f"{block.location}: unsupported language '{block.language}': see docs/reference/development.md"
            )
        if block.file:
            path = self.stage.here / block.file
            path.write_text(block.text)
            path.chmod(0o755)
        kinds[block.language](block)

    def python(self, block: Block) -> None:
        torch.manual_seed(0)  # user-defined modules draw their initial weights from the global RNG
        place = str(ROOT / block.page)
        code = compile("\n" * block.line + block.text, place, "exec")  # its line numbers are the page's
        with self._capture(block, block.line, ()), warnings.catch_warnings():
            # Allow the notices about how a table was preprocessed.
            warnings.filterwarnings("default", ".*(one-hot|treated as regression targets|Ignoring .* of )")
            if "\n# needs " not in block.text:  # a tool that the tests do not install
                exec(code, self.module.__dict__)

    def toml(self, block: Block) -> None:
        """Load the block as a cluster description or as the options of a run."""
        with self._capture(block, block.line, ("toml",)):
            path = self.stage.here / (block.file or "options.toml")
            path.write_text(block.text)
            if tomllib.loads(block.text).keys() & {"based_on", "network", "nodes", "compute"}:
                load_cluster(str(path))
            else:
                read_toml(path, Config())

    def json(self, block: Block) -> None:
        with self._capture(block, block.line, ("json",)):
            json.loads(block.text)

    def shell(self, block: Block) -> None:
        if not block.is_script:
            self.commands(block, block.text)
        elif not (block.file and self._is_started(block)):
            self.script(block)

    def commands(self, block: Block, text: str) -> None:
        try:
            parsed = commands(text)
        except NeedsShell:
            self.script(block)
            return
        for command in parsed:
            self.command(block, command)

    def command(self, block: Block, command: Command) -> None:
        line = block.line + command.line
        settings = {name: self._expand(value) for name, value in command.settings}
        if not command.argv:
            for name, value in settings.items():
                self.patch.setenv(name, value)
            return
        with self._capture(block, line, command.argv), pytest.MonkeyPatch.context() as patch:
            for name, value in settings.items():
                patch.setenv(name, value)
            argv = [self._expand(word) for word in command.argv]
            if argv[0] == "cd":
                self.patch.chdir(argv[1])
            elif argv[0] in PROGRAMS:
                PROGRAMS[argv[0]](argv[1:])
            else:
                run_program(argv, self.stage, TIMEOUT_SECONDS)

    def script(self, block: Block) -> None:
        """Run the block in a real shell, with stand-ins for `anabranch` and the cluster programs."""
        with self._capture(block, block.line, ("sh",)):
            run_program(["sh", "-ec", self.stage.remap_paths(block.text)], self.stage, TIMEOUT_SECONDS)

    def _is_started(self, script: Block) -> bool:
        later = [block for block in blocks(self.page, "sh") if block.line > script.line]
        return any(str(script.file) in block.text for block in later)

    def _expand(self, word: str) -> str:
        """Expand variables, remap paths, and replace a trailing DATE with the timestamp of the newest run."""
        expanded = os.path.expandvars(self.stage.remap_paths(word))
        matches = sorted(Path().glob(expanded.replace("DATE", "*"))) if expanded.endswith("DATE") else []
        return str(matches[-1]) if matches else expanded

    @contextlib.contextmanager
    def _capture(self, block: Block, line: int, argv: tuple[str, ...]) -> Iterator[None]:
        """Record the output and namespace of a step. On failure, report its location and last lines of output."""
        output = io.StringIO()
        try:
            with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
                yield
        except (Exception, SystemExit) as error:
            linecache.checkcache()
            last = "\n".join(output.getvalue().splitlines()[-25:])
            command = " ".join(argv) or "Python"
            raise AssertionError(f"{block.page}:{line}: {command}\n{last}\n{type(error).__name__}: {error}") from error
        self.steps.append(StepResult(block, argv, output.getvalue(), dict(self.module.__dict__)))
