"""A strategy's switch that is on by default can be set in each form, wherever options are written."""

from pathlib import Path

import pytest

import anabranch
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.training.config.arguments import TrainArguments, parse
from anabranch.training.run_directory import RunDirectory


def parse_train(text: str) -> TrainArguments:
    return parse(["--strategy", "streaming-diloco", *text.split()], "anabranch train", "", TrainArguments)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", None),
        ("--no-offload", False),
        ("--no_offload digits", False),
        ("--offload False", False),
        ("--offload=False", False),
        ("--offload", True),
        ("--offload digits", True),
        ("--offload True --epochs 2", True),
        ("--no-offload --offload --epochs 2", True),
    ],
)
def test_every_form_of_the_switch_is_parsed(text: str, expected: bool | None) -> None:
    assert parse_train(text)["offload"] is expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("--no-offload=True", "takes no value"),
        ("--no-offload False", "Unexpected argument 'False'"),
        ("--offload no", "Unexpected argument 'no'"),
        ("--no-ofload", "Did you mean --no-offload"),
    ],
)
def test_misused_switch_is_rejected(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse_train(text)


@pytest.mark.slow
def test_run_with_the_switch_off_is_stored_and_resumed(tmp_path: Path) -> None:
    options = "--model mlp --strategy streaming-diloco --workers 3 --epochs 1 --no-offload"
    assert main(["train", *options.split(), "--out", str(tmp_path)]) == 0
    assert RunDirectory(tmp_path).read_config().strategy_options("streaming-diloco")["offload"] is False
    assert main(["train", "--resume", str(tmp_path)]) == 0


@pytest.mark.slow
def test_switch_follows_a_strategy_name_in_fit_and_plan(tmp_path: Path) -> None:
    strategy = "streaming-diloco --no-offload"
    anabranch.fit("mlp", "digits", strategy=strategy, workers=2, epochs=1, out=tmp_path, progress=False)
    assert RunDirectory(tmp_path).read_config()["offload"] is False
    plan = anabranch.plan("transformer:layers=2,hidden=256", "h100-sites", steps=100, strategies=strategy, curves=False)
    assert plan.rows[0].total_seconds > 0
