"""A strategy is declared once: its class and a line of the catalogue are all that commands and files need."""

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
from anabranch.strategies.catalogue import Options, inspect_strategy, make_strategy
from anabranch.strategies.declaration import declaration_of, declared
from anabranch.training.config.parallel import strategy_fields
from anabranch.training.config.schema import GROUPS, Config, ParallelOptions
from anabranch.types import Step
from anabranch.utils.fields import option, options_of

TINY = "--model mlp:64-8-10 --epochs 1 --workers 2 --threads 1"
COMMANDS = {
    "help": "train --help",
    "flag": f"train --strategy tethered --pull-every 3 {TINY} --out flag",
    "file": f"train --config own.toml {TINY} --out file",
    "compare": "compare --strategies 'tethered --pull-every 3,allreduce' --seeds 1 --budget 1 --workers 2 --epochs 1 "
    "--model mlp:64-8-10 --jobs 2 --out compare",
    "foreign": "train --pull-every 3",
    "range": "train --strategy tethered --pull-strength 2",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where the commands ran with one strategy more in the catalogue; what each said is in a file of its name."""
    place = tmp_path_factory.mktemp("newcomer")
    (place / "own.toml").write_text('[parallel]\nstrategy = "tethered"\npull_strength = 0.25\n')
    path = os.pathsep.join([str(Path(__file__).parent), *sys.path])
    done = subprocess.run(
        [sys.executable, "-c", "import sys, newcomer; newcomer.run(sys.argv[1:])", *COMMANDS.values()],
        cwd=place,
        env=os.environ | {"PYTHONPATH": path, "PYTHONUNBUFFERED": "1", "ANABRANCH_PAGES": "none", "COLUMNS": "100"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    said = re.split(r"^=== (\d+)$", done.stdout, flags=re.MULTILINE)
    assert len(said) == 2 * len(COMMANDS) + 1, done.stdout
    for name, text, code in zip(COMMANDS, said[::2], said[1::2], strict=False):
        assert code == ("2" if name in ("foreign", "range") else "0"), text
        (place / f"{name}.txt").write_text(text)
    return place


@pytest.mark.processes
def test_help_tells_a_new_strategy_and_its_options(folder: Path) -> None:
    text = re.sub(r"[\s│]+", " ", (folder / "help.txt").read_text())
    assert "tethered: replicas learn alone, tied to their mean." in text
    assert "--pull-every INT tethered: batches between two pulls; 4 unless given. (default: None)" in text
    assert "--pull-strength FLOAT tethered: part of the way that a pull goes; 0.5 unless given." in text
    assert re.search(r"0 under [a-z, -]+ and tethered", text)  # --momentum


@pytest.mark.processes
def test_it_is_trained_by_flags_and_by_a_file(folder: Path) -> None:
    flag, file = (tomllib.loads((folder / name / "config.toml").read_text())["parallel"] for name in ("flag", "file"))
    assert (flag["strategy"], flag["pull_every"], "pull_strength" in flag) == ("tethered", 3, False)
    assert (file["strategy"], file["pull_strength"], "pull_every" in file) == ("tethered", 0.25, False)
    one, other = (json.loads((folder / name / "summary.json").read_text()) for name in ("flag", "file"))
    assert one["weights_sha256"] != other["weights_sha256"]  # its options reach it


@pytest.mark.processes
def test_it_is_compared(folder: Path) -> None:
    found = json.loads((folder / "compare" / "comparison.json").read_text())
    assert "tethered --pull-every 3" in json.dumps(found)


@pytest.mark.processes
def test_its_options_are_refused_where_they_mean_nothing(folder: Path) -> None:
    foreign, out_of_range = ((folder / f"{name}.txt").read_text() for name in ("foreign", "range"))
    assert "--pull-every 3 does not go with --strategy averaging: it goes with tethered." in foreign
    assert "--pull-strength (strength) must be a number above 0 and up to 1, not 2.0; it is 0.5 unless" in out_of_range


@pytest.mark.parametrize("name", CATALOGUE)
def test_every_strategy_refuses_numbers_out_of_its_ranges(name: str) -> None:
    kind = CATALOGUE[name].kind
    assert kind is not None
    for one in options_of(kind):
        if one.flag is not None and str(one.range):
            with pytest.raises(
                UsageError, match=f"--{one.flag.replace('_', '-')} .*must be {re.escape(str(one.range))}, not -1"
            ):
                strategy(name, Rule(), Options(**{one.flag: -1}))


def test_no_strategy_takes_the_flag_of_another_option() -> None:
    declared = {flag for entry in CATALOGUE.values() for flag in entry.takes} - {"hosting"}
    groups = [type(getattr(Config(), group)) for group in GROUPS]
    others = {f.name for group in groups if group is not ParallelOptions for f in fields(group)}
    assert not declared & (others | {"strategy", "workers", "server", "shards", "reassign", "world", "threads"})
    assert declared <= {f.name for f in fields(ParallelOptions)}


@dataclass(frozen=True)
class Switched:
    """Two switches: what is left open must not turn off the one that is on."""

    eager: bool = option(False, "whether it hurries")
    tidy: bool = option(True, "whether it cleans up")
    every: float = option(0.5, "epochs between two rests")

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        return iter(())


def test_options_can_be_left_open(monkeypatch: pytest.MonkeyPatch) -> None:
    declared("switched", "it rests")(Switched)
    entry = declaration_of(Switched)
    assert entry is not None
    with monkeypatch.context() as patch:
        patch.setitem(CATALOGUE, "switched", entry)
        made = {name: (get_args(kind)[0], default.default) for name, kind, default in strategy_fields()}
        assert strategy("switched", Rule(), Options(tidy=False)) == Switched(tidy=False)
    assert made["eager"] == (bool, False)
    assert made["tidy"] == (bool | None, None)
    assert made["every"] == (int | float | None, None)  # with those who count batches
    assert ParallelOptions().explicit_strategy_options() == {}


def test_a_class_derived_from_ours_takes_the_same_flags() -> None:
    class Calm(BMUF):
        """Given by its path, as `--strategy module:Calm`."""

    rule = Rule("sgd", 0.1)
    made = inspect_strategy(Calm)
    assert made.takes["outer_momentum"] == "block_momentum"
    assert make_strategy("Calm", rule, Options(outer_momentum=0.25), Calm) == Calm(rule, block_momentum=0.25)


@pytest.mark.parametrize("name", CATALOGUE)
def test_a_class_of_ours_is_hosted_as_by_its_name(name: str) -> None:
    ours = CATALOGUE[name]
    assert ours.kind is not None
    made = inspect_strategy(ours.kind)
    assert replace(made, counted=ours.counted, name=name, summary=ours.summary, kind=ours.kind) == ours
