"""Classifier evaluation on a test set, checked against hand-computed values."""

import math

import pytest
import torch
from torch import Tensor, nn

from anabranch.objectives.evaluation.classification import MAX_CLASSES, MAX_MISTAKES, evaluate_classifier
from anabranch.types import Batch

LOGITS = torch.tensor([[2.0, 0.0, 0.0], [0.0, 3.0, 0.0], [0.0, 1.0, 0.0], [5.0, 0.0, 0.0], [0.0, 0.0, 1.0]])
LABELS = torch.tensor([0, 1, 2, 1, 0])


def batches(x: Tensor, y: Tensor, size: int) -> list[Batch]:
    return [Batch(x[n : n + size], y[n : n + size]) for n in range(0, len(x), size)]


@pytest.mark.parametrize("size", [1, 2, 5])
def test_confusion_matrix_and_worst_mistakes_do_not_depend_on_batch_size(size: int) -> None:
    result = evaluate_classifier(nn.Identity(), batches(LOGITS, LABELS, size))
    assert (result.examples, result.wrong, result.error) == (5, 3, 0.6)
    assert result.confusion.tolist() == [[1, 0, 1], [1, 1, 0], [0, 1, 0]]
    assert [(mistake.row, mistake.label, mistake.predicted) for mistake in result.mistakes] == [
        (3, 1, 0),
        (2, 2, 1),
        (4, 0, 2),
    ]
    assert result.mistakes[0].true_probability == pytest.approx(1 / (2 + math.exp(5)))
    assert result.mistakes[0].probability == pytest.approx(math.exp(5) / (2 + math.exp(5)))


def test_logistic_outputs_are_treated_as_independent_probabilities() -> None:
    result = evaluate_classifier(nn.Identity(), batches(LOGITS, LABELS, 5), "logistic")
    assert [mistake.true_probability for mistake in result.mistakes] == [0.5, 0.5, 0.5]
    assert [mistake.row for mistake in result.mistakes] == [2, 3, 4]
    assert result.mistakes[1].probability == pytest.approx(1 / (1 + math.exp(-5)))


def test_classifier_evaluation_reports_the_correct_error_rate() -> None:
    """The evaluation also restores the network's training mode."""
    x, y = torch.randn(100, 6, generator=torch.Generator().manual_seed(0)), torch.arange(100) % 4
    network = nn.Sequential(nn.Linear(6, 4), nn.Dropout(0.5)).train()
    result = evaluate_classifier(network, batches(x, y, 30))
    assert network.training
    assert result.error == pytest.approx(float((network.eval()(x).argmax(1) != y).double().mean()))
    assert int(result.confusion.sum()) == 100
    assert int(result.confusion.diagonal().sum()) == 100 - result.wrong
    assert len(result.mistakes) == min(result.wrong, MAX_MISTAKES)
    assert sorted(result.mistakes) == list(result.mistakes)


def test_confusion_matrix_is_omitted_from_json_for_too_many_classes() -> None:
    x = torch.eye(MAX_CLASSES + 1)
    result = evaluate_classifier(nn.Identity(), batches(x, torch.zeros(len(x), dtype=torch.int64), 50))
    assert result.as_json()["confusion"] is None
    assert result.wrong == MAX_CLASSES
    assert result.confusion[0].tolist() == [1] * (MAX_CLASSES + 1)


def test_loss_and_per_class_errors_match_hand_computed_values() -> None:
    logits, labels = torch.tensor([[2.0, 1.0], [0.0, 3.0], [5.0, 4.0], [1.0, 2.0]]), torch.tensor([0, 0, 0, 1])
    result = evaluate_classifier(nn.Identity(), batches(logits, labels, 3))
    assert result.confusion.tolist() == [[2, 1], [0, 1]]
    assert (result.examples, result.wrong, result.error, result.class_errors) == (4, 1, 0.25, [1 / 3, 0.0])
    # -log softmax of the label: log(1 + exp(-1)) three times, and log(1 + exp(3))
    assert result.loss == pytest.approx((3 * math.log1p(math.exp(-1)) + math.log1p(math.exp(3))) / 4, rel=1e-6)


def test_logistic_loss_matches_hand_computed_value() -> None:
    result = evaluate_classifier(
        nn.Identity(), batches(torch.tensor([[0.0, math.log(3)]]), torch.tensor([0]), 1), "logistic"
    )
    assert result.loss == pytest.approx(math.log(2) + math.log(4), rel=1e-6)  # -log σ(0) - log(1 - 3/4)
    assert result.class_errors == [1.0, None]  # the second class has no examples


def test_evaluating_unlabeled_examples_raises_value_error() -> None:
    with pytest.raises(ValueError, match="without labels"):
        evaluate_classifier(nn.Identity(), [Batch(LOGITS)])
