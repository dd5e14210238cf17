"""`fit` with one worker is the plain loop that torch's users write: every kind of module with every kind of loss."""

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
        self.memory, self.top = nn.LSTM(WIDTH, 6, batch_first=True), nn.Linear(6, OUTPUTS)

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.top(self.memory(x)[0][:, -1])
        return found


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.down, self.up, self.top = nn.Linear(20, 20), nn.Linear(20, 20), nn.Linear(20, OUTPUTS)
        self.up.weight = self.down.weight

    def forward(self, x: Tensor) -> Tensor:
        found: Tensor = self.top(self.up(torch.tanh(self.down(x.flatten(1)))))
        return found


def linear() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(STEPS * WIDTH, 8), nn.ReLU(), nn.Linear(8, OUTPUTS))


def convolutional() -> nn.Module:
    return nn.Sequential(nn.Conv1d(STEPS, 6, 2), nn.ReLU(), nn.Flatten(), nn.Linear(18, OUTPUTS))


def transformer() -> nn.Module:
    block = nn.TransformerEncoderLayer(WIDTH, 2, 8, dropout=0.0, batch_first=True)
    return nn.Sequential(block, nn.Flatten(), nn.Linear(STEPS * WIDTH, OUTPUTS))


def normalised() -> nn.Module:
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


MODULES = [linear, convolutional, Recurrent, transformer, normalised, Tied, frozen, parametrized, compiled]

# --- losses, each of a module, with the targets that they want


class Centres(nn.Module):
    """A loss that learns."""

    def __init__(self) -> None:
        super().__init__()
        self.heat, self.centres = nn.Parameter(torch.ones(())), nn.Parameter(torch.zeros(OUTPUTS, OUTPUTS))

    def forward(self, output: Tensor, targets: Tensor) -> Tensor:
        near = (output - self.centres[targets]).square().mean()
        return F.cross_entropy(output * self.heat, targets) + 0.1 * near


def small(module: nn.Module, output: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(output, targets) + 0.01 * sum(p.square().sum() for p in module.parameters())


Make = Callable[[nn.Module], Any]
LOSSES: dict[str, tuple[str, Make]] = {
    "weighted classes": ("classes", lambda _: nn.CrossEntropyLoss(weight=torch.tensor([1.0, 2.0, 0.5]))),
    "ignored labels": ("masked", lambda _: nn.CrossEntropyLoss()),
    "squares": ("numbers", lambda _: F.mse_loss),
    "binary": ("bits", lambda _: nn.BCEWithLogitsLoss()),
    "learning": ("classes", lambda _: Centres()),
    "naming the module": ("classes", lambda module: partial(small, module)),
}


def examples(kind: str) -> tuple[Tensor, Tensor]:
    chance = torch.Generator().manual_seed(1)
    x = torch.randn(N, STEPS, WIDTH, generator=chance)
    classes = (x[:, 0, 0] > 0).long() + (x[:, 1, 1] > 0)
    targets = {
        "classes": classes,
        "masked": torch.where(x[:, 2, 2] > 0.5, -100, classes),
        "numbers": x.mean(dim=1)[:, :OUTPUTS],
        "bits": (x[:, 0, :OUTPUTS] > 0).float(),
    }
    return x, targets[kind]


def made(make: Callable[[], nn.Module], loss: str) -> tuple[nn.Module, Any]:
    torch.manual_seed(0)
    module = make()
    return module, LOSSES[loss][1](module)


def descent(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=RATE)


def plain(module: nn.Module, loss: Any, x: Tensor, y: Tensor, rule: Any = descent) -> list[float]:
    """The loop; the mean loss of each epoch."""
    own = list(loss.parameters()) if isinstance(loss, nn.Module) else []
    optimizer, losses, members = rule([*module.parameters(), *own]), list[float](), shard(N, 0, 1, 0)
    for epoch in range(EPOCHS):
        total = 0.0
        for batch in epoch_batches(N, epoch, 0, 1, 0, BATCH):
            optimizer.zero_grad()
            value = loss(module(x[members[batch]]), y[members[batch]])
            value.backward()
            optimizer.step()
            total += value.item() * len(batch)
        losses.append(total / N)
    return losses


def state(module: nn.Module, loss: Any) -> list[Tensor]:
    own = loss.state_dict().values() if isinstance(loss, nn.Module) else []
    return [*module.state_dict().values(), *own]


def same(one: list[Tensor], other: list[Tensor]) -> bool:
    return all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("make", MODULES, ids=lambda make: make.__name__)
def test_one_worker_is_the_plain_loop(make: Callable[[], nn.Module], loss: str) -> None:
    x, y = examples(LOSSES[loss][0])
    module, its_loss = made(make, loss)
    twin, twins_loss = made(make, loss)
    before = copy.deepcopy(state(module, its_loss))
    expected = plain(twin, twins_loss, x, y)
    found = anabranch.fit(module, (x, y), test=(x, y), loss=its_loss, **OPTIONS)
    assert found.losses == pytest.approx(expected, rel=1e-12), "which sums of other orders may round"
    assert not same(before, state(module, its_loss))
    assert same(state(twin, twins_loss), state(module, its_loss)), "bit for bit"


@pytest.mark.parametrize(
    ("rule", "options", "loops"),
    [
        ("sgd", {"momentum": 0.5}, lambda p: torch.optim.SGD(p, lr=RATE, momentum=0.5)),
        ("adam", {}, lambda p: torch.optim.Adam(p, lr=RATE)),
        ("adamw", {}, lambda p: torch.optim.AdamW(p, lr=RATE)),
        ("adagrad", {}, lambda p: torch.optim.Adagrad(p, lr=RATE)),
    ],
)
def test_so_it_is_under_every_update_rule(rule: Any, options: dict[str, Any], loops: Any) -> None:
    """Ours are torch's fused ones, which round their steps in another order."""
    x, y = examples("classes")
    (module, _), (twin, _) = made(linear, "learning"), made(linear, "learning")
    plain(twin, F.cross_entropy, x, y, loops)
    anabranch.fit(module, (x, y), test=(x, y), **OPTIONS | {"momentum": None, "optimizer": rule} | options)
    for mine, its in zip(module.parameters(), twin.parameters(), strict=True):
        torch.testing.assert_close(mine, its, rtol=1e-5, atol=1e-6)


# --- several workers

PAIRS = [(Recurrent, "weighted classes"), (normalised, "ignored labels"), (Tied, "squares"), (frozen, "learning")]

SCRIPT = """
import json, sys
from pathlib import Path
sys.path.insert(0, sys.argv[2])
from test_plain_loop import PAIRS, anabranch, fitted

rank = anabranch.mpi().rank
Path(sys.argv[1] + str(rank)).write_text(json.dumps([fitted(*pair) for pair in PAIRS]))
"""


def fitted(make: Callable[[], nn.Module], loss: str, **options: Any) -> list[Any]:
    module, its_loss = made(make, loss)
    found = anabranch.fit(module, examples(LOSSES[loss][0]), loss=its_loss, **OPTIONS | options)
    return [found.summary["weights_sha256"], [tensor.tolist() for tensor in state(module, its_loss)]]


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_two_ranks_are_two_simulated_workers(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(tmp_path / "out"), str(Path(__file__).parent)], tmp_path)
    assert done.returncode == 0, done.stderr
    simulated = [fitted(*pair, workers=2) for pair in PAIRS]
    for rank in range(2):
        assert json.loads((tmp_path / f"out{rank}").read_text()) == simulated
