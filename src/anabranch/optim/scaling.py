"""Measurement of whether an optimizer's steps are independent of the scale of its gradients, and the factor on those.

A second optimizer of the same kind and settings takes a few steps on tiny parameters, once with gradients that are many
times as large. The user's own optimizer is never stepped.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from anabranch.optim.group_settings import Group
from anabranch.optim.trial import Trial, TrialSettings, measure_on_trial
from anabranch.utils.notices import notice

_STEPS = 8  # RAdam begins like SGD.
_LARGE = 64.0
_MOST_GROWTH = 4.0  # of a normalized step, when the gradient becomes that large
_SIZE = 16
_DECAY = 0.5
_MAX_DESCRIBED = 1000  # groups, whose letters must fit in a heartbeat


class Scaling(NamedTuple):
    """The behavior of one of an optimizer's groups.

    Attributes:
        is_normalized: Whether its steps are independent of the scale of its gradients.
        is_decay_apart: Whether its weight decay is too, because that is not added to the gradient.
    """

    is_normalized: bool = False
    is_decay_apart: bool = False


_BY_LETTER = {"s": Scaling(), "d": Scaling(False, True), "n": Scaling(True, False), "w": Scaling(True, True)}
_NO_FACTOR = (
    "It gets no rate factor, so local steps on a part of each batch may learn less. Exact steps, as with 'allreduce', "
    "need no factor."
)

_measured = WeakKeyDictionary[Optimizer, list[Scaling]]()
_adopted = WeakKeyDictionary[Optimizer, list[Scaling]]()


def describe_scalings(optimizers: Sequence[Optimizer]) -> dict[str, str]:
    """Measure the `optimizers`, and return a letter for each group, by their numbers and classes.

    Example:
        >>> import torch
        >>> describe_scalings([torch.optim.AdamW([torch.nn.Parameter(torch.zeros(3))])])
        {'0 AdamW': 'w'}
    """
    letters = {scaling: letter for letter, scaling in _BY_LETTER.items()}
    if sum(len(optimizer.param_groups) for optimizer in optimizers) > _MAX_DESCRIBED:
        return {}
    results = {_name(number, optimizer): _run_trials(optimizer) for number, optimizer in enumerate(optimizers)}
    return {name: "".join(map(letters.__getitem__, scalings)) for name, scalings in results.items() if scalings}


def adopt_scalings(optimizers: Sequence[Optimizer], descriptions: Mapping[str, str]) -> None:
    """Spare those of the `optimizers` a trial that are like the ones which `describe_scalings` has measured."""
    for number, optimizer in enumerate(optimizers):
        letters = descriptions.get(_name(number, optimizer), "")
        _adopted[optimizer] = [_BY_LETTER[letter] for letter in letters if letter in _BY_LETTER]


def _name(number: int, optimizer: Optimizer) -> str:
    return f"{number} {type(optimizer).__name__}"


def find_scalings(optimizer: Optimizer) -> list[Scaling]:
    """Return the behavior of each group of `optimizer`. It is measured once."""
    if len(_measured.get(optimizer, ())) != len(optimizer.param_groups):
        _measured[optimizer] = _measure(optimizer)
    return _measured[optimizer]


def is_normalizing(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has a group whose steps are independent of the scale of the gradients.

    Example:
        >>> import torch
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
    groups = optimizer.param_groups
    adopted = _adopted.get(optimizer, [])
    scalings = adopted if len(adopted) == len(groups) else _run_trials(optimizer)
    if scalings is None:
        notice(f"A trial step of {name} has failed. {_NO_FACTOR}")
        return [Scaling()] * len(groups)
    if any(x.is_normalized and group.get("lr") is None for x, group in zip(scalings, groups)):  # noqa: B905
        notice(f"{name} sets its own learning rate. {_NO_FACTOR}")
    return scalings


def _run_trials(optimizer: Optimizer) -> list[Scaling] | None:
    has_decay = any(group.get("weight_decay") for group in optimizer.param_groups)
    return measure_on_trial(optimizer, partial(_compare_steps, has_decay=has_decay))


def _compare_steps(run_trial: Callable[[TrialSettings], Trial], *, has_decay: bool) -> list[Scaling]:
    def run(scale: float, decay: float) -> list[Tensor]:
        return run_trial(TrialSettings(_STEPS, _SIZE, scale, decay)).updates

    small = run(1.0, 0.0)
    large = run(_LARGE, 0.0)
    decayed = (run(1.0, _DECAY), run(_LARGE, _DECAY)) if has_decay else (small, large)
    scalings = []
    for plain, scaled, plain_decayed, scaled_decayed in zip(small, large, *decayed, strict=True):
        is_step_same = 0 < scaled.norm() < _MOST_GROWTH * plain.norm()
        is_decay_same = (plain_decayed - plain).norm() <= _MOST_GROWTH * (scaled_decayed - scaled).norm()
        scalings.append(Scaling(bool(is_step_same), bool(is_decay_same)))
    return scalings
