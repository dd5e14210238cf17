"""Batches from a collate function reach the module as they are, whatever their layout."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

import anabranch
from anabranch.errors import DataError

pytestmark = pytest.mark.slow

N, CLASSES = 12, 5
_RNG = torch.Generator().manual_seed(0)
ITEMS = [
    {"x": torch.randn(n, 3, generator=_RNG).double(), "y": torch.randint(CLASSES, (n,), generator=_RNG)}
    for n in [2 + index % 4 for index in range(N)]
]
SGD = {"learning_rate": 0.3, "momentum": 0.0, "dtype": "float64", "strategy": "allreduce", "progress": False}


def column(items, key):
    return [item[key] for item in items]


def collate_patches(items):
    counts = torch.tensor([len(item["x"]) for item in items])
    labels = torch.stack([item["y"][0] for item in items])
    return {"longest": int(counts.max()), "x": torch.cat(column(items, "x")), "counts": counts, "labels": labels}


def collate_nodes(items):
    return {"x": torch.cat(column(items, "x")), "labels": torch.cat(column(items, "y"))}


def collate_flat(items):
    return {"x": torch.cat(column(items, "x")).flatten(), "labels": torch.cat(column(items, "y"))}


def collate_packed(items):
    return {key: value[None] for key, value in collate_nodes(items).items()}


def collate_time_first(items):
    return {"x": pad_sequence(column(items, "x")), "labels": pad_sequence(column(items, "y"), padding_value=-100)}


class Model(nn.Module):
    def __init__(self, *, shifts=False):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.shifts = nn.Linear(3, CLASSES).double(), shifts

    def forward(self, x, counts=None, longest=None, labels=None):
        logits = self.layer(x.view(-1, 3) if x.ndim == 1 else x)
        if counts is not None:
            assert longest == counts.max()
            logits = torch.stack([part.sum(0) for part in logits.split(counts.tolist())])
        if labels is None:
            return {"logits": logits}
        scores, labels = (logits[:-1], labels[1:]) if self.shifts else (logits, labels)
        return {"loss": F.cross_entropy(scores.reshape(-1, CLASSES), labels.flatten()), "logits": logits}


@pytest.mark.sampled
@pytest.mark.parametrize(
    "collate",
    [collate_patches, collate_nodes, collate_flat, collate_packed, collate_time_first],
    ids=lambda f: f.__name__,
)
@pytest.mark.parametrize(
    "options",
    [{"batch_size": N}, {"batch_size": 1, "accumulate": N}, {"batch_size": 2, "accumulate": 2, "workers": 3}],
    ids=str,
)
def test_any_layout_trains_like_one_batch_in_a_plain_loop(collate, options, tmp_path):
    model = Model(shifts=collate is collate_time_first)
    reference = copy.deepcopy(model)
    (loss := reference(**collate(ITEMS))["loss"]).backward()
    torch.optim.SGD(reference.parameters(), lr=SGD["learning_rate"]).step()
    cluster = "ethernet-1g" if "workers" in options else None
    result = anabranch.fit(
        model, ITEMS, test=ITEMS, collate_fn=collate, epochs=1, cluster=cluster, out=tmp_path / "run", **SGD, **options
    )
    torch.testing.assert_close(model.state_dict(), reference.state_dict())
    assert result.losses == pytest.approx([loss.item()])
    assert result.test_loss == pytest.approx(reference(**collate(ITEMS))["loss"].item())
    assert result.epochs[0].examples == N


class Retriever(nn.Module):
    """A module whose batches hold n queries, their n passages, and then n negatives."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(3, 3)

    def forward(self, queries, passages):
        assert len(queries) <= 2
        assert torch.equal(passages, torch.cat([queries, -queries]))
        return F.cross_entropy(self.encoder(queries) @ passages.T, torch.arange(len(queries)))


def collate_passages(items):
    queries = torch.stack([item["x"][0] for item in items])
    return {"queries": queries, "passages": torch.cat([queries, -queries])}


@pytest.mark.parametrize(
    "options",
    [{}, {"workers": 3}, {"strategy": "averaging", "workers": 2}, {"strategy": "downpour", "workers": 2}],
    ids=str,
)
def test_each_accumulated_minibatch_is_collated_on_its_own(options):
    options = SGD | {"batch_size": 2, "accumulate": 2, "epochs": 2, "learning_rate": 0.05} | options
    result = anabranch.fit(Retriever(), ITEMS, test=ITEMS, collate_fn=collate_passages, **options)
    assert [epoch.examples for epoch in result.epochs] == [N, N]


def test_nan_in_a_collated_batch_names_its_rows():
    def collate(items):
        batch = collate_nodes(items)
        return batch | {"x": batch["x"] * (torch.nan if len(items) > 1 else 1)}

    with pytest.raises(DataError, match=r"collated batch of the rows 0, \d+.* contains nan"):
        anabranch.fit(Model(), ITEMS, test=ITEMS, collate_fn=collate, batch_size=4, **SGD)


class NanoGPT(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(CLASSES, 4), nn.Linear(4, CLASSES)

    def forward(self, idx, targets=None):
        if targets is None:
            return self.head(self.words(idx[:, -1:])), None
        logits = self.head(self.words(idx))
        return logits, F.cross_entropy(logits.flatten(0, 1), targets.flatten(), ignore_index=-1)


@pytest.mark.parametrize("form", ["targets", "labels", "pair", "compiled"])
def test_targets_reach_the_parameter_that_forward_has_for_them(form):
    torch.manual_seed(0)
    idx, model = torch.randint(CLASSES, (N, 6)), NanoGPT().double()
    targets = idx.roll(1, 1).where(torch.arange(6) <= torch.arange(N)[:, None], -1)
    reference = copy.deepcopy(model)
    reference(idx, targets)[1].backward()
    torch.optim.SGD(reference.parameters(), lr=SGD["learning_rate"]).step()
    data = {"idx": idx, form: targets} if form in ("targets", "labels") else (idx, targets)
    trained = torch.compile(model, backend="eager") if form == "compiled" else model
    result = anabranch.fit(trained, data, test=data, epochs=1, batch_size=2, accumulate=6, **SGD)
    torch.testing.assert_close(model.state_dict(), reference.state_dict())
    loss = reference(idx, targets)[1]
    assert (result.test_loss, result.test_perplexity) == pytest.approx((loss.item(), loss.exp().item()))
