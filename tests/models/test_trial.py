"""Trial passes leave whatever a training step may touch as it was."""

import pytest
import torch
from torch import nn

from anabranch.models.trial import training_on_trial, without_noise


class Stream:
    def __init__(self):
        self.count = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.count += 1
        return self.count


def test_schedule_that_a_pass_steps_is_restored():
    module = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(module.parameters(), lr=1.0)
    module.schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.step()
    with training_on_trial(module):
        module.schedule.step()
    module.schedule.step()
    assert (module.schedule.last_epoch, optimizer.param_groups[0]["lr"]) == (1, 0.5)


def test_iterator_that_passes_read_loses_no_item():
    module = nn.Linear(2, 1)
    module.stream = stream = Stream()
    module.unread = unread = iter([1])
    for _ in range(2):
        with training_on_trial(module):
            assert [next(module.stream) for _ in range(3)] == [1, 1, 1]
    assert module.stream.count == 1
    assert [next(module.stream) for _ in range(3)] == [1, 2, 3]
    assert module.stream is stream
    assert module.unread is unread


def test_module_that_holds_the_global_generator_keeps_its_state():
    module = nn.Linear(2, 1)
    module.generator = torch.default_generator
    state = torch.get_rng_state()
    with training_on_trial(module):
        torch.rand(3)
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("bits", [4, 8])
def test_quantized_layer_gives_the_same_outputs_after_a_first_pass_on_trial(bits):
    layers = pytest.importorskip("bitsandbytes").nn

    def build():
        torch.manual_seed(0)
        layer = layers.Linear4bit(64, 64) if bits == 4 else layers.Linear8bitLt(64, 64, has_fp16_weights=False)
        return nn.Sequential(layer.to("cpu"), nn.Linear(64, 1))

    module = build()
    x = torch.randn(4, 64)
    with training_on_trial(module), without_noise(module):
        module(x).sum().backward()
    assert module[0].weight.dtype in (torch.int8, torch.uint8)
    assert torch.equal(module(x), build()(x))
