"""How much a run's training steps ask of a core: from the matrix products of its networks, or counted by torch."""

from dataclasses import replace

import torch
from torch import Tensor, nn
from torch.utils.flop_counter import FlopCounterMode

from anabranch.data import Dataset
from anabranch.models import DBN
from anabranch.objectives import Loss, back_propagation
from anabranch.objectives.factors import linear_layers
from anabranch.objectives.feedforward import fits
from anabranch.simulation.cluster import Load
from anabranch.simulation.cluster.description import LoadKind
from anabranch.training.model_checks import untouched
from anabranch.training.plans import FINE_TUNING, TRAINING
from anabranch.training.pretrain import layer_name
from anabranch.training.roofline import Products, works
from anabranch.training.run import ResolvedRun

COUNTED = 2  # examples with which a module of the user's own is tried; batch normalisation needs two


def load_of(products: Products, kind: LoadKind) -> Load:
    """The load of a step that computes `products`.

    Its activities are those of the units that a product leads to: upwards the outputs, downwards the inputs. Those of
    filters are what the layer below has computed, and not each window of it.
    """
    units = 0
    for number, call in products.calls:
        if call == "up" or (call == "down" and products.places):
            layer = number if call == "up" else number - 1
            units += products.matrices[layer][1] * (products.places[layer] if products.places else 1)
        elif call == "down":
            units += products.matrices[number][0]
    biases = sum(inputs * (kind == "contrastive") + outputs for inputs, outputs in products.matrices)
    weights = sum(inputs * outputs for inputs, outputs in products.matrices)
    return Load(kind, weights + biases, products.flop, units)


def loads(run: ResolvedRun, model: nn.Module, network: nn.Module | None) -> dict[str, Load]:
    """The load of each task of a run, by its name.

    Args:
        run: whose tasks they are.
        model: what is trained: a DBN, or another network.
        network: what a DBN is fine-tuned as, if it is.
    """
    known = works(run, model, network)
    if isinstance(model, DBN):
        names = [layer_name(number, rbm) for number, rbm in enumerate(model.layers)]
        found = {name: load_of(known[name].products, "contrastive") for name in names}
        for name, rbm in zip(names, model.layers, strict=True):
            both_phases = (0, *rbm.weight.shape, 2)
            shapes = tuple(rbm.weight.shape), (rbm.visible,), (rbm.hidden,)
            found[name] = replace(found[name], matrices=(both_phases,), shapes=shapes)
        if network is not None:
            found[FINE_TUNING] = _with_layers(load_of(known[FINE_TUNING].products, _kind(network)), network)
        return found
    if TRAINING in known:
        load = load_of(known[TRAINING].products, _kind(model))
        parameters, buffers = sum(p.numel() for p in model.parameters()), sum(b.nbytes for b in model.buffers())
        return {TRAINING: _with_layers(replace(load, parameters=parameters, buffers=buffers), model)}
    return {TRAINING: counted(model, run.dataset, run.parts.loss)}


def counted(module: nn.Module, dataset: Dataset, loss: Loss | None = None) -> Load:
    """The load of a gradient of `module`, whatever it computes: the FLOP that torch counts, and its parts' outputs."""
    batch = dataset.train.take(torch.arange(min(COUNTED, len(dataset.train))), next(module.parameters()).dtype)
    units = 0

    def count(_module: nn.Module, _inputs: object, output: object) -> None:
        nonlocal units
        units += output.numel() if isinstance(output, Tensor) else 0

    hooks = [part.register_forward_hook(count) for part in module.modules() if not list(part.children())]
    objective = back_propagation(module, loss=loss)
    with untouched(module), FlopCounterMode(display=False) as counter:
        objective.gradient(batch)
    for hook in hooks:
        hook.remove()
    with untouched(module):
        _, _, factors = objective.gradient_and_factors(batch)
    flop, activities = counter.get_total_flops() // len(batch), 2 * units // len(batch)  # forward and back
    buffers = sum(buffer.nbytes for buffer in module.buffers())
    matrices = tuple((one.start, *one.shape, len(one.below) // len(batch)) for one in factors)
    return Load(
        "autograd", len(objective.weights), flop, activities, buffers, matrices, tuple(objective.shapes() or ())
    )


def _with_layers(load: Load, network: nn.Module) -> Load:
    layers, load = linear_layers(network).items(), replace(load, shapes=tuple(p.shape for p in network.parameters()))
    return replace(load, matrices=tuple((start, one.out_features, one.in_features, 1) for one, start in layers))


def _kind(network: nn.Module) -> LoadKind:
    return "backprop" if fits(network) else "autograd"
