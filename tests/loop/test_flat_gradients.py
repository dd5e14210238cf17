"""Under `spread` with allreduce, gradients live in one flat tensor, and the loop cannot tell from their values."""

import sys
from contextlib import nullcontext

import pytest
import torch
from torch import nn

import anabranch


def accumulate(module, optimizer, losses):
    optimizer.zero_grad()
    for loss in losses:
        loss().backward()
    nn.utils.clip_grad_norm_(module.parameters(), 0.1)


def zero_in_place(_module, optimizer, losses):
    optimizer.zero_grad(set_to_none=False)
    losses[0]().backward()


def combining(keep):
    def combine(module, optimizer, losses):
        kept = []
        for loss in losses:
            optimizer.zero_grad()
            loss().backward()
            kept.append([keep(p) for p in module.parameters()])
        for p, first, second in zip(module.parameters(), *kept, strict=True):
            p.grad = (torch.as_tensor(first) - 0.5 * torch.as_tensor(second)).view_as(p)

    return combine


def replace_data(parameter):
    old, parameter.grad.data = parameter.grad.data, torch.zeros_like(parameter)
    return old


def transpose(module, optimizer, losses):
    accumulate(module, optimizer, losses)
    module[0].weight.grad = module[0].weight.grad.t()


LOOPS = {
    "accumulate and clip": accumulate,
    "zero in place": zero_in_place,
    "keep the gradient": combining(lambda p: p.grad),
    "keep a view": combining(lambda p: p.grad.view(-1)),
    "keep an array": combining(lambda p: p.grad.numpy()),
    "keep replaced data": combining(replace_data),
    "transpose": transpose,
}


def train(loop, *, is_spread, keep_history=False):
    """Return the weights and the kept gradients, and the addresses of the gradients before each step."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 2))
    optimizer, history, addresses = torch.optim.SGD(module.parameters(), 0.1, 0.9), [], []
    with anabranch.spread(module, optimizer) if is_spread else nullcontext():
        for batches in torch.randn(4, 2, 5, 4):
            loop(module, optimizer, [lambda x=x: module(x).square().mean() for x in batches])
            addresses.append([p.grad.data_ptr() for p in module.parameters()])
            optimizer.step()
            history += [p.grad for p in module.parameters() if keep_history]
    return [*module.parameters(), *history], addresses


@pytest.mark.parametrize("keep_history", [False, True])
@pytest.mark.parametrize("name", LOOPS)
def test_loops_that_keep_or_edit_gradients_match_plain_torch(name, keep_history):
    if name == "transpose" and sys.platform == "win32":
        pytest.skip("there, torch rounds the sum with a transposed tensor differently")
    actual, expected = (train(LOOPS[name], is_spread=on, keep_history=keep_history)[0] for on in (True, False))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@pytest.mark.parametrize("loop", [accumulate, zero_in_place])
def test_every_backward_pass_writes_to_the_same_flat_tensor(loop):
    _, addresses = train(loop, is_spread=True)
    assert addresses == 4 * [[addresses[0][0] + 4 * offset for offset in (0, 16, 20, 28)]]
