"""Differential tests of `fit` and `spread` on a zoo of awkward modules.

By default each test runs a seeded sample in which every module and every setting occurs at least once.
`ANABRANCH_DIFFERENTIAL=full` runs the cross product; use it with `-m "" -k NAME` to run a case outside the sample.
"""

import os
import random
import signal
import time
from collections.abc import Iterable
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
import zoo_training as runs
from module_zoo import ZOO
from rank_pair import RankError, RankPair
from sampling import sample_product
from zoo_training import Method, Snapshot

from anabranch.strategies.registry.catalogue import SELF_CONTAINED

FULL = {"sample": False, "full": True}[os.environ.get("ANABRANCH_DIFFERENTIAL", "sample")]
METHODS = runs.synchronous_methods()
FIT_METHODS = METHODS | {"allreduce+overlap": Method("allreduce", {"overlap": True})}
# Resuming is the slowest check, so it takes only two codecs: one with error feedback, and one with further state.
RESUME_SETTINGS = {
    **{method: (method, "simulated") for method in [*SELF_CONTAINED, "allreduce+int8", "allreduce+powersgd"]},
    "one_worker": ("averaging", "single"),
    "two_processes": ("averaging", "torch"),
}


def cases(seed: int, *axes: Iterable[str]) -> list[tuple[str, ...]]:
    """Combine the modules with the settings on `axes`: fully, or so that each module and each setting occurs."""
    settings = list(product(*axes))
    if FULL:
        return [(name, *setting) for name in ZOO for setting in settings]
    return sorted((name, *setting) for name, setting in sample_product(seed, ZOO, settings))


def choose_rule(name: str, method: str) -> str:
    """Pick an optimizer with state, the same in the sample and in the cross product."""
    return "sign" if FIT_METHODS[method].signed else random.Random(f"{name} {method}").choice(["momentum", "adamw"])


def assert_same(actual: Snapshot, expected: Snapshot, what: str, *, bitwise: bool = True) -> None:
    """Compare two snapshots: bitwise, or up to the rounding error of a dozen float32 steps."""
    assert actual.keys() == expected.keys(), what
    for key, value in expected.items():
        if not torch.is_tensor(value):
            assert actual[key] == value, f"{what}: {key}"
            continue
        rtol = atol = 0.0
        if not bitwise and value.is_floating_point():
            # In half precision, a float32 rounding error can tip the final rounding by one unit in the last place.
            rtol, atol = max(1e-5, torch.finfo(value.dtype).eps), 1e-6
        torch.testing.assert_close(
            actual[key], value, rtol=rtol, atol=atol, msg=lambda text, key=key: f"{what}: {key}: {text}"
        )


def assert_trained(name: str, state: Snapshot, *, exact_gradients: bool = False) -> None:
    """Check that the weights are finite and kept their dtype, that trainable ones moved, and that frozen ones did not.

    Set `exact_gradients` if the optimizer got uncompressed gradients in every step. Only then must every vector and
    scalar move, and every unused parameter stay.
    """
    specimen = ZOO[name]
    for key, initial in runs.snapshot(specimen, specimen.build()).items():
        kind, path = key.split()
        if kind != "parameter":
            continue
        assert state[key].dtype == initial.dtype, f"{key} changed its dtype"
        assert state[key].isfinite().all(), f"{key} is not finite"
        changed = float((state[key] != initial).float().mean())
        if path.startswith(specimen.frozen) or (exact_gradients and path.startswith(specimen.unused)):
            assert changed == 0, f"{key} has no gradient, but {changed:.0%} of it changed"
        elif not path.startswith(specimen.unused) and (exact_gradients or initial.dim() > 1):
            assert changed > 0.25, f"only {changed:.0%} of {key} changed"


def select(state: Snapshot, kind: str) -> Snapshot:
    return {key: value for key, value in state.items() if key.startswith(kind)}


# --- against torch


# With one worker, averaging and allreduce are the same algorithm, but reach the optimizer by different code.
@pytest.mark.parametrize(("name", "method", "rule"), cases(1, ["averaging", "allreduce"], ["sgd", "momentum", "adamw"]))
def test_single_worker_fit_equals_plain_pytorch_loop(ranks: RankPair, name: str, method: str, rule: str) -> None:
    fitted, expected = ranks.run_on_first(runs.run_fit_and_plain_loop, name, METHODS[method], rule)
    # Momentum and AdamW use fused kernels in `fit`, which round in another order.
    assert_same(fitted, expected, "fit against the plain loop", bitwise=rule == "sgd" and ZOO[name].bitwise)
    assert_trained(name, fitted, exact_gradients=True)


@pytest.mark.parametrize(("name", "rule"), cases(2, ["momentum", "adamw"]))
def test_spread_api_with_allreduce_gives_the_same_weights_as_ddp(ranks: RankPair, name: str, rule: str) -> None:
    first, second = ranks.run(runs.run_ddp, name, rule)
    assert_same(select(second, "parameter"), select(first, "parameter"), "the reference's ranks")
    assert_trained(name, first, exact_gradients=True)
    for rank, state in enumerate(ranks.run(runs.run_spread, name, METHODS["allreduce"], rule)):
        assert_same(state, first, f"rank {rank} against rank 0 of DDP", bitwise=ZOO[name].bitwise)


# --- resuming


@pytest.mark.parametrize(("name", "setting"), cases(3, RESUME_SETTINGS))
def test_resumed_fit_gives_the_same_module_state_as_an_uninterrupted_fit(
    ranks: RankPair, name: str, setting: str, tmp_path: Path
) -> None:
    method, backend = RESUME_SETTINGS[setting]
    call = runs.run_fit_with_restarts, name, METHODS[method], choose_rule(name, method), backend, tmp_path / "run"
    results = ranks.run(*call) if backend == "torch" else [ranks.run_on_first(*call)]
    first = results[0]
    expected = first["uninterrupted"]
    assert_trained(name, expected)
    for (rank, result), run in product(enumerate(results), ["resumed", "resumed when finished"]):
        assert_same(result[run], expected, f"{run} on rank {rank} against uninterrupted")
    assert_same(first["loaded"], {key: expected[key] for key in first["loaded"]}, "model file against module")
    unchanged = first["file afterwards"] == first["file"]
    assert unchanged, "resuming the finished run changed model.safetensors"


@pytest.mark.core
@pytest.mark.parametrize(("name", "method"), cases(4, METHODS))
def test_spread_api_gives_identical_module_state_on_all_ranks_and_after_resuming(
    ranks: RankPair, name: str, method: str
) -> None:
    results = ranks.run(runs.run_spread_with_restart, name, METHODS[method], choose_rule(name, method))
    (first, _), (second, _) = results
    assert_trained(name, first)
    assert_same(second, first, "rank 1 against rank 0")
    for rank, (uninterrupted, resumed) in enumerate(results):
        assert_same(resumed, uninterrupted, f"resumed on rank {rank} against uninterrupted")


# --- processes against simulated workers


@pytest.mark.parametrize(("name", "method"), cases(5, FIT_METHODS))
def test_fit_gives_identical_module_state_on_real_ranks_and_simulated_workers(
    ranks: RankPair, name: str, method: str
) -> None:
    call = runs.run_fit, name, FIT_METHODS[method], choose_rule(name, method)
    first, second = ranks.run(*call, "torch")
    assert_trained(name, first)
    assert_same(second, first, "rank 1 against rank 0")
    assert_same(ranks.run_on_first(*call, "simulated"), first, "simulated workers against processes")


# --- the harness


@pytest.mark.parametrize("name", ZOO)
@pytest.mark.slow
def test_plain_pytorch_reference_loop_trains_every_module_in_the_zoo(name: str) -> None:
    assert_trained(name, runs.run_plain_loop(name, "adamw", []), exact_gradients=True)


@pytest.mark.parametrize(
    ("function", "argument", "message"),
    [(int, "x", "ValueError"), (time.sleep, 600, "no answer"), (signal.raise_signal, signal.SIGKILL, "died")],
    ids=["exception", "hang", "crash"],
)
def test_two_rank_test_fixture_restarts_its_processes_after_exception_hang_or_crash(
    ranks: RankPair, function: Any, argument: Any, message: str
) -> None:
    ranks.run(dist.barrier)
    with pytest.raises(RankError, match=message):
        ranks.run(function, argument, timeout=0.5 if function is time.sleep else 60)
    assert ranks.run(dist.get_rank) == [0, 1]
