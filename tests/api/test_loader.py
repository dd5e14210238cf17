"""A DataLoader as data: what it says is heeded, or named as not used."""

import warnings
from collections import Counter
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    DataLoader,
    Dataset,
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


class Looking(nn.Module):
    """Notes the batches that it is trained on."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.linear, self.batches = nn.Linear(4, 2), list[Tensor]()

    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self.batches.append(x.clone())
        return self.linear(x)


def test_a_plain_one_is_its_data_set_and_batch_size() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        found = anabranch.fit(Looking(), DataLoader(DATA, 16, shuffle=True), test=DataLoader(DATA, 80), **OPTIONS)
    same = anabranch.fit(Looking(), DATA, test=DATA, batch_size=16, **OPTIONS)
    assert found.summary["weights_sha256"] == same.summary["weights_sha256"]
    anabranch.fit(module := Looking(), DataLoader(DATA, 16, shuffle=True), test=DATA, batch_size=40, **OPTIONS)
    assert {len(batch) for batch in module.batches} == {40}


def test_it_may_read_a_plain_list() -> None:
    items: Any = [{"input": x, "labels": int(y)} for x, y in zip(X, Y, strict=True)]
    found = anabranch.fit(nn.Linear(4, 2), DataLoader(items, 8, shuffle=True), **OPTIONS | {"epochs": 20})
    assert found.test_error is not None
    assert found.test_error < 0.2


def test_what_is_not_used_is_named() -> None:
    with pytest.warns(Notice) as told:
        anabranch.fit(Looking(), DataLoader(DATA, 16, num_workers=2), **OPTIONS)
    workers, order = (str(each.message) for each in told)
    assert workers.startswith("num_workers=2 of the DataLoader of the training data is not used")
    assert order.startswith("shuffle=False of the DataLoader of the training data is not used")


def test_a_subset_sampler_draws_all_of_its_own() -> None:
    sampler = SubsetRandomSampler(range(10, 30))
    anabranch.fit(module := Looking(), DataLoader(DATA, 5, sampler=sampler), test=DATA, **OPTIONS)
    seen = Counter(tuple(row) for batch in module.batches for row in batch.tolist())
    assert seen == dict.fromkeys(map(tuple, X[10:30].tolist()), 3)


@pytest.mark.parametrize("generator", [None, torch.Generator()])
def test_a_weighted_sampler_draws_anew_in_every_epoch_for_all_workers_together(generator: Any) -> None:
    weights = torch.where(Y == 1, 1.0, 0.0).tolist()
    weights[int((Y == 0).nonzero()[0])] = 1.0
    loader = DataLoader(DATA, 10, sampler=WeightedRandomSampler(weights, 40, generator=generator))
    runs = []
    for workers in (1, 1, 2):
        module = Looking()
        fitted = anabranch.fit(module, loader, test=DATA, workers=workers, **OPTIONS)
        runs.append(fitted.summary["weights_sha256"])
        drawn = torch.cat(module.batches)
        assert len(drawn) == 3 * 40 // workers
        assert len(drawn.unique(dim=0)) > 20 / workers
        assert int((drawn[:, 0] <= 0).sum()) < 12
    assert runs[0] == runs[1]
    with pytest.raises(UsageError, match="may draw an item twice, so that none can be held out: give test"):
        anabranch.fit(Looking(), loader, **OPTIONS)


class Sentences(Dataset[Any]):
    """Words of 0 to 8, three to seven of them."""

    def __init__(self, tagged: bool = False) -> None:
        chance = torch.Generator().manual_seed(0)
        self.words = [torch.randint(1, 9, (3 + number % 5,), generator=chance) for number in range(100)]
        self.tagged = tagged

    def __len__(self) -> int:
        return 100

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        words = self.words[index]
        return words, (words > 4).long() if self.tagged else (words > 4).sum().gt(1).long()


class Reader(nn.Module):
    def __init__(self, pooled: bool) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.words, self.out, self.pooled = nn.Embedding(9, 4, padding_idx=0), nn.Linear(4, 2), pooled

    def forward(self, ids: Tensor) -> Tensor:
        found = self.out(self.words(ids))
        return found.sum(1) if self.pooled else found


def padded(items: list[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor]:
    words, targets = zip(*items, strict=True)
    joined = torch.stack(targets) if targets[0].dim() == 0 else pad_sequence(targets, True, padding_value=-100)
    return pad_sequence(words, True), joined


def test_a_collate_fn_pads_sentences() -> None:
    loader = DataLoader(Sentences(), 10, shuffle=True, collate_fn=padded)
    options = OPTIONS | {"epochs": 20, "learning_rate": 0.1, "workers": 2}
    fitted = anabranch.fit(Reader(pooled=True), loader, **options)
    assert fitted.test_error is not None
    assert fitted.test_error < 0.2

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())

    loader = DataLoader(Sentences(tagged=True), 10, shuffle=True, collate_fn=padded)
    longer = DataLoader(Subset(Sentences(tagged=True), range(4, 100, 5)), 10, collate_fn=padded)
    fitted = anabranch.fit(Reader(pooled=False), loader, test=longer, loss=loss, **options)
    assert fitted.test_loss is not None
    assert fitted.test_loss < 0.2


def test_kept_items_are_asked_for_once_and_collated_in_every_epoch() -> None:
    asked = Counter[int]()

    class Noisy(Dataset[Any]):
        def __len__(self) -> int:
            return 80

        def __getitem__(self, index: int) -> Any:
            asked[index] += 1
            return X[index] + torch.rand(()), int(Y[index])

    options = OPTIONS | {"cache": True, "test": DATA}
    collated = DataLoader(Noisy(), 10, shuffle=True, collate_fn=lambda items: default_collate(items))
    drawn = DataLoader(Noisy(), 10, sampler=WeightedRandomSampler([1.0] * 80, 80))
    seen = []
    for loader in (collated, drawn):
        asked.clear()
        anabranch.fit(module := Looking(), loader, **options)
        assert set(asked.values()) == {1}
        seen.append(set(map(tuple, torch.cat(module.batches).tolist())))
    assert len(seen[0]) == 80
    assert seen[1] <= seen[0]


def test_a_collate_fn_mixes_targets_and_pictures_of_the_test_part_keep_their_shape() -> None:
    """As mixup does."""
    shapes = set()

    class Pictures(Looking):
        def forward(self, x: Tensor) -> Tensor:
            shapes.add(x.shape[1:])
            return super().forward(x.flatten(1))

    def mixed(items: list[Any]) -> tuple[Tensor, Tensor]:
        x, y = default_collate(items)
        share, targets = torch.rand(()), F.one_hot(y, 2).float()
        return share * x + (1 - share) * x.flip(0), share * targets + (1 - share) * targets.flip(0)

    data = TensorDataset(X.view(80, 1, 2, 2), Y)
    loader = DataLoader(data, 10, shuffle=True, collate_fn=mixed)
    module = Pictures()
    fitted = anabranch.fit(module, loader, test=data, loss=F.cross_entropy, **OPTIONS | {"epochs": 20})
    assert shapes == {(1, 2, 2)}
    assert len(torch.cat(module.batches).unique(dim=0)) > 1000
    with torch.no_grad():
        assert fitted.test_loss == pytest.approx(float(F.cross_entropy(module.linear(X), Y)), rel=1e-5)


def test_both_parts_reach_the_network_alike() -> None:
    """Bytes, which are scaled where nothing is collated."""
    met = set()

    class Bytes(Looking):
        def forward(self, x: Tensor) -> Tensor:
            met.add((x.dtype, x.shape[1:]))
            return super().forward(x.flatten(1) / 255)

    data = TensorDataset((X.view(80, 2, 2).abs() * 50).byte(), Y)
    loader = DataLoader(data, 10, shuffle=True, collate_fn=lambda items: default_collate(items))
    for parts in ((loader, data), (data, loader), (loader, loader)):
        anabranch.fit(Bytes(), parts[0], test=parts[1], **OPTIONS)
    assert met == {(torch.uint8, (2, 2))}


@pytest.mark.parametrize("collated", ["training", "test"])
def test_either_part_may_be_collated(collated: str) -> None:
    loader = DataLoader(DATA, 10, shuffle=True, collate_fn=lambda items: default_collate(items))
    parts = (loader, DATA) if collated == "training" else (DATA, loader)
    found, same = (
        anabranch.fit(Looking(), data, test=test, batch_size=10, **OPTIONS).summary
        for data, test in (parts, (DATA, DATA))
    )
    assert (found["weights_sha256"], found["test_error"]) == (same["weights_sha256"], same["test_error"])


@pytest.mark.parametrize(
    ("model", "loader", "sentence"),
    [
        (Looking(), DataLoader(DATA, None), "batches of their own"),
        (
            "mlp",
            DataLoader(DATA, 8, shuffle=True, collate_fn=padded),
            "only a module of your own takes several inputs, or what a collate_fn",
        ),
        (
            "mlp",
            DataLoader(DATA, 8, sampler=WeightedRandomSampler([1.0] * 80, 80)),
            "sampler of its own is for a module of your own",
        ),
        (Looking(), DataLoader(Sentences(tagged=True), 8, shuffle=True, collate_fn=padded), "give a loss"),
    ],
)
def test_what_cannot_be_had(model: Any, loader: Any, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        anabranch.fit(model, loader, **OPTIONS)
