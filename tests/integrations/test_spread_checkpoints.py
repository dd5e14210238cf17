"""Evaluating, saving and resuming under `spread`."""

import pytest
import spread_loops as loops
import torch

from anabranch.errors import UsageError


@pytest.mark.parametrize(
    ("strategy", "options", "dtype"),
    [
        *((name, {}, torch.float32) for name in loops.OPTIONS if name != "streaming-diloco"),
        ("streaming-diloco", {"compress": "none"}, torch.float32),  # `synchronized` does not compress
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


def test_outer_optimizer_and_example_weights_equal_a_plain_loop_and_resume(ranks):
    modules, common = [loops.network(), loops.network()], loops.weights(loops.network())
    outer = torch.optim.Adam([common], 0.01)
    for start in range(0, loops.STEPS, 5):
        for rank, module in enumerate(modules):
            torch.nn.utils.vector_to_parameters(common.clone(), module.parameters())
            loops.train(module, loops.sgd(module), slice(start, start + 5), rank)
        common.grad = common - 0.25 * loops.weights(modules[0]) - 0.75 * loops.weights(modules[1])
        outer.step()
    whole, resumed = (ranks.run(loops.train_weighted_fedadam, step) for step in (None, 7))
    torch.testing.assert_close(whole, [common, common])
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("options", "text"),
    [({"examples": 5}, "no effect"), ({"examples": 0}, "at least 1"), ({"weight_by_examples": True}, "examples=")],
)
def test_examples_and_weight_by_examples_need_each_other(options, text):
    module = loops.network()
    with pytest.raises(UsageError, match=text):
        loops.spread(module, loops.sgd(module), "averaging", **options)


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
