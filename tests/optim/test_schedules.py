"""Tests of schedules in steps, and of the state of a user's optimizers."""

import pytest
import torch
from torch import nn

from anabranch import Batch
from anabranch.errors import CheckpointError, UsageError
from anabranch.objectives import BackPropagation
from anabranch.optim import Rule
from anabranch.optim.stored import decode_state, encode_state
from anabranch.optim.user import TorchOptimizers
from anabranch.strategies.parameter_server.update import Descend
from anabranch.testing.tasks import classifier, make_shard, rbm
from anabranch.utils.notices import Notice


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["constant", "linear", "cosine"])
@pytest.mark.parametrize("warm_up", [0, 3])
def test_schedule_in_steps_equals_transformers(schedule, warm_up):
    optimization = pytest.importorskip("transformers.optimization")
    theirs = torch.optim.SGD([torch.zeros(1)], lr=0.3)
    make = getattr(optimization, f"get_{schedule}_schedule_with_warmup")
    scheduler = make(theirs, warm_up, *([] if schedule == "constant" else [11]))
    ours = Rule("sgd", 0.3, schedule=schedule, steps=11, warm_up_steps=warm_up).build(torch.zeros(1))
    for step in range(12):
        ours.advance(step // 4)
        assert ours.learning_rate == pytest.approx(scheduler.get_last_lr()[0], rel=1e-14, abs=1e-17)
        ours.step(torch.ones(1))
        theirs.step()
        scheduler.step()


@pytest.mark.parametrize("make_objective", [classifier, rbm, lambda: BackPropagation(nn.Linear(2, 2))])
@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_every_update_path_advances_the_schedule(make_objective, momentum):
    objective = make_objective()
    is_linear = len(objective.weights) == 6
    batch = Batch(torch.eye(2), torch.tensor([0, 1])) if is_linear else next(make_shard(0, 1).batches(0))
    rule = Rule("sgd", 0.4, momentum, schedule="linear", steps=4)
    optimizer = rule.build(objective.weights)
    for _ in range(3):
        objective.descend(batch, optimizer)
    resumed = rule.build(objective.weights)
    resumed.restore(optimizer.state())
    assert optimizer.learning_rate == resumed.learning_rate == pytest.approx(0.1)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"decay": "weight"}, "decay"),
        ({"steps": 0}, "1 step or more"),
        ({"warm_up_steps": -1}, "0 or more"),
        ({"steps": 3, "warm_up_steps": 4}, "longer than"),
        ({"warm_up": 1, "warm_up_steps": 4}, "cannot be combined"),
        ({"schedule": "cosine", "epochs": 3, "warm_up_steps": 4}, "requires a number of steps"),
    ],
)
def test_invalid_rule_is_rejected(settings, message):
    with pytest.raises(UsageError, match=message):
        Rule(**settings)


def test_parameter_server_rejects_schedule_in_steps():
    with pytest.raises(UsageError, match="parameter server"):
        Descend(Rule(warm_up_steps=2))


@pytest.mark.parametrize("name", ["NAdam", "ASGD", "Rprop", "Adafactor", "RMSprop", "Adagrad"])
def test_preview_and_restore_are_exact(name):
    def make(weights):
        shapes = [torch.Size([2, 2]), torch.Size([2])]
        return TorchOptimizers.over_views(getattr(torch.optim, name), weights, shapes)

    gradients = torch.randn(4, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    expected, weights = torch.ones(2, 6, dtype=torch.float64)
    reference = make(expected)
    state = {}
    for gradient in gradients:
        reference.step(gradient.clone())
        optimizer = make(weights)
        optimizer.restore(state)
        assert torch.equal(optimizer.preview_step(gradient), expected)
        optimizer.step(gradient.clone())
        assert torch.equal(weights, expected)
        state = optimizer.state()


def test_state_keeps_its_types():
    state = {0: {"betas": (0.9, float("inf")), "history": [1, None, "a"]}, "tensor": {"dict": True}}
    assert decode_state(encode_state(state)) == state


def test_state_that_needs_a_pickle_is_reported():
    with pytest.warns(Notice, match="cannot be resumed"):
        tensors = encode_state({"helper": object()})
    with pytest.raises(CheckpointError, match="could not store"):
        decode_state(tensors)


@pytest.mark.slow
def test_wsd_schedule_equals_that_of_transformers() -> None:
    transformers = pytest.importorskip("transformers")
    ours = Rule(schedule="wsd", steps=24, warm_up_steps=4).build(torch.zeros(1))
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
    theirs = transformers.get_wsd_schedule(optimizer, 4, 4, num_training_steps=24, decay_type="linear")
    for _ in range(26):
        assert ours.learning_rate == pytest.approx(theirs.get_last_lr()[0])
        ours.step(torch.zeros(1))
        optimizer.step()
        theirs.step()


def test_wsd_schedule_in_epochs_decays_in_the_last_fifth() -> None:
    optimizer, rates = Rule(learning_rate=1, schedule="wsd", epochs=20).build(torch.zeros(1)), []
    for epoch in range(22):
        optimizer.advance(epoch)
        rates.append(optimizer.learning_rate)
    assert rates == pytest.approx([1] * 17 + [0.75, 0.5, 0.25, 0, 0])
