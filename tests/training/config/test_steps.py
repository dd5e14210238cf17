"""What is left open of rate, momentum, minibatch and clipping is chosen so that the run learns; what is given holds."""

from dataclasses import replace
from typing import Any

import pytest

from anabranch.strategies import CATALOGUE
from anabranch.training.config.resolution import resolve_defaults, with_default_scale
from anabranch.training.config.schema import Config, FineTuningOptions
from anabranch.training.config.tables import apply_tables, to_toml_tables

MLP = {"model": {"model": "mlp:64-50-10"}}
DIGITS = 1437


def chosen(strategy: str, workers: int, examples: int = DIGITS, **training: Any) -> dict[str, Any]:
    groups = MLP | {"parallel": {"strategy": strategy, "workers": workers}, "training": training}
    made = resolve_defaults(apply_tables(Config(), groups, "a test"), examples)
    names = ("learning_rate", "momentum", "batch_size", "clip_norm")
    return {name: getattr(made.training, name) for name in names} | {"every": made.parallel.every}


@pytest.mark.parametrize(
    ("strategy", "workers", "rate", "momentum", "batch", "every"),
    [
        ("averaging", 1, 0.1, 0.9, 22, None),  # a 64th of the digits
        ("averaging", 2, 0.1, 0.9, 11, None),  # of each one's half
        ("averaging", 8, 0.1, 0.9, 5, None),  # not 2: each steps by itself
        ("averaging", 64, 0.1, 0.9, 2, None),  # of 22 examples an eighth
        ("allreduce", 8, 0.1, 0.9, 2, None),  # all make one step, with 16 examples
        ("bmuf", 1, 0.1, 0.9, 22, None),
        ("bmuf", 8, 0.1, 0.2, 5, None),  # whose updates count 8 times when they meet: 8 / (1 - 0.2) = 10
        ("bmuf", 16, 0.1, 0.0, 5, None),
        ("diloco", 8, 0.1, 0.3, 5, 36),  # 7 / (1 - 0.3) = 10; and an epoch, not 500 steps
        ("easgd", 8, 0.1, 0.9, 5, None),
        ("easgd-sync", 16, 0.1, 0.9, 5, 5),  # springs of 0.9 / 16
        ("post-local", 8, 0.1, 0.9, 5, None),
        ("downpour", 1, 0.3, 0.0, 22, None),
        ("downpour", 8, 0.125, 0.0, 5, None),
        ("downpour", 40, 0.025, 0.0, 4, None),  # 39 gradients late
        ("fetch-put", 8, 0.1, 0.9, 5, None),  # whose late updates are overwritten
        ("sandblaster", 4, 0.1, 0.5, 22, None),  # all compute portions of one batch
    ],
)
def test_steps_suit_strategy_and_workers(
    strategy: str, workers: int, rate: float, momentum: float, batch: int, every: int | None
) -> None:
    clipped = None if strategy == "sandblaster" else 1.0
    found = {"learning_rate": rate, "momentum": momentum, "batch_size": batch, "clip_norm": clipped, "every": every}
    assert chosen(strategy, workers) == found


@pytest.mark.parametrize(
    ("strategy", "workers", "examples", "given", "added"),
    [
        ("sampled-averaging", 4, DIGITS, {}, {"directions": "conjugate-gradient"}),
        ("sampled-averaging", 12, DIGITS, {}, {"directions": "conjugate-gradient", "sample": 0.3}),
        ("sampled-averaging", 12, 200, {}, {"directions": "conjugate-gradient", "sample": 0.5}),  # 100 examples
        ("sampled-averaging", 12, DIGITS, {"draws": "shard"}, {"directions": "conjugate-gradient"}),
        ("sampled-averaging", 12, DIGITS, {"directions": "gradient"}, {}),  # the paper's
        ("sandblaster", 4, DIGITS, {}, {"warm_start": 5}),
        ("sandblaster", 4, DIGITS, {"warm_start": 0}, {}),
        ("sandblaster", 4, 60_000, {}, {}),  # one epoch has 600 steps
    ],
)
def test_line_searches_make_the_most_of_few_steps(strategy, workers, examples, given, added) -> None:
    groups = MLP | {"parallel": {"strategy": strategy, "workers": workers} | given}
    assert (
        resolve_defaults(apply_tables(Config(), groups, "a test"), examples).parallel.explicit_strategy_options()
        == given | added
    )


@pytest.mark.parametrize(
    ("strategy", "workers", "std", "rate"),
    [("easgd", 16, 0.1, 0.2), ("easgd", 32, 0.3, 0.5), ("downpour", 50, 0.3, 0.1), ("averaging", 32, 0.1, 0.2)],
)
def test_dozens_of_late_or_elastic_workers_begin_a_dbn_boldly(strategy, workers, std, rate) -> None:
    made = resolve_defaults(Config().with_options(strategy=strategy, workers=workers), DIGITS)
    assert (made["initial_std"], made["finetune_learning_rate"]) == (std, rate)


@pytest.mark.parametrize(
    ("strategy", "server", "workers", "rate"),
    [
        ("project-adam", "auto", 4, 0.1),
        ("project-adam", "auto", 8, 0.05),
        ("downpour", "ranks:1", 20, 0.02),
        ("downpour", "auto", 20, 0.05),
    ],
)
def test_rbms_around_a_server_learn_more_slowly(strategy, server, workers, rate) -> None:
    assert (
        resolve_defaults(Config().with_options(strategy=strategy, server=server, workers=workers), DIGITS)[
            "learning_rate"
        ]
        == rate
    )


def test_filters_on_full_minibatches_are_hardly_clipped() -> None:
    cnn = Config().with_options(model="cnn")
    runs = cnn, cnn.with_options(batch_size=10), cnn.with_options(strategy="downpour"), cnn.with_options(model="mlp")
    assert [resolve_defaults(one, 60_000)["clip_norm"] for one in runs] == [5, 1, 1, 1]


def test_large_data_have_the_usual_minibatch() -> None:
    assert [chosen(name, 8, 60_000)["batch_size"] for name in ("averaging", "allreduce", "downpour")] == [100, 100, 100]


@pytest.mark.parametrize(("rule", "rate"), [("adam", 0.001), ("adamw", 0.001), ("adagrad", 0.02)])
def test_rules_that_scale_steps_have_lower_rates(rule: str, rate: float) -> None:
    found = chosen("averaging", 1, optimizer=rule)
    assert (found["learning_rate"], found["momentum"]) == (rate, 0.0)


def test_a_rate_that_is_given_leaves_the_rest_as_it_always_was() -> None:
    found = chosen("averaging", 8, learning_rate=0.1)
    assert found == {"learning_rate": 0.1, "momentum": 0.9, "batch_size": 2, "clip_norm": None, "every": None}
    suited = chosen("averaging", 8, learning_rate=0.3, steps="suited")
    assert suited == {"learning_rate": 0.3, "momentum": 0.9, "batch_size": 5, "clip_norm": 1.0, "every": None}
    assert chosen("averaging", 8, steps="plain") == found


def test_a_high_momentum_has_a_lower_rate() -> None:
    assert chosen("averaging", 1, momentum=0.99)["learning_rate"] == 0.01
    assert chosen("averaging", 1, momentum=0.5)["learning_rate"] == 0.1


def test_thousands_of_inputs_above_0_have_a_lower_rate() -> None:
    for model, offset, rate in ((MLP, 1600, 0.025), (MLP, 400, 0.1), ({"model": {"model": "cnn"}}, 1600, 0.1)):
        made = resolve_defaults(apply_tables(Config(), model, "a test"), DIGITS, offset=offset)
        assert made.training.learning_rate == rate


def test_what_is_given_holds() -> None:
    given = {"momentum": 0.3, "batch_size": 7, "clip_norm": 5.0}
    assert chosen("diloco", 3, **given).items() >= given.items()


@pytest.mark.parametrize("strategy", CATALOGUE)
@pytest.mark.parametrize("model", ["dbn:64-50", "mlp:64-50-10"])
def test_what_was_chosen_is_not_chosen_again(strategy: str, model: str) -> None:
    """A run goes on with what its config.toml says."""
    config = apply_tables(
        Config(), {"model": {"model": model}, "parallel": {"strategy": strategy, "workers": 3}}, "a test"
    )
    once = resolve_defaults(config, DIGITS)
    assert resolve_defaults(apply_tables(Config(), to_toml_tables(once), "config.toml"), DIGITS) == once


@pytest.mark.parametrize(
    ("options", "variance", "rate", "momentum", "std"),
    [
        ({}, None, 0.1, 0.9, 0.1),  # few steps want weights that pass something on
        ({"epochs": 100}, None, 0.1, 0.9, 0.01),
        ({"persistent": True}, None, 0.05, 0.0, 0.3),
        ({}, 1.0, 0.01, 0.9, 0.1),  # Gaussian units
        ({}, 100.0, 0.0001, 0.9, 0.1),
        ({}, 0.05, 0.1, 0.9, 0.1),
    ],
)
def test_steps_suit_an_rbm(
    options: dict[str, Any], variance: float | None, rate: float, momentum: float, std: float
) -> None:
    made = resolve_defaults(apply_tables(Config(), {"training": options}, "a test"), DIGITS, variance=variance)
    assert (made.training.learning_rate, made.training.momentum, made.model.initial_std) == (rate, momentum, std)
    assert made.training.clip_norm is None


def test_fine_tuning_is_chosen_by_itself() -> None:
    found = resolve_defaults(Config(), DIGITS).finetuning
    assert (found.finetune_learning_rate, found.finetune_clip_norm) == (0.2, 1.0)
    assert resolve_defaults(Config(), 60_000).finetuning.finetune_learning_rate == 0.5
    named = resolve_defaults(Config(finetuning=FineTuningOptions(finetune_learning_rate=0.3)), DIGITS)
    assert (named.finetuning.finetune_learning_rate, named.finetuning.finetune_clip_norm) == (0.3, None)
    assert named.training == resolve_defaults(Config(), DIGITS).training


def test_gaussian_units_have_standardised_inputs() -> None:
    config = apply_tables(Config(), {"model": {"units": "gaussian"}}, "a test")
    assert with_default_scale(config).data.scale == "standard"
    assert with_default_scale(replace(config, data=replace(config.data, scale="minmax"))).data.scale == "minmax"
    assert with_default_scale(Config()).data.scale == "auto"
