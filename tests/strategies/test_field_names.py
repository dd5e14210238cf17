"""No option takes the name of a field of a user's strategy. The names come from the code, so new options are tested."""

import dataclasses
import inspect
import sys
import types
import zlib

import pytest
import torch

import anabranch
from anabranch.errors import UsageError
from anabranch.loop.arguments import yielding_to_fields
from anabranch.optim import Rule
from anabranch.strategies.registry.field_names import PRIOR_FLAGS, PRIOR_KEYWORDS
from anabranch.strategies.registry.parser import parse_strategy
from anabranch.training.config import arguments
from anabranch.training.config.arguments import TRAINING_FLAGS, TrainArguments, as_config, parse, to_run_options
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables
from anabranch.training.plans import strategy_factory
from anabranch.training.resume import check_same_settings
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.notices import Notice

pytestmark = pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")

PATH = "own_fields:Own"
FLAGS = sorted(arguments._RESERVED_FLAGS)
LATER_FLAGS = sorted({*FLAGS} - PRIOR_FLAGS)
LATER_KEYWORDS = sorted(inspect.signature(anabranch.spread).parameters.keys() - PRIOR_KEYWORDS - {"options"})


@pytest.fixture
def define(monkeypatch):
    """Return a function that makes `PATH` a strategy with more fields, whose names are separated by spaces."""

    def define(names, kind=int, default=0):
        module = types.ModuleType("own_fields")
        module.Own = dataclasses.make_dataclass(
            "Own", [(name, kind, default) for name in names.split()], bases=(anabranch.Allreduce,), frozen=True
        )
        monkeypatch.setitem(sys.modules, "own_fields", module)
        return module.Own

    return define


def configure(text, base=None):
    return as_config(parse(f"--strategy {PATH} {text}".split(), "anabranch train", "", TrainArguments, base))


def create(config):
    return strategy_factory(config, PATH, Rule(), None)()


def store(names, value):
    """Return the settings of a run from a release that had no options of these `names`."""
    return apply_tables(
        Config(), {"parallel": {"strategy": PATH}, "strategy_options": dict.fromkeys(names.split(), value)}, "a test"
    )


def spread(strategy, **options):
    model = torch.nn.Linear(2, 1)
    with anabranch.spread(model, torch.optim.SGD(model.parameters()), strategy, **options) as replica:
        return replica.strategy


def test_names_that_have_priority_are_frozen():
    assert zlib.crc32(" ".join([*sorted(PRIOR_FLAGS), *sorted(PRIOR_KEYWORDS)]).encode()) == 2119425616
    assert not [name for name in (*FLAGS, *LATER_KEYWORDS) if name.startswith("strategy_")]


@pytest.mark.parametrize("name", LATER_FLAGS)
@pytest.mark.parametrize(("kind", "default", "value"), [(int, 0, 3), (bool, False, True), (bool, True, False)])
def test_later_option_yields_to_a_field(define, tmp_path, name, kind, default, value):
    define(name, kind, default)
    flag = name.replace("_", "-")
    text = f"--{flag} 3" if kind is int else f"--{flag}" if value else f"--no-{flag}"
    config = configure(text)
    assert getattr(create(config), name) == value
    after_name = to_run_options(parse_strategy(f"{PATH} {text}", reserved=TRAINING_FLAGS))
    assert after_name == config.parallel.explicit_strategy_options()

    assert configure(text, store(name, value)) == configure("", store(name, value)) == config
    check_same_settings(RunDirectory(tmp_path), config, store(name, value))
    with pytest.raises(UsageError, match="cannot be resumed"):
        check_same_settings(RunDirectory(tmp_path), config, store(name, 4 if kind is int else default))


@pytest.mark.slow
def test_stored_field_survives_an_option_of_any_name(define):
    names = [name for name in FLAGS if not hasattr(anabranch.Allreduce, name)]
    define(" ".join(names), float, 0.0)
    strategy = create(configure("", store(" ".join(names), 0.5)))
    assert {name: getattr(strategy, name) for name in names} == dict.fromkeys(names, 0.5)


def test_option_gets_what_the_field_does_not_need(define):
    define("backup")
    config = configure("--backup s3://bucket/run")
    assert (config.run.backup, create(config).backup) == ("s3://bucket/run", 0)
    define("backup", str, "")
    config = configure("--backup=s3://bucket/run --strategy-backup mine")
    assert (config.run.backup, create(config).backup) == ("s3://bucket/run", "mine")
    with pytest.warns(Notice, match="--backup sets the field.*--strategy-backup"):
        config = configure("--backup=mine")
    assert (config.run.backup, create(config).backup) == (None, "mine")


@pytest.mark.slow
def test_keyword_of_fit_reports_that_it_leaves_the_field(define, tmp_path):
    define("backup", str, "")
    data = (torch.randn(16, 2), torch.arange(16) % 2)
    with pytest.warns(Notice, match="backup is an argument of fit"):
        anabranch.fit(
            "mlp:2-2",
            data,
            strategy=PATH,
            epochs=1,
            out=tmp_path / "run",
            backup=str(tmp_path / "copy"),
            progress=False,
        )


@pytest.mark.slow
@pytest.mark.parametrize("name", LATER_KEYWORDS)
def test_later_keyword_of_spread_yields_to_a_field(define, name):
    from anabranch.integrations import lightning, transformers

    for strategy in (define(name), PATH):
        assert getattr(spread(strategy, **{name: 3}), name) == 3
        for module in (lightning, transformers):
            options = module.SpreadCallback(strategy, **{name: 3})._settings.options
            assert name not in options
            assert getattr(spread(strategy, **options), name) == 3


def test_new_keyword_yields_without_being_listed(define):
    @yielding_to_fields()
    def start(strategy, *, novelty=False, **options):
        return novelty, options

    own = define("novelty", bool, False)
    assert start(own, novelty=True) == (False, {"strategy_novelty": True})
    assert start(own, novelty=True, strategy_novelty=False) == (True, {"strategy_novelty": False})
    assert start((own, {"novelty": False}), novelty=True) == (True, {})
    assert start(f"{PATH} --novelty", novelty=True) == (True, {})
    assert start("diloco", novelty=True) == (True, {})
    with pytest.warns(Notice, match="novelty sets the field"):
        start(PATH, novelty=True)
    with pytest.warns(Notice, match="does not set the field 'novelty'"):
        assert start(own, novelty="yes") == ("yes", {})
