"""Measurement of whether an optimizer's steps are independent of the scale of its gradients, and the factor on those.

A second optimizer of the same kind and settings takes a few steps on tiny parameters, once with gradients that are many
times as large. The user's own optimizer is never stepped.
"""

import inspect
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import product
from numbers import Number
from types import FunctionType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.seeding import private_generators
from anabranch.utils.global_state import exclusive
from anabranch.utils.notices import notice

_STEPS = 8  # RAdam begins like SGD.
_LARGE = 64.0
_MOST_GROWTH = 4.0  # of a normalized step, when the gradient becomes that large
_SIDE = 4
_RATE = 1e-2
_DECAY = 0.5
_OF_SCHEDULERS = ("initial_lr", "max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr", "param_names")

Group = dict[str, Any]


class Scaling(NamedTuple):
    """The behavior of one of an optimizer's groups.

    Attributes:
        is_normalized: Whether its steps are independent of the scale of its gradients.
        is_decay_apart: Whether its weight decay is too, because that is not added to the gradient.
    """

    is_normalized: bool = False
    is_decay_apart: bool = False


_measured = WeakKeyDictionary[Optimizer, list[Scaling]]()


def find_scalings(optimizer: Optimizer) -> list[Scaling]:
    """Return the behavior of each group of `optimizer`. It is measured once."""
    if len(_measured.get(optimizer, ())) != len(optimizer.param_groups):
        _measured[optimizer] = _measure(optimizer)
    return _measured[optimizer]


def is_normalizing(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has a group whose steps are independent of the scale of the gradients.

    Example:
        >>> weights = [torch.nn.Parameter(torch.zeros(3))]
        >>> is_normalizing(torch.optim.RMSprop(weights)), is_normalizing(torch.optim.SGD(weights, momentum=0.9))
        (True, False)
    """
    return any(scaling.is_normalized for scaling in find_scalings(optimizer))


def is_normalized(parameter: Tensor, optimizers: Sequence[Optimizer]) -> bool:
    """Return whether one of the `optimizers` steps `parameter` independently of the scale of its gradient."""
    return any(each is parameter for group, _ in _iter_normalized(optimizers) for each in group["params"])


@contextmanager
def raising_rates(optimizers: Sequence[Optimizer], factor: float) -> Iterator[None]:
    """Multiply the learning rates of the normalizing `optimizers` by `factor`, and keep the weight decay of a step."""
    earlier = list[tuple[Group, Group]]()
    for group, scaling in _iter_normalized(optimizers):
        if group.get("lr") is None:
            continue
        earlier.append((group, {name: group[name] for name in ("lr", "weight_decay") if name in group}))
        group["lr"] = group["lr"] * factor
        if group.get("weight_decay") and scaling.is_decay_apart:
            group["weight_decay"] = group["weight_decay"] / factor
    try:
        yield
    finally:
        for group, values in earlier:
            group.update(values)


def _iter_normalized(optimizers: Sequence[Optimizer]) -> Iterator[tuple[Group, Scaling]]:
    for optimizer in optimizers:
        for group, scaling in zip(optimizer.param_groups, find_scalings(optimizer), strict=True):
            if scaling.is_normalized:
                yield group, scaling


def _measure(optimizer: Optimizer) -> list[Scaling]:
    name = type(optimizer).__name__
    scalings = None
    with private_generators(0), exclusive(warnings.catch_warnings(action="ignore")):
        for build, is_sparse in product((_copy_settings, _construct), (False, True)):
            with suppress(Exception):  # An optimizer of the user's may raise anything.
                scalings = scalings or _compare_steps(optimizer, build, is_sparse=is_sparse)
    remedy = "so local steps on a part of each batch may learn less. Exact steps, as with 'allreduce', need no factor."
    if scalings is None:
        notice(f"A trial step of {name} has failed. It gets no rate factor, {remedy}")
        return [Scaling()] * len(optimizer.param_groups)
    if any(x.is_normalized and group.get("lr") is None for x, group in zip(scalings, optimizer.param_groups)):  # noqa: B905
        notice(f"{name} sets its own learning rate. It gets no rate factor, {remedy}")
    return scalings


def _compare_steps(
    optimizer: Optimizer, build: Callable[[Optimizer, list[Group]], Optimizer], *, is_sparse: bool
) -> list[Scaling]:
    def run(scale: float, decay: float) -> list[Tensor]:
        groups = [_shrink(group, decay) for group in optimizer.param_groups]
        return _take_steps(build(optimizer, groups), groups, scale, is_sparse=is_sparse)

    small = run(1.0, 0.0)
    large = run(_LARGE, 0.0)
    has_decay = any(group.get("weight_decay") for group in optimizer.param_groups)
    decayed = (run(1.0, _DECAY), run(_LARGE, _DECAY)) if has_decay else (small, large)
    scalings = []
    for plain, scaled, plain_decayed, scaled_decayed in zip(small, large, *decayed, strict=True):
        is_step_same = 0 < scaled.norm() < _MOST_GROWTH * plain.norm()
        is_decay_same = (plain_decayed - plain).norm() <= _MOST_GROWTH * (scaled_decayed - scaled).norm()
        scalings.append(Scaling(bool(is_step_same), bool(is_decay_same)))
    return scalings


def _shrink(group: Group, decay: float) -> Group:
    """Return a copy of `group` with one tiny parameter like its first, and with that weight `decay` if it has any."""
    settings = {name: x.clone() if isinstance(x, Tensor) else x for name, x in group.items()}
    settings = {name: x for name, x in settings.items() if name not in _OF_SCHEDULERS}
    settings["params"] = [nn.Parameter(_draw([_SIDE] * x.dim(), 0).to(x.device)) for x in group["params"][:1]]
    if group.get("lr") is not None:  # A warm-up begins at 0.
        settings["lr"] = settings["lr"] * 0 + _RATE
    if group.get("weight_decay"):
        settings["weight_decay"] = decay
    return settings


def _draw(shape: Sequence[int], seed: int) -> Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(shape, generator=generator, dtype=torch.float32, device="cpu")


def _take_steps(optimizer: Optimizer, groups: list[Group], scale: float, *, is_sparse: bool) -> list[Tensor]:
    """Return each group's last update after a few steps with gradients of that `scale`."""
    parameters = [parameter for group in groups for parameter in group["params"]]
    if callable(train := getattr(optimizer, "train", None)):
        train()
    before = list[Tensor]()
    for step in range(1, _STEPS + 1):
        before = [_flatten(group) for group in groups]
        for parameter in parameters:
            gradient = (scale * _draw(parameter.shape, step)).to(parameter.device)
            parameter.grad = gradient.to_sparse(1) if is_sparse else gradient
        optimizer.step()
    return [_flatten(group) - earlier for group, earlier in zip(groups, before, strict=True)]


def _flatten(group: Group) -> Tensor:
    return torch.cat([torch.zeros(1, device="cpu"), *(x.detach().flatten().cpu() for x in group["params"])])


def _copy_settings(optimizer: Optimizer, groups: list[Group]) -> Optimizer:
    """Return an optimizer of `groups` with the plain attributes of `optimizer`. It refers to nothing of the user's."""
    kind = type(optimizer)
    copy = object.__new__(kind)
    vars(copy).update({name: x for name, x in vars(optimizer).items() if _is_plain(x) and not hasattr(kind, name)})
    Optimizer.__init__(copy, groups, dict(optimizer.defaults))
    return copy


def _construct(optimizer: Optimizer, groups: list[Group]) -> Optimizer:
    """Return an optimizer of `groups` from the constructor of `optimizer`, which may create some state."""
    kind: Any = type(optimizer)
    names = inspect.signature(kind).parameters
    settings: Mapping[str, Any] = {name: x for name, x in optimizer.defaults.items() if name in names}
    built: Optimizer = kind(groups, **settings)
    return built


def _is_plain(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_plain, value))
    is_function = isinstance(value, FunctionType) and not value.__closure__
    return is_function or value is None or isinstance(value, Number | str | torch.dtype)
