"""Whether a classifier learns is told by its losses, beside that of guessing."""

import math

import pytest
import torch

from anabranch.objectives.evaluation.classification import GuessingCheck, compute_guessing_loss

GUESSING = math.log(4)


def test_the_loss_of_guessing_is_the_entropy_of_the_labels() -> None:
    labels = torch.tensor([0, 0, 1, 2])
    assert compute_guessing_loss(labels, 4, "softmax") == pytest.approx(1.5 * math.log(2))
    # Each class for itself: of the first a half, of two others a quarter.
    quarter = math.log(4) - 0.75 * math.log(3)
    assert compute_guessing_loss(labels, 4, "logistic") == pytest.approx(math.log(2) + 2 * quarter)
    assert compute_guessing_loss(torch.tensor([[1, 0], [1, 1]]), 2, "softmax") == pytest.approx(math.log(2))


def remarks(losses: list[float], steps: int = 100, **others: bool) -> list[str]:
    watch = GuessingCheck(GUESSING, 0.1, **others)
    return [watch(epoch, steps * epoch, loss, last=epoch == len(losses)) for epoch, loss in enumerate(losses, 1)]


def test_who_learns_hears_nothing() -> None:
    assert not any(remarks([1.4, 1.39, 1.3, 1.0, 0.5]))
    assert not any(remarks([0.5, 1.5, 1.5, 0.5]))  # a leap, from which it comes back
    assert not any(remarks([1.4, 1.4]))  # too early to tell


def test_who_does_not_is_told_after_three_epochs() -> None:
    found = remarks([1.39] * 5)
    assert found[:2] == ["", ""]
    assert found[2].startswith("no better than guessing after epoch 3 (loss 1.39): use more epochs")
    assert "pretrain for more epochs" in remarks([1.39] * 3, pretrained=True)[2]


def test_few_steps_are_waited_for() -> None:
    assert [bool(each) for each in remarks([1.39] * 8, steps=30)] == [False] * 4 + [True] * 4
    assert [bool(each) for each in remarks([1.39] * 4, steps=3)] == [False] * 3 + [True]


def test_learning_that_was_undone_is_told_with_its_remedy() -> None:
    found = remarks([0.9, 0.4, 1.5, 1.6, 1.5])[-1]
    assert found.endswith("nor as epoch 2: use a lower learning rate (try 0.03)")
