"""What training and fine-tuning say alike: read from either table, settled, and written back."""

from typing import Any

import pytest

from anabranch.data.legacy.rules import translate_rules
from anabranch.errors import UsageError
from anabranch.optim import Rule
from anabranch.strategies import Convergence, FixedEpochs
from anabranch.training.config.phase import PhaseOptions, default_batch_size
from anabranch.training.config.resolution import resolve_defaults
from anabranch.training.config.schema import Config, FineTuningOptions, ParallelOptions, TrainingOptions
from anabranch.training.config.tables import apply_tables


@pytest.mark.parametrize(
    ("strategy", "momentum", "early", "found"),
    [
        ("averaging", None, None, (0.9, 0.5)),
        ("averaging", 0.0, None, (0.0, 0.0)),  # plain descent from the first epoch on
        ("averaging", 0.3, None, (0.3, 0.3)),
        ("averaging", 0.8, None, (0.8, 0.5)),
        ("averaging", 0.0, 0.4, (0.0, 0.4)),
        ("averaging", None, 0.0, (0.9, 0.0)),
        ("downpour", None, None, (0.0, 0.0)),
        ("downpour", 0.9, None, (0.9, 0.5)),
        ("sandblaster", None, None, (0.5, 0.5)),  # 0.9 throws its warm start where no search finds back from
    ],
)
def test_momenta_that_are_left_open(
    strategy: str, momentum: float | None, early: float | None, found: tuple[float, float]
) -> None:
    training = TrainingOptions(momentum=momentum, early_momentum=early)
    made = resolve_defaults(Config(parallel=ParallelOptions(strategy=strategy), training=training), 1000).training
    assert (made.momentum, made.early_momentum) == found


def test_other_rules_than_sgd_have_no_momentum() -> None:
    config = Config(training=TrainingOptions(optimizer="adam"))
    made = resolve_defaults(config, 1000)
    assert (made.training.momentum, made.training.early_momentum, made.finetuning.finetune_momentum) == (0, 0, 0.9)
    made = resolve_defaults(Config(finetuning=FineTuningOptions(finetune_optimizer="adagrad")), 1000)
    assert (made.training.momentum, made.training.early_momentum, made.finetuning.finetune_momentum) == (0.9, 0.5, 0)


@pytest.mark.parametrize(
    ("examples", "asked", "found"),
    [
        (64_000, {}, (100, 100)),
        (6400, {}, (25, 25)),  # 64 steps an epoch on each of four workers
        (6400, {"finetune_workers": "one"}, (25, 100)),
        (6400, {"finetune_batch_size": 7}, (25, 7)),
    ],
)
def test_batch_sizes_that_are_left_open(examples: int, asked: dict[str, Any], found: tuple[int, int]) -> None:
    made = resolve_defaults(
        Config(parallel=ParallelOptions(workers=4), finetuning=FineTuningOptions(**asked)), examples
    )
    assert (made.training.batch_size, made.finetuning.finetune_batch_size) == found


@pytest.mark.parametrize(
    ("examples", "workers", "batch"),
    [
        (60_000, 1, 100),
        (1437, 1, 22),  # a 64th
        (1437, 3, 7),
        (1280, 1, 20),
        (1279, 1, 20),  # not 19
        (455, 1, 20),
        (455, 2, 10),  # 20 of both together
        (160, 1, 20),
        (120, 1, 15),  # an eighth
        (120, 4, 3),
        (16, 1, 2),
        (9, 1, 2),
        (3, 2, 1),  # no more than a worker has
        (1, 1, 1),
    ],
)
def test_minibatches_of_few_examples(examples: int, workers: int, batch: int) -> None:
    assert default_batch_size(examples, workers) == batch


def test_minibatches_of_release_0_1_0() -> None:
    """A run that began there may still have to choose them: the rest of a sweep."""
    assert [default_batch_size(examples, 1, translate_rules(1)) for examples in (455, 120, 3, 6400)] == [7, 2, 2, 100]
    config = apply_tables(Config(), {"run": {"rules": 1}}, "test")
    assert resolve_defaults(config, 455).training.batch_size == 7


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


def test_both_tables_say_the_same_with_and_without_the_prefix() -> None:
    tables = {"training": PHASE, "finetuning": {f"finetune_{name}": value for name, value in PHASE.items()}}
    config = apply_tables(Config(), tables, "a test")
    training, tuning = PhaseOptions.of(config.training), PhaseOptions.of(config.finetuning)
    for phase in (training, tuning):
        assert {name: getattr(phase, name) for name in PHASE} == PHASE
        assert phase.stopping == Convergence(0.2, 7)
    assert tuning.rule == Rule("adam", 0.3, schedule="linear", epochs=7)  # without an early phase
    assert training.apply_to(TrainingOptions()) == config.training
    assert tuning.apply_to(FineTuningOptions()) == config.finetuning


def test_what_is_still_open_makes_no_rule() -> None:
    phase = PhaseOptions.of(TrainingOptions())
    assert phase.stopping == FixedEpochs(20)
    with pytest.raises(ValueError, match="still open: decide it first"):
        _ = phase.rule
    with pytest.raises(ValueError, match="still open: decide it first"):
        _ = phase.batch


@pytest.mark.parametrize("watching", [{"patience": 2}, {"keep": "best"}])
def test_one_error_alone_is_watched(watching: dict[str, Any]) -> None:
    phase = PhaseOptions.of(apply_tables(Config(), {"training": {"stop": "convergence"} | watching}, "test").training)
    with pytest.raises(UsageError, match=r"--stop convergence watches the error of training, .*: choose one"):
        _ = phase.stopping
