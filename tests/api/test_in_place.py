"""`fit` trains the user's module in place, so hooks and references to the module keep working."""

import copy
import json
import sys
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

sys.path.insert(0, str(Path(__file__).parent.parent / "support"))  # ranks import this file, too

from launching import find_mpirun, run_mpi

import anabranch
from anabranch import Epoch, Rule
from anabranch.errors import DivergedError, UsageError
from anabranch.strategies import Hosting
from anabranch.utils.notices import Notice

OPTIONS: dict[str, Any] = {"epochs": 3, "batch_size": 10, "threads": 1, "progress": False}


def examples(n: int = 300) -> tuple[np.ndarray, np.ndarray]:
    x = np.random.default_rng(0).normal(size=(n, 6)).astype(np.float32)
    return x, (x[:, 0] > 0).astype(int)


def network(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))


def l1_penalized_loss(module: nn.Linear, output: Tensor, targets: Tensor) -> Tensor:
    return F.cross_entropy(output, targets) + module.weight.abs().sum()


def l1_norm(module: nn.Linear) -> float:
    return float(module.weight.detach().abs().sum())


# --- the module


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("workers", [1, 3])
def test_parameter_hooks_run_on_all_workers(workers: int, dtype: Any) -> None:
    module = nn.Linear(6, 2)
    before, calls = module.weight.detach().clone(), []
    mask = torch.tensor([1.0, 0, 1, 0, 0, 0])
    module.weight.register_hook(lambda gradient: gradient * mask)  # type: ignore[no-untyped-call]
    module.bias.register_post_accumulate_grad_hook(lambda bias: calls.append(id(bias)))  # type: ignore[no-untyped-call]
    anabranch.fit(module, examples(), workers=workers, **OPTIONS, dtype=dtype)
    changed = (module.weight != before).any(dim=0)
    assert changed.tolist() == [True, False, True, False, False, False]
    assert len(set(calls)) == workers


def test_fit_changes_nothing_in_the_module_except_parameter_and_buffer_values() -> None:
    """Identity, storage, dtype and gradients are preserved, because optimizers, hooks and saved files rely on them."""
    module = network().double()
    frozen = next(module.parameters()).requires_grad_(False)
    frozen += 1e-12  # not representable in float32
    module(torch.randn(5, 6, dtype=torch.float64)).sum().backward()
    tensors = [*module.parameters(), *module.buffers()]
    identities = [(id(t), t.data_ptr(), t.dtype, t.untyped_storage().nbytes()) for t in tensors]
    values = [t.detach().clone() for t in tensors]
    gradients = [(p.grad, p.grad.clone()) for p in module.parameters() if p.grad is not None]
    anabranch.fit(module, examples(), workers=2, **OPTIONS)
    now = [*module.parameters(), *module.buffers()]
    assert [(id(t), t.data_ptr(), t.dtype, t.untyped_storage().nbytes()) for t in now] == identities
    assert torch.equal(values[0], now[0]), "a frozen parameter is not even rounded"
    assert not any(torch.equal(before, t) for before, t in zip(values[1:], now[1:], strict=True))
    for p, (gradient, value) in zip([p for p in module.parameters() if p.requires_grad], gradients, strict=True):
        assert p.grad is gradient
        assert torch.equal(gradient, value)
    assert not module._forward_pre_hooks


@pytest.mark.parametrize("strategy", ["averaging", "easgd", "downpour", "ranks"])
def test_epoch_callback_sees_the_weights_that_gave_the_reported_test_error(strategy: Any) -> None:
    x, y = examples()
    module, errors = network(), list[tuple[float | None, float]]()

    def look(epoch: Epoch) -> None:
        with torch.no_grad():
            wrong = copy.deepcopy(module).eval()(torch.tensor(x[200:])).argmax(dim=1) != torch.tensor(y[200:])
        errors.append((epoch.test_error, float(wrong.double().mean())))

    if strategy == "ranks":
        strategy = anabranch.Downpour(Rule("sgd", 0.05), hosting=Hosting("ranks", 1))
    options = OPTIONS | ({"learning_rate": 0.05} if isinstance(strategy, str) else {})
    data, test = (x[:200], y[:200]), (x[200:], y[200:])
    anabranch.fit(module, data, test=test, strategy=strategy, workers=2, on_epoch=look, test_each_epoch=True, **options)
    assert [reported for reported, _ in errors] == [measured for _, measured in errors]
    assert len({reported for reported, _ in errors}) > 1


def test_module_keeps_its_trained_weights_when_a_callback_raises() -> None:
    """After divergence, however, the initial weights are restored."""
    module = network()
    before = copy.deepcopy(module.state_dict())
    snapshots = list[dict[str, Tensor]]()

    def stop(epoch: Epoch) -> None:
        if epoch.number == 2:
            snapshots.append(copy.deepcopy(module.state_dict()))
            raise TimeoutError

    with pytest.raises(TimeoutError):
        anabranch.fit(module, examples(), workers=2, on_epoch=stop, **OPTIONS)
    assert all(torch.equal(tensor, snapshots[0][name]) for name, tensor in module.state_dict().items())
    assert not torch.equal(snapshots[0]["0.weight"], before["0.weight"])
    module.load_state_dict(before)
    with pytest.raises(DivergedError):
        anabranch.fit(module, examples(), learning_rate=1e38, **OPTIONS)
    assert all(torch.equal(tensor, before[name]) for name, tensor in module.state_dict().items())


class Locked(nn.Linear):
    def __init__(self) -> None:
        super().__init__(6, 2)
        self.lock = threading.Lock()


def test_module_that_cannot_be_copied_is_limited_to_one_simulated_worker() -> None:
    assert anabranch.fit(Locked(), examples(), **OPTIONS).test_error is not None
    with pytest.raises(UsageError, match=r"Cannot copy Locked for the other workers .*, or use mpirun"):
        anabranch.fit(Locked(), examples(), workers=2, **OPTIONS)


# --- the loss


@pytest.mark.parametrize("workers", [1, 2])
def test_weight_penalty_in_the_loss_function_shrinks_the_weights(workers: int) -> None:
    """The module is bound to the loss with `functools.partial`."""
    plain, module = nn.Linear(6, 2), nn.Linear(6, 2)
    anabranch.fit(plain, examples(), loss=F.cross_entropy, workers=workers, **OPTIONS)
    anabranch.fit(
        module, examples(), loss=partial(l1_penalized_loss, module), workers=workers, learning_rate=0.01, **OPTIONS
    )
    assert l1_norm(module) < 0.5 < l1_norm(plain)


def test_loss_that_captures_the_module_trains_like_one_that_is_bound_to_it() -> None:
    module = nn.Linear(6, 2)
    bound = copy.deepcopy(module)
    options: dict[str, Any] = {"workers": 2, "learning_rate": 0.01, **OPTIONS}
    anabranch.fit(module, examples(), loss=lambda output, y: l1_penalized_loss(module, output, y), **options)
    anabranch.fit(bound, examples(), loss=partial(l1_penalized_loss, bound), **options)
    assert l1_norm(module) < 0.5
    assert torch.equal(module.weight, bound.weight)


def test_loss_that_reaches_the_module_through_another_object_is_rejected_with_two_workers() -> None:
    holder = SimpleNamespace(module=nn.Linear(6, 2))
    options: dict[str, Any] = {"loss": lambda output, y: l1_penalized_loss(holder.module, output, y), **OPTIONS}
    with pytest.raises(
        UsageError, match=r"refers to Linear directly.* Pass the loss as functools\.partial\(loss, module\)"
    ):
        anabranch.fit(holder.module, examples(), workers=2, **options)


def test_loss_function_can_call_the_module_to_compute_a_gradient_penalty() -> None:
    """The inputs may have any shape, although the training examples are stored as flat rows."""
    x = torch.randn(60, 1, 4, 4)
    module = nn.Sequential(nn.Conv2d(1, 2, 2), nn.Tanh(), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(2, 1))

    def steep(output: Tensor, targets: Tensor) -> Tensor:
        inputs = torch.ones(3, 1, 8, 8, requires_grad=True)
        (slope,) = torch.autograd.grad(module(inputs).sum(), inputs, create_graph=True)
        return F.mse_loss(output, targets) + slope.square().sum()

    fitted = anabranch.fit(module, (x, x.mean((1, 2, 3))[:, None]), loss=steep, **OPTIONS)
    assert fitted.test_loss is not None
    assert fitted.losses[-1] < fitted.losses[0]


@pytest.mark.parametrize("workers", [1, 2])
def test_loss_module_is_cast_to_the_training_dtype_and_cast_back_afterwards(workers: int) -> None:
    loss = nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0]))
    fitted = anabranch.fit(nn.Linear(6, 2), examples(), loss=loss, workers=workers, dtype="float64", **OPTIONS)
    assert fitted.test_loss is not None
    assert loss.weight is not None
    assert loss.weight.dtype == torch.float32


def test_workers_share_a_parameterless_loss_that_cannot_be_copied(tmp_path: Path) -> None:
    class FileLoggingLoss:
        def __init__(self) -> None:
            self.file = (tmp_path / "losses").open("w")

        def __call__(self, output: Tensor, targets: Tensor) -> Tensor:
            self.file.write(f"{len(targets)}\n")
            return F.cross_entropy(output, targets)

    loss = FileLoggingLoss()
    anabranch.fit(nn.Linear(6, 2), examples(), loss=loss, workers=2, **OPTIONS)
    loss.file.close()
    assert (tmp_path / "losses").read_text().count("10\n") == 2 * 3 * 12


class UncopyableLoss(nn.Module):
    """A loss with a parameter and a lock, which cannot be copied."""

    def __init__(self) -> None:
        super().__init__()
        self.temperature, self.lock = nn.Parameter(torch.ones(())), threading.Lock()

    def forward(self, output: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(output * self.temperature, targets)


def test_uncopyable_loss_with_parameters_is_rejected_with_several_workers() -> None:
    assert anabranch.fit(nn.Linear(6, 2), examples(), loss=UncopyableLoss(), **OPTIONS).test_loss is not None
    with pytest.raises(UsageError, match="Cannot copy Linear with its loss"):
        anabranch.fit(nn.Linear(6, 2), examples(), loss=UncopyableLoss(), workers=2, **OPTIONS)


class CenterLoss(nn.Module):
    """A loss with learnable parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.top, self.centers = nn.Linear(4, 2), nn.Parameter(torch.zeros(2, 4))

    def forward(self, output: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(self.top(output), targets) + (output - self.centers[targets]).square().mean()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_loss_parameters_are_trained_and_resumed_with_the_module(
    workers: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fitted(**more: Any) -> tuple[CenterLoss, anabranch.Fit]:
        torch.manual_seed(0)
        loss, module = CenterLoss(), nn.Linear(6, 4)
        return loss, anabranch.fit(module, examples(), loss=loss, workers=workers, **OPTIONS | more)

    loss, trained = fitted()
    assert trained.losses[-1] < trained.losses[0]
    assert bool((loss.centers != 0).all())
    assert loss.centers.grad is None
    assert list(trained.model.state_dict()) == ["weight", "bias"]

    def stop(epoch: Epoch) -> None:
        if epoch.number == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("anabranch.training.journal.RunJournal.checkpoint_due", lambda _: True)
    with pytest.raises(KeyboardInterrupt):
        fitted(out=tmp_path / "run", on_epoch=stop)
    resumed_loss, resumed = fitted(out=tmp_path / "run", resume=True)
    assert resumed.summary["weights_sha256"] == trained.summary["weights_sha256"]
    assert torch.equal(resumed_loss.centers, loss.centers)


def test_fit_warns_when_a_loss_closure_captures_trainable_parameters() -> None:
    temperature = nn.Parameter(torch.ones(()))
    options: dict[str, Any] = {"loss": lambda output, y: F.cross_entropy(output * temperature, y)} | OPTIONS
    with pytest.warns(Notice, match=r"not trained with Linear.* torch\.nn\.Module .* requires_grad_\(False\)"):
        anabranch.fit(nn.Linear(6, 2), examples(), **options)
    assert temperature.item() == 1
    temperature.requires_grad_(False)
    assert anabranch.fit(nn.Linear(6, 2), examples(), **options).test_loss is not None


def test_custom_training_loop_trains_loss_parameters() -> None:
    def program(comm: anabranch.Communicator) -> Tensor:
        loss = CenterLoss()
        task = anabranch.task(nn.Linear(6, 4), examples(), comm, loss=loss, epochs=1)
        assert len(list(anabranch.Averaging().run(task, comm))) == task.steps
        return loss.centers.detach()

    first, second = anabranch.simulated(2).run(program)
    assert bool((first != 0).all())
    assert torch.equal(first, second)


# --- MPI, where each rank has its own module

SCRIPT = """
import json, sys
from pathlib import Path
sys.path.insert(0, sys.argv[2])
import anabranch, torch
from test_in_place import OPTIONS, CenterLoss, examples, l1_penalized_loss, nn

rank = anabranch.mpi().rank
torch.manual_seed(rank)
module, calls, seen = nn.Linear(6, 2), [], []
module.weight.register_hook(lambda gradient: calls.append(rank))
named = anabranch.fit(module, examples(), loss=lambda output, y: l1_penalized_loss(module, output, y),
                      learning_rate=0.01, on_epoch=lambda epoch: seen.append(module.weight.tolist()), **OPTIONS)
torch.manual_seed(rank)
loss = CenterLoss()
trained = anabranch.fit(nn.Linear(6, 4), examples(), loss=loss, **OPTIONS)
result = {"calls": len(calls), "seen": seen[-1:] == [module.weight.tolist()], "weight": module.weight.tolist(),
          "sha": [named.summary["weights_sha256"], trained.summary["weights_sha256"]], "centers": loss.centers.tolist()}
Path(sys.argv[1] + str(rank)).write_text(json.dumps(result))
"""


@pytest.mark.processes
@pytest.mark.skipif(find_mpirun() is None, reason="no mpirun beside this Python or on the path")
def test_mpi_ranks_train_module_and_loss_bitwise_identically_to_simulated_workers(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text(SCRIPT)
    done = run_mpi(2, tmp_path / "script.py", [str(tmp_path / "out"), str(Path(__file__).parent)], tmp_path)
    assert done.returncode == 0, done.stderr
    first, second = (json.loads((tmp_path / f"out{rank}").read_text()) for rank in range(2))
    assert first["calls"] == second["calls"] == 3 * 12
    assert (first["seen"], second["seen"]) == (True, False)
    assert {key: first[key] for key in ("weight", "sha", "centers")} == {
        key: second[key] for key in ("weight", "sha", "centers")
    }
    torch.manual_seed(0)
    module = nn.Linear(6, 2)
    module.weight.register_hook(lambda _: None)  # type: ignore[no-untyped-call]
    loss = partial(l1_penalized_loss, module)
    named = anabranch.fit(module, examples(), loss=loss, learning_rate=0.01, workers=2, **OPTIONS)
    torch.manual_seed(0)
    centers = CenterLoss()
    trained = anabranch.fit(nn.Linear(6, 4), examples(), loss=centers, workers=2, **OPTIONS)
    assert [named.summary["weights_sha256"], trained.summary["weights_sha256"]] == first["sha"]
    assert (module.weight.tolist(), centers.centers.tolist()) == (first["weight"], first["centers"])
