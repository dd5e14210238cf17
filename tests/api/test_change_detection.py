"""Changes to tensors are detected even if they cancel in a plain sum, and those in `synchronized` get a notice."""

import pytest
import torch
from torch import nn

import anabranch
from anabranch.comm.tensors import hash_tensors
from anabranch.errors import UsageError

CHANGES = {"halved": lambda x: x * 0.5, "negated": lambda x: -x, "reversed": lambda x: x.flip(0)}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64])
@pytest.mark.parametrize("length", [512, 1024, 1 << 16])
def test_hash_detects_the_change(change, dtype, length):
    x = torch.linspace(1, 2, length, dtype=dtype)
    before, after = hash_tensors([x, CHANGES[change](x)])
    assert before != after


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("inputs", [64, 256])
def test_halving_a_layer_in_on_step_is_an_error(inputs, dtype):
    x = torch.randn(64, inputs, generator=torch.Generator().manual_seed(0))
    model = nn.Sequential(nn.Linear(inputs, 16), nn.Linear(16, 2))

    class Halve(anabranch.Callback):
        def on_step(self, task, step):
            model[0].weight.data.mul_(0.5)

    with pytest.raises(UsageError, match="changed the weights or the optimizer in on_step"):
        anabranch.fit(model, (x, x[:, 0] > 0), workers=2, epochs=1, dtype=dtype, callbacks=[Halve()], progress=False)
