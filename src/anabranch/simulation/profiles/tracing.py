"""Tracing of a module's training step, on the meta device if possible."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import Tensor, nn

from anabranch.data.tensors import batch_to_device
from anabranch.errors import UsageError
from anabranch.models.copying import copy_module
from anabranch.models.meta import MetaWeights, batch_for_meta, copy_to_meta, has_meta_weights
from anabranch.models.meta_kernels import FusedKernels
from anabranch.models.operation_counter import LayerCount, OperationCounter
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss
from anabranch.objectives.factors import linear_layers
from anabranch.objectives.model_loss import call_module, logits_of, loss_of
from anabranch.simulation.profiles.profile import LayerProfile
from anabranch.training.inspection.input_types import without_compilation
from anabranch.types import Batch
from anabranch.utils.imports import wrap_user_exception
from anabranch.utils.torch_compat import tree_leaves


@dataclass(frozen=True)
class StepTrace:
    """The counts of one forward and backward pass.

    Attributes:
        layers: The cost of each layer per example, in the order of the forward pass.
        flops: FLOPs of both passes, for the whole batch.
        activations: Number of values that the innermost submodules returned, for the whole batch.
        factor_rows: Rows of the sufficient factors of each linear layer that has them, by the offset of its weights.
        uncounted: Names of the operations whose FLOPs are unknown.
        used_weights: Whether the module could not run on the meta device, and ran with its weights.
    """

    layers: tuple[LayerProfile, ...]
    flops: int
    activations: int
    factor_rows: dict[int, int]
    uncounted: tuple[str, ...]
    used_weights: bool

    def describe_uncounted(self, name: str) -> str | None:
        """Return a warning if some FLOPs of the model `name` are missing, else None."""
        if not self.uncounted:
            return None
        return f"The FLOPs of {', '.join(self.uncounted)} in {name} are not counted, so its time is underestimated."


class StepTracer:
    """A tracer of the training steps of `module` with `loss`, which leaves the module unchanged.

    It runs a copy on the meta device. If that fails, as when the module branches on its activations, the module runs
    with its weights.

    Args:
        name: Name of the module in error messages.
        module: The module. Its weights may be on the meta device.
        loss: Loss function. Default: the loss in the module's output, or else a sum of the outputs.
    """

    def __init__(self, name: str, module: nn.Module, loss: Loss | None = None) -> None:
        self._name, self._real = name, (module, loss)
        self._meta: tuple[nn.Module, Loss | None] | None = None
        with suppress(Exception):  # A module may hold anything, such as a lock.
            self._meta = copy_to_meta(module, loss)

    def trace(self, batch: Batch, *, saved: bool = False) -> StepTrace:
        """Count a forward and backward pass on `batch`.

        `saved` also counts the stored activations. That needs hooks which the transforms of `torch.func` reject.
        """
        module, loss = self._real
        if self._meta or has_meta_weights(module):
            try:
                return _trace_step(*(self._meta or self._real), batch_for_meta(batch), saved, on_meta=True)
            except Exception as error:  # User code may raise anything.
                if has_meta_weights(module) or batch.x.is_meta:
                    raise self._explain(error, batch) from error
        try:
            device = next((parameter.device for parameter in module.parameters()), batch.x.device)
            with _preserving_gradients(module):
                return _trace_step(module, loss, batch_to_device(batch, device), saved, on_meta=False)
        except Exception as error:
            raise self._explain(error, batch) from error

    def detach(self) -> bool:
        """Stop using the original module, which is about to be trained. Return False if it cannot be copied."""
        try:
            self._real = copy_module(*self._real, {})
        except Exception:
            return False
        return True

    def _explain(self, error: Exception, batch: Batch) -> UsageError:
        failure = wrap_user_exception(f"{self._name}, called on {batch},", error)
        if "meta" not in str(error).lower():
            return failure
        return UsageError(
            f"{failure.marked} It needs the values of tensors, which the meta device does not have. Pass a module "
            "with weights and a real example batch, or describe the model by its sizes."
        )


def _trace_step(module: nn.Module, loss: Loss | None, batch: Batch, saved: bool, *, on_meta: bool) -> StepTrace:
    counter, offsets = OperationCounter(module), linear_layers(module)
    activations, calls, rows = 0, Counter[nn.Module](), Counter[nn.Module]()

    def count(leaf: nn.Module, _inputs: object, output: object) -> None:
        nonlocal activations
        if not isinstance(output, Tensor):
            return
        activations += output.numel()
        if leaf in offsets and output.requires_grad and not (counter.is_backward and calls[leaf]):
            calls[leaf] += not counter.is_backward  # Reentrant checkpointing builds its graph only then.
            rows[leaf] += output.numel() // output.shape[-1]

    with ExitStack() as stack:
        for context in (without_compilation(module), leaving_no_trace(module), torch.enable_grad()):
            stack.enter_context(context)
        for leaf in module.modules():
            if not list(leaf.children()):
                with suppress(RuntimeError):  # Scripted modules take no hooks.
                    stack.enter_context(leaf.register_forward_hook(count))
        if not module.training:
            module.train()
        for parameter in module.parameters():
            parameter.grad = None
        for mode in (MetaWeights(), counter, FusedKernels(counter)) if on_meta else (counter,):  # type: ignore[no-untyped-call]
            stack.enter_context(mode)
        with torch.autograd.graph.saved_tensors_hooks(counter.store, lambda x: x) if saved else nullcontext():
            output = call_module(module, batch, loss)
            roots = _find_roots(output if loss is None else loss(output, cast(Tensor, batch.y)))
        counter.is_backward, uses = True, _count_uses(roots)
        torch.autograd.backward(roots, [torch.ones_like(root) for root in roots])
    counter.layers[0].parameters += [parameter for _, parameter in counter.unused.values()]
    return StepTrace(
        tuple(_divide_counts(layer, len(batch)) for layer in counter.layers),
        sum(layer.forward_flops + layer.backward_flops for layer in counter.layers),
        activations,
        # The factors do not give the gradient of a weight that is also used elsewhere, for example in a penalty.
        {
            start: rows[layer]
            for layer, start in offsets.items()
            if rows[layer] and calls[layer] == uses[id(layer.weight)]
        },
        tuple(sorted(counter.uncounted)),
        not on_meta,
    )


def _find_roots(output: Any) -> list[Tensor]:
    """Return the tensors at which the backward pass starts: the loss, or else the logits or all outputs."""
    loss = loss_of(output)
    candidates = tree_leaves(logits_of(output)) if loss is None else [loss]
    return [x for x in candidates if isinstance(x, Tensor) and x.requires_grad]


def _count_uses(roots: list[Tensor]) -> Counter[int]:
    """Count the operations that contribute to the gradient of each leaf tensor, by its id."""
    uses, seen = Counter[int](), set[Any]()
    pending: list[Any] = [root.grad_fn for root in roots]
    while pending:
        if hasattr(node := pending.pop(), "variable"):
            uses[id(node.variable)] += 1
        elif node is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
    return uses


def _divide_counts(layer: LayerCount, examples: int) -> LayerProfile:
    trained = [parameter for parameter in layer.parameters if parameter.requires_grad]
    totals = layer.forward_flops, layer.backward_flops, layer.traffic_bytes, layer.stored_bytes, layer.output_bytes
    forward, backward, traffic, stored, output = (total / examples for total in totals)
    sizes = sum(p.numel() for p in layer.parameters), sum(p.numel() for p in trained)
    shapes = tuple(tuple(parameter.shape) for parameter in trained)
    return replace(
        LayerProfile(layer.name, *sizes, forward, backward, traffic, stored, output, shapes),
        attention_flops=layer.attention_flops / examples,
        key_value_bytes=layer.key_value_bytes / examples,
        matmul_bytes=layer.matmul_bytes / examples,
        experts=layer.experts,
        expert_parameters=layer.expert_parameters,
        routed_bytes=layer.routed_bytes / examples,
    )


@contextmanager
def _preserving_gradients(module: nn.Module) -> Iterator[None]:
    gradients = [(parameter, parameter.grad) for parameter in module.parameters()]
    try:
        yield
    finally:
        for parameter, gradient in gradients:
            parameter.grad = gradient
