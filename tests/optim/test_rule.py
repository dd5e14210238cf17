import math

import pytest
import torch

from anabranch.errors import UsageError
from anabranch.optim import FlatOptimizer, Rule, RuleName
from anabranch.optim.rule import Schedule


def take_random_steps(optimizer: FlatOptimizer, w: torch.Tensor, steps: int, seed: int = 0) -> None:
    generator = torch.Generator().manual_seed(seed)
    for _ in range(steps):
        optimizer.step(torch.randn(w.shape, generator=generator))


def test_sgd_with_momentum_matches_hand_computed_steps() -> None:
    w = torch.zeros(1)
    optimizer = Rule("sgd", learning_rate=0.1, momentum=0.9).build(w)
    optimizer.step(torch.tensor([1.0]))
    assert float(w) == pytest.approx(-0.1)
    optimizer.step(torch.tensor([2.0]))  # velocity 0.9 · 1 + 2 = 2.9
    assert float(w) == pytest.approx(-0.39)


def test_nesterov_sgd_matches_hand_computed_steps() -> None:
    w = torch.zeros(1)
    optimizer = Rule("sgd", learning_rate=0.1, momentum=0.5, nesterov=True).build(w)
    assert optimizer.momentum is None  # the fused update does not implement Nesterov momentum
    optimizer.step(torch.tensor([1.0]))  # 0.1 · (1 + 0.5 · 1)
    assert float(w) == pytest.approx(-0.15)
    optimizer.step(torch.tensor([2.0]))  # velocity 0.5 · 1 + 2 = 2.5; 0.1 · (2 + 0.5 · 2.5)
    assert float(w) == pytest.approx(-0.475)


def test_nesterov_without_momentum_is_plain_sgd() -> None:
    w = torch.zeros(1)
    Rule("sgd", learning_rate=0.1, nesterov=True).build(w).step(torch.ones(1))
    assert float(w) == pytest.approx(-0.1)


def test_nesterov_optimizer_can_recover_the_weights_of_the_textbook_formulation() -> None:
    """v ← μ v - η g(x + μ v), x ← x + v, on ½ w²."""
    w, x, v = torch.tensor([8.0], dtype=torch.float64), 8.0, 0.0
    optimizer = Rule("sgd", learning_rate=0.25, momentum=0.5, nesterov=True).build(w)
    assert optimizer.without_look_ahead() is w  # before the first step
    for ahead, expected in ((8.0, 6.0), (5.0, 3.75), (2.625, 1.96875)):
        assert float(w) == x + 0.5 * v == ahead
        v = 0.5 * v - 0.25 * (x + 0.5 * v)
        x += v
        optimizer.step(w.clone())
        assert float(optimizer.without_look_ahead()) == x == expected


def test_nesterov_look_ahead_can_be_undone_after_hyperparameters_change() -> None:
    """The textbook weights are recovered although the learning rate and momentum changed after the step."""
    rule = Rule(
        "sgd", 1.0, momentum=0.5, early_momentum=0.25, early_epochs=1, schedule="linear", epochs=4, nesterov=True
    )
    w = torch.zeros(1)
    optimizer = rule.build(w)
    optimizer.step(torch.ones(1))
    optimizer.advance(1)
    assert (float(w), float(optimizer.without_look_ahead())) == (-1.25, -1.0)
    resumed = rule.build(w)
    resumed.restore(optimizer.state())
    assert float(resumed.without_look_ahead()) == -1.0


@pytest.mark.parametrize("rule", [Rule(), Rule(momentum=0.9), Rule(nesterov=True), Rule("adam")])
def test_undoing_look_ahead_leaves_weights_of_non_nesterov_optimizers_unchanged(rule: Rule) -> None:
    w = torch.zeros(2)
    optimizer = rule.build(w)
    optimizer.step(torch.ones(2))
    assert optimizer.without_look_ahead() is w


def test_adagrad_matches_hand_computed_steps() -> None:
    w = torch.zeros(1)
    optimizer = Rule("adagrad", learning_rate=0.5).build(w)
    optimizer.step(torch.tensor([3.0]))
    assert float(w) == pytest.approx(-0.5)
    optimizer.step(torch.tensor([4.0]))  # 0.5 · 4 / √(9 + 16)
    assert float(w) == pytest.approx(-0.9)


def test_momentum_switches_from_initial_to_final_value_at_the_configured_epoch() -> None:
    w = torch.zeros(1)
    rule = Rule("sgd", learning_rate=1.0, momentum=0.9, early_momentum=0.5, early_epochs=2)
    optimizer = rule.build(w)
    optimizer.step(torch.ones(1))
    optimizer.advance(1)
    optimizer.step(torch.ones(1))  # velocity 0.5 + 1
    assert float(w) == pytest.approx(-2.5)
    optimizer.advance(2)
    optimizer.step(torch.ones(1))  # velocity 0.9 · 1.5 + 1
    assert float(w) == pytest.approx(-2.5 - 2.35)


def test_velocity_starts_from_the_previous_gradient_when_momentum_is_switched_on() -> None:
    w = torch.zeros(1)
    optimizer = Rule("sgd", learning_rate=1.0, momentum=0.5, early_momentum=0.0, early_epochs=1).build(w)
    optimizer.step(torch.tensor([1.0]))
    optimizer.step(torch.tensor([2.0]))
    assert float(w) == -3
    state = {name: tensor.clone() for name, tensor in optimizer.state().items()}
    resumed = Rule("sgd", learning_rate=1.0, momentum=0.5).build(restored := w.clone())
    resumed.restore(state)
    optimizer.advance(1)
    for stepper, weights in ((optimizer, w), (resumed, restored)):
        stepper.step(torch.tensor([4.0]))  # velocity 0.5 · 2 + 4
        assert float(weights) == -8


def test_sgd_without_momentum_has_no_state() -> None:
    for rule in (Rule("sgd"), Rule("sgd", nesterov=True), Rule("sgd", early_epochs=2)):
        optimizer = rule.build(torch.zeros(3))
        take_random_steps(optimizer, torch.zeros(3), 2)
        assert optimizer.state() == {}


def test_learning_rate_follows_constant_linear_and_cosine_schedules() -> None:
    for schedule, expected in (("constant", 1.0), ("linear", 0.6), ("cosine", (1 + math.cos(0.4 * math.pi)) / 2)):
        optimizer = Rule(learning_rate=1.0, schedule=schedule, epochs=10).build(torch.zeros(1))  # type: ignore[arg-type]
        assert optimizer.learning_rate == 1.0
        optimizer.advance(4)
        assert optimizer.learning_rate == pytest.approx(expected)


@pytest.mark.parametrize("schedule", ["linear", "cosine"])
def test_scheduled_learning_rate_stays_at_zero_after_the_last_epoch(schedule: Schedule) -> None:
    optimizer = Rule(learning_rate=1.0, schedule=schedule, epochs=2).build(torch.zeros(1))
    rates = []
    for epoch in range(6):
        optimizer.advance(epoch)
        rates.append(optimizer.learning_rate)
    assert rates == pytest.approx([1, 0.5, 0, 0, 0, 0])


def test_unknown_optimizer_or_invalid_schedule_raises_usage_error() -> None:
    with pytest.raises(UsageError, match=r"cosine schedule requires a number of epochs\. Pass Rule\(.*epochs="):
        Rule(schedule="cosine")
    with pytest.raises(UsageError, match="Unknown optimizer 'rmsprop'"):
        Rule("rmsprop")  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=r"Unknown schedule 'cosin'\. Did you mean 'cosine'"):
        Rule(schedule="cosin", epochs=3)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ["sgd", "adagrad", "adam", "adamw"])
@pytest.mark.parametrize("schedule", ["constant", "cosine", "linear"])
def test_restored_optimizer_continues_bitwise_identically(name: RuleName, schedule: str) -> None:
    rule = Rule(name, 0.1, momentum=0.9, early_momentum=0.5, early_epochs=2, schedule=schedule, epochs=9)  # type: ignore[arg-type]
    w = torch.ones(5)
    optimizer = rule.build(w)
    take_random_steps(optimizer, w, 3)
    optimizer.advance(3)
    saved, state = w.clone(), {k: t.clone() for k, t in optimizer.state().items()}
    take_random_steps(optimizer, w, 3, seed=1)

    restored = saved.clone()
    resumed = rule.build(restored)
    resumed.restore(state)
    resumed.advance(3)
    take_random_steps(resumed, restored, 3, seed=1)
    assert torch.equal(restored, w)


@pytest.mark.parametrize("rate", [0.0, -1.0, math.nan, math.inf])
def test_non_positive_or_non_finite_learning_rate_is_rejected(rate: float) -> None:
    with pytest.raises(UsageError, match="positive number"):
        Rule(learning_rate=rate)


def test_invalid_momentum_or_early_epochs_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"\[0, 1\)"):
        Rule(momentum=1.0)
    with pytest.raises(UsageError, match="early-momentum epochs must be 0 or more, but got -1"):
        Rule(early_epochs=-1)


def test_adam_matches_hand_computed_steps() -> None:
    """The first step has length η |g| / (|g| + ε) for any betas, so only the second step tests the betas."""
    rule, w = Rule("adam", 0.1, beta_1=0.5, beta_2=0.75, epsilon=0.5), torch.zeros(1, dtype=torch.float64)
    optimizer = rule.build(w)
    optimizer.step(torch.ones(1, dtype=torch.float64))
    assert w.item() == pytest.approx(-0.1 / 1.5)
    optimizer.step(torch.zeros(1, dtype=torch.float64))
    mean, square = 0.25 / (1 - 0.5**2), 0.1875 / (1 - 0.75**2)
    assert w.item() == pytest.approx(-0.1 / 1.5 - 0.1 * mean / (math.sqrt(square) + 0.5))


def test_invalid_adam_betas_or_epsilon_are_rejected() -> None:
    for betas in ({"beta_1": 1.0}, {"beta_2": -0.1}):
        with pytest.raises(UsageError, match=r"beta_1 and beta_2 must be in \[0, 1\), but got"):
            Rule("adam", **betas)
    with pytest.raises(UsageError, match=r"epsilon must be a positive number, but got 0\.0\."):
        Rule("adam", epsilon=0.0)
