"""The kernel that gives a gradient's checksum and its sums."""

import pytest
import torch

from anabranch.job.checksums import summarize

pytest.importorskip("numba")


def flip_two_signs(x):
    x[[5, 77]] *= -1


def change_last_bit(x):
    x[-1] = x[-1].nextafter(x.new_tensor(torch.inf))


def swap_two_values(x):
    x[[3, 4]] = x[[4, 3]]


def swap_two_tiles(x):
    x[:2048] = x[:2048].roll(1024)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sums_are_those_of_torch_and_each_kind_of_change_shows(dtype):
    x = torch.randn(5000, generator=torch.Generator().manual_seed(0), dtype=dtype)
    checksum, sums = summarize(x, by_kernel=True)
    assert sums == pytest.approx((float(x.square().sum()), float(x.sum())), rel=1e-4)
    assert summarize(x.clone(), by_kernel=True)[0] == checksum
    for change in (flip_two_signs, change_last_bit, swap_two_values, swap_two_tiles, torch.neg_, lambda x: x.mul_(2)):
        change(changed := x.clone())
        assert summarize(changed, by_kernel=True)[0] != checksum, change


@pytest.mark.parametrize("by_kernel", [True, False])
def test_weight_is_applied_after_the_checksum(by_kernel):
    x = torch.randn(5000, generator=torch.Generator().manual_seed(0))
    assert summarize(weighted := x.clone(), by_kernel=by_kernel, weight=0.3) == summarize(x, by_kernel=by_kernel)
    assert torch.equal(weighted, x * 0.3)
