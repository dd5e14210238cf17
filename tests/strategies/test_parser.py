"""Every entry point turns the same strategy argument into an equal object, or rejects it with the same explanation."""

from dataclasses import dataclass, fields
from typing import Literal

import pytest
import torch
from torch import nn

import anabranch
from anabranch.api.inputs import FitInputs, make_trial_strategy
from anabranch.api.strategy_argument import configure_fit
from anabranch.cli.main import main
from anabranch.errors import UsageError
from anabranch.experiments.comparison.options import parse_run_config
from anabranch.experiments.comparison.terms import parse_candidates
from anabranch.integrations.frameworks.attachment import Settings
from anabranch.optim import DEFAULT_RULE
from anabranch.planning.candidates import parse_strategies
from anabranch.strategies import CATALOGUE, Allreduce, Averaging, DiLoCo, Downpour, Gossip, Hosting, StreamingDiLoCo
from anabranch.strategies.registry.catalogue import SELF_CONTAINED
from anabranch.strategies.registry.parser import SERVER_OPTIONS, list_strategy_options, parse_strategy
from anabranch.training.config.arguments import SimulateArguments, TrainArguments, as_config, parse
from anabranch.training.config.parallel import ParallelOptions, StrategyOptions
from anabranch.training.config.schema import OPTION_DECLARATIONS
from anabranch.training.plans import strategy_factory
from anabranch.utils.command_line import list_options
from anabranch.utils.fields import is_unset_switch, option
from anabranch.utils.platforms import split_arguments


@dataclass(frozen=True)
class Pull(Averaging):
    pull: float = option(0.25, above=0, most=1)
    warm: bool = True
    mode: Literal["near", "far"] = "near"
    limit: int | None = 5
    seed: int = 7


PULL = f"{__name__}:Pull"
RULE = DEFAULT_RULE


def from_config(config, user_strategy=None):
    return strategy_factory(config, config.parallel.strategy, RULE, user_strategy)()


def from_train(text):
    return from_config(as_config(parse(["--strategy", text], "anabranch train", "", TrainArguments)))


def from_simulate(text):
    return from_config(as_config(parse([f"--strategy={text}"], "anabranch simulate", "", SimulateArguments)))


def from_separate_flags(text):
    return from_config(as_config(parse(["--strategy", *split_arguments(text)], "anabranch train", "", TrainArguments)))


def from_fit(argument):
    return make_trial_strategy(*configure_fit(FitInputs(nn.Linear(64, 10), "digits"), argument, {"target": None}))


def from_compare(argument):
    _, candidate = parse_candidates([argument], 4)
    named = ["--strategy", candidate.strategy] if candidate.user_strategy is None else []
    return from_config(parse_run_config(candidate, ["train", *named, *candidate.options]))


def from_plan(argument):
    (parsed,) = parse_strategies([argument]).values()
    return parsed.make(RULE)


def from_spread(argument, **keywords):
    module = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(module.parameters())
    with anabranch.spread(module, optimizer, argument, steps_per_epoch=4, **keywords) as replica:
        return replica.strategy


def from_callback(argument):
    settings = Settings(argument, True, {})  # Both callbacks pass these to `spread` when training starts.
    return from_spread(settings.strategy, **settings.options)


COMMANDS = (from_train, from_simulate, from_separate_flags)
FUNCTIONS = (from_fit, from_compare, from_plan)
LOOPS = (from_spread, from_callback)

IN_ANY_LOOP = {
    "diloco --every 4 --outer-momentum=0.5": DiLoCo(RULE, every=4, outer_momentum=0.5),
    "diloco --outer_learning_rate 1 --every None": DiLoCo(RULE, outer_learning_rate=1.0),
    "local-sgd --every=3 --compress 'topk:0.1'": Averaging(RULE, every=3, compress="topk:0.1"),
    "allreduce --overlap": Allreduce(RULE, overlap=True),
    "ddp --no-overlap": Allreduce(RULE, overlap=False),
    "gossip --neighbours ring": Gossip(RULE, neighbours="ring"),
    "streaming-diloco --no-offload": StreamingDiLoCo(RULE, offload=False),
    "streaming-diloco --offload False": StreamingDiLoCo(RULE, offload=False),
    f"{PULL} --pull=0.5 --no-warm --mode far --every 2": Pull(RULE, every=2, pull=0.5, warm=False, mode="far"),
    f"{PULL} --limit None --strategy-seed 3": Pull(RULE, limit=None, seed=3),
}
NOT_IN_A_LOOP = {
    "downpour --shards hashed": Downpour(RULE, hosting=Hosting(placing="hashed")),
    "downpour --copies 2 --reassign": Downpour(RULE, hosting=Hosting("ranks", 2, reassign=True, copies=2)),
    "downpour --compress int8": Downpour(RULE, compress="int8", hosting=Hosting("ranks", 1)),
    "allreduce --overlap --compress int8": Allreduce(RULE, overlap=True, compress="int8"),
    "allreduce --push sufficient-factors": Allreduce(RULE, push="sufficient-factors"),
    "fedavg --client-fraction 0.5": Averaging(RULE, client_fraction=0.5),
}


@pytest.mark.parametrize(("text", "expected"), (IN_ANY_LOOP | NOT_IN_A_LOOP).items())
def test_a_text_gives_the_same_object_everywhere(text, expected):
    for create in (*COMMANDS, *FUNCTIONS, *(LOOPS if text in IN_ANY_LOOP else ())):
        assert create(text) == expected, create.__name__
    for create in () if text in IN_ANY_LOOP else LOOPS:
        with pytest.raises(UsageError, match="does not support this strategy"):
            create(text)


@pytest.mark.parametrize("name", CATALOGUE)
def test_every_built_in_strategy_is_the_same_everywhere(name):
    entry = CATALOGUE[name]
    keywords = {key: 8 for key in ("every", "local_after", "push_every") if key in entry.takes}
    text = " ".join([name, *(f"--{key.replace('_', '-')} 8" for key in keywords)])
    expected = entry.make(RULE, **{entry.takes[key]: 8 for key in keywords})
    functions = (*FUNCTIONS, *(LOOPS if name in SELF_CONTAINED else ()))
    for create in (*COMMANDS, *functions):
        assert create(text) == expected, create.__name__
    for create in functions:
        assert create((name, keywords)) == expected, create.__name__


@pytest.mark.parametrize("create", [*FUNCTIONS, *LOOPS])
def test_keywords_set_a_users_fields(create):
    keywords = {"pull": 0.5, "warm": False, "limit": None, "seed": 3, "every": None}
    assert create((f"{PULL} --mode far", keywords)) == Pull(RULE, pull=0.5, warm=False, mode="far", limit=None, seed=3)


@pytest.mark.parametrize("create", [from_fit, from_plan, *LOOPS])
def test_classes_and_objects(create):
    assert create(DiLoCo) == DiLoCo(RULE)
    assert create((DiLoCo, {"every": 4})) == DiLoCo(RULE, every=4)
    assert create((Pull, {"pull": 0.5, "seed": 3})) == Pull(RULE, pull=0.5, seed=3)
    strategy = DiLoCo(every=4)
    assert create(strategy) is strategy
    with pytest.raises(UsageError, match="cannot be combined with a strategy object"):
        create((strategy, {"every": 2}))


def test_spread_combines_keywords_with_a_text_or_a_class():
    expected = DiLoCo(RULE, every=4, outer_momentum=0.5)
    assert from_spread("diloco --every 4", outer_momentum=0.5) == expected
    assert from_spread(DiLoCo, every=4, outer_momentum=0.5) == expected


@pytest.mark.parametrize("create", [*COMMANDS, *FUNCTIONS, *LOOPS])
def test_an_unset_switch_differs_from_one_that_is_off(create):
    assert is_unset_switch(create("allreduce").overlap)
    assert create("allreduce --no-overlap").overlap is False


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("dilocco --every 4", "Unknown strategy 'dilocco'. Did you mean 'diloco'?"),
        ("diloco --evry 4", r"Unknown option --evry\. Did you mean --every\?"),
        ("diloco --every x", r"Invalid value 'x' for --every\. Pass an integer\."),
        ("diloco --every", "--every needs a value"),
        ("diloco --every 4 5", "Unexpected argument '5'"),
        ("diloco 4", "Unexpected argument '4'"),
        ("diloco --every 0", "every must be 1 or more, not 0"),
        ("diloco --every '4", "No closing quotation"),
        ("allreduce --every 4", "every.* cannot be combined with .*allreduce.* supports it: .*diloco"),
        ("allreduce --overlap=yes", "--overlap takes no value"),
        ("downpour --shards random", "Choose one of: contiguous, hashed"),
        (f"{PULL} --pull 2", "pull must be a number above 0 and up to 1"),
        (f"{PULL} --mode middle", "Choose one of: near, far"),
    ],
)
def test_a_bad_text_is_explained_everywhere(text, message):
    for create in (from_train, from_simulate, *FUNCTIONS, *LOOPS):
        with pytest.raises(UsageError, match=message):
            create(text)


def test_an_option_cannot_be_set_twice():
    for create in (
        lambda: from_spread("diloco --every 4", every=2),
        lambda: from_plan(("diloco --every 4", {"every": 2})),
        lambda: parse(["--strategy", "diloco --every 4", "--every=2"], "anabranch train", "", TrainArguments),
    ):
        with pytest.raises(UsageError, match="every is set both"):
            create()


def test_a_comparison_keeps_the_words_as_they_were_written():
    _, candidate = parse_candidates("fedavg --client-fraction=0.50 --momentum 0", 4)
    assert candidate.options == ("--client-fraction=0.50", "--momentum", "0")
    assert candidate.slug == "fedavg-client-fraction=0.50-momentum-0"


def test_the_parser_and_the_command_line_have_the_same_options():
    assert set(SERVER_OPTIONS) == {name for name, x in OPTION_DECLARATIONS.items() if "parameter server" in x.needs}
    names = {*SERVER_OPTIONS, *(field.name for field in fields(StrategyOptions))}
    flags = {x.path[-1]: set(x.members) for x in list_options(ParallelOptions) if x.path[-1] in names}
    assert flags == {name: set(members) for name, members in list_strategy_options().items()}
    with pytest.raises(UsageError, match="every must be an integer"):
        parse_strategy(("diloco", {"every": "4"}))


@pytest.mark.slow
def test_whole_runs_accept_the_forms(tmp_path):
    small = {"epochs": 1, "batch_size": 100, "workers": 3, "progress": False}
    text, pair = "downpour --shards hashed", ("downpour", {"shards": "hashed"})
    first, second = (anabranch.fit("mlp:64-8-10", "digits", strategy=each, **small) for each in (text, pair))
    assert first.test_error == second.test_error
    strategies = {"a": "diloco --every 4", "b": ("diloco", {"every": 4}), "c": text}
    rows = anabranch.plan("20M", "h100", gpus=16, steps=100, workers=2, strategies=strategies, curves=False)
    assert rows["a"].total_seconds == rows["b"].total_seconds > 0
    command = ["train", "--strategy", text, "--model", "mlp:64-8-10", "--epochs", "1", "--workers", "3"]
    assert main([*command, "--out", str(tmp_path / "run")]) == 0
    assert 'shards = "hashed"' in (tmp_path / "run/config.toml").read_text()


@pytest.mark.slow
def test_the_winner_of_a_comparison_keeps_the_keywords_of_a_class():
    settings = {"model": "mlp:64-8-10", "epochs": 1, "timing_only": True, "progress": False}
    result = anabranch.compare("digits", {"mine": (Pull, {"pull": 0.5, "seed": 3, "every": 2})}, **settings)
    arguments = result.fit_arguments("mine")
    assert arguments["every"] == 2
    assert from_fit(arguments["strategy"]) == Pull(RULE, pull=0.5, seed=3)
