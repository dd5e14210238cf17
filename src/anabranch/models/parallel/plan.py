"""Planning of model parallelism: grouping a network's layers into stages and assigning them to ranks.

Ranks exchange activations only between stages. There are three schemes, listed with their stored names:

- Tensor parallelism: each rank computes some units of every layer and receives all inputs of the layer. For
  images, it computes some rows and exchanges only the boundary rows.
- Pipeline parallelism: each rank computes a run of consecutive layers.
- Hybrid parallelism: convolutions are data parallel, and fully connected layers are tensor parallel
  (Krizhevsky 2014).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Literal, NamedTuple, get_args

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.models.modes import evaluating, has_gradient_hooks, has_hooks
from anabranch.models.parallel.layers import ELEMENTWISE_LAYERS, Divisible, shard_by_rows, shard_by_units
from anabranch.models.parallel.layout import (
    EXAMPLES,
    UNITS,
    Interval,
    Layout,
    Shape,
    is_image_shape,
    make_full_intervals,
    split_evenly,
)
from anabranch.utils.imports import wrap_user_exception
from anabranch.utils.torch_compat import get_child_table, is_batch_norm


@dataclass(frozen=True, eq=False)
class PlannedLayer:
    """One layer of a network and its assignment to ranks.

    Attributes:
        number: Index of the layer, counted from the input.
        name: Name of the layer in the network.
        module: Unsharded layer, which may be on the meta device.
        output_shape: Output shape for one example.
        sharding: Sharding scheme of the layer, or None if each rank that computes it holds all of it.
        intervals: Output range of each rank. For an unsharded layer, an empty range means that the rank skips it.
        shared: Whether some of the layer's parameters are replicated across ranks.
    """

    number: int
    name: str
    module: nn.Module
    output_shape: Shape
    sharding: Divisible | None = None
    intervals: tuple[Interval, ...] = ()
    shared: bool = False

    def is_on_rank(self, rank: int) -> bool:
        """Return whether `rank` computes any part of this layer."""
        start, stop = self.intervals[rank]
        return start < stop


def trace_layers(network: nn.Module, inputs: Shape, option: str) -> Iterator[PlannedLayer]:
    """Yield the layers of `network` in order, with their output shapes.

    `option` names the setting that error messages advise the user to change.
    """
    layers = list(iter_leaf_layers(network))
    if not layers:
        raise UsageError(
            f"Cannot partition {type(network).__name__}, because it is not a plain sequence of layers. Pass a "
            f"torch.nn.Sequential without hooks. For training, {flag('parallelism', 'fsdp')} shards any module."
        )
    parameter, shape = next(network.parameters(), torch.empty(0)), inputs
    for number, (name, module) in enumerate(layers):
        dtype = torch.int64 if isinstance(module, nn.Embedding | nn.EmbeddingBag) else parameter.dtype
        zeros = parameter.new_zeros((1, *shape), dtype=dtype)
        shape = _infer_output_shape(module, shape) or _probe_output_shape(name, module, zeros, option)
        yield PlannedLayer(number, name, module, shape)


def _infer_output_shape(module: nn.Module, inputs: Shape) -> Shape | None:
    """Return the output shape of an elementwise or linear layer without running it, or None for other layers.

    Running a layer on the meta device makes torch import its compiler, which takes about a second.
    """
    if type(module) in ELEMENTWISE_LAYERS:
        return inputs
    return (module.out_features,) if type(module) is nn.Linear and inputs == (module.in_features,) else None


def _probe_output_shape(name: str, module: nn.Module, x: Tensor, option: str) -> Shape:
    """Run `module` on `x` and return its output shape for one example."""
    subject = f"Layer {name} ({type(module).__name__}), called with zeros of shape {list(x.shape)},"
    try:
        with evaluating(module), torch.no_grad():
            outputs: object = module(x)
    except Exception as error:  # User code may raise anything.
        raise wrap_user_exception(subject, error) from error
    if isinstance(outputs, Tensor) and outputs.dim() > 1 and len(outputs) == len(x):
        return tuple(outputs.shape[1:])
    description = list(outputs.shape) if isinstance(outputs, Tensor) else type(outputs).__name__
    raise UsageError(
        f"{subject} returned {description}, but a partitioned network needs tensors of shape [batch, units, …]. "
        f"Change the layer, or {format_rank_advice(option, 1)}."
    )


def iter_leaf_layers(module: nn.Module, name: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield (name, layer) for each layer of a possibly nested `nn.Sequential`. A reused layer is yielded each time."""
    if isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward and not has_hooks(module):
        for key, child in zip(get_child_table(module), module, strict=True):
            yield from iter_leaf_layers(child, f"{name}.{key}" if name else key)
    elif name:
        yield name, module


def check_independent_weights(layers: Sequence[PlannedLayer], option: str) -> None:
    """Raise `UsageError` if layers have tied weights or gradient hooks, which model parallelism does not support.

    Each shard trains a separate copy of its tensors.
    """
    owners = dict[int, str]()
    for layer in layers:
        if any(map(has_gradient_hooks, layer.module.modules())):
            raise UsageError(
                f"The weights of layer {layer.name} ({type(layer.module).__name__}) have hooks, which a partitioned "
                f"network would not call. Remove the hooks, or {format_rank_advice(option, 1)}."
            )
        for tensor in (*layer.module.parameters(), *layer.module.buffers()):
            if (other := owners.setdefault(id(tensor), layer.name)) != layer.name:
                raise UsageError(
                    f"Layer {layer.name} ({type(layer.module).__name__}) shares weights with layer {other}, which a "
                    f"partitioned network does not support. Untie the weights, or {format_rank_advice(option, 1)}."
                )


def format_rank_advice(option: str, ranks: int) -> str:
    """Return the part of an error message that suggests fewer ranks, such as "use --parts 3 or less"."""
    return f"use {flag(option)} {ranks} or less" if ranks > 1 else f"use {flag(option)} 1"


def is_trainable_layer(layer: PlannedLayer) -> bool:
    """Return whether the layer has trainable parameters."""
    return any(parameter.requires_grad for parameter in layer.module.parameters())


def estimate_layer_cost(layer: PlannedLayer) -> int:
    """Estimate a layer's relative compute cost as its number of parameters.

    For a convolution, this is multiplied by the number of output positions.
    """
    weights = sum(p.numel() for p in layer.module.parameters())
    positions = 1
    if isinstance(layer.module, nn.Conv2d):
        positions = layer.output_shape[1] * layer.output_shape[2]
    return weights * positions


Parallelism = Literal["tensor", "pipeline", "hybrid"]
PARALLELISMS: tuple[Parallelism, ...] = get_args(Parallelism)
_RESHAPING = (nn.Flatten, nn.Unflatten)


@dataclass(frozen=True, eq=False)
class Stage:
    """Group of consecutive layers that run without any communication between ranks.

    Attributes:
        input_layout: Slice of the inputs that each rank needs.
        output_layout: Slice of the outputs that each rank computes.
        layers: Layers of the stage.
    """

    input_layout: Layout
    output_layout: Layout
    layers: tuple[PlannedLayer, ...]


@dataclass(frozen=True, eq=False)
class SplitPlan:
    """Assignment of a network's layers to the ranks of one model-parallel replica.

    Attributes:
        ranks: Number of ranks per replica.
        parallelism: Kind of parallelism: "tensor", "pipeline" or "hybrid".
        inputs: Input shape of one example.
        data: Parameter-free layers before the first stage, which every rank applies to the whole batch.
        stages: Stages in forward order.
    """

    ranks: int
    parallelism: Parallelism
    inputs: Shape
    data: tuple[PlannedLayer, ...]
    stages: tuple[Stage, ...]

    @property
    def layers(self) -> list[PlannedLayer]:
        """All layers, in the network's order."""
        layers = [*self.data, *(layer for stage in self.stages for layer in stage.layers)]
        return sorted(layers, key=lambda layer: layer.number)

    @property
    def outputs(self) -> Layout:
        """Layout of the network's outputs across the ranks."""
        return self.stages[-1].output_layout

    @property
    def computes_loss(self) -> list[bool]:
        """Whether each rank computes the loss, as one flag per rank.

        A rank does so if it holds part of the network's outputs. It then gathers the rest.
        """
        return [start < stop for start, stop in self.outputs.intervals]


def build_split_plan(
    network: nn.Module,
    inputs: Shape,
    ranks: int,
    parallelism: Parallelism = "tensor",
    step: int = 1,
    *,
    balance_by_count: bool = False,
) -> SplitPlan:
    """Partition `network` over `ranks` ranks and return the model-parallel plan.

    Args:
        network: Sequence of layers, which may be on the meta device.
        inputs: Input shape of one example.
        ranks: Number of ranks per replica.
        parallelism: Kind of parallelism: "tensor", "pipeline" or "hybrid".
        step: Number of consecutive units that must stay on the same rank.
        balance_by_count: Whether to balance pipeline stages by their number of layers instead of their compute cost.
    """
    if parallelism not in PARALLELISMS:
        raise unknown_name("parallelism", parallelism, PARALLELISMS)
    option = "parts" if balance_by_count else "model_parallel"
    layers = list(trace_layers(network, inputs, option))
    if not any(map(is_trainable_layer, layers)):
        raise UsageError("Cannot partition a network that has no trainable parameters. Unfreeze at least one layer.")
    check_independent_weights(layers, option)
    owners = (
        _assign_pipeline_ranks(layers, ranks, option, balance_by_count=balance_by_count)
        if parallelism == "pipeline"
        else []
    )
    data, stages, reshapes = list[PlannedLayer](), list[Stage](), list[PlannedLayer]()
    input_shape = inputs
    for layer in layers:
        if isinstance(layer.module, _RESHAPING) and not has_hooks(layer.module):
            (reshapes if stages else data).append(layer)
        elif type(layer.module) in ELEMENTWISE_LAYERS and not has_hooks(layer.module):
            if stages:  # An elementwise layer commutes with reshaping, so it can join the previous stage.
                last = stages[-1]
                layer = replace(layer, intervals=last.layers[-1].intervals)
                stages[-1] = replace(last, layers=(*last.layers, layer))
            else:
                data.append(layer)
        else:
            stages = _append_stage(stages, _build_stage(layer, input_shape, ranks, parallelism, owners, step), reshapes)
            reshapes = []
        input_shape = layer.output_shape
    if reshapes:
        stages = _append_stage(
            stages,
            _build_single_rank_stage(reshapes, stages[-1].output_layout.shape, ranks, owners[-1] if owners else 0),
            [],
        )
    result = SplitPlan(ranks, parallelism, inputs, tuple(data), tuple(stages))
    if idle := sum(
        not any(layer.is_on_rank(rank) and is_trainable_layer(layer) for layer in result.layers[len(data) :])
        for rank in range(ranks)
    ):
        raise UsageError(
            f"The network has too few units for {ranks} ranks, so {idle} of them would have nothing to train. "
            f"Enlarge the network, or {format_rank_advice('model_parallel', ranks - idle)}."
        )
    return result


def _build_stage(
    layer: PlannedLayer, input_shape: Shape, ranks: int, parallelism: Parallelism, owners: Sequence[int], step: int
) -> Stage:
    """Build a stage (a group of layers without communication) that contains only `layer`."""
    if owners:
        return _build_single_rank_stage([layer], input_shape, ranks, owners[layer.number])
    if any(map(has_hooks, layer.module.modules())):
        raise UsageError(
            f"Layer {layer.name} ({type(layer.module).__name__}) has hooks or a replaced forward, which would see "
            f"only one shard. Use {flag('parallelism', 'pipeline')}, which does not shard layers."
        )
    if parallelism == "hybrid" and is_image_shape(input_shape) and is_image_shape(layer.output_shape):
        _reject_batch_norm(layer)
        shares = tuple((rank, rank + 1) for rank in range(ranks))
        layer = replace(layer, intervals=shares, shared=True)
        return Stage(Layout(input_shape, EXAMPLES, shares), Layout(layer.output_shape, EXAMPLES, shares), (layer,))
    sharding = shard_by_rows(layer.module, input_shape)
    if sharding is None or (layer.output_shape[1] < ranks and estimate_layer_cost(layer)):
        sharding = shard_by_units(layer.module, input_shape) or sharding
    if sharding is None:
        raise UsageError(
            f"Layer {layer.name} ({type(layer.module).__name__}) cannot be sharded. Use "
            f"{flag('parallelism', 'pipeline')}, or implement anabranch.models.parallel.layers.Divisible in the layer."
        )
    axis = sharding.cut_axis
    held = Layout(
        layer.output_shape, axis, split_evenly(layer.output_shape[axis - 1], ranks, step if axis == UNITS else 1)
    )
    needs = [sharding.needs(*interval) if interval[0] < interval[1] else (0, 0) for interval in held.intervals]
    if None in needs:
        wanted = _make_unsharded_layout(input_shape, [start < stop for start, stop in held.intervals])
    else:
        wanted = Layout(input_shape, axis, tuple(needed or (0, 0) for needed in needs))
    pieces = sharding.pieces(*held.intervals[0])
    shared = any(name not in pieces for name, _ in layer.module.named_parameters())
    if shared and not all(start < stop for start, stop in held.intervals):
        length = layer.output_shape[axis - 1]
        raise UsageError(
            f"Layer {layer.name} has only {length} output rows or units to divide over {ranks} ranks. "
            f"Switch to {flag('parallelism', 'pipeline')}, or {format_rank_advice('model_parallel', length)}."
        )
    return Stage(wanted, held, (replace(layer, sharding=sharding, intervals=held.intervals, shared=shared),))


def _build_single_rank_stage(layers: Sequence[PlannedLayer], input_shape: Shape, ranks: int, owner: int) -> Stage:
    """Build a stage whose `layers` all run on the single rank `owner`."""
    is_owner = [rank == owner for rank in range(ranks)]
    assigned = tuple(replace(layer, intervals=make_full_intervals(1, is_owner)) for layer in layers)
    return Stage(
        _make_unsharded_layout(input_shape, is_owner),
        _make_unsharded_layout(assigned[-1].output_shape, is_owner),
        assigned,
    )


def _append_stage(stages: list[Stage], new_stage: Stage, reshapes: Sequence[PlannedLayer]) -> list[Stage]:
    """Add a group of layers to the end of a model-parallel plan, and return the updated list of stages.

    `reshapes` are the reshape layers (such as Flatten) that precede the new stage. They are inserted before it.
    The new stage is merged into the last one if every rank already holds the inputs that it needs.
    """
    if reshapes:
        input_shape = stages[-1].output_layout.shape
        if wanted := _reshape_layout(new_stage.input_layout, input_shape):
            reshaping = tuple(replace(layer, intervals=new_stage.layers[0].intervals) for layer in reshapes)
            new_stage = replace(new_stage, input_layout=wanted, layers=(*reshaping, *new_stage.layers))
        else:
            stages = _append_stage(
                stages, _build_single_rank_stage(reshapes, input_shape, len(new_stage.output_layout.intervals), 0), []
            )
    if stages and new_stage.input_layout == stages[-1].output_layout:
        *before_last, last = stages
        return [
            *before_last,
            replace(last, output_layout=new_stage.output_layout, layers=(*last.layers, *new_stage.layers)),
        ]
    return [*stages, new_stage]


def _reshape_layout(wanted: Layout, shape: Shape) -> Layout | None:
    """Convert a sharding layout to the other side of a reshape layer, or return None if that needs communication.

    `wanted` is the layout to convert, and `shape` is the other shape of the activations.
    Each rank holds the same values in both layouts.
    """
    if wanted.axis == EXAMPLES:
        return replace(wanted, shape=shape)
    full_range = 0, wanted.shape[wanted.axis - 1]
    if all(interval in ((0, 0), full_range) for interval in wanted.intervals):
        return _make_unsharded_layout(shape, [interval == full_range for interval in wanted.intervals])
    return None


def _make_unsharded_layout(shape: Shape, selected: Sequence[bool]) -> Layout:
    return Layout(shape, UNITS, make_full_intervals(shape[0], selected))


def _reject_batch_norm(layer: PlannedLayer) -> None:
    """Raise UsageError if `layer` is batch normalization, which fails when the batch is split across ranks."""
    if is_batch_norm(layer.module):
        raise UsageError(
            f"Layer {layer.name} ({type(layer.module).__name__}) needs the whole batch, which hybrid parallelism "
            f"splits across ranks. Use {flag('parallelism', 'pipeline')}."
        )


def _assign_pipeline_ranks(
    layers: Sequence[PlannedLayer], ranks: int, option: str, *, balance_by_count: bool
) -> list[int]:
    """Assign consecutive layers to pipeline ranks so that the load is balanced, and return each layer's rank.

    The assignment minimizes the largest compute cost of any rank.
    """
    trained = [layer.number for layer in layers if is_trainable_layer(layer)]
    if len(trained) < ranks:
        alternative = "" if option == "parts" else f", or switch to {flag('parallelism', 'tensor')}"
        kind = (
            "weights"
            if len(trained) == sum(estimate_layer_cost(layer) > 0 for layer in layers)
            else "trainable weights"
        )
        raise UsageError(
            f"Each of the {ranks} ranks needs a layer with {kind}, but the network has only {len(trained)}. "
            f"Add layers, or {format_rank_advice(option, len(trained))}{alternative}."
        )
    costs = [min(estimate_layer_cost(layer), 1) if balance_by_count else estimate_layer_cost(layer) for layer in layers]
    cumulative = [0, *accumulate(costs)]
    # Each trainable layer stays on the same rank as the non-trainable layers that follow it.
    sums = [0, *(cumulative[number] for number in trained[1:]), cumulative[-1]]
    # This maps the number of trainable layers assigned so far to the largest cost per rank and the stage boundaries.
    best: dict[int, tuple[int, tuple[int, ...]]] = {0: (0, ())}
    for rank in range(ranks):
        ends = range(rank + 1, len(trained) - (ranks - rank - 1) + 1)
        best = {
            end: min(
                (max(max_cost, sums[end] - sums[start]), (*cuts, end))
                for start, (max_cost, cuts) in best.items()
                if start < end
            )
            for end in ends
        }
    cuts = best[len(trained)][1]
    owners, first = [], 0
    for rank, (_, end) in enumerate(pairwise((0, *cuts))):
        last = trained[end] if end < len(trained) else len(costs)
        owners += [rank] * (last - first)
        first = last
    return owners


class StageCost(NamedTuple):
    """Per-example compute cost of one stage of a model-parallel network on one rank.

    Costs are divided by the minibatch size of the whole model replica.

    Attributes:
        forward_flops: Matmul FLOPs of the forward pass.
        backward_flops: Backward matmul FLOPs: twice the forward count, except in the first layer, which needs
            no input gradient.
        units: Number of activations computed.
    """

    forward_flops: float
    backward_flops: float
    units: float


def compute_stage_costs(plan: SplitPlan, rank: int) -> list[StageCost]:
    """Return the compute cost of each stage on `rank`."""
    lowest = next(
        layer for layer in plan.stages[0].layers if _list_parameter_names(layer, rank) or not layer.is_on_rank(rank)
    )
    return [_compute_stage_cost(stage, rank, lowest) for stage in plan.stages]


def _compute_stage_cost(stage: Stage, rank: int, lowest: PlannedLayer) -> StageCost:
    parts = [(layer, *_compute_layer_cost(layer, stage, rank)) for layer in stage.layers if layer.is_on_rank(rank)]
    return StageCost(
        sum(flop for _, flop, _ in parts),
        sum(flop if layer is lowest else 2 * flop for layer, flop, _ in parts),
        sum(units for _, _, units in parts),
    )


def count_rank_parameters(plan: SplitPlan, rank: int) -> int:
    """Return the number of parameter elements that `rank` holds."""
    return sum(
        _count_shard_elements(layer, name, rank)
        for stage in plan.stages
        for layer in stage.layers
        for name in _list_parameter_names(layer, rank)
    )


def _compute_layer_cost(layer: PlannedLayer, stage: Stage, rank: int) -> tuple[float, float]:
    """Return the forward FLOPs and the number of activations of one layer on `rank`, per example."""
    weights = sum(
        _count_shard_elements(layer, name, rank)
        for name in _list_parameter_names(layer, rank)
        if name.endswith("weight")
    )
    positions, shape = 1, list(layer.output_shape)
    start, stop = layer.intervals[rank]
    share = (stop - start) / len(layer.intervals) if stage.output_layout.axis == EXAMPLES else 1.0
    if layer.sharding is not None:
        shape[layer.sharding.cut_axis - 1] = stop - start
    if isinstance(layer.module, nn.Conv2d):
        positions = math.prod(shape[1:])
    return 2 * weights * positions * share, math.prod(shape) * share


def _list_parameter_names(layer: PlannedLayer, rank: int) -> list[str]:
    return [name for name, _ in layer.module.named_parameters()] if layer.is_on_rank(rank) else []


def _count_shard_elements(layer: PlannedLayer, name: str, rank: int) -> int:
    parameter = layer.module.get_parameter(name)
    slices = layer.sharding.pieces(*layer.intervals[rank]) if layer.sharding else {}
    if name not in slices:
        return parameter.numel()
    axis, start, stop = slices[name]
    return parameter.numel() // parameter.shape[axis] * (stop - start)
