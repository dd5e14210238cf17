"""Sending gradients during the backward pass gives the bits of a mean at the step, whatever the loop does to them."""

import sys

import pytest
import torch
from torch import nn

import anabranch
from anabranch.comm.compression import mean
from anabranch.errors import UsageError
from anabranch.loop.ranks.early_mean import EarlyMean
from anabranch.strategies.sync import overlap
from anabranch.utils.launch_info import get_launcher_rank

RANK, BACKEND, STEPS = get_launcher_rank(), sys.argv[1], 6
mean.BUCKET = overlap.BUCKET = 64
guesses = []  # whether each early start was right
resolve = EarlyMean.resolve


def record_guess(self, *, any_sent, is_valid):
    guesses.extend([is_valid] * any_sent)
    resolve(self, any_sent=any_sent, is_valid=is_valid)


EarlyMean.resolve = record_guess


class Loop:
    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Embedding(9, 20, sparse=True), nn.Linear(20, 20), nn.Linear(20, 3))
        self.model.append(nn.Identity()).register_parameter("unused", nn.Parameter(torch.ones(100)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.dense = list(self.model[1:].parameters())
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        torch.manual_seed(RANK)

    def loss(self, layers=3):
        return self.model[:layers](torch.randint(9, (4,))).square().mean()

    def train(self, take_step, **options):
        guesses.clear()
        with anabranch.spread(self.model, self.optimizer, backend=BACKEND, **options) as self.group:
            for step in range(STEPS):
                self.optimizer.zero_grad()
                if not take_step(self, step):
                    self.optimizer.step()
        return list(self.model.parameters())


def plain(loop, step):
    loop.loss().backward()


def accumulate(loop, step):
    for _ in range(2 + RANK):
        loop.loss().backward()


def accumulate_more_once(loop, step):
    for _ in range(1 + (step == 3 and RANK == 1)):
        loop.loss().backward()


def skip_a_layer_once(loop, step):
    loop.loss(2 if step == 3 and RANK == 0 else 3).backward()


def skip_backward_once(loop, step):
    if step != 3 or RANK:
        loop.loss().backward()


def clip_the_mean(loop, step):
    loop.loss().backward()
    loop.group.average_gradients()
    nn.utils.clip_grad_norm_(loop.dense, 0.01)


def clip_locally(loop, step):
    loop.loss().backward()
    nn.utils.clip_grads_with_norm_(loop.dense, 0.01 if step > 2 else 1e9, torch.tensor(1.0))


def edit_through_data(loop, step):
    loop.loss().backward()
    if step == 2 and RANK == 1:
        loop.dense[0].grad.data[3, 4] *= -1


def evaluate_before_the_step(loop, step):
    loop.loss().backward()
    if step == 2:
        with loop.group.synchronized():
            pass


def scale(loop, step):
    loop.scaler.scale(loop.loss() * (torch.inf if step == 4 and RANK == 1 else 1)).backward()
    if step % 2:
        loop.scaler.unscale_(loop.optimizer)
    loop.scaler.step(loop.optimizer)
    loop.scaler.update()
    return True


def end_after_backward(loop, step):
    loop.loss().backward()
    return step == STEPS - 1


# The first step shows what to expect, and a wrong guess starts a pause.
for take_step, right, wrong in [
    (plain, 5, 0),
    (accumulate, 5, 0),
    (accumulate_more_once, 2, 1),
    (skip_a_layer_once, 5, 0),
    (skip_backward_once, 5, 0),
    (clip_the_mean, 5, 0),
    (clip_locally, 2, 1),
    (edit_through_data, 1, 1),
    (evaluate_before_the_step, 1, 1),
    (scale, 3, 1),
    (end_after_backward, 4, 1),
]:
    expected = Loop().train(take_step, overlap=False)
    assert not guesses
    torch.testing.assert_close(Loop().train(take_step, overlap=True), expected, rtol=0, atol=0)
    assert guesses == [True] * right + [False] * wrong, (take_step, guesses)

Loop().train(plain)
assert not guesses  # on one node
overlap.get_node_id = lambda: RANK
(loop := Loop()).train(plain)
assert bool(guesses) == (loop.group.size == 2)


def fail(loop, step):
    if step == 3 and RANK == 1:
        raise UsageError("The data are missing.")
    loop.loss().backward()


with pytest.raises(UsageError, match="The data are missing"):
    Loop().train(fail, overlap=True)
