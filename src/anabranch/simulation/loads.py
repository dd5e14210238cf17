"""Estimates of the computation in a training step, from a network's matmuls or from a trace of the module."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import torch
from torch import nn

from anabranch.data import Dataset
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.models import DBN
from anabranch.models.flat import find_aliases, trained_parameters
from anabranch.objectives import Loss
from anabranch.objectives.factors import linear_layers
from anabranch.objectives.feedforward import is_sigmoid_mlp
from anabranch.simulation.cluster import Load
from anabranch.simulation.cluster.description import LoadKind
from anabranch.simulation.profiles import ModelProfile
from anabranch.simulation.profiles.tracing import StepTrace, StepTracer
from anabranch.training.plans import FINE_TUNING, TRAINING
from anabranch.training.pretrain import layer_name
from anabranch.training.roofline import Matmuls, get_work_by_task
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch
from anabranch.utils.notices import notice

FLOP_COUNT_BATCH_SIZE = (
    2  # Batch size for counting the FLOPs of a custom module. Batch normalization needs two examples.
)


@dataclass(frozen=True)
class VariableLoad(Load):
    """The load of the first examples of a dataset whose batches differ in shape.

    Attributes:
        for_batch: Function that returns the load per example of a given batch.
    """

    for_batch: Callable[[Batch], Load] = field(kw_only=True, compare=False)


def estimate_step_load(products: Matmuls, kind: LoadKind) -> Load:
    """Estimate the FLOPs and activations of a training step from its matrix multiplications, `products`.

    Each matmul contributes the activations that it produces: the layer's outputs in the forward pass, and its inputs
    in the backward pass. The inputs of a convolution count once, not once for each window that contains them.
    """
    units = 0
    for number, call in products.calls:
        if call == "up" or (call == "down" and products.positions):
            layer = number if call == "up" else number - 1
            units += products.matrices[layer][1] * (products.positions[layer] if products.positions else 1)
        elif call == "down":
            units += products.matrices[number][0]
    biases = sum(inputs * (kind == "contrastive") + outputs for inputs, outputs in products.matrices)
    weights = sum(inputs * outputs for inputs, outputs in products.matrices)
    return Load(kind, weights + biases, products.flop, units)


def estimate_task_loads(run: ResolvedRun, model: nn.Module, network: nn.Module | None) -> dict[str, Load]:
    """Estimate the computation per step in each training phase of `run`, such as a DBN layer or fine-tuning.

    The result is keyed by the name of the phase.

    Args:
        run: The resolved run.
        model: The model to train, a DBN or another network.
        network: The classifier that a DBN is fine-tuned as, or None without fine-tuning.
    """
    task_work = get_work_by_task(run, model, network)
    if isinstance(model, DBN):
        names = [layer_name(number, rbm) for number, rbm in enumerate(model.layers)]
        task_loads = {name: estimate_step_load(task_work[name].matmuls, "contrastive") for name in names}
        for name, rbm in zip(names, model.layers, strict=True):
            both_phases = (0, rbm.weight.shape[0], rbm.weight.shape[1], 2)
            shapes = tuple(rbm.weight.shape), (rbm.visible,), (rbm.hidden,)
            task_loads[name] = replace(task_loads[name], matrices=(both_phases,), shapes=shapes)
        if network is not None:
            task_loads[FINE_TUNING] = _add_layer_shapes(
                estimate_step_load(task_work[FINE_TUNING].matmuls, _get_load_kind(network)), network
            )
        return task_loads
    if TRAINING in task_work:
        load = estimate_step_load(task_work[TRAINING].matmuls, _get_load_kind(model))
        parameters, buffers = sum(p.numel() for p in model.parameters()), sum(b.nbytes for b in model.buffers())
        return {TRAINING: _add_layer_shapes(replace(load, parameters=parameters, buffers=buffers), model)}
    return {TRAINING: count_module_load(model, run.dataset, run.user_objects.loss)}


def add_profile(load: Load, module: nn.Module, run: ResolvedRun) -> Load:
    """Return `load` with the cost of each layer of `module`, which is traced unless `load` already has it."""
    if load.profile:
        return load
    return replace(load, profile=count_module_load(module, run.dataset, run.user_objects.loss).profile)


def count_module_load(module: nn.Module, dataset: Dataset, loss: Loss | None = None) -> Load:
    """Count the FLOPs and activations per example of an arbitrary module by tracing a forward and backward pass.

    The result is a `VariableLoad` if the shape of an example can differ between batches, as with padded sequences.
    """
    rows, name = dataset.train, type(module).__name__
    first = rows.take(torch.arange(min(FLOP_COUNT_BATCH_SIZE, len(rows))), next(module.parameters()).dtype)
    tracer = StepTracer(name, module, loss)
    trace = tracer.trace(first)
    if warning := trace.describe_uncounted(name):
        notice(warning)
    trained = trained_parameters(module)
    aliased = {id(trained[index]) for alias in find_aliases(trained) for index in (alias.index, alias.owner)}
    sizes = {at: layer.weight.shape for layer, at in linear_layers(module).items() if id(layer.weight) not in aliased}
    parameters, shapes = sum(p.numel() for p in trained), tuple(p.shape for p in trained)
    buffers = sum(buffer.nbytes for buffer in module.buffers())

    def make_load(trace: StepTrace, examples: int) -> Load:
        factors = sorted(trace.factor_rows.items())
        matrices = tuple((at, sizes[at][0], sizes[at][1], count // examples) for at, count in factors if at in sizes)
        activations = 2 * trace.activations // examples  # forward and backward
        profile = ModelProfile(name, trace.layers)
        return Load("autograd", parameters, trace.flops // examples, activations, buffers, matrices, shapes, profile)

    load = make_load(trace, len(first))
    if not (isinstance(rows, LazyExamples) and (first.inputs is not None or rows.variable_targets)):
        return load
    if trace.used_weights and not tracer.detach():
        notice(f"{name} cannot be copied, so every batch is assumed to have the shape of the first examples.")
        return load
    loads: dict[tuple[torch.Size, ...], Load] = {}
    example_shapes, lock = [shape[1:] for shape in _get_shapes(first)], threading.Lock()

    def for_batch(batch: Batch) -> Load:
        key = _get_shapes(batch)
        if [shape[1:] for shape in key] == example_shapes:
            return load
        with lock:  # All ranks share the tracer.
            if key not in loads:
                loads[key] = make_load(tracer.trace(batch), len(batch))
        return loads[key]

    return VariableLoad(**vars(load), for_batch=for_batch)


def _get_shapes(batch: Batch) -> tuple[torch.Size, ...]:
    return tuple(x.shape for x in (*batch.tensors, batch.y) if x is not None)


def _add_layer_shapes(load: Load, network: nn.Module) -> Load:
    layers, load = linear_layers(network).items(), replace(load, shapes=tuple(p.shape for p in network.parameters()))
    return replace(load, matrices=tuple((start, layer.out_features, layer.in_features, 1) for layer, start in layers))


def _get_load_kind(network: nn.Module) -> LoadKind:
    return "backprop" if is_sigmoid_mlp(network) else "autograd"
