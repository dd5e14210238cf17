"""Optimizers get the rate factor by their behavior, and never by their names."""

import copy

import pytest
import torch
from torch import nn, optim

from anabranch.optim.scaling import find_scalings, is_normalized, is_normalizing, raising_rates
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.slow


class Lion(optim.Optimizer):
    def __init__(self, parameters, lr=0.1, weight_decay=0.0):
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay, "takes_sign": True})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                p.mul_(1 - group["lr"] * group["weight_decay"])
                p.sub_(group["lr"] * (p.grad.sign() if group["takes_sign"] else p.grad))


class NotAdam(optim.SGD):
    pass


def make_parameters():
    return [nn.Parameter(torch.ones(3, 2))]


def make_adafactor(parameters, **options):
    import transformers

    return transformers.Adafactor(parameters, **options)


@pytest.mark.parametrize(
    ("make", "normalizes", "is_decay_apart"),
    [
        (lambda x: optim.AdamW(x, lr=0.0), True, True),
        (lambda x: optim.Adam(x, weight_decay=0.1), True, False),
        (lambda x: optim.RAdam(x), True, True),
        (lambda x: optim.RMSprop(x, weight_decay=0.1), True, False),
        (lambda x: optim.Adagrad(x), True, True),
        (lambda x: optim.SparseAdam(x), True, True),
        (lambda x: optim.Adafactor(x, weight_decay=0.1), True, True),
        (lambda x: optim.Muon(x), True, True),
        (lambda x: make_adafactor(x, lr=1e-3, relative_step=False, scale_parameter=False), True, True),
        (lambda x: Lion(x, weight_decay=0.1), True, True),
        (lambda x: optim.SGD(x, momentum=0.9), False, True),
        (NotAdam, False, True),
    ],
)
def test_behavior_is_measured_without_touching_the_optimizer(make, normalizes, is_decay_apart):
    optimizer = make(parameters := make_parameters())
    optimizer.register_step_pre_hook(lambda *_: pytest.fail("It has stepped."))
    optim.lr_scheduler.ConstantLR(optimizer)
    before = copy.deepcopy(optimizer.state_dict()["param_groups"]), torch.get_rng_state().tolist()
    assert find_scalings(optimizer) == [(normalizes, is_decay_apart)]
    assert (optimizer.state_dict()["param_groups"], torch.get_rng_state().tolist()) == before
    assert parameters[0].eq(1).all()


def test_only_the_normalized_group_is_raised_and_keeps_its_decay():
    first, second = make_parameters() + make_parameters()
    optimizer = Lion([{"params": [first]}, {"params": [second], "takes_sign": False}], weight_decay=0.5)
    assert (is_normalized(first, [optimizer]), is_normalized(second, [optimizer])) == (True, False)
    with raising_rates([optimizer], 2):
        assert [(x["lr"], x["weight_decay"]) for x in optimizer.param_groups] == [(0.2, 0.25), (0.1, 0.5)]
    assert [x["lr"] for x in optimizer.param_groups] == [0.1, 0.1]


def test_optimizer_that_cannot_get_the_factor_is_reported():
    with pytest.warns(Notice, match="trial step of LBFGS has failed"):
        assert not is_normalizing(optim.LBFGS(make_parameters()))
    with (
        pytest.warns(Notice, match="sets its own learning rate"),
        raising_rates([make_adafactor(make_parameters())], 2),
    ):
        pass
