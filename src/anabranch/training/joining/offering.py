"""The offer to other sites of a job of `anabranch train`. The launcher, which imports no torch, runs this module."""

import json
import sys
from collections.abc import Sequence

from anabranch.errors import AnabranchError
from anabranch.launcher.fetching import DATA_OPTIONS
from anabranch.sites import LOCAL
from anabranch.strategies.registry.catalogue import CATALOGUE
from anabranch.training.config.arguments import TrainArguments, as_config, parse
from anabranch.training.config.model import resolve_tokenizer_name
from anabranch.training.config.schema import Config
from anabranch.training.joining.describing import get_job_value


def list_data_arguments(arguments: Sequence[str]) -> list[str] | None:
    """Return the options by which `join` reads the data of a run with these `arguments`, or None if it needs more."""
    config = as_config(parse(arguments, "anabranch train", "", TrainArguments))
    if config.data.tokenizer:
        config = config.with_options(tokenizer=resolve_tokenizer_name(config.data.tokenizer))
    is_local = any(LOCAL in str(get_job_value(config, name)) for name in ("model", "tokenizer"))
    if is_local or config.model.init_from or not all(name in CATALOGUE for name in config.strategy_names):
        return None
    values = {flag: config[flag.replace("-", "_")] for flag in DATA_OPTIONS}
    defaults = Config()
    return [f"--{x}={value}" for x, value in values.items() if x == "data" or value != defaults[x.replace("-", "_")]]


if __name__ == "__main__":
    try:
        print(json.dumps(list_data_arguments(sys.argv[1:])))
    except AnabranchError:  # The command itself reports that.
        print(json.dumps(None))
