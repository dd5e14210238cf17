"""Trial steps of a second optimizer, of the same kind and settings as a user's own, which is never stepped."""

import copy
import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from numbers import Number
from types import FunctionType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.optim.group_settings import Group
from anabranch.seeding import private_generators
from anabranch.utils.global_state import exclusive
from anabranch.utils.torch_compat import hiding_steps_from_hooks

_RATE = 1e-2
_OF_SCHEDULERS = ("initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr", "param_names")


class Trial(NamedTuple):
    """An `optimizer` with one parameter in each group, after its steps. `updates` has each group's last."""

    optimizer: Optimizer
    updates: list[Tensor]


class TrialSettings(NamedTuple):
    """The number of `steps`, the `size` of each parameter, the `scale` of the gradients, and any weight `decay`."""

    steps: int
    size: int
    scale: float = 1.0
    decay: float = 0.0


def measure_on_trial[T](
    optimizer: Optimizer, measure: Callable[[Callable[[TrialSettings], Trial]], T], kind: type | None = None
) -> T | None:
    """Return the result of `measure`, which gets a function that runs a trial, or None if no trial works.

    The second optimizer has the class `kind`, which is by default that of the first.
    """
    with private_generators(0), exclusive(warnings.catch_warnings(action="ignore")), hiding_steps_from_hooks():
        for build, is_sparse in product((_copy_settings, _construct), (False, True)):
            with suppress(Exception):  # An optimizer of the user's may raise anything.
                return measure(partial(_run, optimizer, partial(build, kind or type(optimizer)), is_sparse=is_sparse))
    return None


def _run(
    original: Optimizer,
    build: Callable[[Optimizer, list[Group]], Optimizer],
    settings: TrialSettings,
    *,
    is_sparse: bool,
) -> Trial:
    groups = [_shrink(group, settings) for group in original.param_groups]
    optimizer = build(original, groups)
    parameters = [parameter for group in groups for parameter in group["params"]]
    if callable(train := getattr(optimizer, "train", None)):
        train()
    before = list[Tensor]()
    for step in range(1, settings.steps + 1):
        before = [_flatten(group) for group in groups]
        for parameter in parameters:
            gradient = (settings.scale * _draw(parameter.shape, step)).to(parameter.device)
            parameter.grad = gradient.to_sparse(1) if is_sparse else gradient
        optimizer.step()
    return Trial(optimizer, [_flatten(group) - earlier for group, earlier in zip(groups, before, strict=True)])


def _shrink(group: Group, trial: TrialSettings) -> Group:
    """Return a copy of `group` with one small parameter like its first, and with the `trial`'s decay if it has any."""
    settings: Group = {name: x.clone() if isinstance(x, Tensor) else x for name, x in group.items()}
    settings = {name: x for name, x in settings.items() if name not in _OF_SCHEDULERS}
    settings["params"] = []
    for x in group["params"][:1]:
        shape = [max(2, round(trial.size ** (1 / x.dim()))) for _ in range(x.dim())]
        settings["params"].append(nn.Parameter(_draw(shape, 0).to(x.device)))
    if group.get("lr") is not None:  # A warm-up begins at 0.
        settings["lr"] = settings["lr"] * 0 + _RATE
    if group.get("weight_decay"):
        settings["weight_decay"] = trial.decay
    return settings


def _draw(shape: Sequence[int], seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")


def _flatten(group: Group) -> Tensor:
    return torch.cat([torch.zeros(1, device="cpu"), *(x.detach().flatten().cpu() for x in group["params"])])


def _copy_settings(kind: type[Optimizer], optimizer: Optimizer, groups: list[Group]) -> Optimizer:
    """Return a `kind` for `groups` with the plain attributes of `optimizer`. It refers to nothing of the user's."""
    twin = object.__new__(kind)
    vars(twin).update({name: x for name, x in vars(optimizer).items() if _is_plain(x) and not hasattr(kind, name)})
    Optimizer.__init__(twin, groups, dict(optimizer.defaults))
    return twin


def _construct(kind: Any, optimizer: Optimizer, groups: list[Group]) -> Optimizer:
    """Return a `kind` for `groups` from its constructor and the settings of `optimizer`. That may create some state."""
    names = inspect.signature(kind).parameters
    settings: Mapping[str, Any] = {name: x for name, x in optimizer.defaults.items() if name in names}
    built: Optimizer = kind(groups, **settings)
    # Some settings are in no group, such as the bits of bitsandbytes.
    records = {name: x for name, x in vars(optimizer).items() if _is_record(x) and _is_record(vars(built).get(name))}
    vars(built).update({name: copy.copy(x) for name, x in records.items()})
    return built


def _is_record(value: object) -> bool:
    return bool(getattr(value, "__dict__", None)) and all(map(_is_plain, vars(value).values()))


def _is_plain(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    is_function = isinstance(value, FunctionType) and not value.__closure__
    return is_function or value is None or isinstance(value, Number | str | torch.dtype)
