"""Targets are passed to the loss in a shape and dtype that pair each target with its output."""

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
from anabranch.data import Dataset, as_dataset
from anabranch.errors import DataError, UsageError
from anabranch.objectives.numerics import FLOAT32
from anabranch.utils.notices import Notice

X = np.random.default_rng(0).normal(size=(200, 4)).astype(np.float32)
AGES = np.round(45 + 8 * X[:, 0]).astype(int)


def squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs - targets).square().mean()


def squeezed_squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    return squared_error(outputs.squeeze(1), targets)


def make_dataset(targets: Any) -> Dataset:
    return as_dataset((X, targets), regression=True)[0]


@pytest.mark.parametrize(
    ("targets", "loss", "shape"),
    [
        (AGES[:, None], F.mse_loss, [1]),
        (AGES, nn.HuberLoss(), [1]),
        (AGES.astype("f4"), squared_error, [1]),
        (AGES > 45, F.binary_cross_entropy_with_logits, [1]),
        (AGES > 45, nn.BCELoss(), [1]),
        (AGES, squeezed_squared_error, []),
        (AGES.astype("f4"), squeezed_squared_error, []),
        (AGES.astype("f4")[:, None], F.mse_loss, [1]),
    ],
)
def test_targets_of_a_single_output_model_get_the_shape_that_the_loss_expects(
    targets: Any, loss: Callable[[Tensor, Tensor], Tensor], shape: list[int]
) -> None:
    aligned = align_targets(make_dataset(targets), nn.Linear(4, 1), loss, FLOAT32)
    assert aligned.train.labels is not None
    assert list(aligned.train.labels.shape[1:]) == shape
    assert aligned.train.labels.flatten().tolist() == make_dataset(targets).train.labels.flatten().tolist()  # type: ignore


class Constant(nn.Module):
    """A constant regression model whose outputs are views of its parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.mean = nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        return self.mean.expand(len(x), 1)


def test_fit_trains_a_module_that_returns_a_view_of_its_parameter() -> None:
    model = Constant()
    anabranch.fit(model, (X, np.full((200, 1), 3.0)), loss=F.mse_loss, epochs=5, learning_rate=0.1, batch_size=10)
    assert model.mean.item() == pytest.approx(3, abs=1e-3)


def test_align_targets_leaves_class_labels_unchanged() -> None:
    classes = make_dataset(AGES % 3)
    assert align_targets(classes, nn.Linear(4, 3), F.cross_entropy, FLOAT32) is classes
    assert align_targets(classes, nn.Linear(4, 1), None, FLOAT32) is classes


@pytest.mark.parametrize("kind", [np.str_, object])
def test_string_labels_are_encoded_as_class_indices(kind: Any) -> None:
    names = np.array(["old", "young"], kind)[(AGES < 45).astype(int)]
    named = as_dataset((X, names), own_module=True)[0]
    numbered = as_dataset((X, AGES < 45), own_module=True)[0]
    assert named.preparation.class_names == ("old", "young")
    assert named.test.labels is not None
    assert named.test.labels.tolist() == cast(Tensor, numbered.test.labels).tolist()
    assert torch.equal(named.test.features, numbered.test.features)


def test_nan_among_integer_labels_raises_an_error_that_names_its_row() -> None:
    with pytest.raises(DataError, match="Row 1 of the label array of the data has the label nan"):
        as_dataset((X[:4], [0, np.nan, 1, 1]), own_module=True)
    with pytest.raises(UsageError, match="For a regression, pass a loss"):
        as_dataset((X[:4], [0, np.nan, 1, 1.5]), own_module=True)


@pytest.mark.slow
@pytest.mark.parametrize("targets", [AGES, AGES[:, None]])
def test_regression_learns_integer_targets(targets: Any) -> None:
    torch.manual_seed(0)
    network = nn.Sequential(nn.Linear(4, 20), nn.ReLU(), nn.Linear(20, 1))
    result = anabranch.fit(network, (X, targets), loss=F.mse_loss, learning_rate=0.001, epochs=60, progress=False)
    assert result.test_loss is not None
    assert result.test_loss < 0.1 * AGES.var()


def test_token_ids_are_not_scaled_for_a_custom_module() -> None:
    ids = np.random.default_rng(0).integers(0, 50, size=(20, 3))
    for kind, largest in ((np.int64, 49), (np.int16, 49), (np.uint8, 1)):
        dataset = as_dataset((ids.astype(kind), ids[:, 0] % 3), own_module=True)[0]
        assert dataset.train.take(torch.arange(16)).x.max().ceil() == largest
    assert as_dataset((ids, ids[:, 0] % 3))[0].train.features.max() <= 1
    assert as_dataset((ids, ids[:, 0] % 3), own_module=True, scale="minmax")[0].train.features.max() <= 1


class OneHotClassifier(nn.Module):
    """A classifier that treats integers as ids without using an `nn.Embedding`."""

    def __init__(self) -> None:
        super().__init__()
        self.top = nn.Linear(200, 2)

    def forward(self, x: Tensor) -> Tensor:
        return self.top(F.one_hot(x.long(), 200).sum(1).float())


@pytest.mark.parametrize(
    ("x", "module", "largest"),
    [
        (np.arange(60).reshape(20, 3) + 100, nn.Linear(3, 2), 1),
        (np.arange(60).reshape(20, 3) + 100, OneHotClassifier(), 159),
        (np.arange(60).reshape(20, 3) + 100, nn.Sequential(nn.Embedding(200, 2), nn.Flatten(), nn.Linear(6, 2)), 159),
        (np.arange(60).reshape(20, 3) % 3, nn.Linear(3, 2), 2),
        (np.arange(60).reshape(20, 3) - 30, nn.Linear(3, 2), 29),
    ],
    ids=["numeric", "one-hot", "an embedding", "small", "below zero"],
)
def test_large_integer_inputs_are_scaled_unless_used_as_embedding_ids(x: Any, module: nn.Module, largest: int) -> None:
    scaled = pytest.warns(Notice, match=r"scaled to \[0, 1\]\. Scale the inputs of the trained module")
    with scaled if largest == 1 else nullcontext():
        needs_scaling = needs_integer_scaling(module, x)
    data = as_dataset((x, x[:, 0] % 2), own_module=True, as_pictures=lambda _: needs_scaling)[0]
    assert max(float(part.features.max()) for part in (data.train, data.test)) == pytest.approx(largest, rel=0.05)


GRID = (X[:, :2] > 0).astype(int) + 1  # [n, 2], like a segmentation mask


def make_recording_loss(seen: list[Any]) -> Callable[[Tensor, Tensor], Tensor]:
    """Return a loss that appends the dtype and shape of its targets to `seen`."""

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        seen.append((targets.dtype, list(targets.shape[1:])))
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
def test_custom_loss_receives_targets_in_their_original_dtype_and_shape(
    targets: Any, dtype: torch.dtype, shape: list[int]
) -> None:
    seen = list[Any]()
    anabranch.fit(nn.Linear(4, 3), (X, targets), loss=make_recording_loss(seen), workers=2, epochs=1, progress=False)
    assert set(map(str, seen)) == {str((dtype, shape))}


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
def test_targets_are_converted_to_a_dtype_that_the_loss_accepts(targets: Any, network: nn.Module, loss: Any) -> None:
    result = anabranch.fit(network, (X, targets), loss=loss, epochs=2, learning_rate=0.001, progress=False)
    assert result.test_loss is not None
    assert result.losses[-1] < result.losses[0]


def test_targets_whose_shape_differs_from_the_outputs_are_reshaped_or_rejected() -> None:
    flat = nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))
    column = AGES.astype("f4")[:, None]
    with pytest.warns(Notice, match=r"targets were reshaped from \[n, 1\] to \[n\] to match the outputs"):
        aligned = align_targets(make_dataset(column), flat, squared_error, FLOAT32)
    assert aligned.test.labels is not None
    assert aligned.test.labels.dim() == 1
    with pytest.raises(UsageError, match=r"broadcast outputs of shape \[2, 3\] against targets of shape \[2, 1\]"):
        anabranch.fit(nn.Linear(4, 3), (X, column), loss=F.mse_loss, progress=False)


def test_module_may_have_more_outputs_than_classes_but_not_fewer() -> None:
    for loss in (None, nn.CrossEntropyLoss()):
        result = anabranch.fit(nn.Linear(4, 5), (X, AGES % 3), loss=loss, epochs=1, progress=False)
        assert result.test_error is not None
    with pytest.raises(UsageError, match=r"output \[2, 2\] and int64 targets \[2\], raised .*Target 2 is out of"):
        anabranch.fit(nn.Linear(4, 2), (X, AGES % 3), loss=nn.CrossEntropyLoss(), progress=False)
    embedding = anabranch.fit(nn.Linear(4, 5), (X, AGES % 3), loss=make_recording_loss([]), epochs=1, progress=False)
    assert embedding.test_error is None, "with a custom loss, five outputs are not logits of three classes"


def test_error_in_loss_function_names_the_source_line_if_the_loss_is_user_defined() -> None:
    def custom_loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs[:, :0], targets)

    with pytest.raises(
        UsageError, match=r"int64 targets \[2\], raised .* in .*test_targets.py, line \d+\. Fix the error there"
    ):
        anabranch.fit(nn.Linear(4, 3), (X, AGES % 3), loss=custom_loss, progress=False)
    with pytest.raises(UsageError, match="raised") as caught:
        anabranch.fit(nn.Linear(4, 1), (X, AGES % 3), loss=nn.CosineEmbeddingLoss(), progress=False)
    assert "Fix the error there" not in str(caught.value)
