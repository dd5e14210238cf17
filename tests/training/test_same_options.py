"""Ranks that were given different options are refused before anything is trained."""

from typing import Any

import pytest

import anabranch
from anabranch.comm import Communicator
from anabranch.errors import UsageError
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.world import check_same_options


def check(first: dict[str, Any], others: dict[str, Any]) -> None:
    """On three ranks, of which the first has options of its own."""

    def program(comm: Communicator) -> None:
        check_same_options(apply_tables(Config(), others if comm.rank else first, "a test"), comm)

    anabranch.simulated(3).run(program)


@pytest.mark.parametrize(
    ("first", "others", "says"),
    [
        ({"training": {"learning_rate": 0.3}}, {"training": {"learning_rate": 0.2}}, "--learning-rate is 0.2, but 0.3"),
        ({"training": {"learning_rate": 0.1}}, {}, "--learning-rate is left out (0.1), but 0.1 on rank 0"),
        ({"model": {"model": "mlp:4-3-2"}}, {"model": {"model": "mlp:4-5-2"}}, "--model is mlp:4-5-2, but mlp:4-3-2"),
        ({}, {"run": {"test_each_epoch": True}}, "--test-each-epoch is True, but False on rank 0"),
    ],
)
def test_other_options_are_refused(first: dict[str, Any], others: dict[str, Any], says: str) -> None:
    with pytest.raises(UsageError) as refused:
        check(first, others)
    assert says in str(refused.value)


def test_machines_may_differ() -> None:
    check({"data": {"data": "here.csv"}, "parallel": {"threads": 2}}, {"data": {"data": "there.csv"}})
