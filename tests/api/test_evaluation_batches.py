"""A user's module is evaluated in batches that are no larger than those of training."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, TensorDataset

import anabranch
from anabranch.objectives.evaluation import running_loss
from anabranch.objectives.evaluation.measures import compute_metric, mean_loss
from anabranch.types import Batch

X = torch.randn(61, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
OPTIONS: dict[str, Any] = {"epochs": 2, "threads": 1, "progress": False}


def record_sizes(module: nn.Module) -> list[int]:
    sizes = list[int]()
    module.register_forward_pre_hook(lambda _, inputs: sizes.append(len(inputs[0])))
    return sizes


def accuracy(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs.argmax(-1) == targets)[targets >= 0].double().mean()


@pytest.mark.sampled
@pytest.mark.parametrize("batch_size", [1, 4])
@pytest.mark.parametrize("more", [{}, {"loss": F.cross_entropy}, {"workers": 2, "accumulate": 2}])
@pytest.mark.slow
def test_evaluation_and_prediction_batches_are_no_larger_than_training_batches(
    batch_size: int, more: dict[str, Any], tmp_path: Any
) -> None:
    module = nn.Linear(4, 2)
    sizes = record_sizes(module)
    options = OPTIONS | more | {"keep": "best", "test_each_epoch": True, "metrics": {"accuracy": accuracy}}
    trained = anabranch.fit(
        module, (X[1:], Y[1:]), test=(X, Y), holdout="random", batch_size=batch_size, out=tmp_path, **options
    )
    predicted, probabilities = trained.predict(X), trained.predict_proba(X)
    assert max(sizes) == batch_size
    assert predicted.tolist() == probabilities.argmax(1).tolist() == module(X).argmax(1).tolist()
    assert trained.metrics["accuracy"] == accuracy(module(X), Y)
    assert trained.test_error == pytest.approx(1 - accuracy(module(X), Y))


def test_evaluation_uses_the_batch_size_of_the_test_loader() -> None:
    module = nn.Linear(4, 2)
    sizes = record_sizes(module)
    test = DataLoader(TensorDataset(X[:6], Y[:6]), 3)
    anabranch.fit(module, (X, Y), test=test, batch_size=20, **OPTIONS)
    assert sizes[-2:] == [3, 3]


def test_evaluation_avoids_a_batch_of_one_example() -> None:
    module = nn.Sequential(nn.BatchNorm1d(4, track_running_stats=False), nn.Linear(4, 2))
    assert anabranch.fit(module, (X, Y), test=(X, Y), batch_size=10, **OPTIONS).test_error is not None


def token_loss(logits: Tensor, targets: Tensor, ignore: int = -100) -> Tensor:
    return F.cross_entropy(logits.flatten(0, -2), targets.flatten(), ignore_index=ignore)


def test_padding_does_not_change_the_reported_test_loss_or_metrics() -> None:
    def collate(items: list[Tensor]) -> tuple[Tensor, Tensor]:
        return pad_sequence(items, True), pad_sequence(items, True, -100)

    module, sentences = nn.Embedding(9, 9), [torch.arange(1 + n % 9) for n in range(20)]
    sizes = record_sizes(module)
    loader = DataLoader(sentences, 2, shuffle=True, collate_fn=collate)  # type: ignore[arg-type, var-annotated]
    trained = anabranch.fit(module, loader, test=loader, loss=token_loss, metrics={"accuracy": accuracy}, **OPTIONS)
    assert max(sizes) == 2
    tokens = torch.cat(sentences)
    assert trained.test_loss == pytest.approx(token_loss(module(tokens), tokens).item())
    assert trained.metrics["accuracy"] == accuracy(module(tokens), tokens)


LOGITS = torch.randn(40, 6, 5, generator=torch.Generator().manual_seed(0))
TOKENS = torch.randint(5, (40, 6), generator=torch.Generator().manual_seed(0))
PADDING = torch.arange(6) > 1 + torch.arange(40)[:, None] % 7
WEIGHTS = torch.arange(1.0, 6.0)


@pytest.mark.parametrize(
    ("loss", "logits", "targets", "streamed"),
    [
        (token_loss, LOGITS, TOKENS, True),
        (token_loss, LOGITS, TOKENS.masked_fill(PADDING, -100), True),
        (partial(token_loss, ignore=0), LOGITS, TOKENS.masked_fill(PADDING, 0), True),
        (lambda x, y: token_loss(x[:, :-1], y[:, 1:]), LOGITS, TOKENS.masked_fill(PADDING, -100), True),
        (nn.CrossEntropyLoss(WEIGHTS), LOGITS.mT, TOKENS, True),
        (F.mse_loss, LOGITS, LOGITS.flip(0), True),
        (lambda x, y: F.cross_entropy(x, y, WEIGHTS), LOGITS.mT, TOKENS, False),
        (lambda x, y: F.mse_loss(x, y).sqrt(), LOGITS, LOGITS.flip(0), False),
    ],
    ids=["plain", "ignored", "padding id", "shifted", "class weights", "floats", "hidden weights", "root"],
)
def test_loss_computed_in_batches_equals_loss_on_the_whole_set(
    loss: Any, logits: Tensor, targets: Tensor, streamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes, value = list[int](), running_loss.RunningLoss._compute_loss

    def record(self: Any, output: Tensor, y: Tensor) -> float:
        sizes.append(len(y))
        return value(self, output, y)

    monkeypatch.setattr(running_loss, "GROUP_BYTES", logits[:3].nbytes)
    monkeypatch.setattr(running_loss.RunningLoss, "_compute_loss", record)
    batches = Batch(logits, targets).split(20)
    assert mean_loss(nn.Identity(), loss, batches) == pytest.approx(loss(logits, targets).item())
    assert max(sizes) == (4 if streamed else 40)


def test_mean_loss_is_correct_when_the_module_returns_a_dict() -> None:
    """The targets contain padding, which the mean over the batches must ignore."""

    class Cached(nn.Module):
        def forward(self, x: Tensor) -> dict[str, Any]:
            return {"logits": x, "cache": object()}

    targets = TOKENS.masked_fill(PADDING, -100)
    value = mean_loss(Cached(), lambda output, y: token_loss(output["logits"], y), Batch(LOGITS, targets).split(20))
    assert value == pytest.approx(token_loss(LOGITS, targets))


def test_rnn_hidden_states_are_concatenated_along_the_batch_axis_for_metrics() -> None:
    module = nn.GRU(5, 3, batch_first=True)
    value = compute_metric(module, lambda output, _: output[1][0, 39, 0], Batch(LOGITS, TOKENS).split(8))
    assert value == pytest.approx(module(LOGITS)[1][0, 39, 0].item(), abs=1e-6)
