"""A counter of the FLOPs and memory traffic of torch's operations, layer by layer."""

import math
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.utils.torch_compat import (
    TorchDispatchMode,
    get_next_node_number,
    get_running_node_number,
    get_storage_id,
    tree_leaves,
)

BYTES_PER_VALUE = 2
"""Size of a floating-point activation in all profiles, as in 16-bit training. Scale the bytes for other dtypes."""

# Operations that do much more arithmetic than they read and write. All others cost only their memory traffic.
_EXPENSIVE = re.compile(
    r"mm(_|$)|matmul|conv(olution|_|\d)|rnn|lstm|gru|attention|transformer|fft|dist(_|$)|trilinear|ctc_loss|cholesky|"
    r"solve|linalg_(?!vector_norm|cross)"
)
_NO_TRAFFIC = re.compile(r"(new_)?empty|_unsafe_view|_local_scalar_dense")
_LOOKUPS = ("embedding", "index_select", "index", "gather")  # These read only as much as they write.


def count_attention_flops(query: Tensor, key: Tensor, value: Tensor) -> tuple[int, int]:
    """Return the FLOPs of attention's two products: the scores, and their product with the values."""
    pairs = math.prod(query.shape[:-1]) * key.shape[-2]
    return 2 * pairs * query.shape[-1], 2 * pairs * value.shape[-1]


def _count_recurrent_flops(x: Tensor, input_weight: Tensor, hidden_weight: Tensor) -> int:
    return 2 * math.prod(x.shape[:-1]) * (input_weight.numel() + hidden_weight.numel())


def _count_grouped_flops(left: Tensor, right: Tensor) -> int:
    """Count the product of a mixture of experts. The groups divide a 2-D operand among them."""
    groups = len(left) if left.ndim == right.ndim == 3 else 1
    return 2 * groups * left.shape[-2] * left.shape[-1] * right.shape[-1]


# Formulas that torch lacks, as functions of an operation's positional arguments.
_FORMULAS: dict[str, Callable[[Any], int]] = {
    "_scaled_dot_product_flash_attention_for_cpu": lambda args: sum(count_attention_flops(*args[:3])),
    "_scaled_dot_product_flash_attention_for_cpu_backward": lambda args: 2 * sum(count_attention_flops(*args[1:4])),
    "mkldnn_rnn_layer": lambda args: _count_recurrent_flops(*args[:3]),
    "mkldnn_rnn_layer_backward": lambda args: 2 * _count_recurrent_flops(*args[:3]),
    "_grouped_mm": lambda args: _count_grouped_flops(*args[:2]),
    "addbmm": lambda args: 2 * args[1].numel() * args[2].shape[-1],
}


@dataclass
class LayerCount:
    """The totals of one layer for a whole batch. `LayerProfile` describes them."""

    name: str
    parameters: list[nn.Parameter] = field(default_factory=list)
    forward_flops: int = 0
    backward_flops: int = 0
    traffic_bytes: int = 0
    stored_bytes: int = 0
    output_bytes: int = 0
    attention_flops: int = 0
    key_value_bytes: int = 0
    experts: int = 0
    expert_parameters: int = 0
    routed_bytes: int = 0
    matmul_bytes: int = 0


class OperationCounter(TorchDispatchMode):
    """A mode that counts the operations of a forward and backward pass of `module`.

    A layer begins when the parameters of another submodule are first used. It includes the operations without
    parameters that follow.

    Attributes:
        layers: The counts, in the order of the forward pass.
        uncounted: Names of the operations whose FLOPs are unknown.
        is_backward: Whether the backward pass has begun. The caller sets it.
        recomputed_flops: The part of the layers' backward FLOPs that repeats the forward pass.
    """

    supports_higher_order_operators = True

    def __init__(self, module: nn.Module) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.layers, self.uncounted, self.is_backward = [LayerCount("input")], set[str](), False
        self.recomputed_flops = 0
        self.unused = {id(p): (name.rpartition(".")[0] or name, p) for name, p in module.named_parameters()}
        self._weights = {_get_storage_id(p) for p in module.parameters()}
        self._stored: dict[int, Tensor] = {}  # Holding the tensors keeps the ids of their storages unique.
        # Autograd numbers its nodes in order, which tells the layer of each operation in the backward pass.
        self._first_nodes, self._next_node = [0], 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        packet = getattr(func, "overloadpacket", func)
        name, inputs = packet.__name__, _find_tensors((args, kwargs))
        is_aten = func.namespace == "aten"
        flops = 0
        if is_aten and name in _FORMULAS:
            flops = _FORMULAS[name](args)
        elif packet in (formulas := _load_torch_formulas()):
            flops = formulas[packet](*args, **kwargs, out_val=result)
        elif _EXPENSIVE.search(name) if is_aten else func.namespace not in ("profiler", "prim"):
            self.uncounted.add(name.removesuffix("_backward") if is_aten else f"{func.namespace}::{name}")
        if getattr(func, "is_view", False) or _NO_TRAFFIC.match(name):
            self.record(0, inputs, [])
        else:
            outputs = _find_tensors(result)
            self.record(flops, inputs, outputs, reads=outputs if name in _LOOKUPS else None)
            self.recomputed_flops += flops * self.is_recomputing
        if name == "_grouped_mm" and not self.is_backward and args[1].ndim == 3:
            layer = self.layers[-1]
            layer.experts, layer.routed_bytes = len(args[1]), layer.routed_bytes or self._count_bytes(args[:1])
            layer.expert_parameters += args[1].numel()
        return result

    def record_attention(self, query: Tensor, key: Tensor, value: Tensor, output: Tensor) -> None:
        """Add the forward pass of fused attention."""
        self.record(flops := sum(count_attention_flops(query, key, value)), [query, key, value], [output])
        if not self.is_backward:
            self.layers[-1].attention_flops += flops
            self.layers[-1].key_value_bytes += self._count_bytes([key, value])

    @property
    def is_recomputing(self) -> bool:
        """Whether activation checkpointing is repeating the forward pass. Only then does autograd build a graph."""
        return self.is_backward and torch.is_grad_enabled()

    def record(
        self, flops: int, inputs: list[Tensor], outputs: list[Tensor], reads: list[Tensor] | None = None
    ) -> None:
        """Add one operation. `reads` replaces `inputs` in the memory traffic."""
        if self.is_backward:
            node = get_running_node_number()
            number = bisect_right(self._first_nodes, node) - 1 if node is not None else -1
            self.layers[number].backward_flops += flops
            return
        for tensor in inputs:
            if id(tensor) in self.unused:
                self._add_parameter(*self.unused.pop(id(tensor)))
        self._next_node = get_next_node_number()
        if outputs:
            layer = self.layers[-1]
            layer.forward_flops += flops
            layer.traffic_bytes += (moved := self._count_bytes([*(reads or inputs), *outputs]))
            layer.matmul_bytes += moved * bool(flops)
            if outputs[0].numel() > 1:  # Neither the loss nor a counter is a layer's output.
                layer.output_bytes = self._count_bytes(outputs[:1])

    def store(self, tensor: Tensor) -> Tensor:
        """Count a tensor that autograd saves for the backward pass, and return it."""
        key = _get_storage_id(tensor)
        if not (self.is_backward or key in self._weights or key in self._stored) and tensor.layout is torch.strided:
            self._stored[key] = tensor
            values = tensor.untyped_storage().nbytes() // tensor.element_size()
            self.layers[-1].stored_bytes += values * _get_value_size(tensor)
        # The node that saves the tensor already exists, and may be the first of the next layer.
        next_node, detached = self._next_node, tensor.detach()
        self._next_node = next_node
        return detached

    def _add_parameter(self, owner: str, parameter: nn.Parameter) -> None:
        if self.layers[-1].parameters and self.layers[-1].name != owner:
            self.layers.append(LayerCount(owner))
            self._first_nodes.append(self._next_node)
        self.layers[-1].name = owner
        self.layers[-1].parameters.append(parameter)

    def _count_bytes(self, tensors: Iterable[Tensor]) -> int:
        return sum(x.numel() * _get_value_size(x) for x in tensors if _get_storage_id(x) not in self._weights)


def _find_tensors(values: object) -> list[Tensor]:
    return [x for x in tree_leaves(values) if isinstance(x, Tensor)]


def _get_value_size(tensor: Tensor) -> int:
    return BYTES_PER_VALUE if tensor.is_floating_point() else tensor.element_size()


def _get_storage_id(tensor: Tensor) -> int:
    """Return a number that a tensor shares with its views. Meta tensors have no address to compare."""
    return get_storage_id(tensor) if tensor.layout is torch.strided else id(tensor)


@cache
def _load_torch_formulas() -> Mapping[Any, Callable[..., int]]:
    from torch.utils.flop_counter import flop_registry  # It imports Triton, which most runs do not need.

    return flop_registry
