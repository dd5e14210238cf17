"""Model-specific defaults, whether the model is named on the command line or in a config file."""

from pathlib import Path

import pytest

from anabranch.training.config.arguments import Arguments, as_config, parse
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import with_model_defaults


def options(*arguments: str) -> Config:
    return as_config(parse(arguments, "anabranch train", "", Arguments))


@pytest.mark.parametrize("model", ["cnn", "cnn:28x28-conv8@5-10", "cifar-quick"])
def test_convolutional_models_get_cnn_training_defaults(model: str) -> None:
    assert options("--model", model).training == with_model_defaults(Config(), "cnn").training
    assert with_model_defaults(Config(), "cnn").training.schedule == "cosine"


def test_explicit_options_override_model_defaults(tmp_path: Path) -> None:
    (tmp_path / "own.toml").write_text('[model]\nmodel = "cnn"\n[training]\nlearning_rate = 0.3\n')
    training = options("--config", str(tmp_path / "own.toml"), "--schedule", "linear").training
    assert (training.learning_rate, training.schedule) == (0.3, "linear")


def test_model_named_in_a_config_file_gets_its_defaults(tmp_path: Path) -> None:
    (tmp_path / "own.toml").write_text('[model]\nmodel = "lenet5"\n')
    assert options("--config", str(tmp_path / "own.toml")).training == with_model_defaults(Config(), "lenet5").training


@pytest.mark.parametrize("model", ["dbn", "mlp:4-3", "nothing", "cnn:wrong"])
def test_non_convolutional_models_keep_the_general_defaults(model: str) -> None:
    assert with_model_defaults(Config(), model) == Config()
