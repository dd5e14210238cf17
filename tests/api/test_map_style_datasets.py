"""Items of a PyTorch Dataset are fetched as a DataLoader fetches them: again in every epoch, with seeded RNGs."""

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
    """A dataset that adds noise from the torch, NumPy and Python global RNGs."""

    def __init__(self, noise: float = 0.1) -> None:
        self.noise, self.fetches = noise, 0

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        self.fetches += 1
        drawn = torch.tensor([torch.rand(()), np.random.random(), random.random(), 0])
        return X[index] + self.noise * drawn, int(X[index, 0] > 0)


class RecordingClassifier(nn.Module):
    """A linear classifier that records its training examples."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.seen = nn.Linear(4, 2), list[tuple[float, ...]]()

    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self.seen += map(tuple, x.tolist())
        return self.linear(x)

    def __deepcopy__(self, memo: Any) -> "RecordingClassifier":
        """Return a copy that records into the same list."""
        twin = RecordingClassifier()
        twin.load_state_dict(self.state_dict())
        twin.seen = self.seen
        return twin


def train(data: Any, **options: Any) -> tuple[RecordingClassifier, anabranch.Fit]:
    torch.manual_seed(0)
    module = RecordingClassifier()
    return module, anabranch.fit(module, data, **OPTIONS | options)


@pytest.mark.slow
def test_random_dataset_items_depend_on_epoch_and_seed_but_not_on_worker_count() -> None:
    alone, _ = train(Noisy())
    shared, _ = train(Noisy(), workers=3)
    other, _ = train(Noisy(), seed=1)
    assert len(set(alone.seen)) == len(alone.seen) == 3 * 48
    assert set(shared.seen) == set(alone.seen)
    assert not set(other.seen) & set(alone.seen)


def test_each_fetched_item_gets_different_torch_numpy_and_python_random_numbers() -> None:
    module, _ = train(Noisy())
    assert [len({row[column] for row in module.seen}) for column in range(4)] == [144, 144, 144, 48]


def test_fetching_items_leaves_global_numpy_and_python_rngs_unchanged() -> None:
    random.seed(1)
    np.random.seed(1)
    expected = random.random(), np.random.random()
    random.seed(1)
    np.random.seed(1)
    train(Noisy())
    assert (random.random(), np.random.random()) == expected


@pytest.mark.slow
def test_run_on_a_random_dataset_resumes_to_bitwise_identical_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("anabranch.training.checkpoint.manager.CheckpointManager.is_due", lambda _: True)
    uninterrupted = train(Noisy(), workers=2, epochs=4)[1].summary["weights_sha256"]

    class Stop(Exception):
        """Raised to interrupt the run after two epochs."""

    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == 2:
            raise Stop

    options: dict[str, Any] = {"workers": 2, "epochs": 4, "out": tmp_path / "run"}
    with pytest.raises(Stop):
        train(Noisy(), on_epoch=stop, **options)
    assert train(Noisy(), resume=True, **options)[1].summary["weights_sha256"] == uninterrupted


@pytest.mark.slow
def test_resume_with_different_dataset_values_raises_data_error(tmp_path: Path) -> None:
    train(Noisy(), out=tmp_path / "run")
    with pytest.raises(DataError, match=r"has changed since the run in .* started \(different values\)"):
        train(Noisy(0.5), out=tmp_path / "run", resume=True)


@pytest.mark.slow
def test_deterministic_dataset_trains_identically_to_tensors() -> None:
    """Covers floats, and bytes, which are scaled."""
    images = (X.abs() * 60).byte()
    labels = (X[:, 0] > 0).long()
    for x in (X, images, images.view(60, 2, 2)):
        items = [(row, int(label)) for row, label in zip(x, labels, strict=True)]
        results = []
        for data in (Items(items), (x, labels), TensorDataset(x, labels)):
            torch.manual_seed(0)
            model = nn.Sequential(nn.Flatten(), nn.Linear(4, 2))
            results.append(anabranch.fit(model, data, **OPTIONS).summary)
        assert len({result["weights_sha256"] for result in results}) == 1
        assert len({result["test_error"] for result in results}) == 1


def test_built_in_model_trains_identically_on_a_dataset_and_on_arrays() -> None:
    items = Items([(x, "plus" if x[0] > 0 else "minus") for x in X])
    labels = np.where(X[:, 0] > 0, "plus", "minus")
    summaries = [anabranch.fit("mlp:4-5-2", data, **OPTIONS).summary for data in (items, (X, labels))]
    assert summaries[0]["weights_sha256"] == summaries[1]["weights_sha256"]


def test_cached_dataset_items_are_fetched_only_once() -> None:
    data = Noisy()
    module, _ = train(data, cache=True)
    assert (data.fetches, len(module.seen), len(set(module.seen))) == (60, 144, 48)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*are copies of training examples")
def test_subset_of_a_dataset_trains_only_on_its_indices() -> None:
    """`random_split` returns such subsets."""
    module, _ = train(Subset(Noisy(), range(10, 40)), test=Subset(Noisy(0), range(10)))
    assert len(set(module.seen)) == 90
    module, _ = train(Subset(TensorDataset(X, (X[:, 0] > 0).long()), range(10, 40)), test=Noisy(0))
    assert set(module.seen) == set(map(tuple, X[10:40].tolist()))


def test_randomly_generated_targets_stay_paired_with_their_inputs() -> None:
    """For example, a segmentation mask is flipped together with its image."""

    class Mirrored(Noisy):
        def __getitem__(self, index: int) -> Any:
            x = X[index] * (1 if torch.rand(()) < 0.5 else -1)
            return x, x[:2]

    seen_targets = []

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        seen_targets.append(targets.clone())
        return (outputs - targets).square().mean()

    module, _ = train(Mirrored(), loss=loss)
    rows = {row[:2] for row in module.seen}
    assert len(rows) > 48
    assert rows <= {tuple(row) for targets in seen_targets for row in targets.tolist()}


def test_dataset_with_an_unseeded_rng_warns_and_still_trains() -> None:
    class Unseeded(Noisy):
        def __init__(self) -> None:
            super().__init__()
            self.rng = np.random.default_rng()

        def __getitem__(self, index: int) -> Any:
            return X[index] + float(self.rng.random()), int(X[index, 0] > 0)

    with pytest.warns(Notice, match="random items that the seed does not control"):
        module, _ = train(Unseeded(), workers=2)
    assert len(set(module.seen)) == 144


@pytest.mark.parametrize(
    ("items", "message"),
    [
        ([], "No examples in the training data"),
        ([(X[0], 0), (X[1, :3], 0)], r"Item 1 of the training data has shape \[3\], but item 0 has shape \[4\]"),
        ([(X[0], 0), X[1]], "Item 1 of the training data .* x without a label, but item 0 has x with a label"),
        ([(X[n] * (1 if n != 5 else torch.nan), 0) for n in range(9)], "Row 5 of the data contains nan"),
    ],
)
def test_empty_inconsistent_or_nan_items_raise_data_error(items: list[Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        train(Items(items))


class Unreadable(Dataset[tuple[Tensor, int]]):
    """A dataset that fails the test if any item is fetched."""

    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        raise AssertionError(index)


def test_non_empty_run_directory_is_rejected_before_items_are_read(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").touch()
    with pytest.raises(UsageError, match=r"exists and is not empty\. Choose another out") as caught:
        anabranch.fit(nn.Linear(2, 2), Unreadable(), out=tmp_path, batch_size=4)
    assert caught.value.__cause__ is None  # one traceback, not two
    assert caught.value.__suppress_context__
