"""Options that training and fine-tuning have in common: reading, resolving defaults and writing back."""

from typing import Any

import pytest

from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import Convergence, FixedEpochs
from anabranch.training.config.phase import PhaseOptions, default_batch_size
from anabranch.training.config.resolution import resolve_defaults
from anabranch.training.config.schema import Config, FineTuningOptions, ParallelOptions, TrainingOptions
from anabranch.training.config.tables import apply_tables


@pytest.mark.parametrize(
    ("strategy", "momentum", "early", "expected"),
    [
        ("averaging", None, None, (0.9, 0.5)),
        ("averaging", 0.0, None, (0.0, 0.0)),  # plain SGD from the first epoch
        ("averaging", 0.3, None, (0.3, 0.3)),
        ("averaging", 0.8, None, (0.8, 0.5)),
        ("averaging", 0.0, 0.4, (0.0, 0.4)),
        ("averaging", None, 0.0, (0.9, 0.0)),
        ("downpour", None, None, (0.0, 0.0)),
        ("downpour", 0.9, None, (0.9, 0.5)),
        ("sandblaster", None, None, (0.5, 0.5)),  # with 0.9 the line search cannot recover from the warm start
    ],
)
def test_momentum_defaults_depend_on_the_strategy_unless_set_explicitly(
    strategy: str, momentum: float | None, early: float | None, expected: tuple[float, float]
) -> None:
    training = TrainingOptions(momentum=momentum, early_momentum=early)
    resolved = resolve_defaults(Config(parallel=ParallelOptions(strategy=strategy), training=training), 1000).training
    assert (resolved.momentum, resolved.early_momentum) == expected


def test_default_momentum_is_zero_for_optimizers_other_than_sgd() -> None:
    config = Config(training=TrainingOptions(optimizer="adam"))
    resolved = resolve_defaults(config, 1000)
    assert (resolved.training.momentum, resolved.training.early_momentum, resolved.finetuning.finetune_momentum) == (
        0,
        0,
        0.9,
    )
    resolved = resolve_defaults(Config(finetuning=FineTuningOptions(finetune_optimizer="adagrad")), 1000)
    assert (resolved.training.momentum, resolved.training.early_momentum, resolved.finetuning.finetune_momentum) == (
        0.9,
        0.5,
        0,
    )


@pytest.mark.parametrize(
    ("examples", "options", "expected"),
    [
        (64_000, {}, (100, 100)),
        (6400, {}, (25, 25)),  # 64 steps per epoch on each of four workers
        (6400, {"finetune_workers": "one"}, (25, 100)),
        (6400, {"finetune_batch_size": 7}, (25, 7)),
    ],
)
def test_default_batch_sizes_depend_on_examples_per_worker(
    examples: int, options: dict[str, Any], expected: tuple[int, int]
) -> None:
    resolved = resolve_defaults(
        Config(parallel=ParallelOptions(workers=4), finetuning=FineTuningOptions(**options)), examples
    )
    assert (resolved.training.batch_size, resolved.finetuning.finetune_batch_size) == expected


@pytest.mark.parametrize(
    ("examples", "workers", "batch"),
    [
        (60_000, 1, 100),
        (1437, 1, 22),  # a 64th
        (1437, 3, 7),
        (1280, 1, 20),
        (1279, 1, 20),  # not 19
        (455, 1, 20),
        (455, 2, 10),  # 20 across both workers
        (160, 1, 20),
        (120, 1, 15),  # an eighth
        (120, 4, 3),
        (16, 1, 2),
        (9, 1, 2),
        (3, 2, 1),  # at most a worker's shard
        (1, 1, 1),
    ],
)
def test_default_batch_size_shrinks_for_small_datasets(examples: int, workers: int, batch: int) -> None:
    assert default_batch_size(examples, workers) == batch


PHASE = {
    "epochs": 7,
    "batch_size": 3,
    "optimizer": "adam",
    "learning_rate": 0.3,
    "momentum": 0.0,
    "schedule": "linear",
    "stop": "convergence",
    "tolerance": 0.2,
}


def test_training_and_fine_tuning_accept_the_same_options_with_the_same_meaning() -> None:
    tables = {"training": PHASE, "finetuning": {f"finetune_{name}": value for name, value in PHASE.items()}}
    config = apply_tables(Config(), tables, "a test")
    training, tuning = PhaseOptions.of(config.training), PhaseOptions.of(config.finetuning)
    for phase in (training, tuning):
        assert {name: getattr(phase, name) for name in PHASE} == PHASE
        assert phase.stopping == Convergence(0.2, 7)
    assert tuning.rule == Rule("adam", 0.3, schedule="linear", epochs=7)  # without an early phase
    assert training.apply_to(TrainingOptions()) == config.training
    assert tuning.apply_to(FineTuningOptions()) == config.finetuning


def test_accessing_an_unresolved_optimizer_or_batch_size_raises_value_error() -> None:
    phase = PhaseOptions.of(TrainingOptions())
    assert phase.stopping == FixedEpochs(20)
    with pytest.raises(ValueError, match="phase option is still None"):
        _ = phase.rule
    with pytest.raises(ValueError, match="phase option is still None"):
        _ = phase.batch


@pytest.mark.parametrize("options", [{"patience": 2}, {"keep": "best"}])
def test_convergence_criterion_is_incompatible_with_the_patience_and_keep_best_options(
    options: dict[str, Any],
) -> None:
    phase = PhaseOptions.of(apply_tables(Config(), {"training": {"stop": "convergence"} | options}, "test").training)
    with pytest.raises(UsageError, match=r"--stop convergence .* cannot be combined with --patience or --keep best"):
        _ = phase.stopping
