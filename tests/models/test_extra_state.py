import io

import numpy as np
import pytest
import torch

from anabranch.models.extra_state import decode, encode


@pytest.mark.parametrize(
    "value",
    [
        None,
        {"step": 2**70, 3: [1.5, float("inf"), True, "é"], (1, 2): {"a", "b"}},
        ["dict", "tensor"],
        (b"\x00\xff", torch.bfloat16, torch.Size([2, 3])),
        np.float32(0.5),
        np.arange(6, dtype=np.int16).reshape(2, 3).T,
        [torch.tensor(3), torch.empty(0, 2), torch.arange(6).view(2, 3).t().bfloat16(), torch.tensor([True])],
    ],
    ids=lambda value: type(value).__name__,
)
def test_serializing_extra_module_state_preserves_types_and_values(value):
    decoded = decode(encode("state", value), torch.device("cpu"))
    assert type(decoded) is type(value)
    assert decoded == value if isinstance(value, dict) else repr(decoded) == repr(value)


def test_serializing_a_bytesio_object_preserves_its_contents():
    assert decode(encode("state", io.BytesIO(b"abc")), torch.device("cpu")).read() == b"abc"
