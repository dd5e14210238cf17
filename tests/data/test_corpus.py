"""A user's module trains on a large corpus of token sequences without a scan of it, or a copy of its labels."""

import tracemalloc

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import anabranch
from anabranch.data.lazy import lazy_dataset
from anabranch.data.sharding import compute_permutation, iter_blocks

OPTIONS = {"strategy": "allreduce", "workers": 3, "batch_size": 4, "max_steps": 3, "progress": False}


class Bigram(nn.Module):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding.from_pretrained(torch.arange(2500.0).sin().view(50, 50), freeze=False)

    def forward(self, input_ids, labels=None):
        logits = self.table(input_ids)
        return {"logits": logits, "loss": None if labels is None else per_token(logits, labels.long())}


def per_token(logits, labels):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten())


class Sequences(torch.utils.data.Dataset):
    def __init__(self, length):
        self.length, self.read = length, set()

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        self.read.add(index)
        ids = (index + torch.arange(16) * 7) % 50
        return {"input_ids": ids, "labels": ids.masked_fill(torch.arange(16) < index % 5, -100)}


def make_data(form, folder):
    if form == "dataset":
        return Sequences(1500), {}
    np.random.default_rng(0).integers(50, size=(1500, 17), dtype=np.uint16).tofile(folder / "ids.bin")
    ids = np.memmap(folder / "ids.bin", np.uint16, "r", shape=(1500, 17))
    return {
        "pair": ((ids, ids), {}),
        "keywords": (({"input_ids": ids}, ids), {}),
        "columns": ({"input_ids": ids, "labels": ids}, {}),
        "loss": ((ids[:, :-1], ids[:, 1:]), {"loss": per_token}),
    }[form]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["dataset", "pair", "keywords", "columns", "loss"])
def test_a_corpus_gives_the_results_of_scanned_data(form, tmp_path, monkeypatch):
    results = []
    for limit in (1 << 30, 1000):
        monkeypatch.setattr(lazy_dataset, "MAX_SCANNED_TOKENS", limit)
        data, options = make_data(form, tmp_path)
        model = Bigram().table if form == "loss" else Bigram()
        results.append((anabranch.fit(model, data, **OPTIONS, **options).test_loss, next(model.parameters())))
    assert results[1][0] == pytest.approx(results[0][0], rel=1e-6)
    assert torch.equal(results[0][1], results[1][1])


@pytest.mark.slow
def test_a_billion_sequences_are_neither_scanned_nor_permuted():
    data = Sequences(10**9)
    with pytest.warns(UserWarning, match="The test set is the last 4,096 of the 1,000,000,000 sequences"):
        assert anabranch.fit(Bigram(), data, **OPTIONS).test_loss > 0
    assert len(data.read) < 7000


@pytest.mark.slow
def test_mapped_labels_are_not_copied(tmp_path):
    ids = np.memmap(tmp_path / "ids.bin", np.uint16, "w+", shape=(1 << 16, 512))
    anabranch.fit(Bigram(), (ids[:64], ids[:64]), **OPTIONS)  # imports
    tracemalloc.start()
    try:
        anabranch.fit(Bigram(), (ids, ids), test=(ids[:8], ids[:8]), **OPTIONS)
        assert tracemalloc.get_traced_memory()[1] < ids.nbytes / 4
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("n", [1, 2, 5, 64, 1000, 4097])
def test_a_computed_order_is_a_permutation(n):
    order = compute_permutation(n, seed=3)
    assert order[torch.arange(n)].sort().values.tolist() == list(range(n))
    assert torch.equal(order[1::3][torch.arange(len(order[1::3]))], order[torch.arange(n)][1::3])


def test_a_computed_order_spreads_neighbors_over_a_terabyte():
    n = 2**33 + 5
    first, second = (compute_permutation(n, seed)[torch.arange(8000)].double() / n for seed in (0, 1))
    assert (first.histc(10, 0, 1) - 800).abs().max() < 120
    assert torch.corrcoef(torch.stack([first[1:], first[:-1], second[1:]])).triu(1).abs().max() < 0.05


@pytest.mark.parametrize("start", [0, 4])
def test_blocks_are_the_batches_of_tensor_split(start):
    members, order = torch.arange(100, 147), torch.arange(47).flip(0)
    found = [batch.tolist() for block in iter_blocks(members, order, 10, start, 3) for batch in block]
    assert found == [batch.tolist() for batch in members[order].tensor_split(10)[start:]]


@pytest.mark.slow
def test_a_long_stream_of_tokens_holds_neither_labels_nor_positions():
    class Endless(torch.utils.data.IterableDataset):
        def __iter__(self):
            return map(Sequences(0).__getitem__, range(10**12))

    options = OPTIONS | {"steps_per_epoch": 10**9, "test": Sequences(8)}
    assert anabranch.fit(Bigram(), Endless(), **options).test_loss > 0
