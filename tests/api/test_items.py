"""Items of a data set of PyTorch are asked for as a DataLoader asks: in every epoch anew, and seeded."""

import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset, TensorDataset

import anabranch
from anabranch.errors import DataError, UsageError
from anabranch.utils.notices import Notice

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
OPTIONS: dict[str, Any] = {"epochs": 3, "batch_size": 6, "threads": 1, "progress": False, "learning_rate": 0.05}


class Items(Dataset[Any]):
    def __init__(self, items: list[Any]) -> None:
        self.items = items

    def __len__(self) -> int:
        return len(self.items)

    def __getitem__(self, index: int) -> Any:
        return self.items[index]


class Noisy(Dataset[Any]):
    """Its noise is of all three generators that transforms draw from."""

    def __init__(self, noise: float = 0.1) -> None:
        self.noise, self.asked = noise, 0

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        self.asked += 1
        drawn = torch.tensor([torch.rand(()), np.random.random(), random.random(), 0])
        return X[index] + self.noise * drawn, int(X[index, 0] > 0)


class Looking(nn.Module):
    """Notes what it is trained on."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.seen = nn.Linear(4, 2), list[tuple[float, ...]]()

    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self.seen += map(tuple, x.tolist())
        return self.linear(x)

    def __deepcopy__(self, memo: Any) -> "Looking":
        """With the same notes."""
        twin = Looking()
        twin.load_state_dict(self.state_dict())
        twin.seen = self.seen
        return twin


def trained(data: Any, **options: Any) -> tuple[Looking, anabranch.Fit]:
    torch.manual_seed(0)
    module = Looking()
    return module, anabranch.fit(module, data, **OPTIONS | options)


def test_every_epoch_sees_other_noise_and_every_number_of_workers_the_same() -> None:
    alone, _ = trained(Noisy())
    shared, _ = trained(Noisy(), workers=3)
    other, _ = trained(Noisy(), seed=1)
    assert len(set(alone.seen)) == len(alone.seen) == 3 * 48
    assert set(shared.seen) == set(alone.seen)
    assert not set(other.seen) & set(alone.seen)


def test_noise_differs_in_each_of_its_columns() -> None:
    module, _ = trained(Noisy())
    assert [len({row[column] for row in module.seen}) for column in range(4)] == [144, 144, 144, 48]


def test_the_programs_own_chance_is_left_alone() -> None:
    random.seed(1)
    np.random.seed(1)
    expected = random.random(), np.random.random()
    random.seed(1)
    np.random.seed(1)
    trained(Noisy())
    assert (random.random(), np.random.random()) == expected


def test_a_run_repeats_and_goes_on_to_the_same_bits(tmp_path: Path) -> None:
    whole = trained(Noisy(), workers=2, epochs=4)[1].summary["weights_sha256"]

    class Enough(Exception):
        """Of two epochs."""

    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == 2:
            raise Enough

    options: dict[str, Any] = {"workers": 2, "epochs": 4, "out": tmp_path / "run"}
    with pytest.raises(Enough):
        trained(Noisy(), on_epoch=stop, **options)
    assert trained(Noisy(), resume=True, **options)[1].summary["weights_sha256"] == whole


def test_a_run_goes_on_with_its_own_items_alone(tmp_path: Path) -> None:
    trained(Noisy(), out=tmp_path / "run")
    with pytest.raises(DataError, match=r"is not what the run in .* began with \(other values\)"):
        trained(Noisy(0.5), out=tmp_path / "run", resume=True)


def test_without_noise_it_is_as_with_arrays() -> None:
    """Floating point, and bytes, which are scaled."""
    pictures = (X.abs() * 60).byte()
    labels = (X[:, 0] > 0).long()
    for x in (X, pictures, pictures.view(60, 2, 2)):
        items = [(one, int(label)) for one, label in zip(x, labels, strict=True)]
        results = []
        for data in (Items(items), (x, labels), TensorDataset(x, labels)):
            torch.manual_seed(0)
            model = nn.Sequential(nn.Flatten(), nn.Linear(4, 2))
            results.append(anabranch.fit(model, data, **OPTIONS).summary)
        assert len({result["weights_sha256"] for result in results}) == 1
        assert len({result["test_error"] for result in results}) == 1


def test_a_named_model_learns_from_them_too() -> None:
    items = Items([(x, "plus" if x[0] > 0 else "minus") for x in X])
    labels = np.where(X[:, 0] > 0, "plus", "minus")
    found = [anabranch.fit("mlp:4-5-2", data, **OPTIONS).summary for data in (items, (X, labels))]
    assert found[0]["weights_sha256"] == found[1]["weights_sha256"]


def test_kept_items_are_asked_for_once() -> None:
    data = Noisy()
    module, _ = trained(data, cache=True)
    assert (data.asked, len(module.seen), len(set(module.seen))) == (60, 144, 48)


def test_parts_of_a_split() -> None:
    """A Subset, as random_split makes it, of noisy items and of tensors."""
    module, _ = trained(Subset(Noisy(), range(10, 40)), test=Subset(Noisy(0), range(10)))
    assert len(set(module.seen)) == 90
    module, _ = trained(Subset(TensorDataset(X, (X[:, 0] > 0).long()), range(10, 40)), test=Noisy(0))
    assert set(module.seen) == set(map(tuple, X[10:40].tolist()))


def test_targets_change_with_their_items() -> None:
    """As a mask is mirrored with its picture."""

    class Mirrored(Noisy):
        def __getitem__(self, index: int) -> Any:
            x = X[index] * (1 if torch.rand(()) < 0.5 else -1)
            return x, x[:2]

    met = []

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        met.append(targets.clone())
        return (outputs - targets).square().mean()

    module, _ = trained(Mirrored(), loss=loss)
    rows = {row[:2] for row in module.seen}
    assert len(rows) > 48
    assert rows <= {tuple(row) for targets in met for row in targets.tolist()}


def test_chance_that_no_seed_repeats_is_told_and_trains() -> None:
    class Own(Noisy):
        def __init__(self) -> None:
            super().__init__()
            self.chance = np.random.default_rng()

        def __getitem__(self, index: int) -> Any:
            return X[index] + float(self.chance.random()), int(X[index, 0] > 0)

    with pytest.warns(Notice, match="random in a way that no seed repeats"):
        module, _ = trained(Own(), workers=2)
    assert len(set(module.seen)) == 144


@pytest.mark.parametrize(
    ("items", "sentence"),
    [
        ([], "the training data is empty: it needs at least one example"),
        ([(X[0], 0), (X[1, :3], 0)], r"item 1 of the training data has shape \[3\] but item 0 has \[4\]"),
        ([(X[0], 0), X[1]], "item 1 of the training data is x without a label, but item 0 is x with a label"),
        ([(X[n] * (1 if n != 5 else torch.nan), 0) for n in range(9)], "row 5 of the data holds the value nan"),
    ],
)
def test_items_that_do_not_go_together(items: list[Any], sentence: str) -> None:
    with pytest.raises(DataError, match=sentence):
        trained(Items(items))


class Untouched(Dataset[tuple[Tensor, int]]):
    """Whose items nobody may ask for."""

    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        raise AssertionError(index)


def test_a_folder_in_use_is_refused_before_items_are_read(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").touch()
    with pytest.raises(UsageError, match="exists and is not empty: choose another out"):
        anabranch.fit(nn.Linear(2, 2), Untouched(), out=tmp_path, batch_size=4)
