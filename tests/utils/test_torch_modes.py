"""The default device inside `default_modes`; the meta device stands in for a GPU."""

import pytest
import torch

from anabranch.utils.torch_modes import default_modes


@pytest.mark.parametrize(("device", "in_user_code"), [("cpu", "cpu"), ("cuda", "meta")])
def test_library_code_ignores_the_default_device_set_by_the_user(device: str, in_user_code: str) -> None:
    library = {"__name__": "anabranch.example", "torch": torch}
    with torch.device("meta"), default_modes(device):
        assert torch.zeros(1).device.type == in_user_code
        assert eval("torch.zeros(1)", library).device.type == "cpu"
        assert eval("torch.nn.Linear(1, 1)", library).weight.device.type == "cpu"
        with torch.device("meta"):
            assert eval("torch.zeros(1)", library).is_meta
