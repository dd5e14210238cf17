"""The settings that all sites of a job must share. A site whose settings differ is refused."""

from dataclasses import fields, replace
from typing import Any

import numpy as np
import torch

from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.errors import UsageError, flag
from anabranch.job.model_meaning import is_divided_by_rows, list_parameters
from anabranch.job.site_statistics import list_statistics
from anabranch.optim import DEFAULT_RULE
from anabranch.sites import Scalar
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import AUTO, exchange_of
from anabranch.utils.fields import find_unset_switches


def list_site_strategies() -> list[str]:
    """Return the names of the built-in strategies whose sites may fail and join."""
    entries = catalogue.CATALOGUE.items()
    return [AUTO, *(name for name, entry in entries if exchange_of(entry.make(DEFAULT_RULE)).sites != "none")]


def check_suits_sites(strategy: Any, option: str) -> None:
    """Raise a `UsageError` that names `option` if no settings of `strategy` let it train across sites."""
    if exchange_of(strategy).sites == "none":
        name = catalogue.name_of(strategy) or type(strategy).__name__
        *others, last = list_site_strategies()
        raise UsageError(
            f"{flag(option)} does not work with {name}, which cannot lose or gain a site. Use {', '.join(others)} or "
            f"{last}."
        )


def with_period(strategy: Any, epoch_steps: int) -> Any:
    """Return `strategy` with rounds of a number of steps, if they last an epoch, which each site counts otherwise."""
    return replace(strategy, every=epoch_steps) if exchange_of(strategy).round_length == "epoch" else strategy


def describe_strategy(strategy: Any, option: str) -> dict[str, str]:
    """Return the settings of `strategy` that all sites must share, or raise an error if `option` does not suit it."""
    check_suits_sites(strategy, option)
    exchange = exchange_of(strategy)
    if exchange.round_length == "epoch":
        raise UsageError(f"{flag(option)} needs rounds of a number of steps, not of an epoch. Set {flag('every')}.")
    if exchange.site_conflict:
        raise UsageError(f"{flag(option)} cannot be combined with {flag(exchange.site_conflict)}. Remove one of them.")
    if exchange.sites == "exact" and strategy.overlap:
        raise UsageError(f"Sites decide by themselves when their gradients leave. Remove {flag('overlap')}.")
    if parse_powersgd_rank(exchange.codec):
        raise UsageError(f"{flag(option)} cannot be combined with powersgd, whose state is shared. Use another codec.")
    values = {f.name: getattr(strategy, f.name) for f in fields(strategy)} | find_unset_switches(strategy)
    options = {
        key: "a function" if callable(x) else str(x).removesuffix(".0")
        for key, x in values.items()
        if key not in ("rule", "offload")
    }
    return {"the strategy": str(catalogue.name_of(strategy))} | options


def list_strategy_values(strategy: Any) -> dict[str, Scalar]:
    """Return the name and the options of a built-in `strategy`, as a job's definition has them."""
    name = str(catalogue.name_of(strategy))
    takes, unset = catalogue.find(name).takes, find_unset_switches(strategy)
    values = {option: getattr(strategy, field) for option, field in takes.items() if field not in unset}
    values.pop("offload", None)  # It suits each site's memory.
    values = {option: x.item() if isinstance(x, np.generic) else x for option, x in values.items()}
    plain = {option: x for option, x in values.items() if isinstance(x, str | int | float)}
    return {"strategy": name, **plain}


def needs_equal_sites(strategy: Any, module: torch.nn.Module) -> bool:
    """Return whether all sites that train `module` with `strategy` must have the same processes."""
    return getattr(strategy, "outer_optimizer", None) is not None or not is_divided_by_rows(module)


def _describe_dtype(parameter: torch.Tensor) -> str:
    """Return the dtype, as far as the sites must agree on it. They compare the values of a frozen parameter."""
    is_free = parameter.is_floating_point() and not parameter.requires_grad and parameter.dtype != torch.float64
    return "float" if is_free else str(parameter.dtype).removeprefix("torch.")


def describe_module(module: torch.nn.Module) -> dict[str, str]:
    """Return the types and shapes of the parameters of `module`, however the sites divide its rows."""
    is_by_rows = is_divided_by_rows(module)
    sizes = [x.numel() * max(x.itemsize, torch.float32.itemsize) for x in list_statistics(module)]
    statistics = {"the size of the batch-norm statistics": f"{sum(sizes):,} bytes"} if sizes else {}
    return statistics | {
        f"the parameter {name}": f"{_describe_dtype(p)} {list(p.shape)}"
        + "".join(f" {placement}" for placement in (() if is_by_rows else getattr(p, "placements", ())))
        + ("" if p.requires_grad else " frozen")
        for name, p in list_parameters(module).items()
    }
