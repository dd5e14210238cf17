"""The bitwise comparison of tensors."""

import pytest
import torch

from anabranch.utils.copy_on_write import is_identical


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float16, torch.float32])
@pytest.mark.parametrize(("start", "length"), [(0, 16), (1, 16), (0, 7)])
def test_change_of_any_element_shows_at_every_length_and_offset(start, length, dtype):
    x = torch.arange(32).to(dtype)[start : start + length]
    assert is_identical(x, x.clone())
    assert is_identical(x[:0], x[:0].clone())
    for index in range(length):
        changed = x.clone()
        changed[index] += 1
        assert not is_identical(x, changed)
