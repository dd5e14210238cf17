"""The tensors other than trained weights that a step changes. Exact steps leave those to each site."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from anabranch.objectives.sharing import find_statistics
from anabranch.utils.torch_compat import is_batch_or_instance_norm, is_persistent, to_local

_SAMPLED_VALUES = 1 << 14
_TOLERANCE = 1e-5


def list_state(module: nn.Module) -> dict[str, Tensor]:
    """Return the buffers and frozen parameters of `module`, apart from the statistics that the sites pool."""
    tensors = dict[str, Tensor]()
    for prefix, part in module.named_modules():
        if not is_batch_or_instance_norm(part):
            frozen = {name: p for name, p in part.named_parameters(prefix, recurse=False) if not p.requires_grad}
            tensors |= dict(part.named_buffers(prefix, recurse=False)) | frozen
    pooled = {name for pair in find_statistics(tensors) for name in pair}
    return {name: x for name, x in tensors.items() if name not in pooled}


def sample_state(module: nn.Module) -> dict[str, Tensor]:
    """Return evenly spaced values of each tensor in `list_state`. Quantized and sparse ones are constant."""
    samples = {}
    for name, tensor in list_state(module).items():
        x = to_local(tensor).detach()
        if type(x) is Tensor and x.layout is torch.strided and not (x.is_meta or x.is_quantized):
            values = x.flatten()[:: x.numel() // _SAMPLED_VALUES | 1].cpu()
            samples[name] = values.abs() if values.is_complex() else values.to(torch.float64, copy=True)
    return samples


def list_differences(
    module: nn.Module, whole: Sequence[Mapping[str, Tensor]], part: Sequence[Mapping[str, Tensor]]
) -> list[str]:
    """Return the names of the tensors whose samples differ after a step on a `whole` batch and one on a `part`."""
    names = dict[str, None]()
    for first, second in zip(whole, part, strict=False):
        for name in (name for name in first if name in second):
            x, y = (each.nan_to_num(0.0, 0.0, 0.0) for each in (first[name], second[name]))
            if x.shape == y.shape:
                differs = bool((x - y).norm() > _TOLERANCE * x.norm())
            else:  # A cache grows with the inputs, and is not saved.
                path, _, attribute = name.rpartition(".")
                differs = is_persistent(module.get_submodule(path), attribute)
            if differs:
                names[name] = None
    return list(names)
