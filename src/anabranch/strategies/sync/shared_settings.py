"""The settings that all sites of a job must share. A site whose settings differ is refused."""

import zlib
from collections.abc import Callable
from dataclasses import fields
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Op
from anabranch.comm.tensors import hash_tensors
from anabranch.errors import UsageError, flag
from anabranch.models.flat import to_local
from anabranch.strategies.registry import catalogue
from anabranch.utils.option_names import to_standard_name

ELASTIC = ("averaging", "diloco", "streaming-diloco", "bmuf", "slowmo")
"""The strategies whose sites may fail and join."""


def describe_strategy(strategy: Any, option: str, *, may_be_fixed: bool = True) -> dict[str, str]:
    """Return the settings of `strategy` that all sites must share, or raise an error if `option` does not suit it."""
    name = catalogue.name_of(strategy)
    if name not in (*ELASTIC, *["allreduce"] * may_be_fixed):
        fixed = ", or allreduce with a fixed number of sites" * may_be_fixed
        raise UsageError(
            f"{flag(option)} does not work with {name or type(strategy).__name__}, which cannot lose or gain a site. "
            f"Use {', '.join(ELASTIC[:-1])} or {ELASTIC[-1]}{fixed}."
        )
    if getattr(strategy, "every", 1) is None:
        raise UsageError(f"{flag(option)} needs rounds of a number of steps, not of an epoch. Set {flag('every')}.")
    unsupported = {"balance": False, "take_part": 1, "push": "gradients"}
    if conflicts := [key for key, default in unsupported.items() if getattr(strategy, key, default) != default]:
        raise UsageError(f"{flag(option)} cannot be combined with {flag(conflicts[0])}. Remove one of them.")
    if name != "allreduce" and strategy.compress.startswith("powersgd"):
        raise UsageError(f"{flag(option)} cannot be combined with powersgd, whose state is shared. Use another codec.")
    values = {f.name: getattr(strategy, f.name) for f in fields(strategy) if f.name not in ("rule", "offload")}
    options = {to_standard_name(key): "a function" if callable(x) else str(x) for key, x in values.items()}
    return {"the strategy": name} | options


def describe_module(module: torch.nn.Module, reduce: Callable[[Tensor, Op], None]) -> dict[str, str]:
    """Return the properties of `module` that all sites must share. `reduce` works over the site's processes."""
    shared_settings = {
        f"the parameter {name}": f"{str(p.dtype).removeprefix('torch.')} {list(p.shape)}"
        + "".join(f" {placement}" for placement in getattr(p, "placements", ()))
        + " frozen" * (not p.requires_grad)
        for name, p in module.named_parameters()
    }
    hashes = hash_tensors(to_local(p) for p in module.parameters() if not (p.requires_grad or p.is_meta))
    reduce(digest := torch.tensor([zlib.crc32(repr(hashes).encode())], device="cpu"), "sum")
    return shared_settings | {"the hash of the frozen parameters": f"{int(digest):x}"}
