import math
from functools import partial

import pytest
import torch
from torch import nn

from anabranch.models import DBN
from anabranch.objectives.evaluation.classification import evaluate_classifier
from anabranch.objectives.evaluation.measures import (
    evaluate_layers,
    mean_loss,
    squared_output_error,
)
from anabranch.seeding import generator
from anabranch.types import Batch

LOGITS = torch.tensor([[2.0, 1.0], [0.0, 3.0], [5.0, 4.0], [1.0, 2.0]])
LABELS = torch.tensor([0, 0, 0, 1])
BATCHES = [Batch(LOGITS[:3], LABELS[:3]), Batch(LOGITS[3:], LABELS[3:])]


def test_evaluation_disables_dropout_and_restores_training_mode() -> None:
    network = nn.Dropout(0.99)
    x = torch.ones(50, 2) * torch.tensor([1.0, 2.0])
    batches = [Batch(x, torch.ones(50, dtype=torch.int64))]
    assert evaluate_classifier(network, batches).error == 0
    assert network.training


def test_squared_output_error_uses_eval_mode_and_restores_module_modes() -> None:
    frozen, free = nn.BatchNorm1d(2).eval(), nn.BatchNorm1d(2)
    network = nn.Sequential(frozen, free, nn.Dropout(0.5))
    assert squared_output_error(network, BATCHES) == squared_output_error(network, BATCHES)
    assert free.num_batches_tracked == 0
    assert [part.training for part in network.modules()] == [True, False, True, True]
    with pytest.raises(RuntimeError, match="running_mean"):
        squared_output_error(network, [Batch(torch.zeros(3, 5), LABELS[:3])])
    assert [part.training for part in network.modules()] == [True, False, True, True]


def test_mean_loss_splits_large_batches_without_changing_the_result() -> None:
    """The network's output may be any nested structure of tensors."""
    seen = list[int]()

    class Pair(nn.Module):
        def forward(self, x: torch.Tensor) -> dict[str, list[torch.Tensor]]:
            return {"both": [x, x[:, :1]]}

    def loss(max_batch: int, output: dict[str, list[torch.Tensor]], y: torch.Tensor) -> torch.Tensor:
        first, second = output["both"]
        assert len(first) == len(second) == len(y) <= max_batch
        seen.append(len(y))
        return first[:, 0].sum() / len(y)

    for max_batch, most, parts in ((4, 1000, [4]), (4, 1, [3, 1]), (3, 1000, [3, 1])):
        seen.clear()
        actual = mean_loss(Pair(), partial(loss, max_batch), BATCHES, most)
        assert actual == pytest.approx(float(LOGITS[:, 0].mean()))
        assert seen == parts


def test_squared_output_error_matches_hand_computed_value() -> None:
    # softmax(0, ln 3) = (1/4, 3/4); target (1, 0): (3/4)² + (3/4)² over two terms
    batch = Batch(torch.tensor([[0.0, math.log(3)]]), torch.tensor([0]))
    squared, terms = squared_output_error(nn.Identity(), [batch])
    assert squared == pytest.approx(9 / 8)
    assert terms == 2


def test_each_dbn_layer_is_evaluated_on_the_outputs_of_the_layer_below() -> None:
    dbn = DBN([6, 4, 3], std=1.0, generator=generator(1), dtype=torch.float64)
    x = torch.rand(50, 6, generator=generator(2), dtype=torch.float64)
    fits, through = evaluate_layers(dbn, [Batch(x[:30]), Batch(x[30:])], generator(3))
    first, second = dbn.layers
    assert fits[0].reconstruction_error == pytest.approx(float(first.reconstruction_error(x).mean()))
    assert fits[1].reconstruction_error == pytest.approx(float(second.reconstruction_error(first(x)).mean()))
    assert through == pytest.approx(float((x - dbn.reconstruct(x)).square().sum(dim=1).mean()))


def test_zero_weight_rbm_has_the_pseudo_likelihood_of_uniform_random_bits() -> None:
    dbn = DBN([8, 2], std=0.0)
    (fit,), _ = evaluate_layers(dbn, [Batch(torch.rand(20, 8, generator=generator(1)))], generator(2))
    assert fit.pseudo_log_likelihood == pytest.approx(8 * math.log(0.5))


def test_pseudo_likelihood_is_reported_for_binary_layers_but_not_gaussian_ones() -> None:
    dbn = DBN([5, 4, 3], units="gaussian", std=0.1, generator=generator(1))
    fits, _ = evaluate_layers(dbn, [Batch(torch.randn(10, 5, generator=generator(2)))], generator(3))
    assert fits[0].pseudo_log_likelihood is None
    assert fits[1].pseudo_log_likelihood is not None


def test_dbn_evaluation_skips_the_pseudo_likelihood_without_a_random_generator() -> None:
    dbn = DBN([5, 4, 3], std=0.1, generator=generator(1))
    batches = [Batch(torch.rand(10, 5, generator=generator(2)))]
    (fits, through), (others, same) = (evaluate_layers(dbn, batches, rng) for rng in (None, generator(3)))
    assert [fit.pseudo_log_likelihood for fit in fits] == [None, None]
    assert [fit.reconstruction_error for fit in fits] == [fit.reconstruction_error for fit in others]
    assert through == same
