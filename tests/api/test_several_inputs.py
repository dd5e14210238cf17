"""Tests of modules with several positional or keyword inputs."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import Dataset, TensorDataset

import anabranch
from anabranch.errors import DataError, UsageError

RNG = torch.Generator().manual_seed(0)
A, B = torch.randn(120, 4, generator=RNG), torch.randn(120, 2, 3, generator=RNG)
Y = (A[:, 0] > 0).long()
OPTIONS: dict[str, Any] = {"epochs": 3, "batch_size": 8, "threads": 1, "progress": False}


class TwoInputs(nn.Module):
    """A classifier of two inputs."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b = nn.Linear(4, 2), nn.Linear(6, 2)

    def forward(self, a: Tensor, b: Tensor) -> Tensor:
        assert b.shape[1:] == (2, 3)
        return self.a(a) + self.b(b.flatten(1))


class Joined(TwoInputs):
    """A `TwoInputs` classifier that takes both inputs concatenated into one tensor."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x[:, :4], x[:, 4:].reshape(-1, 2, 3))


class Items(Dataset[Any]):
    def __init__(self, make: Any) -> None:
        self.make = make

    def __len__(self) -> int:
        return len(Y)

    def __getitem__(self, index: int) -> Any:
        return self.make(A[index], B[index], int(Y[index]))


SOURCES: dict[str, Any] = {
    "arrays": ((A.numpy(), B.numpy()), Y.numpy()),
    "tensors by name": ({"b": B, "a": A}, Y),
    "tensor data set": TensorDataset(A, B, Y),
    "items a, b, y": Items(lambda a, b, y: (a, b, y)),
    "items (a, b), y": Items(lambda a, b, y: ((a, b), y)),
    "items {a, b}, y": Items(lambda a, b, y: ({"b": b, "a": a}, y)),
    "items {a, b, labels}": Items(lambda a, b, y: {"b": b, "labels": y, "a": a.numpy()}),
}


def train_summary(module: nn.Module, data: Any, **options: Any) -> Any:
    return anabranch.fit(module, data, **OPTIONS | options).summary


@pytest.mark.slow
@pytest.mark.parametrize("source", SOURCES)
def test_separate_and_concatenated_inputs_give_identical_weights(source: str) -> None:
    joined = train_summary(Joined(), (torch.cat([A, B.flatten(1)], 1), Y), workers=2)
    several = train_summary(TwoInputs(), SOURCES[source], workers=2)
    assert several["weights_sha256"] == joined["weights_sha256"]
    assert several["test_error"] == joined["test_error"]


def test_caching_items_with_several_inputs_does_not_change_the_weights() -> None:
    data = SOURCES["items a, b, y"]
    assert (
        train_summary(TwoInputs(), data, cache=True)["weights_sha256"]
        == train_summary(TwoInputs(), data)["weights_sha256"]
    )


def test_multi_input_module_supports_gradient_accumulation_validation_and_metrics() -> None:
    def accuracy(outputs: Tensor, targets: Tensor) -> float:
        return float((outputs.argmax(1) == targets).double().mean())

    joined = (torch.cat([A, B.flatten(1)], 1), Y)
    options = {"accumulate": 2, "keep": "best", "metrics": {"accuracy": accuracy}}
    actual, expected = (
        anabranch.fit(module, data, **OPTIONS | options).summary
        for module, data in ((TwoInputs(), ((A, B), Y)), (Joined(), joined))
    )
    assert actual["weights_sha256"] == expected["weights_sha256"]
    assert actual["metrics"] == expected["metrics"] == {"accuracy": pytest.approx(1 - actual["test_error"])}


@pytest.mark.slow
def test_integer_and_bool_inputs_keep_their_dtype_and_floats_are_cast() -> None:
    dtypes = set()

    class Words(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(0)
            self.words, self.out = nn.Embedding(9, 3), nn.Linear(3, 2)

        def forward(self, ids: Tensor, mask: Tensor, weight: Tensor) -> Tensor:
            dtypes.add((ids.dtype, mask.dtype, weight.dtype))
            return self.out((self.words(ids) * mask[..., None]).sum(1) * weight[:, None])

    ids = torch.randint(0, 9, (400, 5), generator=RNG)
    inputs = {"ids": ids, "mask": ids > 0, "weight": np.ones(400)}
    summary = train_summary(
        Words(), (inputs, ((ids > 4).sum(1) > 2).long()), dtype="float32", epochs=30, learning_rate=0.05
    )
    assert dtypes == {(torch.int64, torch.bool, torch.float32)}
    assert summary["test_error"] < 0.2


@pytest.mark.slow
def test_multi_input_module_trains_with_a_custom_loss_and_in_a_custom_loop(tmp_path: Path) -> None:
    targets = torch.stack([A[:, 0], A[:, 1]], 1)
    fitted = anabranch.fit(
        TwoInputs(), ((A, B), targets), loss=F.mse_loss, out=tmp_path / "run", **OPTIONS | {"epochs": 20}
    )
    assert fitted.test_loss is not None
    assert fitted.test_loss < 0.2 < targets.var()

    def program(comm: anabranch.Communicator) -> list[float]:
        task = anabranch.task(TwoInputs(), ((A, B), Y), comm, epochs=3, batch_size=8)
        for _ in anabranch.Averaging().run(task, comm):
            pass
        return task.errors

    first, *_, last = anabranch.simulated(2).run(program)[0]
    assert last < first


@pytest.mark.parametrize(
    ("model", "data", "options", "error_type", "message"),
    [
        ("mlp", ((A, B), Y), {}, UsageError, "Built-in models do not support multiple inputs"),
        (
            TwoInputs(),
            ((A, B), Y),
            {"scale": "minmax"},
            UsageError,
            "scale.*minmax.* supports only a single input, but the data have several",
        ),
        (TwoInputs(), ((A, B[:9]), Y), {}, DataError, "training data differ in length, from 9 to 120 rows"),
        (TwoInputs(), ({"a": A, "c": B}, Y), {}, UsageError, r"called on the inputs a \[2, 4\], c \[2, 2, 3\]"),
        (TwoInputs(), ({}, Y), {}, DataError, "no model input in the training data"),
        (
            TwoInputs(),
            ((A, B.index_fill(0, torch.tensor(0), torch.nan)), Y),
            {},
            DataError,
            "Row 0 of the data contains nan",
        ),
    ],
)
def test_invalid_multi_input_data_or_options_raise_a_descriptive_error(
    model: Any, data: Any, options: Any, error_type: type[Exception], message: str
) -> None:
    with pytest.raises(error_type, match=message):
        train_summary(model, data, **options)
