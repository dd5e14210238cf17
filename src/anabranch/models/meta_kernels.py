"""Stand-ins for fused attention and recurrent layers on the meta device.

There, torch writes attention out, which stores all scores, and runs recurrent layers one time step after the other,
which takes seconds. The stand-ins have the same shapes and FLOPs.
"""

from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from anabranch.models.operation_counter import OperationCounter, count_attention_flops
from anabranch.utils.torch_compat import call_without_override

_RECURRENT = (torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu)
_CALLERS = (F.multi_head_attention_forward, torch.autograd.backward)  # Checkpointing repeats the forward pass.


class FusedKernels(TorchFunctionMode):
    """A mode that replaces attention and recurrent layers on meta tensors, and reports their cost to `counter`."""

    def __init__(self, counter: OperationCounter) -> None:
        super().__init__()
        self._counter = counter

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is F.scaled_dot_product_attention:
            named = dict(zip(("query", "key", "value", "attn_mask"), args, strict=False)) | kwargs
            query, key, value = named["query"], named["key"], named["value"]
            if query.is_meta and query.shape[:-3] == key.shape[:-3] and query.shape[:-2] >= key.shape[:-2]:
                if self._counter.is_recomputing:
                    self._counter.recomputed_flops += sum(count_attention_flops(query, key, value))
                return _Attention.apply(self._counter, query, key, value, named.get("attn_mask"))
        elif func in _RECURRENT and len(args) == 9 and isinstance(args[3], bool) and args[0].is_meta:  # not packed
            return _run_recurrent(*args)
        elif func in _CALLERS:
            with self:  # A mode is off inside the functions that it handles, and these call attention.
                return call_without_override(func, types, args, kwargs)
        return func(*args, **kwargs)


class _Attention(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, counter: OperationCounter, query: Tensor, key: Tensor, value: Tensor, mask: Any) -> Tensor:
        # As with FlashAttention, the heads of a position are adjacent, so that merging them copies nothing.
        shape = *query.shape[:-1], value.shape[-1]
        order = (0, 2, 1, 3) if query.ndim == 4 else range(query.ndim)
        output = torch.empty_permuted(shape, tuple(order), dtype=query.dtype, device="meta")
        ctx.counter, ctx.mask = counter, mask
        ctx.save_for_backward(query, key, value, output)
        counter.record_attention(query, key, value, output)
        return output

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        query, key, value, _output = ctx.saved_tensors
        scores, mixing = count_attention_flops(query, key, value)
        needs = of_query, of_key, of_value, of_mask = ctx.needs_input_grad[1:]
        ctx.counter.record(scores * (of_query + of_key) + mixing * (of_value + (of_query or of_key or of_mask)), [], [])
        inputs = query, key, value, ctx.mask
        return None, *(torch.empty_like(x) if needed else None for x, needed in zip(inputs, needs, strict=True))


def _run_recurrent(x: Tensor, initial: Any, weights: list[Tensor], *options: Any) -> tuple[Tensor, ...]:
    """Do the products of a recurrent module for all time steps at once. The arguments are those of `torch.lstm`."""
    has_biases, layers, _dropout, _training, bidirectional, batch_first = options
    states = [initial] if isinstance(initial, Tensor) else initial
    directions, size = 1 + bidirectional, states[-1].shape[-1]
    stride = len(weights) // (layers * directions)
    x, finals = x.transpose(0, 1) if batch_first else x, []
    for layer in range(layers):
        outputs = []
        for number in range(layer * directions, (layer + 1) * directions):
            of_input, of_hidden, *others = weights[number * stride : (number + 1) * stride]
            input_bias, hidden_bias = others[:2] if has_biases else (None, None)
            gates = F.linear(x, of_input, input_bias)
            # The first step is separate, because the initial state usually needs no gradient.
            first = F.linear(states[0][number], of_hidden, hidden_bias)
            later = F.linear(gates[1:, :, : of_hidden.shape[1]].contiguous(), of_hidden, hidden_bias)
            cells = (gates + torch.cat([first[None], later])).sigmoid()[..., :size].tanh()
            outputs.append(F.linear(cells, others[-1]) if len(others) % 2 else cells)  # An LSTM may project.
            finals.append((outputs[-1][-1], cells[-1]))
        x = torch.cat(outputs, -1)
    last_states = [torch.stack(parts) for parts in zip(*finals, strict=True)]
    return x.transpose(0, 1) if batch_first else x, *last_states[: len(states)]
