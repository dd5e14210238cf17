"""The codecs give the same bits with torch operations as with Numba's kernels."""

import pytest
import torch

from anabranch.comm.compression import allocate_message, codec, make_codec
from anabranch.comm.tensors import hash_tensors

EXACT = ["bf16", "int8", "fp4", "topk:0.05"]


def round_trip(name, x, error):
    selected, error, decoded = make_codec(name), error.clone(), torch.empty_like(x)
    message = allocate_message(selected, x).zero_()
    selected.encode(x, error, message)
    selected.decode(message, decoded)
    return message, error, decoded


def with_both(monkeypatch, name, x, error):
    expected = round_trip(name, x, error)
    monkeypatch.setattr(codec, "_has_numba", lambda: False)
    return round_trip(name, x, error), expected


def draw(length, dtype):
    x, error = torch.randn(2, length, dtype=dtype, generator=torch.Generator().manual_seed(length))
    x[::3], error[::3] = x[::3].round(), 0  # ties and zeros
    x[1024:2048], error[1024:2048] = 0, 0
    return x, error / 100


@pytest.mark.sampled(for_each="name")
@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("length", [0, 1, 255, 1025, 70_001])
@pytest.mark.parametrize("name", EXACT)
def test_message_error_and_decoded_values_have_the_same_bits(name, length, dtype, monkeypatch):
    torch.testing.assert_close(*with_both(monkeypatch, name, *draw(length, dtype)), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("name", [*EXACT, "1bit"])
def test_mean_of_two_messages_has_the_bits_of_their_decoded_values(name, dtype):
    x, y = draw(70_001, dtype)
    (first, _, a), (second, _, b) = round_trip(name, x, y), round_trip(name, y * 77, x)
    codec.decode_mean(make_codec(name), first, second, x)
    assert torch.equal(x, (a + b) / 2)


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 255, 70_001])
def test_one_bit_differs_only_by_the_rounding_of_its_scales(length, monkeypatch):
    (message, *actual), (expected_message, *expected) = with_both(monkeypatch, "1bit", *draw(length, torch.float32))
    scales = 4 * -(-length // 256)
    assert torch.equal(message[scales:], expected_message[scales:])
    torch.testing.assert_close(actual, expected, rtol=0, atol=2e-6)


@pytest.mark.slow
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("name", [*EXACT, "1bit"])
def test_value_that_is_not_finite_arrives(name, value, monkeypatch):
    x, error = draw(3000, torch.float32)
    x[5] = value
    (*_, decoded), (*_, expected) = with_both(monkeypatch, name, x, error)
    assert not decoded[5].isfinite()
    assert torch.equal(decoded.isfinite(), expected.isfinite())


@pytest.mark.slow
@pytest.mark.parametrize("name", EXACT)
def test_strided_chunks_are_encoded_together_as_one_by_one(name):
    x, error = (values.view(3, 2000)[:, 100:1401] for values in draw(6000, torch.float32))
    expected = [torch.stack(each) for each in zip(*map(round_trip, [name] * 3, x, error), strict=True)]
    message, decoded = torch.zeros_like(expected[0]), torch.empty(3, 2000)[:, :1301]
    make_codec(name).encode(x, error, message)
    make_codec(name).decode(message, decoded)
    torch.testing.assert_close([message, error, decoded], expected, rtol=0, atol=0)


def test_hash_sees_swaps_signs_and_single_bits():
    x = torch.randn(40_000, generator=torch.Generator().manual_seed(0))
    variants = [x, -x, x.flip(0), x.roll(4096), x.view(200, 200).T, x[:0], x > 0, x.bfloat16()]
    for index in (0, 4096, 39_999):
        variants.append(x.clone())
        variants[-1][index] = torch.nextafter(x[index], x[index] + 1)
    assert len(set(hash_tensors(variants))) == len(variants)
    assert hash_tensors([x.view(200, 200).T.contiguous()]) == hash_tensors([x.view(200, 200).T])
