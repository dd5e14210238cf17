"""The loss in chunks, against torch's cross-entropy of all logits."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode

import anabranch
from anabranch.models import transformer_shape
from anabranch.models.chunked_loss import chunked_cross_entropy


def differentiate(loss, *, dtype=torch.float64, autocast=False, frozen=False):
    generator = torch.Generator().manual_seed(0)
    stream, weight = (torch.randn(rows, 8, generator=generator).to(dtype) for rows in (23, 50))
    targets = torch.randint(50, (23,), generator=generator).index_fill(0, torch.tensor([0, 5, 6, 7, 8, 9, 22]), -100)
    with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        value = loss(stream.requires_grad_(), weight.requires_grad_(not frozen), targets)
    (3 * value).backward()
    return value.detach(), stream.grad, weight.grad


def compute_whole(stream, weight, targets):
    return F.cross_entropy(F.linear(stream, weight), targets)


@pytest.mark.parametrize("chunk", [1, 5, 23, 100])
@pytest.mark.parametrize("frozen", [False, True])
def test_loss_and_gradients_equal_those_of_all_logits(chunk, frozen):
    chunked = differentiate(lambda *inputs: chunked_cross_entropy(*inputs, chunk), frozen=frozen)
    torch.testing.assert_close(chunked, differentiate(compute_whole, frozen=frozen), rtol=1e-12, atol=1e-14)


def test_autocast_is_as_accurate_as_with_all_logits():
    exact = differentiate(compute_whole, dtype=torch.float32)
    whole = differentiate(compute_whole, dtype=torch.float32, autocast=True)
    chunked = differentiate(lambda *inputs: chunked_cross_entropy(*inputs, 5), dtype=torch.float32, autocast=True)
    for expected, theirs, ours in zip(exact, whole, chunked, strict=True):
        assert ours.dtype == torch.float32
        assert 0 < (ours - expected).norm() < 1.5 * (theirs - expected).norm()


class LargestLogits(TorchDispatchMode):
    tokens = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if isinstance(result, torch.Tensor) and not result.is_meta and result.shape[-1:] == (501,):
            self.tokens = max(self.tokens, result.numel() // 501)
        return result


@pytest.mark.slow
@pytest.mark.parametrize("sizes", ["", ",tied_embeddings=false"])
def test_fit_holds_the_logits_of_one_chunk_and_trains_the_same(sizes, monkeypatch):
    model = f"transformer:layers=1,hidden=8,vocabulary=501,sequence_length=8{sizes}"
    ids = np.random.default_rng(0).integers(501, size=4000)

    def train():
        with LargestLogits() as largest:
            return anabranch.fit(model, ids, max_steps=3, batch_size=16, dtype="float64", progress=False), largest

    whole, largest = train()
    assert largest.tokens >= 100
    monkeypatch.setattr(transformer_shape, "_CHUNK_LOGITS", 20 * 501)
    chunked, largest = train()
    assert largest.tokens == 20
    torch.testing.assert_close(chunked.model.state_dict(), whole.model.state_dict(), rtol=1e-9, atol=1e-9)
    for key in ("test_loss", "test_perplexity"):
        assert chunked.summary[key] == pytest.approx(whole.summary[key], rel=1e-9)
