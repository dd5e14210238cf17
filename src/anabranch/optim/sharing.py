"""The state of torch optimizers in a form that passes between sites, however each shards the model.

A tensor whose name begins with `PER_WEIGHT` is laid out like this process's flat weights. All others are whole.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from anabranch.optim.group_settings import OF_DEVICE
from anabranch.optim.stored import PER_WEIGHT, decode_state, encode_state, is_plain_value
from anabranch.optim.trial import Trial, TrialSettings, measure_on_trial
from anabranch.utils.torch_compat import is_dtensor, to_local, to_whole

_OF_SCHEDULE = ("params", "param_names", "lr", "initial_lr")  # Each site's own scheduler computes from these.
_TRIAL_SIZE = 10_000  # Optimizers quantize only the state of larger parameters.


def describe_optimizer(optimizer: Optimizer) -> str:
    """Return the code and the layout of the state of `optimizer`. Sites can share that only if both are equal.

    Example:
        >>> describe_optimizer(torch.optim.SGD([torch.zeros(3)], momentum=0.9))
        'SGD of torch, which keeps momentum_buffer (float32)'
    """
    kind: type = type(optimizer)
    bases = kind.__mro__[: kind.__mro__.index(Optimizer) if issubclass(kind, Optimizer) else None]
    packaged = [base for base in bases if hasattr(sys.modules.get(base.__module__.partition(".")[0]), "__path__")]
    author = next(filter(_defines_step, packaged), None)
    if author is None:  # A trial step would run the script's code, with whatever that changes.
        return f"an optimizer of the script's own, with the settings {', '.join(sorted(map(str, optimizer.defaults)))}"
    # torch adds the hooks to each class that it instantiates, so a subclass's step would then run them twice.
    trial_kind = kind if kind is packaged[0] else type(kind.__name__, (packaged[0],), {})
    layout = measure_on_trial(optimizer, _describe_layout, trial_kind) or "an unknown state"
    return f"{author.__name__} of {author.__module__.partition('.')[0]}, which keeps {layout}"


def _defines_step(kind: type) -> bool:
    """Return whether `kind` has a step of its own. torch copies an inherited one into each class that it uses."""
    return bool(getattr(vars(kind).get("step"), "__qualname__", "").startswith(f"{kind.__qualname__}."))


def _describe_layout(run_trial: Callable[[TrialSettings], Trial]) -> str:
    entries = set[str]()
    for state in run_trial(TrialSettings(steps=1, size=_TRIAL_SIZE)).optimizer.state.values():
        for key, value in state.items() if isinstance(state, Mapping) else ():
            if isinstance(value, Tensor) and value.dim():
                entries.add(f"{key} ({str(value.dtype).removeprefix('torch.')})")
    return ", ".join(sorted(entries)) or "no state"


def share_optimizers(optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]) -> dict[str, Tensor]:
    """Return the state of `optimizers`, whose flat weights are made of the `parameters`. Collective over shards."""
    sizes = [to_local(p).numel() for p in parameters]
    flat = dict[str, Tensor]()
    parts = dict[str, Sequence[Tensor]]()
    entries = {}
    for index, parameter, optimizer in _iter_owners(optimizers, parameters):
        names = {}
        others = {}
        for key, value in optimizer.state.get(parameter, {}).items():
            if _is_per_weight(value, parameter):
                name = f"{PER_WEIGHT}{key}.{value.dtype}"
                if name not in flat:
                    flat[name] = torch.zeros(sum(sizes), dtype=value.dtype, device="cpu")
                    parts[name] = flat[name].split_with_sizes(sizes)
                parts[name][index].copy_(to_local(value).detach().flatten())
                names[key] = name
            else:
                others[key] = to_whole(value) if is_dtensor(value) else value
        if names or others:
            entries[index] = (names, others)
    # Some optimizers count their steps in their groups.
    groups = [
        {key: x for key, x in group.items() if key not in (*_OF_SCHEDULE, *OF_DEVICE) and is_plain_value(x)}
        for optimizer in optimizers
        for group in optimizer.param_groups
    ]
    return flat | encode_state((entries, groups))


@torch.no_grad()
def adopt_optimizers(
    optimizers: Sequence[Optimizer], parameters: Sequence[Tensor], tensors: Mapping[str, Tensor]
) -> None:
    """Give the `optimizers` the state in `tensors`, which `share_optimizers` has returned at another site."""
    entries, groups = decode_state(tensors)
    sizes = [to_local(p).numel() for p in parameters]
    parts = {name: x.split_with_sizes(sizes) for name, x in tensors.items() if name.startswith(PER_WEIGHT)}
    for group, values in zip((group for each in optimizers for group in each.param_groups), groups, strict=True):
        group.update(values)
    for index, parameter, optimizer in _iter_owners(optimizers, parameters):
        optimizer.state.pop(parameter, None)
        if index not in entries:
            continue
        names, others = entries[index]
        counts_on_device = any(group.get("fused") or group.get("capturable") for group in optimizer.param_groups)
        state = {
            key: x if key == "step" and not counts_on_device else _place(x, parameter) for key, x in others.items()
        }
        for key, name in names.items():
            state[key] = torch.empty_like(parameter, dtype=tensors[name].dtype)
            to_local(state[key]).copy_(parts[name][index].view(to_local(parameter).shape))
        optimizer.state[parameter] = state


def _iter_owners(
    optimizers: Sequence[Optimizer], parameters: Sequence[Tensor]
) -> Iterator[tuple[int, Tensor, Optimizer]]:
    owners = {id(p): each for each in optimizers for group in each.param_groups for p in group["params"]}
    return ((index, p, owners[id(p)]) for index, p in enumerate(parameters) if id(p) in owners)


def _is_per_weight(value: object, parameter: Tensor) -> bool:
    is_dense = isinstance(value, Tensor) and value.layout is torch.strided and value.shape == parameter.shape
    return is_dense and parameter.dim() > 0


def _place(value: Any, parameter: Any) -> Any:
    """Return `value` with its tensors on the devices of `parameter`."""
    if isinstance(value, dict):
        return {key: _place(x, parameter) for key, x in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(_place(x, parameter) for x in value)
    if not isinstance(value, Tensor):
        return value
    if not (is_dtensor(parameter) and value.dim()):
        return value.to(parameter.device)
    from torch.distributed.tensor import distribute_tensor  # Importing it takes a second.

    has_rows = value.dim() == parameter.dim() and len(value) == len(parameter)
    return distribute_tensor(
        value, parameter.device_mesh, parameter.placements if has_rows else None, src_data_rank=None
    )
