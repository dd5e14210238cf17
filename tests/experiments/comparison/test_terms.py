"""The candidates and settings of a comparison, and the command lines of its runs."""

import dataclasses
from pathlib import Path
from typing import Any

import pytest

from anabranch.errors import UsageError
from anabranch.experiments.comparison.terms import (
    BASELINE_NAME,
    Candidate,
    ComparisonSettings,
    check_candidate_options,
    make_final_run,
    make_tuning_run,
    parse_candidates,
    to_shared_arguments,
)
from anabranch.training.config.arguments import SimulateArguments, as_config, parse
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables


def make_settings(**changes: Any) -> ComparisonSettings:
    defaults: dict[str, Any] = {
        "candidates": parse_candidates("allreduce,averaging --every 8", 4),
        "backend": "simulated",
        "place": ("--cluster", "ethernet-1g"),
        "options": ("--model", "mlp", "--threads", "1"),
        "epochs": 3,
        "rate": 0.1,
        "budget": 4,
        "validation": 0.1,
        "seeds": 2,
        "equal": "examples",
    }
    return ComparisonSettings(**(defaults | changes))


def test_parsed_strategy_list_starts_with_the_baseline_and_keeps_per_strategy_options() -> None:
    assert parse_candidates("allreduce, averaging --every 8", 4) == (
        Candidate(BASELINE_NAME, "averaging", 1),
        Candidate("allreduce", "allreduce", 4),
        Candidate("averaging --every 8", "averaging", 4, ("--every", "8")),
    )
    assert [one.slug for one in parse_candidates("averaging --every 8", 4)] == ["one-process", "averaging-every-8"]


def test_line_search_strategies_skip_learning_rate_tuning() -> None:
    assert [one.tuned for one in parse_candidates("sampled-averaging,bmuf", 2)] == [True, False, True]


def test_custom_strategy_is_tuned_only_if_it_has_optimizer_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tuned_or_not.py").write_text(
        "from anabranch.strategies import Averaging\n"
        "class Ruled(Averaging):\n    pass\n"
        "class Fixed:\n    def run(self, task, comm):\n        return Averaging().run(task, comm)\n"
    )
    monkeypatch.chdir(tmp_path)
    assert [one.tuned for one in parse_candidates("tuned_or_not:Ruled,tuned_or_not:Fixed", 2)] == [True, True, False]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "strategy list '' has an empty entry. Separate names with commas"),
        ("bmuf,,easgd", "'bmuf,,easgd' has an empty entry"),
        ("allreduc", "Unknown strategy 'allreduc'. Did you mean 'allreduce'?"),
        ("bmuf,bmuf", "bmuf appears twice in --strategies"),
        ("averaging '--every", "'averaging '--every': No closing quotation"),
    ],
)
def test_invalid_strategy_list_raises_usage_error(text: str, message: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_candidates(text, 2)
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"budget": 0}, "--budget must be at least 1, got 0"),
        ({"seeds": 0}, "--seeds must be at least 1, got 0"),
        ({"epochs": 0}, "--epochs must be at least 1, got 0"),
        ({"validation": 0.0}, "--validation-fraction must be above 0.*got 0.0"),
    ],
)
def test_out_of_range_comparison_setting_raises_usage_error(change: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        make_settings(**change)


def test_generated_command_lines_of_a_comparison_parse_to_the_intended_training_options() -> None:
    settings = make_settings()
    cell = make_tuning_run(settings, settings.candidates[2], 0.0316)
    assert cell.name == "averaging-every-8-rate-0.0316"
    assert cell.arguments[0] == "simulate"
    config = as_config(parse(cell.arguments[1:], "anabranch simulate", "", SimulateArguments))
    assert (config.parallel.strategy, config.parallel.every, config.parallel.workers) == ("averaging", 8, 4)
    assert (config.data.validation_fraction, config.training.learning_rate, config.training.epochs) == (0.1, 0.0316, 3)
    final = make_final_run(settings, settings.candidates[1], 0.3, 7, 1.6)
    config = as_config(parse(final.arguments[1:], "anabranch simulate", "", SimulateArguments))
    assert (config.data.validation_fraction, config.training.seed, config.training.epochs) == (0.0, 7, 5)
    assert config.run.test_each_epoch
    assert cell.may_diverge


def test_optimizer_options_are_not_passed_to_line_search_strategy() -> None:
    """A line-search run would reject these options. The other candidates still get them."""
    shared = ("--model", "mlp:64-10", "--optimizer", "adam", "--test-fraction", "0.3", "--schedule", "cosine")
    settings = make_settings(candidates=parse_candidates("sampled-averaging,allreduce", 4), options=shared)
    searching, stepping = (make_tuning_run(settings, one, 0.1).arguments for one in settings.candidates[1:])
    assert not {"--optimizer", "adam", "--schedule", "cosine", "--learning-rate"} & set(searching)
    assert searching[searching.index("--test-fraction") + 1] == "0.3"
    assert searching[searching.index("--model") + 1] == "mlp:64-10"
    assert {"--optimizer", "adam", "--schedule", "cosine", "--learning-rate"} <= set(stepping)


def test_mpi_runs_are_marked_to_run_alone_on_the_machine() -> None:
    settings = make_settings(backend="mpi", place=())
    baseline, other = (make_final_run(settings, one, 0.1, 0, 3) for one in settings.candidates[:2])
    assert baseline.arguments[:3] == ("train", "--backend", "single")
    assert other.arguments[:3] == ("train", "--backend", "mpi")
    assert baseline.exclusive
    assert other.exclusive


def test_non_default_options_round_trip_through_command_line_arguments() -> None:
    config = Config()
    config = dataclasses.replace(
        config,
        training=dataclasses.replace(config.training, momentum=0.5, persistent=True, seed=9, learning_rate=0.7),
        data=dataclasses.replace(config.data, data="mnist"),
    )
    config = apply_tables(config, {"parallel": {"overlap": True, "workers": 8}}, "test")
    arguments = to_shared_arguments(config)
    assert arguments == ("--data", "mnist", "--overlap", "--momentum", "0.5", "--persistent")
    parsed = as_config(parse(arguments, "anabranch simulate", "", SimulateArguments))
    assert to_shared_arguments(parsed) == arguments
    assert to_shared_arguments(Config()) == ()


@pytest.mark.parametrize(
    ("strategy", "flag"),
    [
        ("averaging --epochs 20", "--epochs"),
        ("allreduce --workers 16", "--workers"),
        ("allreduce --learning-rate=0.5", "--learning-rate"),
        ("averaging --every 4 --seed 7", "--seed"),
        ("averaging --data mnist", "--data"),
        ("averaging --cluster laptop", "--cluster"),
        ("averaging --no-test-each-epoch", "--no-test-each-epoch"),
    ],
)
def test_option_common_to_all_strategies_cannot_be_set_for_just_one(strategy: str, flag: str) -> None:
    (_, candidate) = parse_candidates(strategy, 4)
    with pytest.raises(UsageError) as caught:
        check_candidate_options(candidate.options, candidate.name)
    assert str(caught.value).startswith(f"{flag} must be the same for all strategies. Remove it from '{strategy}'")


def test_strategy_specific_options_are_accepted_for_a_single_strategy() -> None:
    (_, candidate) = parse_candidates(
        "downpour --push-every 4 --momentum 0.5 --batch-size 20 --server ranks:1 --optimizer adagrad", 4
    )
    check_candidate_options(candidate.options, candidate.name)
