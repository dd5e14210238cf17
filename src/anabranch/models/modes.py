"""Helpers that prepare a module for training or evaluation, and detect hooks on it."""

import inspect
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import nn

from anabranch.seeding import private_generators
from anabranch.utils.torch_compat import is_compiler_wrapper, iter_gradient_hooks, list_module_hooks


def fixed_noise(network: nn.Module) -> AbstractContextManager[None]:
    """Return a context that fixes the random seed for `network` and restores the global RNG state on exit."""
    devices = (parameter.device for parameter in network.parameters())
    return private_generators(0, next(devices, torch.device("cpu")))


@contextmanager
def evaluating(network: nn.Module) -> Iterator[None]:
    """Temporarily put `network` in evaluation mode with a fixed random seed, so that its outputs are reproducible."""
    with fixed_noise(network), eval_mode(network), packing_weights(find_recurrent_layers(network)):
        yield


def find_recurrent_layers(network: nn.Module) -> list[nn.RNNBase]:
    """Return the LSTM, GRU and RNN layers of `network`."""
    return [part for part in network.modules() if isinstance(part, nn.RNNBase)]


@contextmanager
def packing_weights(layers: Sequence[nn.RNNBase]) -> Iterator[None]:
    """Keep the weights of recurrent `layers` in cuDNN's own layout for a block, and then move them back.

    For views of a flat tensor, cuDNN would warn and make another copy in every call. Without cuDNN, nothing moves.
    """
    homes = [(p, p.data) for layer in layers for p in layer.parameters() if p.is_cuda and type(p) is nn.Parameter]
    for layer in layers if homes else ():
        layer.flatten_parameters()
    moved = [(parameter, home) for parameter, home in homes if not parameter.is_set_to(home)]
    try:
        yield
    finally:
        for parameter, home in moved:
            parameter.data = home.copy_(parameter.data)


@contextmanager
def eval_mode(network: nn.Module) -> Iterator[None]:
    """Put `network` in evaluation mode for a block, then restore the previous mode of each submodule."""
    was_training, modes = network.training, [(module, module.training) for module in network.modules()]
    network.eval()
    try:
        yield
    finally:
        network.train(was_training)  # A module may override `train` to do more than set the flag.
        for module, training in modes:
            module.training = training


def has_hooks(module: nn.Module) -> bool:
    """Return whether `module` itself has hooks or a replaced `forward`. Submodules are not checked."""
    return bool(list_module_hooks(module)) or has_gradient_hooks(module) or _has_replaced_forward(module)


def _has_replaced_forward(module: nn.Module) -> bool:
    if (forward := vars(module).get("forward")) is None:
        return False
    # `torch.compile` and the wrapper that converts half precision compute the same function.
    forward = inspect.unwrap(forward, stop=lambda wrapper: not _keeps_function(wrapper))
    return getattr(forward, "__func__", None) is not type(module).forward or forward.__self__ is not module


def _keeps_function(wrapper: object) -> bool:
    return is_compiler_wrapper(wrapper) or hasattr(type(wrapper), "keeps_function")


def has_gradient_hooks(module: nn.Module) -> bool:
    """Return whether a direct parameter of `module` has a gradient hook."""
    return any(any(iter_gradient_hooks(p)) for p in module.parameters(recurse=False))
