"""Ranks with different options are rejected before training starts."""

from typing import Any

import pytest

import anabranch
from anabranch.comm import Communicator
from anabranch.errors import UsageError
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.world import check_same_options


def check(first: dict[str, Any], others: dict[str, Any]) -> None:
    """Run the check on three ranks, with `first` on rank 0 and `others` on the rest."""

    def program(comm: Communicator) -> None:
        check_same_options(apply_tables(Config(), others if comm.rank else first, "a test"), comm)

    anabranch.simulated(3).run(program)


@pytest.mark.parametrize(
    ("first", "others", "message"),
    [
        (
            {"training": {"learning_rate": 0.3}},
            {"training": {"learning_rate": 0.2}},
            "--learning-rate is 0.2 on this rank, but 0.3",
        ),
        (
            {"training": {"learning_rate": 0.1}},
            {},
            "--learning-rate is unset (default 0.1) on this rank, but 0.1 on rank 0",
        ),
        (
            {"model": {"model": "mlp:4-3-2"}},
            {"model": {"model": "mlp:4-5-2"}},
            "--model is mlp:4-5-2 on this rank, but mlp:4-3-2",
        ),
        ({}, {"run": {"test_each_epoch": True}}, "--test-each-epoch is True on this rank, but False on rank 0"),
    ],
)
def test_options_that_differ_between_ranks_raise_usage_error(
    first: dict[str, Any], others: dict[str, Any], message: str
) -> None:
    with pytest.raises(UsageError) as raised:
        check(first, others)
    assert message in str(raised.value)


def test_data_path_and_thread_count_may_differ_between_ranks() -> None:
    check({"data": {"data": "here.csv"}, "parallel": {"threads": 2}}, {"data": {"data": "there.csv"}})
