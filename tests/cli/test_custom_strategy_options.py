"""The fields of a user's strategy as command-line options."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from time_limits import scale_timeout

from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.testing import BrokenContract, check_strategy
from anabranch.training.config.arguments import TrainArguments, as_config, parse
from anabranch.training.plans import strategy_factory

SOURCE = """
from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Optional

import anabranch
from anabranch.strategies import Averaging
from anabranch.utils.fields import option

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class Pull:
    rule: anabranch.Rule = anabranch.Rule("sgd", learning_rate=0.1)
    pull: float = option(0.25, "share of the way to the mean, 1 for 100%", above=0, most=1)
    beta1: int = option(1, least=1)
    warm: bool = True
    label: str = "a"
    mode: Literal["near", "far"] = "near"
    limit: Optional[int] = 5
    every: int = 1
    seed: int = 7
    overlap: bool = True
    compress: Literal["none", "int8"] = "none"
    renamed: int = option(0, flag="depth")
    hidden: int = option(0, flag=None)
    computed: int = field(default_factory=int)
    mask: Tensor | None = None

    def run(self, task, comm):
        w = task.objective.weights
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        optimizer = task.optimizer(self.rule, w)
        for batches in task.epochs(comm):
            for batch in batches:
                loss = task.objective.descend(batch, optimizer)
                mean = w.clone()
                comm.allreduce(mean, op="mean")
                w.lerp_(mean, self.pull)
                yield task.step(loss, batch)
        comm.allreduce(w, op="mean")


@dataclass(frozen=True, kw_only=True)
class Sized(Pull):
    size: int


@dataclass(frozen=True)
class Child(Averaging):
    extra: float = 1


class Reads(Pull):
    def run(self, task, comm):
        task.objective.weights.sum().item()
        yield from super().run(task, comm)


class NoStep(Pull):
    def run(self, task, comm):
        for batches in task.epochs(comm):
            yield from ()


class NoYield(Pull):
    def run(self, task, comm):
        pass
"""
SMALL = "--model mlp:64-8-10 --epochs 1 --batch-size 200"
PULL = "--strategy pulling:Pull"


@pytest.fixture(autouse=True)
def strategy_module(tmp_path, monkeypatch):
    (tmp_path / "pulling.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("pulling", None)


def create(arguments):
    config = as_config(parse(arguments.split(), "anabranch train", "", TrainArguments))
    return strategy_factory(config, config.finetuning_strategy, Rule(), None)()


def read_hash(run):
    return json.loads(Path(run, "summary.json").read_text())["weights_sha256"]


def test_flags_set_fields_of_every_simple_type():
    made = create(
        f"{PULL} --pull 0.5 --beta1=3 --no-warm --label None --mode far --limit None --every 4 --depth 2 --computed 6"
    )
    assert (made.pull, made.beta1, made.warm, made.label, made.mode) == (0.5, 3, False, "None", "far")
    assert (made.limit, made.every, made.renamed, made.computed) == (None, 4, 2, 6)


def test_unset_fields_keep_their_defaults():
    made = create(PULL)
    assert made == type(made)(Rule())


def test_subclass_and_finetuning_strategy_get_their_flags():
    made = create("--finetune-strategy pulling:Child --every 3 --extra 2.5")
    assert (made.every, made.extra) == (3, 2.5)


def test_field_with_a_taken_name_gets_a_prefix():
    made = create(f"{PULL} --seed 1 --strategy-seed 2 --no-strategy-overlap")
    assert (made.seed, made.overlap) == (2, False)
    with pytest.warns(Warning, match="--seed is an option of Anabranch.*use --strategy-seed"):
        assert create(f"{PULL} --seed 1").seed == 7


def test_required_field_is_a_required_option():
    assert create("--strategy pulling:Sized --size 0").size == 0
    with pytest.raises(UsageError, match=r"has no default\. Add --size"):
        create("--strategy pulling:Sized")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--pull 2", "--pull must be a number above 0 and up to 1, not 2.0"),
        ("--pull nan", "--pull must be a number, not nan"),
        ("--pull None", "--pull must be a number"),
        ("--beta1 0", "--beta1 must be 1 or more"),
        ("--compress fp16", "--compress must be 'none' or 'int8', not 'fp16'"),
        ("--mode middle", "middle"),
        ("--pul 1", "--pull"),
        ("--hidden 1", "--hidden"),
    ],
)
@pytest.mark.slow
def test_invalid_options_are_rejected(arguments, message, capsys):
    assert main(f"train {PULL} {arguments}".split()) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("strategy", "line", "message"),
    [
        ("pulling:Pull", "pul = 1", "'pul'"),
        ("pulling:Pull", "beta1 = true", "--beta1 must be an integer"),
        ("pulling:Pull", "pull = [1]", "must be a table of numbers"),
        ("averaging", "pull = 1", "averaging has no options of its own"),
    ],
)
def test_invalid_config_files_are_rejected(strategy, line, message):
    Path("c.toml").write_text(f'[parallel]\nstrategy = "{strategy}"\n[strategy_options]\n{line}\n')
    with pytest.raises(UsageError, match=message):
        create("--config c.toml")


@pytest.mark.parametrize("command", ["train", "simulate"])
def test_help_lists_the_fields(command, capsys):
    assert main(f"{command} {PULL} --help".split()) == 0
    text = " ".join(capsys.readouterr().out.replace("│", " ").split())
    for expected in ("--pull FLOAT", "1 for 100%", "Default: 0.25.", "--[no-]warm", "near|far", "--strategy-seed"):
        assert expected in text


@pytest.mark.slow
def test_options_are_stored_restored_and_fixed_on_resume(capsys):
    assert main(f"train {SMALL} {PULL} --workers 3 --pull 0.5 --limit None --no-warm --out a".split()) == 0
    stored = tomllib.loads(Path("a/config.toml").read_text())
    assert stored["strategy_options"] == {"pull": 0.5, "limit": "None", "warm": False}
    made = create("--resume a")
    assert (made.pull, made.limit, made.warm) == (0.5, None, False)
    assert main(["train", "--config", "a/config.toml", "--out", "b"]) == 0
    assert main(["train", "--config", "a/config.toml", "--pull", "0.1", "--out", "c"]) == 0
    assert read_hash("a") == read_hash("b") != read_hash("c")
    assert main(["train", "--resume", "a", "--pull", "0.5"]) == 0
    assert main(["train", "--resume", "a", "--pull", "0.1"]) == 2
    assert "started with --pull 0.5, and cannot be resumed with 0.1" in capsys.readouterr().err
    assert main(["train", "--resume", "a", "--mode", "far"]) == 2

    Path("pulling.py").unlink()
    del sys.modules["pulling"]
    assert main(["evaluate", "a"]) == 0
    assert main(["report", "a"]) == 0
    assert "--pull" in Path("a/report.html").read_text()
    assert "pulling" not in sys.modules


@pytest.mark.slow
def test_sweep_cannot_continue_with_another_value(capsys):
    command = f"simulate {SMALL} {PULL} --batch-size 80 --workers 1,16 --trace 0 --out sweep --pull"
    assert main(f"{command} 0.5".split()) == 0
    assert main(f"{command} 0.1".split()) == 2
    assert "--pull 0.5" in capsys.readouterr().err


@pytest.mark.processes
def test_launched_ranks_get_the_options():
    command = f"train {SMALL} {PULL} --workers 2 --threads 1 --pull 0.9 --out".split()
    assert main([*command, "simulated"]) == 0
    subprocess.run(
        [sys.executable, "-m", "anabranch", *command, "real", "--backend", "torch"],
        check=True,
        timeout=scale_timeout(200),
    )
    assert read_hash("real") == read_hash("simulated")


@pytest.mark.slow
def test_check_strategy_accepts_a_class():
    class NeverSynchronize:
        def run(self, task, comm):
            optimizer = task.optimizer(Rule("sgd", 0.05), task.objective.weights)
            for batches in task.epochs(comm):
                for batch in batches:
                    yield task.step(task.objective.descend(batch, optimizer), batch)

    with pytest.raises(BrokenContract, match="final weights of ranks 0 and 1 differ"):
        check_strategy(NeverSynchronize)
    check_strategy(type(create(PULL)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("train --strategy pulling:NoStep", "yield task.step(loss, batch)"),
        ("train --strategy pulling:NoYield", "NoYield.run returned None"),
        ("simulate --strategy pulling:Reads --timing-only", "The strategy Reads raised"),
    ],
)
def test_mistakes_in_the_loop_are_explained(arguments, message, capsys):
    assert main(f"{arguments} {SMALL} --workers 2 --out run".split()) == 2
    assert message in capsys.readouterr().err
