"""Who takes part, and how their runs are said on the command line."""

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


def terms(**changes: Any) -> ComparisonSettings:
    usual: dict[str, Any] = {
        "contenders": parse_candidates("allreduce,averaging --every 8", 4),
        "world": "simulated",
        "place": ("--cluster", "ethernet-1g"),
        "options": ("--model", "mlp", "--threads", "1"),
        "epochs": 3,
        "rate": 0.1,
        "budget": 4,
        "validation": 0.1,
        "seeds": 2,
        "equal": "examples",
    }
    return ComparisonSettings(**(usual | changes))


def test_one_process_comes_first_and_options_stay_with_their_strategy() -> None:
    assert parse_candidates("allreduce, averaging --every 8", 4) == (
        Candidate(BASELINE_NAME, "averaging", 1),
        Candidate("allreduce", "allreduce", 4),
        Candidate("averaging --every 8", "averaging", 4, ("--every", "8")),
    )
    assert [one.slug for one in parse_candidates("averaging --every 8", 4)] == ["one-process", "averaging-every-8"]


def test_line_searches_are_not_tuned() -> None:
    assert [one.tuned for one in parse_candidates("sampled-averaging,bmuf", 2)] == [True, False, True]


def test_strategies_of_a_users_own_are_tuned_if_they_have_a_rule(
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
    ("text", "sentence"),
    [
        ("", "'' is no list of strategies: write names with commas, as in allreduce,averaging."),
        ("bmuf,,easgd", "'bmuf,,easgd' is no list of strategies"),
        ("allreduc", "unknown strategy 'allreduc': did you mean 'allreduce'?"),
        ("bmuf,bmuf", "bmuf is named twice in --strategies"),
        ("averaging '--every", "cannot be read: No closing quotation"),
    ],
)
def test_wrong_lists(text: str, sentence: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_candidates(text, 2)
    assert sentence in str(caught.value)


@pytest.mark.parametrize(
    ("change", "sentence"),
    [
        ({"budget": 0}, "--budget must be 1 or more, not 0."),
        ({"seeds": 0}, "--seeds must be 1 or more, not 0."),
        ({"epochs": 0}, "--epochs must be 1 or more, not 0."),
        ({"validation": 0.0}, "--validation-fraction is 0.0"),
    ],
)
def test_wrong_terms(change: dict[str, Any], sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        terms(**change)


def test_cells_are_commands_of_ours() -> None:
    them = terms()
    cell = make_tuning_run(them, them.candidates[2], 0.0316)
    assert cell.name == "averaging-every-8-rate-0.0316"
    assert cell.arguments[0] == "simulate"
    config = as_config(parse(cell.arguments[1:], "anabranch simulate", "", SimulateArguments))
    assert (config.parallel.strategy, config.parallel.every, config.parallel.workers) == ("averaging", 8, 4)
    assert (config.data.validation_fraction, config.training.learning_rate, config.training.epochs) == (0.1, 0.0316, 3)
    final = make_final_run(them, them.candidates[1], 0.3, 7, 1.6)
    config = as_config(parse(final.arguments[1:], "anabranch simulate", "", SimulateArguments))
    assert (config.data.validation_fraction, config.training.seed, config.training.epochs) == (0.0, 7, 5)
    assert config.run.test_each_epoch
    assert cell.may_diverge


def test_a_line_search_is_told_of_no_update_rule() -> None:
    """A run refuses it; the others hear of it all the same."""
    shared = ("--model", "mlp:64-10", "--optimizer", "adam", "--test-fraction", "0.3", "--schedule", "cosine")
    them = terms(contenders=parse_candidates("sampled-averaging,allreduce", 4), options=shared)
    searching, stepping = (make_tuning_run(them, one, 0.1).arguments for one in them.candidates[1:])
    assert not {"--optimizer", "adam", "--schedule", "cosine", "--learning-rate"} & set(searching)
    assert searching[searching.index("--test-fraction") + 1] == "0.3"
    assert searching[searching.index("--model") + 1] == "mlp:64-10"
    assert {"--optimizer", "adam", "--schedule", "cosine", "--learning-rate"} <= set(stepping)


def test_on_mpi_nothing_runs_beside() -> None:
    them = terms(world="mpi", place=())
    alone, other = (make_final_run(them, one, 0.1, 0, 3) for one in them.candidates[:2])
    assert alone.arguments[:3] == ("train", "--world", "single")
    assert other.arguments[:3] == ("train", "--world", "mpi")
    assert alone.exclusive
    assert other.exclusive


def test_options_beyond_the_defaults_come_back() -> None:
    config = Config()
    config = dataclasses.replace(
        config,
        training=dataclasses.replace(config.training, momentum=0.5, persistent=True, seed=9, learning_rate=0.7),
        data=dataclasses.replace(config.data, data="mnist"),
    )
    config = apply_tables(config, {"parallel": {"overlap": True, "workers": 8}}, "test")
    words = to_shared_arguments(config)
    assert words == ("--data", "mnist", "--overlap", "--momentum", "0.5", "--persistent")
    back = as_config(parse(words, "anabranch simulate", "", SimulateArguments))
    assert to_shared_arguments(back) == words
    assert to_shared_arguments(Config()) == ()


@pytest.mark.parametrize(
    ("words", "flag"),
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
def test_what_is_the_same_for_all_is_nobodys_own(words: str, flag: str) -> None:
    (_, one) = parse_candidates(words, 4)
    with pytest.raises(UsageError) as caught:
        check_candidate_options(one.options, one.name)
    assert str(caught.value) == f"{flag} is the same for all: give it to anabranch compare, and not to {words} alone."


def test_ones_own_are_free() -> None:
    (_, one) = parse_candidates(
        "downpour --push-every 4 --momentum 0.5 --batch-size 20 --server ranks:1 --optimizer adagrad", 4
    )
    check_candidate_options(one.options, one.name)
