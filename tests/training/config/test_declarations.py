"""The declarations of a run's options, and the part of a `Config` that is not an option."""

import pickle
from dataclasses import dataclass, replace
from typing import get_args

from anabranch.strategies import Downpour
from anabranch.strategies.registry.catalogue import inspect_strategy
from anabranch.training.config.checks import Need
from anabranch.training.config.schema import OPTION_DECLARATIONS, Config
from anabranch.training.config.tables import to_toml_tables


def test_every_defined_prerequisite_is_required_by_some_config_option() -> None:
    assert {need for option in OPTION_DECLARATIONS.values() for need in option.needs} == set(get_args(Need))


def test_config_with_a_locally_defined_strategy_class_can_be_serialized() -> None:
    @dataclass(frozen=True)
    class Local(Downpour):
        pass

    labelled = Config().with_options(strategy="python:Local")
    config = replace(labelled, user_strategy=inspect_strategy(Local))
    assert to_toml_tables(config) == to_toml_tables(labelled)
    restored = pickle.loads(pickle.dumps(config)).with_options(workers=2, server="ranks:1")
    assert restored.capabilities().asynchronous
    assert restored.layout.ranks == 3
