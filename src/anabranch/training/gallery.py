"""What a finished run leaves to be looked at, for reports that have neither the network nor the data.

`evaluation.json`: how many test examples there are, the shape of their images, the name of the first layer's weights
and the feature maps of a network that is no DBN, what the classifier made of the examples, and what the data call the
classes.
`pictures.safetensors`, where the examples are images, each [images, height, width] bytes, in colour with a last
dimension of red, green and blue:

    mistakes            the test examples that `evaluation.json` lists, the worst first
    originals           the first test examples
    reconstructions.K   the same, up through K layers of the DBN and down again, mean-field
    samples.K           visible means after GIBBS_STEPS of block Gibbs sampling in layer K, begun at the originals;
                        of RBMs alone
    maps.K              not bytes but float32: what comes out of the convolutional layer K for the first test example
"""

import math
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.data import Dataset, Examples, Preparation
from anabranch.models import DBN
from anabranch.models.convolutional.modules import LocallyConnected, PartialConvolution
from anabranch.models.modes import evaluating
from anabranch.objectives.evaluation.classification import Judgement
from anabranch.objectives.evaluation.regression import Regression
from anabranch.seeding import generator
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import write_bytes, write_json
from anabranch.utils.tensorfile import tensor_bytes

# What a convolutional network makes of one example: the maps between its layers, as hooks on its modules see them.


MOST_LAYERS = 12
MOST_MAPS = 16  # of a layer
MOST_PIXELS = 64  # along a side
CONVOLUTIONS = (nn.Conv2d, nn.ConvTranspose2d, LocallyConnected, PartialConvolution)


@dataclass(frozen=True, eq=False)
class FeatureMaps:
    """What comes out of a convolutional layer.

    Attributes:
        layer: its number among the convolutional layers, from 1.
        modules: the kinds of those that the example has passed, from the convolution to the last before the next.
        shape: (maps, height, width) of all.
        maps: the numbers of those that are kept, the most active first.
        values: [kept, height, width] float32; of large maps the means of windows.
    """

    layer: int
    modules: tuple[str, ...]
    shape: tuple[int, ...]
    maps: list[int]
    values: Tensor


@dataclass(eq=False)
class Features:
    """What was seen of an example on its way through a network.

    Attributes:
        pixels: how many numbers the example has.
        picture: (channels, height, width) in which it came to the first convolution; None: not seen.
        layers: the convolutional ones, in the order in which they were called.
        convolutions: how many were called; those that leave single pixels have no maps.
        first: the first module called that has a matrix of weights, or filters.
    """

    pixels: int = 0
    picture: tuple[int, ...] | None = None
    layers: list[FeatureMaps] = field(default_factory=list)
    convolutions: int = 0
    first: nn.Module | None = None
    _goes_on: bool = False

    def as_json(self) -> dict[str, Any]:
        """All but the values, for `evaluation.json`; empty of a network without convolutions."""
        maps = [
            {"layer": one.layer, "modules": one.modules, "shape": one.shape, "maps": one.maps} for one in self.layers
        ]
        return {"convolutions": self.convolutions, "feature_maps": maps} if self.convolutions else {}

    def tensors(self) -> dict[str, Tensor]:
        """The values, for `pictures.safetensors`."""
        return {f"maps.{one.layer}": one.values for one in self.layers}

    def see(self, module: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        """Note the output of a module; a forward hook."""
        begins, weight = isinstance(module, CONVOLUTIONS), getattr(module, "weight", None)
        if self.first is None and isinstance(weight, Tensor) and weight.ndim > 1:
            self.first = module
        if not self.convolutions and self.picture is None:
            passed = [x for x in (inputs if begins else (*inputs, output)) if _is_picture(x)]
            self.picture = next((tuple(x.shape[1:]) for x in passed if x.numel() == self.pixels), None)
        self.convolutions += begins
        self._goes_on = _is_picture(output) and (
            begins or (self._goes_on and output.shape[1] == self.layers[-1].shape[0])
        )
        if self._goes_on:
            before = () if begins else self.layers.pop().modules
            self.layers.append(_most_active(output[0], self.convolutions, (*before, type(module).__name__)))


@torch.no_grad()
def features(network: nn.Module, examples: Examples, dtype: torch.dtype) -> Features:
    """What `network` makes of the first example, in `dtype`; nothing of a network without convolutions.

    Of more than MOST_LAYERS layers those are kept that lie evenly from the first to the last.
    """
    found = Features()
    if not any(isinstance(module, CONVOLUTIONS) for module in network.modules()):
        return found
    # A user's code may raise anything, and the run is finished: what was seen until then is right all the same.
    with suppress(Exception), evaluating(network), ExitStack() as hooks:
        batch = examples.take(torch.arange(1), dtype)
        found.pixels = batch.x.numel()
        for module in network.modules():
            if isinstance(module, CONVOLUTIONS) or not any(module.children()):
                hooks.enter_context(module.register_forward_hook(found.see))
        batch.through(network)
    last = len(found.layers) - 1
    if last >= MOST_LAYERS:
        found.layers = [found.layers[round(n * last / (MOST_LAYERS - 1))] for n in range(MOST_LAYERS)]
    return found


def _is_picture(value: Any) -> bool:
    """Whether it is [1, channels, height, width], of more than single pixels."""
    return isinstance(value, Tensor) and value.ndim == 4 and len(value) == 1 and value.shape[2:].numel() > 1


def _most_active(maps: Tensor, layer: int, modules: tuple[str, ...]) -> FeatureMaps:
    """Those of the largest norm. They are copied, for the next module may write over them."""
    chosen = maps.float().flatten(1).norm(dim=1).argsort(descending=True, stable=True)[:MOST_MAPS]
    window = math.ceil(max(maps.shape[1:]) / MOST_PIXELS)
    values = F.avg_pool2d(maps[chosen].float(), window, ceil_mode=True)
    return FeatureMaps(layer, modules, tuple(maps.shape), chosen.tolist(), values)


SHOWN = 16
GIBBS_STEPS = 100
_MOST_COLUMNS = 30
_COLOURS = 3  # red, green and blue
_STREAM = int.from_bytes(b"gallery")


def write_gallery(
    folder: RunDirectory,
    dataset: Dataset,
    model: nn.Module,
    judgement: Judgement | Regression | None,
    dtype: torch.dtype,
    seed: int,
    *,
    sampled: bool = True,
) -> None:
    """Write `evaluation.json` and, of images, `pictures.safetensors`.

    Args:
        folder: of the run.
        dataset: whose test examples are shown.
        model: what was trained; of a DBN and of a convolutional network the layers are shown, too.
        judgement: of the classifier or the regression, if there is one.
        dtype: of the model's arithmetic.
        seed: of the sampling.
        sampled: whether a DBN's layers are sampled from; those that were trained as autoencoders cannot be.
    """
    seen = features(model, dataset.test, dtype)
    shape = _image_shape(dataset, seen)
    content: dict[str, Any] = {"image_shape": shape if shape and len(shape) == 2 else None, "gibbs_steps": GIBBS_STEPS}
    if not isinstance(model, DBN):
        content |= {"first_layer": _first_layer(model, seen.first)} | seen.as_json()
    content |= judgement.as_json() if judgement else {"examples": len(dataset.test)}
    locate(content.get("mistakes", []), dataset.test, dataset.preparation)
    if dataset.classes:
        names, outputs = dataset.class_names, len(judgement.counts) if isinstance(judgement, Judgement) else 0
        content["class_names"] = [*names, *map(str, range(len(names), outputs))]  # some may not occur in the data
    write_json(folder.evaluation, content)
    tensors = seen.tensors()
    if shape is not None:
        images = _examples(dataset.test, [one["row"] for one in content.get("mistakes", ())], dtype)
        if isinstance(model, DBN):
            images |= layer_images(model, images["originals"], seed, sampled=sampled)
        stored = _as_stored(images, dataset)
        tensors |= as_bytes(stored or images, shape, (0.0, 1.0) if stored else limits(images["originals"]))
    if tensors:
        write_bytes(folder.pictures, tensor_bytes(tensors))


def locate(mistakes: list[dict[str, Any]], examples: Examples, preparation: Preparation | None) -> None:
    """Add to each mistake where it is stored, and the cells of its row if that is one of a narrow table."""
    narrow = (
        preparation
        and preparation.kind == "table"
        and not preparation.scaling.binary
        and 0 < len(preparation.columns) <= _MOST_COLUMNS
    )
    for one in mistakes:
        if examples.origin is not None:
            one[examples.origin.kind] = examples.origin.places[[one["row"]]].tolist()[0]
        if preparation and narrow:
            one["cells"] = preparation.cells(examples.take(torch.tensor([one["row"]]), torch.float64).x.flatten())


def _image_shape(dataset: Dataset, seen: Features) -> tuple[int, ...] | None:
    """(height, width) of grey images, (3, height, width) of those in colour; None where the examples are neither.

    Rows of pixels may be images to the network alone.
    """
    if dataset.image_shape is not None:
        return dataset.image_shape
    known = [shape for shape in (dataset.shape, seen.picture) if shape is not None and len(shape) == 3]
    return next((shape[1:] if shape[0] == 1 else shape for shape in known if shape[0] in (1, _COLOURS)), None)


def _examples(test: Examples, mistakes: list[int], dtype: torch.dtype) -> dict[str, Tensor]:
    """The first of them, and the worst mistakes."""
    found = {"originals": test.take(torch.arange(min(SHOWN, len(test))), dtype).x}
    if mistakes:
        found["mistakes"] = test.take(torch.tensor(mistakes), dtype).x
    return found


def _as_stored(images: dict[str, Tensor], dataset: Dataset) -> dict[str, Tensor]:
    """Their brightness before each pixel got a scale of its own; nothing where none has."""
    if dataset.preparation is None:
        return {}
    found = {name: dataset.preparation.scaling.brightness(values) for name, values in images.items()}
    return {name: values for name, values in found.items() if values is not None}


def _first_layer(model: nn.Module, called: nn.Module | None) -> str | None:
    """The name of the first weights, a matrix or filters: of what was `called` first, or in the order of making."""
    if called is not None:
        return next(f"{name}.weight".lstrip(".") for name, module in model.named_modules() if module is called)
    return next((name for name, p in model.named_parameters() if ".weight" in name and p.ndim > 1), None)


@torch.no_grad()
def layer_images(dbn: DBN, originals: Tensor, seed: int, *, sampled: bool = True) -> dict[str, Tensor]:
    """Reconstructions of every layer, and samples, by name, from `originals` [n, input] to [n, input] each."""
    found, below = dict[str, Tensor](), originals
    for number, rbm in enumerate(dbn.layers, 1):
        if sampled:
            chance = generator(_STREAM, seed, number)
            visible = rbm.sample(len(below), steps=GIBBS_STEPS - 1, generator=chance, start=below)
            found[f"samples.{number}"] = dbn.down_from(rbm.visible_mean(rbm.sample_hidden(visible, chance)), number - 1)
        below = rbm(below)
        found[f"reconstructions.{number}"] = dbn.down_from(below, number)
    return found


def limits(originals: Tensor) -> tuple[float, float]:
    """The values that are drawn black and white: 0 and 1 of probabilities, else the least and the greatest."""
    low, high = float(originals.min()), float(originals.max())
    return (0.0, 1.0) if low >= 0 and high <= 1 else (low, high)


def as_bytes(images: dict[str, Tensor], shape: tuple[int, ...], limits: tuple[float, float]) -> dict[str, Tensor]:
    """[n, values] to bytes [n, height, width], or [n, height, width, 3] of a `shape` (3, height, width).

    What is beyond the limits is cut off.
    """
    low, high = limits
    scaled = {name: (values.double() - low) / max(high - low, 1e-12) for name, values in images.items()}
    tiles = {name: (255 * x).round_().clamp_(0, 255).to(torch.uint8).view(-1, *shape) for name, x in scaled.items()}
    return tiles if len(shape) == 2 else {name: x.movedim(1, -1).contiguous() for name, x in tiles.items()}
