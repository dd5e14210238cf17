"""Estimates of the computation in a training step, from a network's matmuls or from PyTorch's FLOP counter."""

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from anabranch.data import Dataset
from anabranch.models import DBN
from anabranch.objectives import Loss, back_propagation
from anabranch.objectives.factors import linear_layers
from anabranch.objectives.feedforward import is_sigmoid_mlp
from anabranch.simulation.cluster import Load
from anabranch.simulation.cluster.description import LoadKind
from anabranch.training.model_checks import preserving_module_and_rng
from anabranch.training.plans import FINE_TUNING, TRAINING
from anabranch.training.pretrain import layer_name
from anabranch.training.roofline import Matmuls, get_work_by_task
from anabranch.training.run import ResolvedRun

FLOP_COUNT_BATCH_SIZE = (
    2  # Batch size for counting the FLOPs of a custom module. Batch normalization needs two examples.
)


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
            both_phases = (0, *rbm.weight.shape, 2)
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


def count_module_load(module: nn.Module, dataset: Dataset, loss: Loss | None = None) -> Load:
    """Measure the FLOPs and activations per example of an arbitrary module by running a forward and backward pass."""
    batch = dataset.train.take(
        torch.arange(min(FLOP_COUNT_BATCH_SIZE, len(dataset.train))), next(module.parameters()).dtype
    )
    units = 0

    def count(_module: nn.Module, _inputs: object, output: object) -> None:
        nonlocal units
        units += output.numel() if isinstance(output, Tensor) else 0

    hooks = [leaf.register_forward_hook(count) for leaf in module.modules() if not list(leaf.children())]
    objective = back_propagation(module, loss=loss)
    with preserving_module_and_rng(module), FlopCounterMode(display=False) as counter:
        objective.gradient(batch)
    for hook in hooks:
        hook.remove()
    with preserving_module_and_rng(module):
        _, _, factors = objective.gradient_and_factors(batch)
    flop, activations = counter.get_total_flops() // len(batch), 2 * units // len(batch)  # forward and backward
    buffers = sum(buffer.nbytes for buffer in module.buffers())
    matrices = tuple((factor.start, *factor.shape, len(factor.below) // len(batch)) for factor in factors)
    return Load(
        "autograd", len(objective.weights), flop, activations, buffers, matrices, tuple(objective.shapes() or ())
    )


def _add_layer_shapes(load: Load, network: nn.Module) -> Load:
    layers, load = linear_layers(network).items(), replace(load, shapes=tuple(p.shape for p in network.parameters()))
    return replace(load, matrices=tuple((start, layer.out_features, layer.in_features, 1) for layer, start in layers))


def _get_load_kind(network: nn.Module) -> LoadKind:
    return "backprop" if is_sigmoid_mlp(network) else "autograd"
