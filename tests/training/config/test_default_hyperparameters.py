"""Default learning rate, momentum, batch size and clipping. Explicit values are never overridden."""

from dataclasses import replace
from typing import Any

import pytest

from anabranch.strategies import CATALOGUE
from anabranch.training.config.resolution import resolve_defaults, with_default_scale
from anabranch.training.config.schema import Config, FineTuningOptions
from anabranch.training.config.tables import apply_tables, to_toml_tables

MLP = {"model": {"model": "mlp:64-50-10"}}
DIGITS = 1437


def resolve_hyperparameters(strategy: str, workers: int, examples: int = DIGITS, **training: Any) -> dict[str, Any]:
    groups = MLP | {"parallel": {"strategy": strategy, "workers": workers}, "training": training}
    resolved = resolve_defaults(apply_tables(Config(), groups, "a test"), examples)
    names = ("learning_rate", "momentum", "batch_size", "clip_norm")
    return {name: getattr(resolved.training, name) for name in names} | {"every": resolved.parallel.every}


@pytest.mark.parametrize(
    ("strategy", "workers", "rate", "momentum", "batch", "every"),
    [
        ("averaging", 1, 0.1, 0.9, 22, None),  # 1/64 of the dataset
        ("averaging", 2, 0.1, 0.9, 11, None),  # 1/64 of each worker's half
        ("averaging", 8, 0.1, 0.9, 5, None),  # not 2, because each worker takes its own steps
        ("averaging", 64, 0.1, 0.9, 2, None),  # 1/8 of a worker's 22 examples
        ("allreduce", 8, 0.1, 0.9, 2, None),  # one joint step on 16 examples
        ("bmuf", 1, 0.1, 0.9, 22, None),
        ("bmuf", 8, 0.1, 0.2, 5, None),  # updates count 8 times in the average: 8 / (1 - 0.2) = 10
        ("bmuf", 16, 0.1, 0.0, 5, None),
        ("diloco", 8, 0.1, 0.3, 5, 36),  # 7 / (1 - 0.3) = 10; syncs every epoch, not every 500 steps
        ("easgd", 8, 0.1, 0.9, 5, None),
        ("easgd-sync", 16, 0.1, 0.9, 5, 5),  # elastic coefficient 0.9 / 16
        ("post-local", 8, 0.1, 0.9, 5, None),
        ("downpour", 1, 0.3, 0.0, 22, None),
        ("downpour", 8, 0.125, 0.0, 5, None),
        ("downpour", 40, 0.025, 0.0, 4, None),  # staleness 39
        ("fetch-put", 8, 0.1, 0.9, 5, None),  # stale updates are overwritten
        ("sandblaster", 4, 0.1, 0.5, 22, None),  # the workers share one batch
    ],
)
def test_default_hyperparameters_depend_on_strategy_and_worker_count(
    strategy: str, workers: int, rate: float, momentum: float, batch: int, every: int | None
) -> None:
    clipped = None if strategy == "sandblaster" else 1.0
    expected = {"learning_rate": rate, "momentum": momentum, "batch_size": batch, "clip_norm": clipped, "every": every}
    assert resolve_hyperparameters(strategy, workers) == expected


@pytest.mark.parametrize(
    ("strategy", "workers", "examples", "explicit", "added"),
    [
        ("sampled-averaging", 4, DIGITS, {}, {"directions": "conjugate-gradient"}),
        ("sampled-averaging", 12, DIGITS, {}, {"directions": "conjugate-gradient", "sample": 0.3}),
        ("sampled-averaging", 12, 200, {}, {"directions": "conjugate-gradient", "sample": 0.5}),  # 100 examples
        ("sampled-averaging", 12, DIGITS, {"draws": "shard"}, {"directions": "conjugate-gradient"}),
        ("sampled-averaging", 12, DIGITS, {"directions": "gradient"}, {}),  # as in the paper
        ("sandblaster", 4, DIGITS, {}, {"warm_start": 5}),
        ("sandblaster", 4, DIGITS, {"warm_start": 0}, {}),
        ("sandblaster", 4, 60_000, {}, {}),  # one epoch has 600 steps
    ],
)
def test_default_line_search_options_depend_on_the_dataset_size(strategy, workers, examples, explicit, added) -> None:
    groups = MLP | {"parallel": {"strategy": strategy, "workers": workers} | explicit}
    assert (
        resolve_defaults(apply_tables(Config(), groups, "a test"), examples).parallel.explicit_strategy_options()
        == explicit | added
    )


@pytest.mark.parametrize(
    ("strategy", "workers", "std", "rate"),
    [("easgd", 16, 0.1, 0.2), ("easgd", 32, 0.3, 0.5), ("downpour", 50, 0.3, 0.1), ("averaging", 32, 0.1, 0.2)],
)
def test_dbn_gets_larger_initial_weights_with_many_downpour_or_easgd_workers(strategy, workers, std, rate) -> None:
    resolved = resolve_defaults(Config().with_options(strategy=strategy, workers=workers), DIGITS)
    assert (resolved["initial_std"], resolved["finetune_learning_rate"]) == (std, rate)


@pytest.mark.parametrize(
    ("strategy", "server", "workers", "rate"),
    [
        ("project-adam", "auto", 4, 0.1),
        ("project-adam", "auto", 8, 0.05),
        ("downpour", "ranks:1", 20, 0.02),
        ("downpour", "auto", 20, 0.05),
    ],
)
def test_parameter_server_lowers_the_default_rbm_learning_rate(strategy, server, workers, rate) -> None:
    assert (
        resolve_defaults(Config().with_options(strategy=strategy, server=server, workers=workers), DIGITS)[
            "learning_rate"
        ]
        == rate
    )


def test_default_gradient_clip_norm_is_5_for_synchronous_cnn_training() -> None:
    """It is 1 with an explicit batch size, an asynchronous strategy or another model."""
    cnn = Config().with_options(model="cnn")
    runs = cnn, cnn.with_options(batch_size=10), cnn.with_options(strategy="downpour"), cnn.with_options(model="mlp")
    assert [resolve_defaults(config, 60_000)["clip_norm"] for config in runs] == [5, 1, 1, 1]


def test_default_batch_size_is_100_for_large_datasets() -> None:
    assert [
        resolve_hyperparameters(name, 8, 60_000)["batch_size"] for name in ("averaging", "allreduce", "downpour")
    ] == [100, 100, 100]


@pytest.mark.parametrize(("optimizer", "rate"), [("adam", 0.001), ("adamw", 0.001), ("adagrad", 0.02)])
def test_adaptive_optimizers_get_lower_default_rates_and_no_momentum(optimizer: str, rate: float) -> None:
    values = resolve_hyperparameters("averaging", 1, optimizer=optimizer)
    assert (values["learning_rate"], values["momentum"]) == (rate, 0.0)


def test_explicit_learning_rate_disables_strategy_specific_defaults() -> None:
    values = resolve_hyperparameters("averaging", 8, learning_rate=0.1)
    assert values == {"learning_rate": 0.1, "momentum": 0.9, "batch_size": 2, "clip_norm": None, "every": None}
    suited = resolve_hyperparameters("averaging", 8, learning_rate=0.3, defaults="suited")
    assert suited == {"learning_rate": 0.3, "momentum": 0.9, "batch_size": 5, "clip_norm": 1.0, "every": None}
    assert resolve_hyperparameters("averaging", 8, defaults="plain") == values


def test_high_momentum_lowers_the_default_learning_rate() -> None:
    assert resolve_hyperparameters("averaging", 1, momentum=0.99)["learning_rate"] == 0.01
    assert resolve_hyperparameters("averaging", 1, momentum=0.5)["learning_rate"] == 0.1


def test_inputs_far_from_zero_lower_the_default_learning_rate_of_an_mlp() -> None:
    for model, offset, rate in ((MLP, 1600, 0.025), (MLP, 400, 0.1), ({"model": {"model": "cnn"}}, 1600, 0.1)):
        resolved = resolve_defaults(apply_tables(Config(), model, "a test"), DIGITS, offset=offset)
        assert resolved.training.learning_rate == rate


def test_explicit_hyperparameters_are_not_overridden() -> None:
    explicit = {"momentum": 0.3, "batch_size": 7, "clip_norm": 5.0}
    assert resolve_hyperparameters("diloco", 3, **explicit).items() >= explicit.items()


@pytest.mark.parametrize("strategy", CATALOGUE)
@pytest.mark.parametrize("model", ["dbn:64-50", "mlp:64-50-10"])
def test_resolving_defaults_again_after_saving_changes_nothing(strategy: str, model: str) -> None:
    """A resumed run must use the values in its config.toml."""
    config = apply_tables(
        Config(), {"model": {"model": model}, "parallel": {"strategy": strategy, "workers": 3}}, "a test"
    )
    once = resolve_defaults(config, DIGITS)
    assert resolve_defaults(apply_tables(Config(), to_toml_tables(once), "config.toml"), DIGITS) == once


@pytest.mark.parametrize(
    ("options", "variance", "rate", "momentum", "std"),
    [
        ({}, None, 0.1, 0.9, 0.1),  # short runs need larger initial weights
        ({"epochs": 100}, None, 0.1, 0.9, 0.01),
        ({"persistent": True}, None, 0.05, 0.0, 0.3),
        ({}, 1.0, 0.01, 0.9, 0.1),  # Gaussian units
        ({}, 100.0, 0.0001, 0.9, 0.1),
        ({}, 0.05, 0.1, 0.9, 0.1),
    ],
)
def test_rbm_defaults_depend_on_epochs_persistence_and_input_variance(
    options: dict[str, Any], variance: float | None, rate: float, momentum: float, std: float
) -> None:
    resolved = resolve_defaults(apply_tables(Config(), {"training": options}, "a test"), DIGITS, variance=variance)
    assert (resolved.training.learning_rate, resolved.training.momentum, resolved.model.initial_std) == (
        rate,
        momentum,
        std,
    )
    assert resolved.training.clip_norm is None


def test_fine_tuning_defaults_are_resolved_independently_of_training() -> None:
    values = resolve_defaults(Config(), DIGITS).finetuning
    assert (values.finetune_learning_rate, values.finetune_clip_norm) == (0.2, 1.0)
    assert resolve_defaults(Config(), 60_000).finetuning.finetune_learning_rate == 0.5
    named = resolve_defaults(Config(finetuning=FineTuningOptions(finetune_learning_rate=0.3)), DIGITS)
    assert (named.finetuning.finetune_learning_rate, named.finetuning.finetune_clip_norm) == (0.3, None)
    assert named.training == resolve_defaults(Config(), DIGITS).training


def test_gaussian_units_default_to_standardized_inputs() -> None:
    config = apply_tables(Config(), {"model": {"units": "gaussian"}}, "a test")
    assert with_default_scale(config).data.scale == "standard"
    assert with_default_scale(replace(config, data=replace(config.data, scale="minmax"))).data.scale == "minmax"
    assert with_default_scale(Config()).data.scale == "auto"
