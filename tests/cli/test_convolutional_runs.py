"""`anabranch train` with convolutional networks: inferred sizes, errors, and agreement with plain PyTorch."""

import tomllib
from pathlib import Path

import numpy as np
import pytest
import torch
from cli_helpers import CLASSES, EXAMPLES, error_message_of, resume, summary, write_data
from torch.nn import functional as F

from anabranch.cli.main import main
from anabranch.data import load
from anabranch.data.sharding import epoch_batches
from anabranch.models.convolutional import Convolutional, build_cnn
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.tensorfile import deserialize_tensors

SHORT = ["--epochs", "2", "--batch-size", "8", "--threads", "1"]


@pytest.fixture
def data(tmp_path: Path) -> str:
    return write_data(tmp_path / "data", x=np.random.default_rng(0).random((EXAMPLES, 4, 4), np.float32))


def run(data: str, out: Path, *options: str) -> str:
    """Train, and return the resolved model specification from config.toml."""
    assert main(["train", "--data", data, *SHORT, "--out", str(out), *options]) == 0
    return str(tomllib.loads((out / "config.toml").read_text())["model"]["model"])


@pytest.mark.slow
def test_unspecified_cnn_sizes_are_inferred_from_data(data: str, tmp_path: Path) -> None:
    assert run(data, tmp_path / "cnn", "--model", "cnn") == "cnn:1x4x4-conv32@3-512-dropout0.5-3"
    assert run(data, tmp_path / "own", "--model", "cnn:conv4@3-max2-3") == "cnn:1x4x4-conv4@3-max2-3"
    assert resume(tmp_path / "own", "--model", "cnn:conv4@3-max2-3") == 0


@pytest.mark.slow
def test_lenet5_and_cifar_quick_train_with_expected_shapes(tmp_path: Path) -> None:
    rng, labels = np.random.default_rng(0), np.arange(40) % 10
    gray = write_data(tmp_path, "grey.npz", x=rng.integers(0, 256, (40, 28, 28), np.uint8), y=labels)
    color = write_data(tmp_path, "colour.npz", x=rng.integers(0, 256, (40, 3, 32, 32), np.uint8), y=labels)
    assert run(gray, tmp_path / "a", "--model", "lenet5", "--workers", "2") == "lenet5:1x28x28-10"
    assert run(gray, tmp_path / "b", "--model", "lenet5-softmax") == "lenet5-softmax:1x28x28-10"
    assert run(color, tmp_path / "c", "--model", "cifar-quick") == "cifar-quick:3x32x32-10"
    assert (summary(tmp_path / "c")["tasks"][0]["samples_per_second"]) > 0
    weights = deserialize_tensors(RunDirectory(tmp_path / "c").model.read_bytes(), Path("model"))
    assert sum(tensor.numel() for tensor in weights.values()) == 145_578  # the published parameter count


def test_single_worker_cnn_matches_plain_pytorch_loop(data: str, tmp_path: Path) -> None:
    """The weights agree only up to rounding, because Anabranch uses different matmul kernels."""
    text = "1x4x4-conv4@3-max2-8-3"
    run(data, tmp_path / "run", "--model", f"cnn:{text}", "--learning-rate", "0.05", "--schedule", "constant")
    plain = build_cnn(Convolutional.parse(text), generator=generator(int.from_bytes(b"model"), 0))
    rule, examples = Rule(learning_rate=0.05, momentum=0.9), load(data, seed=0).train
    # The first five epochs use the early momentum of 0.5.
    optimizer = torch.optim.SGD(plain.parameters(), lr=rule.learning_rate, momentum=0.5)
    members = torch.arange(len(examples))
    for epoch in range(2):
        for rows in epoch_batches(len(examples), epoch, 0, 1, 0, 8):
            batch = examples.take(members[_shard(len(examples))[rows]])
            optimizer.zero_grad()
            F.cross_entropy(plain(batch.x), batch.y).backward()
            optimizer.step()
    weights = deserialize_tensors(RunDirectory(tmp_path / "run").model.read_bytes(), Path("model"))
    for name, tensor in plain.state_dict().items():
        torch.testing.assert_close(weights[f"network.{name}"], tensor, rtol=1e-4, atol=1e-5)


def _shard(examples: int) -> torch.Tensor:
    from anabranch.data.sharding import shard

    return shard(examples, 0, 1, 0)


@pytest.mark.parametrize(
    ("model", "fragments"),
    [
        ("cnn:conv4@9-3", ["Layer 1 (conv4@9) of 1x4x4-conv4@9-3", "9x9 filters", "4x4 input"]),
        ("cnn:conv4-3", ["--model cnn:conv4-3", "item 1", "'conv4' is not a valid layer", "conv32@5"]),
        ("cnn:8x8-3", ["images of shape 1 x 8 x 8 (64 values)", "16 features"]),
        ("cnn:conv4@3-7", ["7 outputs", "3 classes", "--model cnn:1x4x4-conv4@3-3"]),
        ("cnn:conv4@3", ["ends with the layer conv4@3", "3 classes", "--model cnn:1x4x4-conv4@3-3"]),
        ("lenet5", ["LeNet-5 requires grayscale images of 28x28 or 32x32"]),
        ("lenet5:conv4@3-3", ["layers of lenet5 are predefined"]),
    ],
)
def test_invalid_cnn_spec_error_names_the_problem(
    model: str, fragments: list[str], data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    message = error_message_of(capsys, 2, "train", "--data", data, "--model", model, "--out", str(tmp_path / "run"))
    assert all(fragment in message for fragment in fragments), message


def test_cnn_on_flat_features_requires_explicit_image_shape(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = write_data(
        tmp_path, x=np.random.default_rng(0).normal(size=(EXAMPLES, 12)), y=np.arange(EXAMPLES) % CLASSES
    )
    message = error_message_of(capsys, 2, "train", "--data", table, "--model", "cnn", "--out", str(tmp_path / "run"))
    assert "rows of 12 features with no known shape" in message
    assert "--model cnn:" in message
    assert run(table, tmp_path / "named", "--model", "cnn:3x4") == "cnn:1x3x4-conv32@3-512-dropout0.5-3"
