"""Tests of user-defined strategies that are loaded by import path: `--strategy module:Class`."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import CATALOGUE, Allreduce, Averaging, Strategy, strategy
from anabranch.strategies.registry.catalogue import Options, check_is_strategy, find, make_strategy
from anabranch.strategies.runtime.task import Task
from anabranch.testing import check_strategy
from anabranch.types import Step

SOURCE = """\
from dataclasses import dataclass

from anabranch.strategies import Averaging


@dataclass(frozen=True)
class Rarely(Averaging):
    every: int = 40
    warmth: float = 1.5

    def __post_init__(self):
        if self.warmth > 2:
            raise ValueError("too warm")


class Plain:
    def run(self, task, comm):
        return iter(())


class Nothing:
    pass


class Demanding:
    def __init__(self, what):
        self.what = what
"""


@pytest.fixture
def module_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Write a module of strategies to the current folder, and return its name.

    Each test gets a different name, because modules stay imported.
    """
    module = "own_" + tmp_path.name.replace("-", "_")
    (tmp_path / f"{module}.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    return module


def test_custom_strategy_receives_optimizer_and_supported_options(module_name: str) -> None:
    rule = Rule("adam", 0.01)
    method = strategy(f"{module_name}:Rarely", rule, Options())
    assert isinstance(method, Averaging)
    assert (method.rule, method.every) == (rule, 40)
    assert getattr(strategy(f"{module_name}:Rarely", rule, Options(every=3)), "every", None) == 3
    assert callable(strategy(f"{module_name}:Plain", rule, Options()).run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("class_name", "options", "message"),
    [
        ("Nothing", Options(), r"own_\w+:Nothing produced an object of type Nothing, .* needs a run\(task, comm\)"),
        ("Missing", Options(), "has no class 'Missing'. Give --strategy in the form module:class."),
        ("Demanding", Options(), r"Demanding\(\) raised TypeError \(.*what"),
        ("Plain", Options(every=3), "--every 3 cannot be combined with --strategy own_"),
    ],
)
def test_invalid_custom_strategy_raises_usage_error(
    module_name: str, class_name: str, options: Options, message: str
) -> None:
    with pytest.raises(UsageError, match=message):
        strategy(f"{module_name}:{class_name}", Rule(), options)


def test_missing_module_or_unknown_strategy_name_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="Cannot import 'nothing_there' for --strategy"):
        strategy("nothing_there:Gossip", Rule(), Options())
    with pytest.raises(UsageError, match="Unknown strategy 'rumour'"):
        find("rumour")


def test_strategy_instance_is_used_without_being_registered() -> None:
    instance: Strategy = Averaging(Rule("adam", 0.01), every=7)
    assert make_strategy("python:Averaging", Rule(), Options(), instance) is instance
    assert make_strategy("python:Averaging", Rule(), Options(), Allreduce()) == Allreduce()
    assert "python:Averaging" not in CATALOGUE


def test_object_without_run_method_is_rejected() -> None:
    with pytest.raises(UsageError, match="int produced an object of type int, which is not a strategy"):
        check_is_strategy(3, "int")


class Undeclared:
    """Strategy that is not a dataclass, so the contract checks cannot replace its optimizer."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        return Allreduce(self.rule).run(task, comm)


@pytest.mark.slow
def test_strategy_checker_accepts_a_class_that_is_not_a_dataclass() -> None:
    check_strategy(Undeclared(Rule("sgd", 0.1)))
