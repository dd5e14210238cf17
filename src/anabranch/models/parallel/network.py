"""One rank's shard of a model-parallel network, with its forward and backward passes.

Ranks communicate between stages and never inside autograd, because simulated ranks switch coroutines when they wait,
which is impossible inside the autograd engine.
"""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.models.copying import copy_module
from anabranch.models.flat import trained_parameters
from anabranch.models.parallel.layers import build_layer_shard
from anabranch.models.parallel.layout import (
    UNITS,
    Box,
    Exchange,
    Layout,
    get_box_shape,
    get_relative_slices,
    make_full_intervals,
)
from anabranch.models.parallel.pieces import ParameterShards
from anabranch.models.parallel.plan import SplitPlan, Stage
from anabranch.seeding import global_generators

StageCallback = Callable[[int, int, bool], None]
"""Callback that runs after each stage, with the stage index, the batch size and whether it was a backward pass."""

Scope = Callable[[], AbstractContextManager[object]]
"""Factory of a context that sets the RNG state and precision while a stage is computed. It is exited during
communication, because simulated ranks share one thread and therefore torch's global state."""


_GeneratorStates = tuple[list[Tensor], dict[str, Any], tuple[Any, ...]]  # RNG states of torch, NumPy and Python.


class ActivationCheckpoint:
    """Saved input of a pipeline stage, from which its activations are recomputed during the backward pass.

    Create it just before the forward pass, which is then replayed with the same RNG state, buffers and precision.

    This saves memory as in GPipe (Huang et al. 2019, section 2.3). `torch.utils.checkpoint` is unsuitable: it would
    recompute inside the autograd engine, keep the outputs, and update batch normalization statistics twice.

    Args:
        module: Layers of the stage.
        inputs: Input tensor of the stage.
    """

    def __init__(self, module: nn.Module, inputs: Tensor) -> None:
        self._module, self._inputs, self._version = module, inputs, inputs._version
        self._generators = global_generators(inputs.device)
        self._rng_states, self._buffers = self._get_rng_states(), self._clone_buffers()
        device_type = "cpu" if inputs.is_meta else inputs.device.type
        self._precision = device_type, torch.get_autocast_dtype(device_type), torch.is_autocast_enabled(device_type)

    def is_valid(self) -> bool:
        """Return whether the saved input is unchanged. An in-place layer may have overwritten it."""
        return self._inputs._version == self._version

    @contextmanager
    def recompute(self) -> Iterator[Tensor]:
        """Recompute and yield the stage's outputs for the backward pass. RNG state and buffers are then restored."""
        rng_states, buffers = self._get_rng_states(), self._clone_buffers()
        self._set_rng_states(self._rng_states)
        self._restore_buffers(self._buffers)
        try:
            with torch.autocast(*self._precision):
                outputs: Tensor = self._module(self._inputs)
            self._set_rng_states(rng_states)
            yield outputs
        finally:
            self._restore_buffers(buffers)

    def _get_rng_states(self) -> _GeneratorStates:
        states = [generator.get_state() for generator in self._generators]
        return states, np.random.get_state(legacy=False), random.getstate()

    def _set_rng_states(self, rng_states: _GeneratorStates) -> None:
        torch_states, numpy_state, python_state = rng_states
        for generator, state in zip(self._generators, torch_states, strict=True):
            generator.set_state(state)
        np.random.set_state(numpy_state)
        random.setstate(python_state)

    def _clone_buffers(self) -> list[Tensor]:
        return [buffer.clone() for buffer in self._module.buffers()]

    def _restore_buffers(self, buffers: list[Tensor]) -> None:
        with torch.no_grad():
            for buffer, content in zip(self._module.buffers(), buffers, strict=True):
                buffer.copy_(content)


@dataclass
class ForwardState:
    """State that one forward pass saves for its backward pass.

    Attributes:
        examples: Batch size.
        stage_inputs: Input of each stage, or None for a stage that only other ranks compute.
        saved: Output or activation checkpoint of each stage, or None for a stage that only other ranks compute.
        outputs: Full network outputs on the ranks that compute the loss, and None on the others.
    """

    examples: int
    stage_inputs: list[Tensor | None]
    saved: list[Tensor | ActivationCheckpoint | None]
    outputs: Tensor | None


class SplitNetwork(nn.Module):
    """One rank's shard of a model-parallel network. The forward and backward passes are collective.

    Args:
        plan: Assignment of the network's layers to ranks.
        comm: Communicator of the ranks of one model replica.
        microbatches: Number of microbatches per minibatch.
        recompute: Whether to recompute activations in the backward pass to save memory.
        on_stage: Callback that runs after each forward or backward pass of a stage.
        values: Initialized layers in order, if `plan` was built from a meta-device model. Each layer is released before
            the next one is read.
    """

    def __init__(
        self,
        plan: SplitPlan,
        comm: Communicator,
        microbatches: int = 1,
        recompute: bool = False,
        on_stage: StageCallback | None = None,
        values: Iterable[nn.Module] = (),
    ) -> None:
        super().__init__()
        self.plan, self.comm, self.on_stage = plan, comm, on_stage
        self.microbatches, self.recompute = microbatches, recompute
        self.pieces = ParameterShards.from_plan(plan)
        shards = _build_layer_shards(plan, comm.rank, values or (planned.module for planned in plan.layers))
        self.data = nn.Sequential(*(planned.module for planned in plan.data))
        self.stages = nn.ModuleList(_build_stage(stage, comm.rank, shards) for stage in plan.stages)
        between = zip(plan.stages[:-1], plan.stages[1:], strict=True)
        self._exchanges = [Exchange(comm, below.output_layout, above.input_layout) for below, above in between]
        output_layout = plan.outputs
        on_all_ranks = Layout(
            output_layout.shape, UNITS, make_full_intervals(output_layout.shape[0], [True] * plan.ranks)
        )
        on_loss_ranks = Layout(
            output_layout.shape, UNITS, make_full_intervals(output_layout.shape[0], plan.computes_loss)
        )
        self._to_loss_ranks, self._to_all_ranks = (
            Exchange(comm, output_layout, on_loss_ranks),
            Exchange(comm, output_layout, on_all_ranks),
        )

    def forward(self, x: Tensor) -> Tensor:
        """Return the full outputs of shape [batch, outputs] on every rank, without tracking gradients."""
        with torch.no_grad():
            _, local_outputs = self._run_stages(x)
            outputs = self._to_all_ranks.redistribute(local_outputs, len(x))
        self.wait_for_sends()
        return outputs

    def run_forward(self, x: Tensor, scope: Scope = nullcontext, *, keep: bool = True) -> ForwardState:
        """Run the forward pass for training, and return the state that the backward pass needs.

        The state has the full outputs on the ranks that compute the loss. With `keep=False`, only the stage inputs are
        saved, and the backward pass recomputes each stage.
        """
        state, local_outputs = self._run_stages(x, scope, keep=keep)
        outputs = self._to_loss_ranks.redistribute(local_outputs, state.examples)
        if self.plan.computes_loss[self.comm.rank]:
            state.outputs = outputs.requires_grad_()
        return state

    def run_backward(self, state: ForwardState, scope: Scope = nullcontext) -> None:
        """Run the backward pass from the gradient of the saved outputs, and accumulate the parameter gradients."""
        n, rank = state.examples, self.comm.rank
        gradient = None if state.outputs is None else state.outputs.grad
        if gradient is not None:  # Every rank that computes the loss has the full output gradient.
            gradient = gradient[get_relative_slices(self.plan.outputs.boxes(n)[rank], _get_full_region(gradient))]
        for index in reversed(range(len(self.stages))):
            inputs, saved = state.stage_inputs[index], state.saved[index]
            if saved is not None and gradient is not None:
                self._backward_stage(index, n, saved, gradient, scope)
            if index:
                input_gradient = None if inputs is None else inputs.grad
                if input_gradient is None:
                    input_gradient = self._make_zeros(self.plan.stages[index].input_layout, n)
                gradient = self._exchanges[index - 1].adjoint(input_gradient, n)
            state.stage_inputs[index] = state.saved[index] = None  # Free the stage's activations.

    def get_pipeline_stage(self) -> tuple[int, nn.Module, Callable[..., None]]:
        """Return the index, the layers and the timing callback of this rank's pipeline stage.

        The first stage includes the input layers. Raises UsageError unless the network uses pipeline parallelism.
        """
        local_stages = [
            (index, module) for index, module in enumerate(self.stages) if not isinstance(module, _IdleStage)
        ]
        if self.plan.parallelism != "pipeline" or len(local_stages) != 1:
            raise UsageError(
                "This strategy needs exactly one pipeline stage per rank, but the network is partitioned differently. "
                f"Use {flag('parallelism', 'pipeline')}."
            )
        index, module = local_stages[0]
        return index, module if index else nn.Sequential(self.data, module), partial(self._report_pass, index)

    def replicated_parameters(self) -> list[nn.Parameter]:
        """Return the parameters that are replicated rather than sharded, whose gradients must be summed over ranks."""
        pairs = zip(trained_parameters(self), self.pieces.ranks[self.comm.rank], strict=True)
        return [parameter for parameter, piece in pairs if piece.shared]

    def unsharded_buffers(self) -> dict[str, Tensor]:
        """Return the buffers of this rank's unsharded layers, keyed by their names in the full network."""
        return {
            f"{planned.name}.{name}": buffer
            for stage, module in zip(self.plan.stages, self.stages, strict=True)
            for planned, layer in zip(stage.layers, module.children(), strict=False)  # An idle stage has no children.
            if planned.sharding is None
            for name, buffer in layer.named_buffers()
        }

    def compute_squared_norm(self, x: Tensor) -> Tensor:
        """Return the squared L2 norm of a vector that is sharded like the parameters. Collective.

        `x` is this rank's shard of the vector.
        """
        if x.is_meta:  # A timing-only run has no values, but must still send the message.
            self.comm.allreduce(torch.zeros(1, dtype=torch.float64))
            return x.new_zeros(())
        parameters = trained_parameters(self)
        shared = {id(parameter) for parameter in self.replicated_parameters()}
        total = torch.zeros(1, dtype=torch.float64)
        for parameter, part in zip(parameters, torch.split(x, [p.numel() for p in parameters]), strict=True):
            total += part.square().sum(dtype=torch.float64).cpu() / (self.comm.size if id(parameter) in shared else 1)
        self.comm.allreduce(total)
        return total[0]

    def wait_for_sends(self) -> None:
        """Block until all of this rank's pending sends have completed."""
        for exchange in (*self._exchanges, self._to_loss_ranks, self._to_all_ranks):
            exchange.wait_for_sends()

    def _run_stages(self, x: Tensor, scope: Scope = nullcontext, *, keep: bool = True) -> tuple[ForwardState, Tensor]:
        """Run the forward pass, and return the state saved for backward and this rank's shard of the outputs.

        The outputs are detached.
        """
        n, rank = len(x), self.comm.rank
        with scope():
            inputs = self.data(x)
        state = ForwardState(n, [], [], None)
        activations: Tensor | None = None
        for index, (module, stage) in enumerate(zip(self.stages, self.plan.stages, strict=True)):
            if activations is None:
                stage_inputs = inputs[get_relative_slices(stage.input_layout.boxes(n)[rank], _get_full_region(inputs))]
            else:
                stage_inputs = self._exchanges[index - 1].redistribute(activations, n)
                stage_inputs.requires_grad_(torch.is_grad_enabled())
            if isinstance(module, _IdleStage):
                saved, activations = None, self._make_zeros(stage.output_layout, n)
            else:
                saved, activations = self._run_stage(module, stage_inputs, scope, keep=keep)
                self._report_pass(index, n, back=False)
            state.stage_inputs.append(None if saved is None else stage_inputs)
            state.saved.append(saved)
        assert activations is not None
        return state, activations

    def _run_stage(
        self, module: nn.Module, inputs: Tensor, scope: Scope, *, keep: bool
    ) -> tuple[Tensor | ActivationCheckpoint, Tensor]:
        """Run the forward pass of one group of layers, and return its saved state for backward and its output.

        The first value is the output with its graph, or an activation checkpoint. The second is detached.
        """
        with scope():
            checkpoint = None if keep else ActivationCheckpoint(module, inputs)
            outputs: Tensor = module(inputs)
        can_recompute = checkpoint is not None and checkpoint.is_valid() and outputs.requires_grad
        return checkpoint if checkpoint and can_recompute else outputs, self._prepare_for_send(outputs)

    def _backward_stage(
        self, index: int, examples: int, saved: Tensor | ActivationCheckpoint, gradient: Tensor, scope: Scope
    ) -> None:
        """Backpropagate `gradient` through one group of layers, recomputing its activations if they were not saved."""
        if isinstance(saved, ActivationCheckpoint):
            with scope(), saved.recompute() as outputs:
                torch.autograd.backward(outputs, gradient.to(outputs.dtype))
            self._report_pass(index, examples, back=False)
        elif saved.requires_grad:
            with scope():
                torch.autograd.backward(saved, gradient.to(saved.dtype))
        else:
            return
        self._report_pass(index, examples, back=True)

    def _prepare_for_send(self, outputs: Tensor) -> Tensor:
        """Detach `outputs` and cast them to the parameters' dtype for sending to other ranks, even under autocast."""
        return outputs.detach().to(next(self.parameters()).dtype)

    def _make_zeros(self, layout: Layout, examples: int) -> Tensor:
        """Return a zero tensor with the shape of this rank's activation shard in `layout`.

        It stands in for values that this rank did not compute.
        """
        like = next(self.parameters())
        return like.detach().new_zeros(get_box_shape(layout.boxes(examples)[self.comm.rank]))

    def _report_pass(self, index: int, examples: int, *, back: bool) -> None:
        if self.on_stage:
            self.on_stage(index, examples, back)


class _IdleStage(nn.Module):
    """Placeholder for a stage that only other ranks compute."""


def _build_layer_shards(plan: SplitPlan, rank: int, layers: Iterable[nn.Module]) -> dict[str, nn.Module]:
    """Build the shard of each layer that `rank` computes, keyed by layer name."""
    shards = {}
    for planned, layer in zip(plan.layers, layers, strict=True):
        if planned.intervals and planned.is_on_rank(rank):
            sharding = planned.sharding
            shards[planned.name] = (
                copy_module(layer, None, {})[0]
                if sharding is None
                else build_layer_shard(layer, sharding, planned.intervals[rank])
            )
    return shards


def _build_stage(stage: Stage, rank: int, shards: dict[str, nn.Module]) -> nn.Module:
    if not stage.layers[-1].is_on_rank(rank):
        return _IdleStage()
    return nn.Sequential(*(shards[planned.name] for planned in stage.layers))


def _get_full_region(x: Tensor) -> Box:
    return tuple((0, length) for length in x.shape)
