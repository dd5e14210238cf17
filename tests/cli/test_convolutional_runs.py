"""`anabranch train --model cnn`, and the other convolutional networks: sizes, sentences, and a loop of torch's own."""

import tomllib
from pathlib import Path

import numpy as np
import pytest
import torch
from cli_helpers import CLASSES, EXAMPLES, resume, sentence, summary, write_data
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
    """The model as the run's options have it in the end."""
    assert main(["train", "--data", data, *SHORT, "--out", str(out), *options]) == 0
    return str(tomllib.loads((out / "config.toml").read_text())["model"]["model"])


def test_what_is_open_is_chosen_for_the_data(data: str, tmp_path: Path) -> None:
    assert run(data, tmp_path / "cnn", "--model", "cnn") == "cnn:1x4x4-conv32@3-512-dropout0.5-3"
    assert run(data, tmp_path / "own", "--model", "cnn:conv4@3-max2-3") == "cnn:1x4x4-conv4@3-max2-3"
    assert resume(tmp_path / "own", "--model", "cnn:conv4@3-max2-3") == 0


def test_named_networks(tmp_path: Path) -> None:
    chance, labels = np.random.default_rng(0), np.arange(40) % 10
    grey = write_data(tmp_path, "grey.npz", x=chance.integers(0, 256, (40, 28, 28), np.uint8), y=labels)
    colour = write_data(tmp_path, "colour.npz", x=chance.integers(0, 256, (40, 3, 32, 32), np.uint8), y=labels)
    assert run(grey, tmp_path / "a", "--model", "lenet5", "--workers", "2") == "lenet5:1x28x28-10"
    assert run(grey, tmp_path / "b", "--model", "lenet5-softmax") == "lenet5-softmax:1x28x28-10"
    assert run(colour, tmp_path / "c", "--model", "cifar-quick") == "cifar-quick:3x32x32-10"
    assert (summary(tmp_path / "c")["tasks"][0]["samples_per_second"]) > 0
    weights = deserialize_tensors(RunDirectory(tmp_path / "c").model.read_bytes(), Path("model"))
    assert sum(tensor.numel() for tensor in weights.values()) == 145_578  # as its authors count them


def test_one_worker_is_a_loop_of_torch(data: str, tmp_path: Path) -> None:
    """The same batches, network and rule: within rounding, for the products are others."""
    text = "1x4x4-conv4@3-max2-8-3"
    run(data, tmp_path / "run", "--model", f"cnn:{text}", "--learning-rate", "0.05", "--schedule", "constant")
    plain = build_cnn(Convolutional.parse(text), generator=generator(int.from_bytes(b"model"), 0))
    rule, examples = Rule(learning_rate=0.05, momentum=0.9), load(data, seed=0).train
    optimizer = torch.optim.SGD(plain.parameters(), lr=rule.learning_rate, momentum=0.5)  # early: five epochs long
    members = torch.arange(len(examples))
    for epoch in range(2):
        for rows in epoch_batches(len(examples), epoch, 0, 1, 0, 8):
            batch = examples.take(members[_shard(len(examples))[rows]])
            optimizer.zero_grad()
            F.cross_entropy(plain(batch.x), batch.y).backward()
            optimizer.step()
    found = deserialize_tensors(RunDirectory(tmp_path / "run").model.read_bytes(), Path("model"))
    for name, tensor in plain.state_dict().items():
        torch.testing.assert_close(found[f"network.{name}"], tensor, rtol=1e-4, atol=1e-5)


def _shard(examples: int) -> torch.Tensor:
    from anabranch.data.sharding import shard

    return shard(examples, 0, 1, 0)


@pytest.mark.parametrize(
    ("model", "said"),
    [
        (
            "cnn:conv4@9-3",
            "layer 1 of 1x4x4-conv4@9-3, conv4@9, has filters of 9 by 9 pixels, but what it gets is 4 by 4",
        ),
        ("cnn:conv4-3", "--model cnn:conv4-3: part 1, 'conv4' is no layer: write conv32@5"),
        (
            "cnn:8x8-3",
            "takes pictures of 1 x 8 x 8, which are 64 numbers, but ",
        ),
        ("cnn:conv4@3-7", "3 classes: use --model cnn:1x4x4-conv4@3-3"),
        ("cnn:conv4@3", "3 classes: use --model cnn:1x4x4-conv4@3-3"),
        ("lenet5", "LeNet-5 takes grey pictures of 28 by 28 or 32 by 32 pixels"),
        ("lenet5:conv4@3-3", "the layers of lenet5 are known"),
    ],
)
def test_what_does_not_fit_is_named(
    model: str, said: str, data: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert said in sentence(capsys, 2, "train", "--data", data, "--model", model, "--out", str(tmp_path / "run"))


def test_vectors_are_no_pictures(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = write_data(
        tmp_path, x=np.random.default_rng(0).normal(size=(EXAMPLES, 12)), y=np.arange(EXAMPLES) % CLASSES
    )
    said = sentence(capsys, 2, "train", "--data", table, "--model", "cnn", "--out", str(tmp_path / "run"))
    assert (
        "rows of 12 features, whose shape is not known: say it as channels x height x width, as in --model cnn:" in said
    )
    assert run(table, tmp_path / "named", "--model", "cnn:3x4") == "cnn:1x3x4-conv32@3-512-dropout0.5-3"
