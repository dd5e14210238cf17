"""The check that all ranks hold the same weights, and the diagnosis if they do not."""

import zlib
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import gather_all, share_named_tensors
from anabranch.errors import DivergedError, UsageError
from anabranch.utils.notices import notice

_ROUNDING = 1e-6  # of a parameter's largest element


def find_differences(comm: Communicator, tensors: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the tensors whose checksums differ between the ranks. Collective."""
    if comm.size == 1:
        return []
    contents = (x.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy() for x in tensors.values())
    sums = torch.tensor([zlib.crc32(content.data) for content in contents], device="cpu")
    comm.allreduce(extremes := torch.stack([sums, -sums]), "max")
    return [name for name, gap in zip(tensors, extremes.sum(0).tolist(), strict=True) if gap]


def check_same_weights(
    comm: Communicator, parameters: Mapping[str, Tensor], optimizers: Sequence[Optimizer], steps: int, *, loaded: bool
) -> None:
    """Make sure that `parameters` are finite and equal on all ranks. Collective.

    Args:
        comm: The ranks.
        parameters: The parameters, by name.
        optimizers: All optimizers that `spread` was given.
        steps: How many steps they have made.
        loaded: Whether any rank has just loaded weights.

    Raises:
        DivergedError: A parameter is not finite.
        UsageError: The ranks differ by more than rounding.
    """
    optimized = {id(p) for optimizer in optimizers for group in optimizer.param_groups for p in group["params"]}
    # A frozen parameter may be a mask of infinities.
    trained = [p for p in parameters.values() if p.requires_grad or (id(p) in optimized and p.grad is not None)]
    finite = torch.tensor([all(bool(p.isfinite().all()) for p in trained)], device="cpu").long()
    comm.allreduce(finite, "sum")
    if int(finite) < comm.size:
        raise DivergedError(
            f"a gradient or weight became infinite or NaN by step {steps:,}: {DivergedError.remedy}, or look for "
            "extreme values in the data."
        )
    differing = {name: parameters[name].detach() for name in find_differences(comm, parameters)}
    if not differing:
        return
    cause = _find_cause(comm, {name: parameters[name] for name in differing}, optimizers, steps, loaded=loaded)
    first = share_named_tensors(comm, differing)
    pairs = [(x.cpu().double(), first[name].double()) for name, x in differing.items()]
    close = all((x - y).abs().max() <= _ROUNDING * y.abs().max() for x, y in pairs)
    if cause or not all(gather_all(comm, close)):
        cause = cause or (
            "Something has changed them differently on each rank, such as the loop itself, a forward pass that writes "
            "to its weights, or different optimizer settings or states. Apply the same changes on all ranks."
        )
        raise UsageError(f"the ranks have different values of {next(iter(differing))} after {steps:,} steps. {cause}")
    for name, tensor in differing.items():
        tensor.copy_(first[name])
    notice("the ranks' weights differed by rounding, as they can on different processors. All now have rank 0's.")


def _find_cause(
    comm: Communicator, differing: Mapping[str, Tensor], optimizers: Sequence[Optimizer], steps: int, *, loaded: bool
) -> str:
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    rates = gather_all(comm, [float(group.get("lr") or 0) for group in groups])
    optimized = {id(p) for group in groups for p in group["params"]}
    if loaded:
        return "They have loaded different weights. Load the same weights on every rank, or load before spread."
    if not steps:
        return (
            "The weights were changed, but step() of the optimizer that spread was given has never been called. If it "
            "wraps another optimizer, as SAM does, pass the inner one."
        )
    if foreign := [name for name, p in differing.items() if p.requires_grad and id(p) not in optimized]:
        return (
            f"{foreign[0]} belongs to no optimizer that spread was given. Pass all optimizers of the module: "
            "spread(module, [first, second])."
        )
    if other := next((rate for rate in rates if rate != rates[0]), None):
        return (
            f"Their learning rates differ ({rates[0]} and {other}). A scheduler such as ReduceLROnPlateau must see the "
            "same value on all ranks: average the loss over the ranks first."
        )
    return ""
