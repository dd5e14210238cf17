"""`fit` neither depends on nor changes the program's global state, and calls in threads are independent."""

import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from time_limits import scale_timeout
from torch import Tensor, nn

import anabranch
from anabranch.errors import UsageError
from anabranch.models.parallel.network import ActivationCheckpoint
from anabranch.strategies import CATALOGUE
from anabranch.strategies.registry.catalogue import find

OPTIONS: dict[str, Any] = {"epochs": 2, "batch_size": 10, "threads": 1, "progress": False, "workers": 2}
X = np.random.default_rng(0).normal(size=(100, 6)).astype(np.float32)
DATA = X, (X[:, 0] > 0).astype(int)


class Noisy(nn.Module):
    """A classifier that draws from all three global generators, and lets other threads run between the draws."""

    def __init__(self) -> None:
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            self.first, self.last = nn.Linear(6, 8), nn.Linear(8, 2)

    def forward(self, x: Tensor) -> Tensor:
        x = self.first(x)
        if self.training:
            time.sleep(0.0001)
            x = torch.dropout(x, 0.2, train=True) + 0.1 * np.random.randn() + 0.1 * random.random()
        return self.last(x.relu())  # type: ignore[no-any-return]


def train(model: nn.Module | str, **options: Any) -> list[float]:
    trained = anabranch.fit(model, DATA, **OPTIONS | options).model
    return [value for parameter in trained.parameters() for value in parameter.flatten().tolist()]


def run_in_threads(calls: list[Callable[[], list[float]]]) -> list[list[float]]:
    with ThreadPoolExecutor(len(calls)) as pool:
        return [future.result() for future in [pool.submit(call) for call in calls]]


@pytest.mark.slow
def test_concurrent_fits_in_threads_keep_their_own_settings() -> None:
    names = set(CATALOGUE)
    settings: list[dict[str, Any]] = [
        {"strategy": anabranch.Averaging(anabranch.Rule("sgd", learning_rate=0.3))},
        {"strategy": anabranch.Averaging(anabranch.Rule("sgd", learning_rate=0.01)), "dtype": "float64"},
        {"strategy": anabranch.Allreduce, "seed": 3, "matmul": "openblas"},
    ]
    barrier = threading.Barrier(len(settings), timeout=scale_timeout(60))

    def wait_for_all(_: anabranch.Epoch) -> None:
        barrier.wait()
        assert set(CATALOGUE) == names

    expected = [train("mlp:6-8-2", **options) for options in settings]
    calls: list[Any] = [partial(train, "mlp:6-8-2", on_epoch=wait_for_all, **options) for options in settings]
    assert run_in_threads(calls) == expected


def test_passing_a_strategy_instance_to_fit_does_not_register_it_globally() -> None:
    def look_up(_: anabranch.Epoch) -> None:
        with pytest.raises(UsageError):
            find("python:Averaging")
        with ThreadPoolExecutor(1) as pool, pytest.raises(UsageError):
            pool.submit(find, "python:Averaging").result()

    train("mlp:6-8-2", strategy=anabranch.Averaging(), on_epoch=look_up)


def test_fit_seeds_numpy_and_python_rngs_used_by_the_module() -> None:
    first = train(Noisy())
    np.random.seed(1)
    random.seed(1)
    assert train(Noisy()) == first


@contextmanager
def default_dtype(dtype: torch.dtype) -> Iterator[None]:
    torch.set_default_dtype(dtype)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)


@contextmanager
def default_device(device: str) -> Iterator[None]:
    torch.set_default_device(device)
    try:
        yield
    finally:
        torch.set_default_device(None)


MODES: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "no_grad": torch.no_grad,
    "inference_mode": torch.inference_mode,
    "autocast": partial(torch.autocast, "cpu"),
    "disabled_autocast": partial(torch.autocast, "cpu", enabled=False),
    "float64": partial(default_dtype, torch.float64),
    "default_device": partial(default_device, "meta"),
    "device_block": partial(torch.device, "meta"),
}


def current_modes() -> tuple[object, ...]:
    return (
        *(torch.is_grad_enabled(), torch.is_inference_mode_enabled(), torch.is_autocast_enabled("cpu")),
        *(torch.get_default_dtype(), torch.empty(0).device, torch.get_num_threads()),
    )


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("dtype", ["float32", "bf16-mixed"])
def test_calling_fit_inside_torch_context_managers_gives_the_same_weights(mode: str, dtype: str) -> None:
    models: list[nn.Module | str] = [Noisy(), "mlp:6-8-2"]
    expected = [train(Noisy(), dtype=dtype), train("mlp:6-8-2", dtype=dtype)]
    with MODES[mode]():
        before = current_modes()
        assert [train(model, dtype=dtype) for model in models] == expected
        assert current_modes() == before


@pytest.mark.parametrize("mode", MODES)
def test_torch_context_of_the_caller_is_restored_when_fit_raises(mode: str) -> None:
    module = Noisy()
    with MODES[mode]():
        before = current_modes()
        with pytest.raises(ZeroDivisionError):
            train(module, on_epoch=lambda _: 1 / 0)
        assert current_modes() == before


def test_module_created_in_inference_mode_raises_usage_error() -> None:
    with torch.inference_mode(), pytest.raises(UsageError, match=r"first.weight was created under torch.inference"):
        train(Noisy())


class NoisyInEvaluation(Noisy):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + 0.1 * (torch.randn_like(x) + np.random.randn() + random.random()))


class NoisyItems(torch.utils.data.Dataset[tuple[Tensor, int]]):
    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        time.sleep(0.00001)
        return torch.tensor(X[index]) + 0.1 * (torch.randn(6) + np.random.randn() + random.random()), DATA[1][index]


def build_randomly() -> nn.Module:
    time.sleep(0.001)
    return nn.Sequential(nn.Linear(6, 8), nn.LeakyReLU(np.random.rand() * random.random()), nn.Linear(8, 2))


def generator_states() -> tuple[object, ...]:
    numpy_state: Any = np.random.get_state()
    return torch.get_rng_state().tolist(), numpy_state[1].tolist(), numpy_state[2:], random.getstate()


@pytest.mark.slow
@pytest.mark.parametrize(("model", "options"), [("cnn", {}), ("dbn:64-4", {"finetune_epochs": 1})])
def test_built_in_models_leave_global_rng_state_unchanged(model: str, options: dict[str, Any], tmp_path: Path) -> None:
    before = generator_states()
    anabranch.fit(model, "digits", out=tmp_path / "run", epochs=1, progress=False, **options)
    anabranch.Predictor.load(tmp_path / "run")
    assert generator_states() == before


@pytest.mark.slow
def test_concurrent_fits_that_use_global_rngs_match_sequential_fits() -> None:
    def run(model: nn.Module | str, data: Any, seed: int) -> list[float]:
        result = anabranch.fit(model, data, seed=seed, keep="best", **OPTIONS)
        return [*result.errors, *nn.utils.parameters_to_vector(result.model.parameters()).tolist()]

    def calls() -> list[Callable[[], list[float]]]:
        cases: list[Any] = [(NoisyInEvaluation(), DATA), (Noisy(), NoisyItems()), (f"{__name__}:build_randomly", DATA)]
        return [partial(run, model, data, seed) for seed, (model, data) in enumerate(cases)]

    before = generator_states()
    assert run_in_threads(calls()) == [call() for call in calls()]
    assert generator_states() == before


def test_activation_recomputation_draws_the_same_numpy_and_python_random_numbers() -> None:
    module, x = Noisy(), torch.from_numpy(X)
    checkpoint = ActivationCheckpoint(module, x)
    first = module(x)
    with checkpoint.recompute() as second:
        assert torch.equal(first, second)


@pytest.mark.slow
def test_convolutional_network_is_built_on_the_cpu_despite_another_default_device() -> None:
    with default_device("meta:0"):
        result = anabranch.fit("cnn", "digits", epochs=1, progress=False)
    assert next(result.model.parameters()).device.type == "cpu"


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_predicting_inside_torch_context_managers_does_not_change_predictions(mode: str, tmp_path: Path) -> None:
    def predict(out: Path) -> list[Any]:
        result = anabranch.fit("mlp:6-8-2", DATA, out=out, **OPTIONS)
        density = anabranch.fit("dbn:6-4", (X > 0, DATA[1]), finetune_epochs=0, **OPTIONS).density
        arrays = [result.predict_proba(X), anabranch.Predictor.load(out).predict_proba(X)]
        arrays += [density.score_samples(X > 0), density.sample(2, steps=2), anabranch.load("digits").test.features]
        return [array.tolist() for array in arrays]

    expected = predict(tmp_path / "plain")
    with MODES[mode]():
        assert predict(tmp_path / "enclosed") == expected


def test_task_function_rejects_a_non_cpu_torch_default_device() -> None:
    module = Noisy()
    with default_device("meta"), pytest.raises(UsageError, match="The default device is meta"):
        anabranch.simulated(1).run(lambda comm: anabranch.task(module, DATA, comm))
