"""Options that suit a model, from every place that may name one."""

from pathlib import Path

import pytest

from anabranch.training.config.arguments import Arguments, as_config, parse
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import with_model_defaults


def options(*arguments: str) -> Config:
    return as_config(parse(arguments, "anabranch train", "", Arguments))


@pytest.mark.parametrize("model", ["cnn", "cnn:28x28-conv8@5-10", "cifar-quick"])
def test_convolutional_networks_have_a_rate_and_schedule_of_their_own(model: str) -> None:
    assert options("--model", model).training == with_model_defaults(Config(), "cnn").training
    assert with_model_defaults(Config(), "cnn").training.schedule == "cosine"


def test_what_is_said_counts(tmp_path: Path) -> None:
    (tmp_path / "own.toml").write_text('[model]\nmodel = "cnn"\n[training]\nlearning_rate = 0.3\n')
    found = options("--config", str(tmp_path / "own.toml"), "--schedule", "linear").training
    assert (found.learning_rate, found.schedule) == (0.3, "linear")


def test_a_model_that_a_file_names_has_them_too(tmp_path: Path) -> None:
    (tmp_path / "own.toml").write_text('[model]\nmodel = "lenet5"\n')
    assert options("--config", str(tmp_path / "own.toml")).training == with_model_defaults(Config(), "lenet5").training


@pytest.mark.parametrize(("run", "rules"), [("", 1), ("rules = 2", 3), ("rules = 3", 3)])
def test_the_file_of_a_run_goes_by_the_rules_of_its_time(tmp_path: Path, run: str, rules: int) -> None:
    groups = "".join(f"[{name}]\n" for name in ("data", "model", "parallel", "training", "finetuning", "run"))
    (tmp_path / "config.toml").write_text(f"{groups}{run}\n")
    assert options("--config", str(tmp_path / "config.toml")).run.rules == rules


@pytest.mark.parametrize("model", ["dbn", "mlp:4-3", "nothing", "cnn:wrong"])
def test_other_models_keep_the_defaults(model: str) -> None:
    assert with_model_defaults(Config(), model) == Config()
