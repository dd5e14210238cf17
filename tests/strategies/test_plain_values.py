"""The options of strategies and configurations can be stored with `torch.save` and as YAML."""

import copy
import dataclasses
import io
import pickle

import pytest
import torch

import anabranch
from anabranch.optim import DEFAULT_RULE
from anabranch.strategies.registry.catalogue import CATALOGUE, find
from anabranch.training.config.phase import PhaseOptions
from anabranch.training.config.resolution import resolve_defaults
from anabranch.training.config.schema import GROUP_OF, Config
from anabranch.training.plans import strategy_factory
from anabranch.utils.fields import DefaultFalse, DefaultFloat, DefaultTrue


def check_storable(values):
    file = io.BytesIO()
    torch.save(values, file)
    file.seek(0)
    assert torch.load(file, weights_only=True) == values
    yaml = pytest.importorskip("yaml")
    assert yaml.safe_load(yaml.safe_dump(values)) == values


def check_plain(strategy):
    values = dataclasses.asdict(strategy)
    check_storable(values)
    for name, value in (values | values.get("rule", {})).items():
        is_unset_switch = name in ("overlap", "offload") and isinstance(value, DefaultFalse | DefaultTrue)
        assert is_unset_switch or type(value).__module__ == "builtins", name


@pytest.mark.parametrize("name", [*CATALOGUE, "auto"])
def test_built_in_strategy_has_plain_values(name):
    check_plain(find(name).make(DEFAULT_RULE))


def test_chosen_defaults_reach_a_strategy_as_plain_values():
    config = resolve_defaults(Config().with_options(model="mlp", strategy="diloco"), 1000)
    config = config.with_options(outer_momentum=DefaultFloat(0.5), learning_rate=DefaultFloat(0.1))
    check_plain(strategy_factory(config, "diloco", PhaseOptions.of(config.training).rule, None)())


def test_options_of_a_configuration_can_be_stored():
    config = Config()
    check_storable({name: config[name] for name in GROUP_OF})


@pytest.mark.parametrize("duplicate", [dataclasses.replace, copy.copy, copy.deepcopy])
def test_default_outer_settings_differ_from_equal_explicit_ones(duplicate):
    carrying = dataclasses.replace(duplicate(anabranch.StreamingDiLoCo(outer_momentum=0.9)), carry=True)
    assert (carrying.outer_learning_rate, carrying.outer_momentum) == (1, 0.9)


def test_pickled_strategy_keeps_its_outer_settings():
    for strategy in (
        anabranch.StreamingDiLoCo(carry=True),
        anabranch.StreamingDiLoCo(outer_momentum=DefaultFloat(0.9)),
    ):
        restored = pickle.loads(pickle.dumps(strategy))
        assert restored == strategy
        check_storable(dataclasses.asdict(restored))
