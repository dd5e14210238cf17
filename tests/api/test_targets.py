"""Targets reach a loss in a shape in which it compares each with its own output."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, cast

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

import anabranch
from anabranch.api.inputs import needs_integer_scaling
from anabranch.api.targets import align_targets
from anabranch.data import Dataset, Rules, as_dataset
from anabranch.errors import DataError, UsageError
from anabranch.objectives.numerics import FLOAT32
from anabranch.utils.notices import Notice

X = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
AGES = np.round(45 + 8 * X[:, 0]).astype(int)


def by_hand(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs - targets).square().mean()


def squeezed(outputs: Tensor, targets: Tensor) -> Tensor:
    return by_hand(outputs.squeeze(1), targets)


def data_of(targets: Any) -> Dataset:
    return as_dataset((X, targets), regression=True)[0]


@pytest.mark.parametrize(
    ("targets", "loss", "shape"),
    [
        (AGES[:, None], F.mse_loss, [1]),
        (AGES, nn.HuberLoss(), [1]),
        (AGES.astype("f4"), by_hand, [1]),
        (AGES > 45, F.binary_cross_entropy_with_logits, [1]),
        (AGES > 45, nn.BCELoss(), [1]),
        (AGES, squeezed, []),
        (AGES.astype("f4"), squeezed, []),
        (AGES.astype("f4")[:, None], F.mse_loss, [1]),
    ],
)
def test_one_output_an_example(targets: Any, loss: Callable[[Tensor, Tensor], Tensor], shape: list[int]) -> None:
    found = align_targets(data_of(targets), nn.Linear(4, 1), loss, FLOAT32)
    assert found.train.labels is not None
    assert list(found.train.labels.shape[1:]) == shape
    assert found.train.labels.flatten().tolist() == data_of(targets).train.labels.flatten().tolist()  # type: ignore


class Constant(nn.Module):
    """The baseline of every regression, whose outputs are views of its parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.mean = nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        return self.mean.expand(len(x), 1)


def test_outputs_may_be_views_of_parameters() -> None:
    model = Constant()
    anabranch.fit(model, (X, np.full((200, 1), 3.0)), loss=F.mse_loss, epochs=5, learning_rate=0.1, batch_size=10)
    assert model.mean.item() == pytest.approx(3, abs=1e-3)


def test_classes_stay_classes() -> None:
    classes = data_of(AGES % 3)
    assert align_targets(classes, nn.Linear(4, 3), F.cross_entropy, FLOAT32) is classes
    assert align_targets(classes, nn.Linear(4, 1), None, FLOAT32) is classes


@pytest.mark.parametrize("kind", [np.str_, object])
def test_classes_may_have_names(kind: Any) -> None:
    names = np.array(["old", "young"], kind)[(AGES < 45).astype(int)]
    found = as_dataset((X, names), own_module=True)[0]
    numbered = as_dataset((X, AGES < 45), own_module=True)[0]
    assert found.preparation.class_names == ("old", "young")
    assert found.test.labels is not None
    assert found.test.labels.tolist() == cast(Tensor, numbered.test.labels).tolist()
    assert torch.equal(found.test.features, numbered.test.features)


def test_a_missing_class_is_no_regression() -> None:
    with pytest.raises(DataError, match="row 1 of the label array of the data has the label nan"):
        as_dataset((X[:4], [0, np.nan, 1, 1]), own_module=True)
    with pytest.raises(UsageError, match="for a regression, give a loss"):
        as_dataset((X[:4], [0, np.nan, 1, 1.5]), own_module=True)


@pytest.mark.parametrize("targets", [AGES, AGES[:, None]])
def test_whole_numbers_are_learnt_as_others_are(targets: Any) -> None:
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(4, 20), nn.ReLU(), nn.Linear(20, 1))
    found = anabranch.fit(network, (X, targets), loss=F.mse_loss, learning_rate=0.001, epochs=60, progress=False)
    assert found.test_loss is not None
    assert found.test_loss < 0.1 * AGES.var()


def test_token_ids_stay_as_they_are() -> None:
    ids = np.random.default_rng(0).integers(0, 50, size=(20, 3))
    for kind, largest, rules in ((np.int64, 49, 2), (np.int16, 49, 2), (np.int64, 1, 1), (np.uint8, 1, 2)):
        dataset = as_dataset((ids.astype(kind), ids[:, 0] % 3), own_module=True, rules=cast(Rules, rules))[0]
        assert dataset.train.take(torch.arange(16)).x.max().ceil() == largest
    assert as_dataset((ids, ids[:, 0] % 3))[0].train.features.max() <= 1
    assert as_dataset((ids, ids[:, 0] % 3), own_module=True, scale="minmax")[0].train.features.max() <= 1


class Counting(nn.Module):
    """Takes whole numbers for names, without an `nn.Embedding`."""

    def __init__(self) -> None:
        super().__init__()
        self.top = nn.Linear(200, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.top(F.one_hot(x.long(), 200).sum(1).float())


@pytest.mark.parametrize(
    ("x", "module", "largest"),
    [
        (np.arange(60).reshape(20, 3) + 100, nn.Linear(3, 2), 1),
        (np.arange(60).reshape(20, 3) + 100, Counting(), 159),
        (np.arange(60).reshape(20, 3) + 100, nn.Sequential(nn.Embedding(200, 2), nn.Flatten(), nn.Linear(6, 2)), 159),
        (np.arange(60).reshape(20, 3) % 3, nn.Linear(3, 2), 2),
        (np.arange(60).reshape(20, 3) - 30, nn.Linear(3, 2), 29),
    ],
    ids=["quantities", "names", "an embedding", "small", "below zero"],
)
def test_whole_numbers_are_scaled_where_a_network_would_hardly_learn(x: Any, module: nn.Module, largest: int) -> None:
    scaled = pytest.warns(Notice, match=r"scaled to \[0, 1\], and so must be what you give to the trained module")
    with scaled if largest == 1 else nullcontext():
        quantities = needs_integer_scaling(module, x)
    data = as_dataset((x, x[:, 0] % 2), own_module=True, as_pictures=lambda _: quantities)[0]
    assert max(float(part.features.max()) for part in (data.train, data.test)) == pytest.approx(largest, rel=0.05)


GRID = (X[:, :2] > 0).astype(int) + 1  # [n, 2], as a mask is


def kinds(found: list[Any]) -> Callable[[Tensor, Tensor], Tensor]:
    """A loss that notes what it is given."""

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        found.append((targets.dtype, list(targets.shape[1:])))
        return outputs.square().mean() + 0 * targets.sum()

    return loss


@pytest.mark.parametrize(
    ("targets", "dtype", "shape"),
    [
        (GRID, torch.int64, [2]),
        (GRID.astype("i2"), torch.int16, [2]),
        (GRID > 1, torch.bool, [2]),
        (GRID * 0.5, torch.float32, [2]),
        (np.where(AGES > 45, -100, AGES % 3), torch.int64, []),
    ],
)
def test_targets_stay_what_they_are(targets: Any, dtype: torch.dtype, shape: list[int]) -> None:
    found = list[Any]()
    anabranch.fit(nn.Linear(4, 3), (X, targets), loss=kinds(found), workers=2, epochs=1, progress=False)
    assert set(map(str, found)) == {str((dtype, shape))}


@pytest.mark.parametrize(
    ("targets", "network", "loss"),
    [
        (GRID.astype("i4"), nn.Sequential(nn.Linear(4, 6), nn.Unflatten(1, (3, 2))), F.cross_entropy),
        (GRID, nn.Linear(4, 2), F.mse_loss),
        (GRID > 1, nn.Linear(4, 2), F.binary_cross_entropy_with_logits),
        (AGES > 45, nn.Sequential(nn.Linear(4, 1), nn.Flatten(0)), nn.BCEWithLogitsLoss()),
        ((AGES % 3)[:, None], nn.Linear(4, 3), lambda o, t: -o.log_softmax(1).gather(1, t).mean()),
    ],
)
def test_or_become_what_a_loss_can_take(targets: Any, network: nn.Module, loss: Any) -> None:
    found = anabranch.fit(network, (X, targets), loss=loss, epochs=2, learning_rate=0.001, progress=False)
    assert found.test_loss is not None
    assert found.losses[-1] < found.losses[0]


def test_a_loss_that_would_spread_targets_gets_them_in_shape_or_is_refused() -> None:
    flat = nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))
    upright = AGES.astype("f4")[:, None]
    with pytest.warns(Notice, match=r"the targets \[n, 1\] are taken as \[n\], the shape of the outputs: give them so"):
        found = align_targets(data_of(upright), flat, by_hand, FLOAT32)
    assert found.test.labels is not None
    assert found.test.labels.dim() == 1
    with pytest.raises(
        UsageError, match=r"outputs \[2, 3\] with targets \[2, 1\] by spreading one over the other: give"
    ):
        anabranch.fit(nn.Linear(4, 3), (X, upright), loss=F.mse_loss, progress=False)


def test_classes_that_do_not_occur_are_no_error() -> None:
    for loss in (None, nn.CrossEntropyLoss()):
        found = anabranch.fit(nn.Linear(4, 5), (X, AGES % 3), loss=loss, epochs=1, progress=False)
        assert found.test_error is not None
    with pytest.raises(UsageError, match=r"output \[2, 2\] and targets \[2\] of int64, raised .*Target 2 is out of"):
        anabranch.fit(nn.Linear(4, 2), (X, AGES % 3), loss=nn.CrossEntropyLoss(), progress=False)
    embedding = anabranch.fit(nn.Linear(4, 5), (X, AGES % 3), loss=kinds([]), epochs=1, progress=False)
    assert embedding.test_error is None, "five outputs of another loss are no scores of classes"


def test_an_error_names_the_users_line_or_none() -> None:
    def mine(outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs[:, :0], targets)

    with pytest.raises(UsageError, match=r"targets \[2\] of int64, raised .* in .*test_targets.py, line \d+: mend it"):
        anabranch.fit(nn.Linear(4, 3), (X, AGES % 3), loss=mine, progress=False)
    with pytest.raises(UsageError, match="raised") as caught:
        anabranch.fit(nn.Linear(4, 1), (X, AGES % 3), loss=nn.CosineEmbeddingLoss(), progress=False)
    assert "mend it there" not in str(caught.value)
