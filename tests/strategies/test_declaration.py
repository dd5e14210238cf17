"""Tests that a declared class and one catalog entry make a strategy available to commands and config files."""

import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import get_args

import pytest

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import BMUF, CATALOGUE, Task, strategy
from anabranch.strategies.registry.catalogue import Options, inspect_strategy, make_strategy
from anabranch.strategies.registry.declaration import declaration_of, declared
from anabranch.training.config.parallel import strategy_fields
from anabranch.training.config.schema import GROUPS, Config, ParallelOptions
from anabranch.types import Step
from anabranch.utils.fields import option, options_of

TINY = "--model mlp:64-8-10 --epochs 1 --workers 2 --threads 1"
COMMANDS = {
    "help": "train --help all",
    "flag": f"train --strategy tethered --pull-every 3 {TINY} --out flag",
    "file": f"train --config own.toml {TINY} --out file",
    "compare": "compare --strategies 'tethered --pull-every 3,allreduce' --seeds 1 --budget 1 --workers 2 --epochs 1 "
    "--model mlp:64-8-10 --jobs 2 --out compare",
    "foreign": "train --pull-every 3",
    "range": "train --strategy tethered --pull-strength 2",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run `COMMANDS` with an extra strategy in the catalog, and return a folder with each output in `NAME.txt`.

    This is long, because the strategy must be added in a new Python, before the options are built.
    """
    directory = tmp_path_factory.mktemp("extra_strategy")
    (directory / "own.toml").write_text('[parallel]\nstrategy = "tethered"\npull_strength = 0.25\n')
    path = os.pathsep.join([str(Path(__file__).parent), *sys.path])
    process = subprocess.run(
        [sys.executable, "-c", "import sys, extra_strategy; extra_strategy.run(sys.argv[1:])", *COMMANDS.values()],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": path, "PYTHONUNBUFFERED": "1", "ANABRANCH_PAGES": "none", "COLUMNS": "100"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    sections = re.split(r"^=== (\d+)$", process.stdout, flags=re.MULTILINE)
    assert len(sections) == 2 * len(COMMANDS) + 1, process.stdout
    for name, text, code in zip(COMMANDS, sections[::2], sections[1::2], strict=False):
        assert code == ("2" if name in ("foreign", "range") else "0"), text
        (directory / f"{name}.txt").write_text(text)
    return directory


@pytest.mark.processes
def test_help_lists_new_strategy_and_its_options(folder: Path) -> None:
    text = re.sub(r"[\s│]+", " ", (folder / "help.txt").read_text())
    assert "tethered: replicas train locally and are pulled toward their mean." in text
    assert "--pull-every INT tethered: batches between two pulls. Default: 4. --pull-strength" in text
    assert "--pull-strength FLOAT tethered: fraction of the distance per pull. Default: 0.5." in text
    assert re.search(r"it is 0 for [a-z, -]+ and tethered", text)  # --momentum


@pytest.mark.processes
def test_new_strategy_takes_options_from_flags_and_config_file(folder: Path) -> None:
    flag, file = (tomllib.loads((folder / name / "config.toml").read_text())["parallel"] for name in ("flag", "file"))
    assert (flag["strategy"], flag["pull_every"], "pull_strength" in flag) == ("tethered", 3, False)
    assert (file["strategy"], file["pull_strength"], "pull_every" in file) == ("tethered", 0.25, False)
    one, other = (json.loads((folder / name / "summary.json").read_text()) for name in ("flag", "file"))
    assert one["weights_sha256"] != other["weights_sha256"]  # the options take effect


@pytest.mark.processes
def test_compare_command_accepts_a_newly_registered_strategy(folder: Path) -> None:
    comparison = json.loads((folder / "compare" / "comparison.json").read_text())
    assert "tethered --pull-every 3" in json.dumps(comparison)


@pytest.mark.processes
def test_new_strategy_flags_are_rejected_when_out_of_range_or_used_with_another_strategy(folder: Path) -> None:
    foreign, out_of_range = ((folder / f"{name}.txt").read_text() for name in ("foreign", "range"))
    assert "--pull-every 3 cannot be combined with --strategy averaging." in foreign
    assert "supports it: tethered." in foreign
    assert "--pull-strength (strength) must be a number above 0 and up to 1, not 2.0. Default: 0.5." in out_of_range


@pytest.mark.parametrize("name", CATALOGUE)
def test_every_strategy_rejects_out_of_range_options(name: str) -> None:
    kind = CATALOGUE[name].kind
    assert kind is not None
    for declaration in options_of(kind):
        if declaration.flag is not None and str(declaration.range):
            flag = declaration.flag.replace("_", "-")
            with pytest.raises(UsageError, match=f"--{flag} .*must be {re.escape(str(declaration.range))}, not -1"):
                strategy(name, Rule(), Options(**{declaration.flag: -1}))


def test_strategy_flags_do_not_collide_with_other_options() -> None:
    declared = {flag for entry in CATALOGUE.values() for flag in entry.takes} - {"hosting"}
    groups = [type(getattr(Config(), group)) for group in GROUPS]
    others = {f.name for group in groups if group is not ParallelOptions for f in fields(group)}
    assert not declared & (others | {"strategy", "workers", "server", "shards", "reassign", "backend", "threads"})
    assert declared <= {f.name for f in fields(ParallelOptions)}


@dataclass(frozen=True)
class Switched:
    """Strategy with two switches. Leaving `tidy` unset must not turn it off."""

    eager: bool = option(False, "whether it hurries")
    tidy: bool = option(True, "whether it cleans up")
    every: float = option(0.5, "epochs between two rests")

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        return iter(())


def test_unset_options_keep_strategy_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    declared("switched", "it rests")(Switched)
    entry = declaration_of(Switched)
    assert entry is not None
    with monkeypatch.context() as patch:
        patch.setitem(CATALOGUE, "switched", entry)
        actual = {name: (get_args(kind)[0], default.default) for name, kind, default in strategy_fields()}
        assert strategy("switched", Rule(), Options(tidy=False)) == Switched(tidy=False)
    assert actual["eager"] == (bool, False)
    assert actual["tidy"] == (bool | None, None)
    assert actual["every"] == (int | float | None, None)  # shared with strategies that count batches
    assert ParallelOptions().explicit_strategy_options() == {}


def test_subclass_of_builtin_strategy_takes_same_flags() -> None:
    class Calm(BMUF):
        """Subclass that a user would pass as `--strategy module:Calm`."""

    rule = Rule("sgd", 0.1)
    actual = inspect_strategy(Calm)
    assert actual.takes["outer_momentum"] == "block_momentum"
    assert make_strategy("Calm", rule, Options(outer_momentum=0.25), Calm) == Calm(rule, block_momentum=0.25)


@pytest.mark.parametrize("name", CATALOGUE)
def test_inspecting_a_builtin_strategy_class_reproduces_its_catalog_entry(name: str) -> None:
    builtin = CATALOGUE[name]
    assert builtin.kind is not None
    actual = inspect_strategy(builtin.kind)
    assert replace(actual, counted=builtin.counted, name=name, summary=builtin.summary, kind=builtin.kind) == builtin
