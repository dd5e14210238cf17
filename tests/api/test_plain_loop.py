"""`fit` with one worker equals a plain PyTorch loop, for every combination of module and loss."""

import copy
import json
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations

sys.path.insert(0, str(Path(__file__).parent.parent / "support"))  # ranks import this file, too

from launching import find_mpirun, run_mpi

import anabranch
from anabranch.data.sharding import epoch_batches, shard

N, STEPS, WIDTH, OUTPUTS, EPOCHS, BATCH = 60, 5, 4, 3, 2, 16
RATE = 0.05
OPTIONS: dict[str, Any] = {
    "epochs": EPOCHS,
    "batch_size": BATCH,
    "learning_rate": RATE,
    "momentum": 0.0,
    "threads": 1,
    "progress": False,
}

# --- modules, from [batch, 5, 4] to [batch, 3]


class Recurrent(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.top = nn.LSTM(WIDTH, 6, batch_first=True), nn.Linear(6, OUTPUTS)

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.top(self.lstm(x)[0][:, -1])
        return result


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.down, self.up, self.top = nn.Linear(20, 20), nn.Linear(20, 20), nn.Linear(20, OUTPUTS)
        self.up.weight = self.down.weight

    def forward(self, x: Tensor) -> Tensor:
        result: Tensor = self.top(self.up(torch.tanh(self.down(x.flatten(1)))))
        return result


def linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(STEPS * WIDTH, 8), nn.ReLU(), nn.Linear(8, OUTPUTS))


def convolutional() -> nn.Module:
    return nn.Sequential(nn.Conv1d(STEPS, 6, 2), nn.ReLU(), nn.Flatten(), nn.Linear(18, OUTPUTS))


def transformer() -> nn.Module:
    block = nn.TransformerEncoderLayer(WIDTH, 2, 8, dropout=0.0, batch_first=True)
    return nn.Sequential(block, nn.Flatten(), nn.Linear(STEPS * WIDTH, OUTPUTS))


def batch_norm() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(20, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, OUTPUTS))


def frozen() -> nn.Module:
    module = linear()
    module.get_submodule("1").requires_grad_(False)
    return module


def parametrized() -> nn.Module:
    normal = parametrizations.weight_norm(nn.Linear(20, 8))
    turned = parametrizations.orthogonal(nn.Linear(8, 8))
    return nn.Sequential(nn.Flatten(), normal, nn.Tanh(), turned, nn.Linear(8, OUTPUTS))


def compiled() -> nn.Module:
    module: Any = torch.compile(linear(), backend="eager")
    return module


MODULES = [linear, convolutional, Recurrent, transformer, batch_norm, Tied, frozen, parametrized, compiled]

# --- losses: the kind of targets, and a factory that takes the module


class CenterLoss(nn.Module):
    """A loss with learnable parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.temperature, self.centers = nn.Parameter(torch.ones(())), nn.Parameter(torch.zeros(OUTPUTS, OUTPUTS))

    def forward(self, output: Tensor, targets: Tensor) -> Tensor:
        near = (output - self.centers[targets]).square().mean()
        return F.cross_entropy(output * self.temperature, targets) + 0.1 * near


def l2_penalized_loss(module: nn.Module, output: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(output, targets) + 0.01 * sum(p.square().sum() for p in module.parameters())


Make = Callable[[nn.Module], Any]
LOSSES: dict[str, tuple[str, Make]] = {
    "weighted classes": ("classes", lambda _: nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0, 0.5]))),
    "ignored labels": ("masked", lambda _: nn.CrossEntropyLoss()),
    "squares": ("numbers", lambda _: F.mse_loss),
    "binary": ("bits", lambda _: nn.BCEWithLogitsLoss()),
    "learning": ("classes", lambda _: CenterLoss()),
    "naming the module": ("classes", lambda module: partial(l2_penalized_loss, module)),
}


def examples(kind: str) -> tuple[Tensor, Tensor]:
    rng = torch.Generator().manual_seed(1)
    x = torch.randn(N, STEPS, WIDTH, generator=rng)
    classes = (x[:, 0, 0] > 0).long() + (x[:, 1, 1] > 0)
    targets = {
        "classes": classes,
        "masked": torch.where(x[:, 2, 2] > 0.5, -100, classes),
        "numbers": x.mean(dim=1)[:, :OUTPUTS],
        "bits": (x[:, 0, :OUTPUTS] > 0).float(),
    }
    return x, targets[kind]


def build(make: Callable[[], nn.Module], loss: str) -> tuple[nn.Module, Any]:
    torch.manual_seed(0)
    module = make()
    return module, LOSSES[loss][1](module)


def sgd(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=RATE)


def run_plain_loop(module: nn.Module, loss: Any, x: Tensor, y: Tensor, make_optimizer: Any = sgd) -> list[float]:
    """Train with a plain PyTorch loop, and return the mean loss of each epoch over the examples with a label."""
    loss_tensors = list(loss.parameters()) if isinstance(loss, nn.Module) else []
    optimizer, losses, indices = make_optimizer([*module.parameters(), *loss_tensors]), list[float](), shard(N, 0, 1, 0)
    for epoch in range(EPOCHS):
        total, is_labeled = 0.0, (y != -100).reshape(N, -1).any(1)
        for batch in epoch_batches(N, epoch, 0, 1, 0, BATCH):
            optimizer.zero_grad()
            value = loss(module(x[indices[batch]]), y[indices[batch]])
            value.backward()
            optimizer.step()
            total += value.item() * int(is_labeled[indices[batch]].sum())
        losses.append(total / int(is_labeled.sum()))
    return losses


def state(module: nn.Module, loss: Any) -> list[Tensor]:
    loss_tensors = loss.state_dict().values() if isinstance(loss, nn.Module) else []
    return [*module.state_dict().values(), *loss_tensors]


def all_equal(one: list[Tensor], other: list[Tensor]) -> bool:
    return all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("make", MODULES, ids=lambda make: make.__name__)
def test_one_worker_is_bitwise_identical_to_a_plain_pytorch_loop(make: Callable[[], nn.Module], loss: str) -> None:
    x, y = examples(LOSSES[loss][0])
    module, loss_fn = build(make, loss)
    reference, reference_loss = build(make, loss)
    before = copy.deepcopy(state(module, loss_fn))
    expected = run_plain_loop(reference, reference_loss, x, y)
    result = anabranch.fit(module, (x, y), test=(x, y), loss=loss_fn, **OPTIONS)
    assert result.losses == pytest.approx(expected, rel=1e-12), "only the order of summation may differ"
    assert not all_equal(before, state(module, loss_fn))
    assert all_equal(state(reference, reference_loss), state(module, loss_fn)), "bit for bit"


@pytest.mark.parametrize(
    ("optimizer", "options", "make_optimizer"),
    [
        ("sgd", {"momentum": 0.5}, lambda p: torch.optim.SGD(p, lr=RATE, momentum=0.5)),
        ("adam", {}, lambda p: torch.optim.Adam(p, lr=RATE)),
        ("adamw", {}, lambda p: torch.optim.AdamW(p, lr=RATE)),
        ("adagrad", {}, lambda p: torch.optim.Adagrad(p, lr=RATE)),
    ],
)
def test_one_worker_matches_a_plain_pytorch_loop_for_every_optimizer(
    optimizer: Any, options: dict[str, Any], make_optimizer: Any
) -> None:
    """`fit` uses torch's fused optimizers, which round differently."""
    x, y = examples("classes")
    (module, _), (reference, _) = build(linear, "learning"), build(linear, "learning")
    run_plain_loop(reference, F.cross_entropy, x, y, make_optimizer)
    anabranch.fit(module, (x, y), test=(x, y), **OPTIONS | {"momentum": None, "optimizer": optimizer} | options)
    for actual, expected in zip(module.parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6)


# --- several workers

PAIRS = [(Recurrent, "weighted classes"), (batch_norm, "ignored labels"), (Tied, "squares"), (frozen, "learning")]

SCRIPT = """
import json, sys
from pathlib import Path
sys.path.insert(0, sys.argv[2])
from test_plain_loop import PAIRS, anabranch, fit_and_get_state

rank = anabranch.mpi().rank
Path(sys.argv[1] + str(rank)).write_text(json.dumps([fit_and_get_state(*pair) for pair in PAIRS]))
"""


def fit_and_get_state(make: Callable[[], nn.Module], loss: str, **options: Any) -> list[Any]:
    module, loss_fn = build(make, loss)
    result = anabranch.fit(module, examples(LOSSES[loss][0]), loss=loss_fn, **OPTIONS | options)
    return [result.summary["weights_sha256"], [tensor.tolist() for tensor in state(module, loss_fn)]]


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_two_mpi_ranks_are_bitwise_identical_to_two_simulated_workers(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(tmp_path / "out"), str(Path(__file__).parent)], tmp_path)
    assert done.returncode == 0, done.stderr
    simulated = [fit_and_get_state(*pair, workers=2) for pair in PAIRS]
    for rank in range(2):
        assert json.loads((tmp_path / f"out{rank}").read_text()) == simulated
