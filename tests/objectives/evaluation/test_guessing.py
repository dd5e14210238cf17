"""The warning that a classifier's training loss is no better than guessing."""

import math

import pytest
import torch

from anabranch.objectives.evaluation.classification import GuessingCheck, compute_guessing_loss

GUESSING = math.log(4)


def test_chance_level_loss_equals_the_entropy_of_the_labels() -> None:
    labels = torch.tensor([0, 0, 1, 2])
    assert compute_guessing_loss(labels, 4, "softmax") == pytest.approx(1.5 * math.log(2))
    # One binary entropy per class, with frequencies 1/2, 1/4 and 1/4.
    quarter = math.log(4) - 0.75 * math.log(3)
    assert compute_guessing_loss(labels, 4, "logistic") == pytest.approx(math.log(2) + 2 * quarter)
    assert compute_guessing_loss(torch.tensor([[1, 0], [1, 1]]), 2, "softmax") == pytest.approx(math.log(2))


def collect_warnings(losses: list[float], steps: int = 100, **others: bool) -> list[str]:
    check = GuessingCheck(GUESSING, 0.1, **others)
    return [check(epoch, steps * epoch, loss, last=epoch == len(losses)) for epoch, loss in enumerate(losses, 1)]


def test_no_warning_when_loss_improves_or_stalls_only_briefly() -> None:
    assert not any(collect_warnings([1.4, 1.39, 1.3, 1.0, 0.5]))
    assert not any(collect_warnings([0.5, 1.5, 1.5, 0.5]))  # recovers from a spike
    assert not any(collect_warnings([1.4, 1.4]))  # too early to tell


def test_warning_is_issued_after_three_epochs_of_chance_level_loss() -> None:
    warning = collect_warnings([1.39] * 5)
    assert warning[:2] == ["", ""]
    assert warning[2].startswith("no better than guessing after epoch 3 (loss 1.39): train for more epochs")
    assert "pretrain for more epochs" in collect_warnings([1.39] * 3, pretrained=True)[2]


def test_chance_level_warning_is_delayed_when_epochs_have_few_steps() -> None:
    """The warning appears after enough steps, or in the last epoch at the latest."""
    assert [bool(message) for message in collect_warnings([1.39] * 8, steps=30)] == [False] * 4 + [True] * 4
    assert [bool(message) for message in collect_warnings([1.39] * 4, steps=3)] == [False] * 3 + [True]


def test_loss_rising_back_to_chance_level_suggests_a_lower_learning_rate() -> None:
    warning = collect_warnings([0.9, 0.4, 1.5, 1.6, 1.5])[-1]
    assert warning.endswith("worse than in epoch 2: use a lower learning rate (try 0.03)")
