"""`fit(**result.fit_arguments(name))` repeats the compared run, for randomly drawn models, strategies and options.

`ANABRANCH_DRAWS=200 pytest -m "" tests/experiments/comparison/test_fit_arguments.py` runs more draws.
"""

import json
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

import anabranch
from anabranch import Allreduce, Averaging, DiLoCo, Rule
from anabranch.strategies import ADMM, Downpour
from anabranch.utils.notices import Notice

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")]

X = torch.rand(150, 1, 8, 8, generator=torch.Generator().manual_seed(0))
CLASSES, VALUES = (X[:, 0, :4].mean((1, 2)) > 0.5).long(), X[:, 0, 0, :1] - X[:, 0, 1, :1]
CLUSTER = {"cluster": "ethernet-1g", "tasks_per_node": 1}
QUICK = {"seeds": 1, "budget": 1, "progress": False}
SYNCHRONOUS = [
    "allreduce",
    "allreduce --penalty 2",
    "allreduce --no-overlap --compress bf16",
    "averaging",
    "local-sgd --every 3 --proximal 0.1 --early-epochs 1",
    "fedavg --client-fraction 0.5 --every 2",
    "diloco",
    "diloco --every 2 --outer-learning-rate 0.5",
    "bmuf --every 2",
    "post-local --every 2 --local-after 1",
    "slowmo --every 3",
    "gossip",
    Allreduce,
    DiLoCo,
    DiLoCo(every=2, outer_momentum=0.5),
    Averaging(every=2, client_fraction=0.5),
]
BY_EPOCHS = ["downpour --push-every 2 --server ranks:1", "easgd --every 2"]
IN_WINDOWS = ["downpour", Downpour(n_fetch=2)]
OPTIONS: dict[str, list[Any]] = {
    "dtype": ["float64", "bf16-mixed"],
    "accumulate": [2],
    "penalty": [0.5],
    "scale": ["standard", "minmax"],
    "test_fraction": [0.3],
    "defaults": ["plain"],
    "matmul": ["torch"],
    "clip_norm": [0.05, float("inf")],
    "schedule": ["constant", "linear", "cosine"],
}
OPTIMIZERS: list[dict[str, Any]] = [
    {},
    {"optimizer": "sgd", "learning_rate": 0.05},
    {"optimizer": "sgd", "momentum": 0.7, "early_momentum": 0.2, "early_epochs": 1},
    {"optimizer": "sgd", "momentum": 0.0},
    {"optimizer": "adam"},
    {"optimizer": "adamw", "weight_decay": 0.3, "decay": "weights", "learning_rate": 0.02},
    {"optimizer": "adagrad"},
]


def build_module(outputs: int) -> Callable[[], nn.Module]:
    return lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 6), nn.Tanh(), nn.Dropout(0.1), nn.Linear(6, outputs))


def draw_comparison(rng: random.Random) -> tuple[Any, Any, dict[str, Any], dict[str, Any], dict[str, Any]]:
    """Return a model, data, labeled strategies, the options of `compare`, and the arguments that `fit` also gets."""
    kind = rng.choice(["regressor", "classifier", "mlp", "cnn"])
    options = {name: rng.choice(values) for name, values in OPTIONS.items() if rng.random() < 0.25}
    options |= rng.choice(OPTIMIZERS) | {"workers": rng.choice([2, 3, 4])}
    # With `metrics`, the runs of a named model stay in this process too.
    beside: dict[str, Any] = {"metrics": {"mean": lambda outputs, _: outputs.mean()}, "threads": 1, **CLUSTER}
    pool = list(SYNCHRONOUS)
    if by_steps := rng.random() < 0.5:
        beside |= {"max_steps": rng.choice([3, 9])} | rng.choice([{}, {"eval_every": 2}])
        options |= rng.choice([{}, {"warm_up_steps": 2}])
    else:
        beside["epochs"] = rng.choice([2, 3])
        options |= rng.choice([{}, {}, {"warm_up": 1}])
    if by_steps or rng.random() < 0.5:
        options["batch_size"] = rng.choice([4, 7])
    if kind in ("regressor", "classifier") and rng.random() < 0.25:
        options = {name: value for name, value in options.items() if not any(name in each for each in OPTIMIZERS)}
        options["optimizer"] = lambda module: torch.optim.RMSprop(module.parameters(), lr=0.003)
    else:
        length = {"steps": beside["max_steps"]} if by_steps else {"epochs": beside["epochs"]}
        pool += [Allreduce(Rule("adam", 0.01, beta_1=0.5)), DiLoCo(Rule(schedule="linear", **length), every=2)]
        if not by_steps and "decay" not in options:  # A server cannot tell weights from biases.
            fits_window = options.get("optimizer") != "adam" and not options.get("momentum")
            pool += BY_EPOCHS + IN_WINDOWS * fits_window
    if kind == "regressor":
        beside["loss"] = mse_loss
    else:
        options |= rng.choice([{}, {"target_loss": 0.5}])
        options |= rng.choice([{}, {"partition": "sorted"}, {"partition": "dirichlet:0.5"}, {"augment": "shift=1"}])
        options |= rng.choice([{}, {}, {"class_weight": "balanced"}, {"class_weight": {0: 1.0, 1: 3.0}}])
    if kind == "mlp":
        options |= rng.choice([{}, {"activation": "sigmoid"}, {"mlp_start": "glorot", "outputs": "logistic"}])
    models = {"regressor": build_module(1), "classifier": build_module(2), "mlp": "mlp:64-6-2", "cnn": "cnn"}
    strategies = {f"candidate {number}": strategy for number, strategy in enumerate(rng.sample(pool, 2))}
    return models[kind], (X, VALUES if kind == "regressor" else CLASSES), strategies, options, beside


def read_final_run(folder: Path, name: str) -> tuple[dict[str, int], str]:
    """Return the length and the hash of the final weights of the first seed's run of the candidate `name`."""
    stored = json.loads((folder / "cells" / f"{name.replace(' ', '-')}-seed-0" / "result.json").read_text())
    words, flags = stored["arguments"], {"epochs": "--epochs", "max_steps": "--max-steps"}
    length = {option: int(words[words.index(flag) + 1]) for option, flag in flags.items() if flag in words}
    return length, stored["rows"][0]["weights_sha256"]


@pytest.mark.parametrize("seed", range(int(os.environ.get("ANABRANCH_DRAWS", "12"))))
def test_fit_repeats_a_randomly_drawn_comparison_bitwise(seed: int, tmp_path: Path) -> None:
    model, data, strategies, options, beside = draw_comparison(random.Random(seed))
    result = anabranch.compare(data, strategies, model=model, out=tmp_path, **options, **beside, **QUICK)
    for row in result.ranking:
        length, weights = read_final_run(tmp_path, row.strategy)  # Client sampling makes a run longer.
        torch.manual_seed(0)
        arguments = result.fit_arguments(row.strategy)
        fitted = anabranch.fit(
            model() if callable(model) else model, data, progress=False, **beside | length, **arguments
        )
        assert fitted.summary["weights_sha256"] == weights, (strategies.get(row.strategy), options, arguments)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("model", "options", "beside"),
    [
        ("mlp", {"activation": "sigmoid", "early_epochs": 0}, {}),
        ("dbn:64-12", {"finetune_dropout": 0.1, "persistent": True}, {"finetune_epochs": 1}),
    ],
)
def test_fit_repeats_runs_of_other_processes_whose_defaults_depend_on_all_the_data(
    model: str, options: dict, beside: dict, tmp_path: Path
) -> None:
    beside = {"epochs": 1, "threads": 1, **beside}
    result = anabranch.compare("digits", "diloco", model=model, workers=2, out=tmp_path, **options, **beside, **QUICK)
    for row in result.ranking:
        fitted = anabranch.fit(model, "digits", progress=False, **beside, **result.fit_arguments(row.strategy))
        assert fitted.summary["weights_sha256"] == read_final_run(tmp_path, row.strategy)[1]


@pytest.mark.parametrize(("short", "field"), [({"max_steps": 4}, "steps"), ({"epochs": 2}, "epochs")])
def test_schedule_of_every_kind_of_strategy_spans_the_long_run(short: dict, field: str, tmp_path: Path) -> None:
    own_rule = Rule(schedule="linear", **{field: next(iter(short.values()))})
    strategies = ["diloco --every 2 --outer-momentum 0.5", DiLoCo, DiLoCo(every=2), DiLoCo(own_rule, every=3)]
    options = {"schedule": "linear", "learning_rate": 0.1, "batch_size": 20, "workers": 2, "out": tmp_path}
    result = anabranch.compare((X, CLASSES), strategies, model=build_module(2), **short, **options, **QUICK)
    for row in result.ranking:
        arguments = result.fit_arguments(row.strategy)
        fitted = anabranch.fit(build_module(2)(), (X, CLASSES), epochs=5, progress=False, **arguments)
        assert [epoch.learning_rate for epoch in fitted.epochs] == pytest.approx([0.1, 0.08, 0.06, 0.04, 0.02])


def test_object_with_its_own_adam_rule_ignores_the_momentum_of_the_others(tmp_path: Path) -> None:
    strategies = {"own": Allreduce(Rule("adam", 0.01)), "shared": "allreduce"}
    result = anabranch.compare((X, CLASSES), strategies, momentum=0.7, epochs=1, out=tmp_path, **QUICK)
    assert result.fit_arguments("own")["strategy"] == strategies["own"]
    assert result.fit_arguments("shared")["momentum"] == 0.7


def test_object_that_rejects_clipping_is_compared_and_repeated(tmp_path: Path) -> None:
    beside = {"epochs": 1, "threads": 1}
    result = anabranch.compare(
        "digits", {"admm": ADMM()}, model="mlp:64-8-10", workers=2, out=tmp_path, **beside, **QUICK
    )
    fitted = anabranch.fit("mlp:64-8-10", "digits", progress=False, **beside, **result.fit_arguments("admm"))
    assert fitted.summary["weights_sha256"] == read_final_run(tmp_path, "admm")[1]


def test_schedule_with_a_length_of_its_own_is_kept_with_a_notice(tmp_path: Path) -> None:
    strategy = Allreduce(Rule(schedule="cosine", epochs=30))
    with pytest.warns(Notice, match="lasts 30 epochs, also in fit_arguments"):
        result = anabranch.compare((X, CLASSES), {"own": strategy}, epochs=1, out=tmp_path, **QUICK)
    assert result.fit_arguments("own")["strategy"] == strategy


def test_fit_arguments_have_the_settings_of_the_data():
    shared = {"dtype": "float64", "scale": "standard", "test_fraction": 0.3}
    result = anabranch.compare(
        "digits", ["allreduce"], model="mlp", workers=2, epochs=1, timing_only=True, progress=False, **shared
    )
    arguments = result.fit_arguments("allreduce")
    assert shared.items() <= arguments.items()

    def train(**options):
        return next(anabranch.fit("mlp", "digits", epochs=1, progress=False, **options).model.parameters())

    assert train(**arguments).dtype == torch.float64
    assert train(**{**arguments, "dtype": "float32"}).dtype == torch.float32
