import numpy as np
import pytest
import torch
from kernel_types import DTYPES, as_array, assert_near, get_weight_dtype, random_normal

from anabranch.kernels import gather_scaled

STORED = torch.randint(256, (9, 5), generator=torch.Generator().manual_seed(0)).to(torch.uint8)


@pytest.mark.parametrize("dtype", DTYPES)
def test_rows_are_gathered_and_scaled(dtype: torch.dtype) -> None:
    index = torch.tensor([8, 0, 3, 3])
    scale, shift = (random_normal(5, seed=seed, dtype=get_weight_dtype(dtype)) for seed in (1, 2))
    scale /= 255
    out = torch.empty(4, 5, dtype=dtype)
    gather_scaled(as_array(STORED), as_array(index), as_array(scale), as_array(shift), as_array(out))
    assert_near(out, STORED[index].to(scale.dtype) * scale + shift, dtype)


@pytest.mark.parametrize("dtype", DTYPES)
def test_gathering_uint8_rows_has_no_rounding_error_when_the_scale_is_a_power_of_two(dtype: torch.dtype) -> None:
    every = torch.arange(256).to(torch.uint8).reshape(1, -1)
    one = torch.ones(256, dtype=get_weight_dtype(dtype))
    out = torch.empty(1, 256, dtype=dtype)
    gather_scaled(as_array(every), np.zeros(1, np.int64), as_array(one / 256), as_array(one), as_array(out))
    assert torch.equal(out, (1 + torch.arange(256) / 256).to(dtype).reshape(1, -1))


@pytest.mark.parametrize("row", [-1, 9, 2**40])
def test_out_of_range_row_raises_index_error(row: int) -> None:
    out, numbers = np.empty((2, 5), np.float32), np.ones(5, np.float32)
    with pytest.raises(IndexError, match="row index is negative or exceeds"):
        gather_scaled(as_array(STORED), np.array([0, row]), numbers, numbers, out)
