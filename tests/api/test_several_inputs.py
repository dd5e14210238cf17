"""Modules with several inputs: by their places, and by their names."""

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

CHANCE = torch.Generator().manual_seed(0)
A, B = torch.randn(120, 4, generator=CHANCE), torch.randn(120, 2, 3, generator=CHANCE)
Y = (A[:, 0] > 0).long()
OPTIONS: dict[str, Any] = {"epochs": 3, "batch_size": 8, "threads": 1, "progress": False}


class Two(nn.Module):
    """As `Joined`, but of two inputs."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b = nn.Linear(4, 2), nn.Linear(6, 2)

    def forward(self, a: Tensor, b: Tensor) -> Tensor:
        assert b.shape[1:] == (2, 3)
        return self.a(a) + self.b(b.flatten(1))


class Joined(Two):
    """Cuts one input apart."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x[:, :4], x[:, 4:].reshape(-1, 2, 3))


class Items(Dataset[Any]):
    def __init__(self, make: Any) -> None:
        self.make = make

    def __len__(self) -> int:
        return len(Y)

    def __getitem__(self, index: int) -> Any:
        return self.make(A[index], B[index], int(Y[index]))


KINDS: dict[str, Any] = {
    "arrays": ((A.numpy(), B.numpy()), Y.numpy()),
    "tensors by name": ({"b": B, "a": A}, Y),
    "tensor data set": TensorDataset(A, B, Y),
    "items a, b, y": Items(lambda a, b, y: (a, b, y)),
    "items (a, b), y": Items(lambda a, b, y: ((a, b), y)),
    "items {a, b}, y": Items(lambda a, b, y: ({"b": b, "a": a}, y)),
    "items {a, b, labels}": Items(lambda a, b, y: {"b": b, "labels": y, "a": a.numpy()}),
}


def learnt(module: nn.Module, data: Any, **options: Any) -> Any:
    return anabranch.fit(module, data, **OPTIONS | options).summary


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_they_train_as_one_input_that_is_cut_apart(kind: str) -> None:
    joined = learnt(Joined(), (torch.cat([A, B.flatten(1)], 1), Y), workers=2)
    several = learnt(Two(), KINDS[kind], workers=2)
    assert several["weights_sha256"] == joined["weights_sha256"]
    assert several["test_error"] == joined["test_error"]


def test_kept_items_too() -> None:
    data = KINDS["items a, b, y"]
    assert learnt(Two(), data, cache=True)["weights_sha256"] == learnt(Two(), data)["weights_sha256"]


def test_in_parts_of_a_batch_with_examples_held_out_and_measured() -> None:
    def right(outputs: Tensor, targets: Tensor) -> float:
        return float((outputs.argmax(1) == targets).double().mean())

    joined = (torch.cat([A, B.flatten(1)], 1), Y)
    options = {"accumulate": 2, "keep": "best", "metrics": {"right": right}}
    found, same = (
        anabranch.fit(module, data, **OPTIONS | options).summary
        for module, data in ((Two(), ((A, B), Y)), (Joined(), joined))
    )
    assert found["weights_sha256"] == same["weights_sha256"]
    assert found["metrics"] == same["metrics"] == {"right": pytest.approx(1 - found["test_error"])}


def test_whole_numbers_stay_whole_and_floats_get_the_dtype_of_the_run() -> None:
    met = set()

    class Words(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(0)
            self.words, self.out = nn.Embedding(9, 3), nn.Linear(3, 2)

        def forward(self, ids: Tensor, mask: Tensor, weight: Tensor) -> Tensor:
            met.add((ids.dtype, mask.dtype, weight.dtype))
            return self.out((self.words(ids) * mask[..., None]).sum(1) * weight[:, None])

    ids = torch.randint(0, 9, (400, 5), generator=CHANCE)
    inputs = {"ids": ids, "mask": ids > 0, "weight": np.ones(400)}
    found = learnt(Words(), (inputs, ((ids > 4).sum(1) > 2).long()), dtype="float32", epochs=30, learning_rate=0.05)
    assert met == {(torch.int64, torch.bool, torch.float32)}
    assert found["test_error"] < 0.2


def test_a_loss_of_ones_own_a_folder_and_a_loop(tmp_path: Path) -> None:
    targets = torch.stack([A[:, 0], A[:, 1]], 1)
    fitted = anabranch.fit(Two(), ((A, B), targets), loss=F.mse_loss, out=tmp_path / "run", **OPTIONS | {"epochs": 20})
    assert fitted.test_loss is not None
    assert fitted.test_loss < 0.2 < targets.var()

    def program(comm: anabranch.Communicator) -> list[float]:
        task = anabranch.task(Two(), ((A, B), Y), comm, epochs=3, batch_size=8)
        for _ in anabranch.Averaging().run(task, comm):
            pass
        return task.errors

    first, *_, last = anabranch.simulated(2).run(program)[0]
    assert last < first


@pytest.mark.parametrize(
    ("model", "data", "options", "kind", "sentence"),
    [
        ("mlp", ((A, B), Y), {}, UsageError, "only a module of your own takes several inputs, or"),
        (
            Two(),
            ((A, B), Y),
            {"scale": "minmax"},
            UsageError,
            "scale minmax is for one input, but the data have several",
        ),
        (Two(), ((A, B[:9]), Y), {}, DataError, "the inputs of the training data have 9 to 120 rows"),
        (Two(), ({"a": A, "c": B}, Y), {}, UsageError, r"given the inputs a \[2, 4\], c \[2, 2, 3\] of the data"),
        (Two(), ({}, Y), {}, DataError, "the training data has no input"),
        (Two(), ((A, B * torch.nan), Y), {}, DataError, "row 0 of the data holds the value nan"),
    ],
)
def test_what_does_not_go_together(model: Any, data: Any, options: Any, kind: type[Exception], sentence: str) -> None:
    with pytest.raises(kind, match=sentence):
        learnt(model, data, **options)
