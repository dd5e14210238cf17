"""The lines of plain torch that load an exported model: layers as constructor calls, and the source of our own ones."""

import inspect
import json
from pathlib import Path

from torch import nn

from anabranch.api.loading import Trained
from anabranch.models.convolutional import modules
from anabranch.models.convolutional.modules import Codes, LocallyConnected, PartialConvolution, Subsampling
from anabranch.models.state import state_tensors
from anabranch.training.build import untried_model


def recipe(trained: Trained, network: nn.Module, file: Path) -> str:
    """The lines that load `file`, a state dict of `network`, and compute its outputs."""
    precise = trained.config.training.precision == "float64"
    width = trained.inputs
    lines = ["import torch", "from safetensors.torch import load_file"]
    if trained.config.model.description.layered:
        lines += [*_sources(network), ""]
        lines += ["model = torch.nn.Sequential(", *(f"    {_call(layer)}," for layer in network.children()), ")"]
    else:
        module, _, function = trained.config.model.description.name.partition(":")
        lines += ["", f"from {module} import {function}", "", f"model = {function}()"]
    lines += ["model = model.double()"] * precise
    tensors = f"load_file({json.dumps(str(file), ensure_ascii=False)})"
    if trained.config.model.description.layered or _loads_with_torch(trained, network):
        lines += [f"model.load_state_dict({tensors}, strict=True)", "model.eval()"]
    else:
        lines.insert(2, "from anabranch.models import load_state_tensors")
        lines += [f"load_state_tensors(model, {tensors})", "model.eval()"]
    numbers = ", dtype=torch.float64" if precise else ""
    shape = f"1, {width}" if width else "1, ..."
    comment = "" if width else "# "
    return "\n".join([*lines, f"{comment}{trained.outputs} = model(torch.zeros({shape}{numbers}))"]) + "\n"


def _loads_with_torch(trained: Trained, network: nn.Module) -> bool:
    """Return whether a new module has entries of the same names and shapes as the exported ones."""
    config = trained.config
    new = untried_model(config.model, config.training.seed, config.training.numerics).state_dict()
    exported = {name: tensor.shape for name, tensor in state_tensors(network).items()}
    return exported == {name: getattr(value, "shape", None) for name, value in new.items()}


def _sources(network: nn.Module) -> list[str]:
    """Of the layers that torch has not, each class once."""
    classes = dict.fromkeys(type(layer) for layer in network.children() if _is_own(layer))
    blocks = [block for kind in classes for block in ("", "", inspect.getsource(kind).rstrip())]
    return ["from torch import Tensor, nn", *blocks, ""] if classes else []


def _is_own(layer: nn.Module) -> bool:
    return type(layer).__module__ == modules.__name__


def _call(layer: nn.Module) -> str:
    """The call that constructs `layer`."""
    name = type(layer).__name__
    return f"{name if _is_own(layer) else f'torch.nn.{name}'}({', '.join(map(str, _arguments(layer)))})"


def _arguments(layer: nn.Module) -> tuple[object, ...]:
    """What it is made of; units and the like are made of nothing."""
    match layer:
        case nn.Linear():
            return layer.in_features, layer.out_features
        case nn.Conv2d():
            sizes = layer.kernel_size[0], layer.stride[0], layer.padding[0]
            return layer.in_channels, layer.out_channels, *sizes
        case nn.MaxPool2d() | nn.AvgPool2d():
            return layer.kernel_size, layer.stride, f"ceil_mode={layer.ceil_mode}"
        case nn.LocalResponseNorm():
            return layer.size, layer.alpha, layer.beta, layer.k
        case nn.Unflatten():
            return layer.dim, layer.unflattened_size
        case nn.ZeroPad2d():
            return (layer.padding,)
        case LocallyConnected():
            inputs = layer.weight.shape[1] // layer.size**2
            return inputs, layer.shape[0], layer.size, *layer.shape[1:], layer.stride, layer.padding
        case PartialConvolution():
            return layer.inputs, layer.size, layer.table
        case Subsampling():
            return (len(layer.weight),)
        case Codes():
            return tuple(layer.codes.shape)
    return ()
