"""Evaluating, saving and resuming under `spread`."""

import pytest
import spread_loops as loops
import torch

from anabranch.errors import UsageError


@pytest.mark.parametrize(
    ("strategy", "options", "dtype"),
    [
        *((name, {}, torch.float32) for name in loops.OPTIONS),
        ("diloco", {}, torch.bfloat16),
        ("bmuf", {"every": None}, torch.float32),
    ],
)
def test_synchronized_shows_the_final_weights_and_does_not_affect_training(ranks, strategy, options, dtype):
    (final, first), (_, second) = ranks.run(loops.evaluate_synchronized, strategy, options, dtype, True)
    (unobserved, _), _ = ranks.run(loops.evaluate_synchronized, strategy, options, dtype, False)
    torch.testing.assert_close([final, first], [unobserved, second], rtol=0, atol=0)
    torch.testing.assert_close(first[-1], final)


def test_clipping_after_average_gradients_equals_ddp(ranks):
    expected = ranks.run(loops.clip_gradients, "DDP")
    torch.testing.assert_close(ranks.run(loops.clip_gradients, "allreduce"), expected, rtol=0, atol=0)


def test_synchronized_keeps_loaded_weights_and_rejects_steps():
    module, other = loops.network(), loops.network(seed=1)
    replica = loops.spread(module, optimizer := loops.sgd(module), "diloco")
    loops.train(module, optimizer, slice(7), rank=0)
    module.load_state_dict(other.state_dict())
    with replica.synchronized():
        assert torch.equal(loops.weights(module), loops.weights(other))
        with pytest.raises(UsageError, match="inside `with synchronized"):
            optimizer.step()


def train(module, optimizer, strategy="diloco", load=None):
    with loops.spread(module, optimizer, strategy) as replica:
        if load:
            load(replica)
        loops.train(module, optimizer, slice(3), rank=0)
        return replica.state_dict()


@pytest.mark.parametrize("inside", [False, True])
@pytest.mark.parametrize("kind", [torch.optim.AdamW, lambda parameters: torch.optim.SGD(parameters, momentum=0.9)])
def test_resuming_only_the_optimizer_is_reported(kind, inside):
    module = loops.network()
    train(module, optimizer := kind(module.parameters()))
    saved, optimizer = optimizer.state_dict(), kind(module.parameters())
    if not inside:
        optimizer.load_state_dict(saved)
    with pytest.warns(UserWarning, match="but the strategy's state was not"):
        train(module, optimizer, load=lambda _: inside and optimizer.load_state_dict(saved))


def test_ordinary_loops_are_not_reported_as_partial_resumes():
    module = loops.network()
    optimizer = torch.optim.AdamW([{"lr": 0.01, "params": module.parameters()}])
    loops.train(module, optimizer, slice(3), rank=0)  # a warm-up without spread
    state = train(module, optimizer)
    optimizer.load_state_dict(optimizer.state_dict())
    train(module, optimizer, load=lambda replica: replica.load_state_dict(state))
    train(module, optimizer)  # a second phase
    optimizer.load_state_dict(optimizer.state_dict())
    train(module, optimizer, "allreduce")  # has no state
    optimizer = torch.optim.Adagrad(module.parameters())
    optimizer.load_state_dict(optimizer.state_dict())  # as Accelerate does
    train(module, optimizer)
