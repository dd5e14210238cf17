"""Tests of `fit` on a DataLoader: each setting is either applied or reported as ignored."""

import warnings
from collections import Counter
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    RandomSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
)

import anabranch
from anabranch.errors import UsageError
from anabranch.utils.notices import Notice

X = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
DATA = TensorDataset(X, Y)
OPTIONS: dict[str, Any] = {"epochs": 3, "threads": 1, "progress": False}


class RecordingClassifier(nn.Module):
    """A linear classifier that records its training batches."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.linear, self.batches = nn.Linear(4, 2), list[Tensor]()

    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self.batches.append(x.clone())
        return self.linear(x)


def test_plain_dataloader_is_equivalent_to_its_dataset_and_batch_size() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        result = anabranch.fit(
            RecordingClassifier(), DataLoader(DATA, 16, shuffle=True), test=DataLoader(DATA, 80), **OPTIONS
        )
    expected = anabranch.fit(RecordingClassifier(), DATA, test=DATA, batch_size=16, **OPTIONS)
    assert result.summary["weights_sha256"] == expected.summary["weights_sha256"]
    anabranch.fit(
        module := RecordingClassifier(), DataLoader(DATA, 16, shuffle=True), test=DATA, batch_size=40, **OPTIONS
    )
    assert {len(batch) for batch in module.batches} == {40}


@pytest.mark.slow
def test_dataloader_over_a_list_of_dicts_trains() -> None:
    items: Any = [{"input": x, "labels": int(y)} for x, y in zip(X, Y, strict=True)]
    result = anabranch.fit(nn.Linear(4, 2), DataLoader(items, 8, shuffle=True), **OPTIONS | {"epochs": 20})
    assert result.test_error is not None
    assert result.test_error < 0.2


def test_fit_warns_about_dataloader_settings_that_it_ignores() -> None:
    with pytest.warns(Notice) as caught:
        anabranch.fit(RecordingClassifier(), DataLoader(DATA, 16, num_workers=2), **OPTIONS)
    workers, order = (str(warning.message) for warning in caught)
    assert workers.startswith("Ignoring num_workers=2 in the DataLoader for the training data")
    assert order.startswith("Ignoring shuffle=False in the DataLoader for the training data")


@pytest.mark.filterwarnings("ignore:.*are copies of training examples")
def test_subset_sampler_yields_each_of_its_indices_once_per_epoch() -> None:
    sampler = SubsetRandomSampler(range(10, 30))
    anabranch.fit(module := RecordingClassifier(), DataLoader(DATA, 5, sampler=sampler), test=DATA, **OPTIONS)
    seen = Counter(tuple(row) for batch in module.batches for row in batch.tolist())
    assert seen == dict.fromkeys(map(tuple, X[10:30].tolist()), 3)


@pytest.mark.parametrize("sampler", [SubsetRandomSampler(range(20)), RandomSampler(range(20)), list(range(20))])
@pytest.mark.filterwarnings("ignore:.*are copies of training examples")
def test_batch_sampler_of_torch_gives_its_examples_and_its_size(sampler: Any) -> None:
    loader = DataLoader(DATA, batch_sampler=BatchSampler(sampler, 5, drop_last=False))
    anabranch.fit(module := RecordingClassifier(), loader, test=DATA, **OPTIONS)
    assert {len(batch) for batch in module.batches} == {5}
    seen = Counter(tuple(row) for batch in module.batches for row in batch.tolist())
    assert seen == dict.fromkeys(map(tuple, X[:20].tolist()), 3)


def test_custom_batch_sampler_is_refused_for_training() -> None:
    with pytest.raises(UsageError, match=r"has the batch_sampler list.*anabranch\.spread"):
        anabranch.fit(RecordingClassifier(), DataLoader(DATA, batch_sampler=[[0, 1], [2, 3]]), test=DATA, **OPTIONS)


@pytest.mark.parametrize(
    "choice",
    [
        {"batch_sampler": [[63, 60], [61, 62]]},
        {"batch_sampler": BatchSampler(SubsetRandomSampler(range(60, 64)), 2, drop_last=False)},
        {"sampler": range(60, 64)},
        {"sampler": WeightedRandomSampler([0] * 60 + [1] * 4, 9)},
    ],
)
def test_test_loader_is_scored_only_on_the_examples_that_it_selects(choice: dict[str, Any]) -> None:
    metrics = {"count": lambda _, y: len(y)}
    result = anabranch.fit(
        nn.Linear(4, 2), (X[:60], Y[:60]), test=DataLoader(DATA, **choice), metrics=metrics, **OPTIONS
    )
    assert result.metrics["count"] == 4


@pytest.mark.slow
@pytest.mark.parametrize("generator", [None, torch.Generator()])
def test_weighted_sampler_is_redrawn_every_epoch_and_divided_among_workers(generator: Any) -> None:
    weights = torch.where(Y == 1, 1.0, 0.0).tolist()
    weights[int((Y == 0).nonzero()[0])] = 1.0
    loader = DataLoader(DATA, 10, sampler=WeightedRandomSampler(weights, 40, generator=generator))
    runs = []
    for workers in (1, 1, 2):
        module = RecordingClassifier()
        fitted = anabranch.fit(module, loader, test=DATA, workers=workers, **OPTIONS)
        runs.append(fitted.summary["weights_sha256"])
        drawn = torch.cat(module.batches)
        assert len(drawn) == 3 * 40 // workers
        assert len(drawn.unique(dim=0)) > 20 / workers
        assert int((drawn[:, 0] <= 0).sum()) < 12
    assert runs[0] == runs[1]
    with pytest.raises(UsageError, match=r"may draw an item more than once\. Pass test data"):
        anabranch.fit(RecordingClassifier(), loader, **OPTIONS)


class Sentences(Dataset[Any]):
    """Sentences of three to seven token ids between 1 and 8."""

    def __init__(self, tagged: bool = False) -> None:
        rng = torch.Generator().manual_seed(0)
        self.words = [torch.randint(1, 9, (3 + number % 5,), generator=rng) for number in range(100)]
        self.tagged = tagged

    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        words = self.words[index]
        return words, (words > 4).long() if self.tagged else (words > 4).sum().gt(1).long()


class TokenClassifier(nn.Module):
    def __init__(self, pooled: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.words, self.out, self.pooled = nn.Embedding(9, 4, padding_idx=0), nn.Linear(4, 2), pooled

    def forward(self, ids: Tensor) -> Tensor:
        logits = self.out(self.words(ids))
        return logits.sum(1) if self.pooled else logits


def pad_batch(items: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    words, targets = zip(*items, strict=True)
    joined = torch.stack(targets) if targets[0].dim() == 0 else pad_sequence(targets, True, padding_value=-100)
    return pad_sequence(words, True), joined


@pytest.mark.slow
def test_collate_fn_can_pad_variable_length_sequences() -> None:
    loader = DataLoader(Sentences(), 10, shuffle=True, collate_fn=pad_batch)
    options = OPTIONS | {"epochs": 20, "learning_rate": 0.1, "workers": 2}
    fitted = anabranch.fit(TokenClassifier(pooled=True), loader, **options)
    assert fitted.test_error is not None
    assert fitted.test_error < 0.2

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())

    loader = DataLoader(Sentences(tagged=True), 10, shuffle=True, collate_fn=pad_batch)
    longer = DataLoader(Subset(Sentences(tagged=True), range(4, 100, 5)), 10, collate_fn=pad_batch)
    fitted = anabranch.fit(TokenClassifier(pooled=False), loader, test=longer, loss=loss, **options)
    assert fitted.test_loss is not None
    assert fitted.test_loss < 0.2


def test_caching_fetches_each_item_once_even_with_a_collate_fn_or_sampler() -> None:
    fetches = Counter[int]()

    class Noisy(Dataset[Any]):
        def __len__(self) -> int:
            return 80

        def __getitem__(self, index: int) -> Any:
            fetches[index] += 1
            return X[index] + torch.rand(()), int(Y[index])

    options = OPTIONS | {"cache": True, "test": DATA}
    collated = DataLoader(Noisy(), 10, shuffle=True, collate_fn=lambda items: default_collate(items))
    drawn = DataLoader(Noisy(), 10, sampler=WeightedRandomSampler([1.0] * 80, 80))
    seen = []
    for loader in (collated, drawn):
        fetches.clear()
        anabranch.fit(module := RecordingClassifier(), loader, **options)
        assert set(fetches.values()) == {1}
        seen.append(set(map(tuple, torch.cat(module.batches).tolist())))
    assert len(seen[0]) == 80
    assert seen[1] <= seen[0]


@pytest.mark.slow
def test_collate_fn_with_mixup_changes_training_batches_but_not_test_batches() -> None:
    shapes = set()

    class ImageClassifier(RecordingClassifier):
        def forward(self, x: Tensor) -> Tensor:
            shapes.add(x.shape[1:])
            return super().forward(x.flatten(1))

    def mixup(items: list[Any]) -> tuple[Tensor, Tensor]:
        x, y = default_collate(items)
        weight, targets = torch.rand(()), F.one_hot(y, 2).float()
        return weight * x + (1 - weight) * x.flip(0), weight * targets + (1 - weight) * targets.flip(0)

    data = TensorDataset(X.view(80, 1, 2, 2), Y)
    loader = DataLoader(data, 10, shuffle=True, collate_fn=mixup)
    module = ImageClassifier()
    fitted = anabranch.fit(module, loader, test=data, loss=F.cross_entropy, **OPTIONS | {"epochs": 20})
    assert shapes == {(1, 2, 2)}
    assert len(torch.cat(module.batches).unique(dim=0)) > 1000
    with torch.no_grad():
        assert fitted.test_loss == pytest.approx(float(F.cross_entropy(module.linear(X), Y)), rel=1e-5)


@pytest.mark.slow
def test_uint8_inputs_are_not_rescaled_with_a_custom_collate_fn() -> None:
    seen = set()

    class Bytes(RecordingClassifier):
        def forward(self, x: Tensor) -> Tensor:
            seen.add((x.dtype, x.shape[1:]))
            return super().forward(x.flatten(1) / 255)

    data = TensorDataset((X.view(80, 2, 2).abs() * 50).byte(), Y)
    loader = DataLoader(data, 10, shuffle=True, collate_fn=lambda items: default_collate(items))
    for splits in ((loader, data), (data, loader), (loader, loader)):
        anabranch.fit(Bytes(), splits[0], test=splits[1], **OPTIONS)
    assert seen == {(torch.uint8, (2, 2))}


@pytest.mark.parametrize("collated", ["training", "test"])
def test_passing_default_collate_as_collate_fn_does_not_change_the_result(collated: str) -> None:
    loader = DataLoader(DATA, 10, shuffle=True, collate_fn=lambda items: default_collate(items))
    splits = (loader, DATA) if collated == "training" else (DATA, loader)
    actual, expected = (
        anabranch.fit(RecordingClassifier(), data, test=test, batch_size=10, **OPTIONS).summary
        for data, test in (splits, (DATA, DATA))
    )
    assert (actual["weights_sha256"], actual["test_error"]) == (expected["weights_sha256"], expected["test_error"])


@pytest.mark.parametrize(
    ("model", "loader", "message"),
    [
        (RecordingClassifier(), DataLoader(DATA, None), "batch_size=None, but pre-batched data are not supported"),
        (
            "mlp",
            DataLoader(DATA, 8, shuffle=True, collate_fn=pad_batch),
            "Built-in models do not support .* a custom collate_fn",
        ),
        (
            "mlp",
            DataLoader(DATA, 8, sampler=WeightedRandomSampler([1.0] * 80, 80)),
            "Built-in models cannot train on a DataLoader with a custom sampler",
        ),
        (
            RecordingClassifier(),
            DataLoader(Sentences(tagged=True), 8, shuffle=True, collate_fn=pad_batch),
            "more than one value per example.* Pass a loss",
        ),
    ],
)
def test_unsupported_dataloader_raises_usage_error(model: Any, loader: Any, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        anabranch.fit(model, loader, **OPTIONS)
