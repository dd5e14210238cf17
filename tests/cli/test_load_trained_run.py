"""Tests of loading a trained model from its run directory."""

import re
from pathlib import Path

import pytest
import torch
from cli_helpers import summary, train, write_data
from torch import nn

from anabranch.api.loading import load_trained_run
from anabranch.api.selection import load_run_split
from anabranch.errors import CheckpointError, UsageError
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import read_toml


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("trained")
    data = write_data(folder)
    assert train(data, folder / "dbn", "--finetune-dropout", "0.2", "--dtype", "float64") == 0
    assert train(data, folder / "stack", "--finetune-epochs", "0", "--units", "gaussian") == 0
    assert train(data, folder / "mlp", "--model", "mlp:16-4-3", "--activation", "tanh") == 0
    return folder


@pytest.mark.slow
def test_loaded_fine_tuned_dbn_reproduces_test_error(folder: Path) -> None:
    trained = load_trained_run(folder / "dbn")
    assert trained.dbn is not None
    assert trained.dbn.sizes == [16, 8, 6]
    assert trained.inputs == 16
    assert isinstance(trained.network, nn.Sequential)
    assert not trained.network.training
    assert any(isinstance(layer, nn.Dropout) for layer in trained.network)
    weights = [layer.weight for layer in trained.network if isinstance(layer, nn.Linear)]
    assert [tuple(weight.shape) for weight in weights] == [(8, 16), (6, 8), (3, 6)]
    assert weights[0].dtype == torch.float64
    assert not torch.equal(weights[0], trained.dbn.layers[0].weight)  # Fine-tuning changed the network's copy.
    assert not weights[0].requires_grad
    test = load_run_split(trained.config).examples
    error = sum(int((trained.network(x.x).argmax(1) != x.y).sum()) for x in test.chunks(dtype=torch.float64)) / len(
        test
    )
    assert error == summary(folder / "dbn")["test_error"]


def test_dbn_without_fine_tuning_loads_without_classifier(folder: Path) -> None:
    trained = load_trained_run(folder / "stack")
    assert trained.network is None
    assert trained.dbn is not None
    assert trained.dbn.layers[0].units == "gaussian"


def test_loaded_mlp_has_configured_layers_and_no_dbn(folder: Path) -> None:
    trained = load_trained_run(folder / "mlp")
    assert trained.dbn is None
    assert isinstance(trained.network, nn.Sequential)
    assert [type(layer).__name__ for layer in trained.network] == ["Linear", "Tanh", "Linear"]
    assert trained.inputs == 16


def test_loading_a_missing_unfinished_or_corrupt_run_raises_an_error(folder: Path, tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=r"No run found in .*nowhere: config.toml is missing"):
        load_trained_run(tmp_path / "nowhere")
    (tmp_path / "config.toml").write_bytes((folder / "dbn" / "config.toml").read_bytes())
    with pytest.raises(UsageError, match=r"has not finished: model.safetensors is missing.*--resume"):
        load_trained_run(tmp_path)
    (tmp_path / "model.safetensors").write_bytes((folder / "mlp" / "model.safetensors").read_bytes())
    with pytest.raises(CheckpointError, match=r"do not match the model that config.toml describes"):
        load_trained_run(tmp_path)
    (tmp_path / "model.safetensors").write_bytes(b"nothing")
    with pytest.raises(CheckpointError, match=r"model.safetensors is corrupt"):
        load_trained_run(tmp_path)


def test_loading_a_run_trained_on_in_memory_model_or_data_raises_usage_error(folder: Path, tmp_path: Path) -> None:
    text = (folder / "stack" / "config.toml").read_text()
    (tmp_path / "config.toml").write_text(re.sub(r'^(data|model) = ".*"', r'\1 = "python:Thing"', text, flags=re.M))
    (tmp_path / "model.safetensors").write_bytes(b"")
    with pytest.raises(UsageError, match=r"Cannot rebuild the model .* as a Python object \(Thing\)"):
        load_trained_run(tmp_path)
    with pytest.raises(UsageError, match=r"Cannot reload the run's data.*Python object.*Specify a dataset with --data"):
        load_run_split(read_toml(tmp_path / "config.toml", Config()))
