"""Evaluation results and images that a finished run saves, so that HTML reports need neither the model nor the data.

`evaluation.json` holds the number of test examples, the image shape, the evaluation results and the class names. For a
network other than a DBN, it also names the first layer's weights and describes the feature maps.

`pictures.safetensors` is written if the examples are images. Its tensors are uint8 [images, height, width], with a
trailing RGB dimension for color images:

    mistakes            the test examples listed in `evaluation.json`, worst first
    originals           the first test examples
    reconstructions.K   mean-field reconstructions of the originals through K layers of the DBN
    samples.K           visible means after GIBBS_STEPS of block Gibbs sampling in layer K, started at the originals
                        (RBMs only)
    maps.K              output of convolutional layer K for the first test example (float32, not uint8)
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
from anabranch.objectives.evaluation.classification import ClassificationResult
from anabranch.objectives.evaluation.regression import RegressionResult
from anabranch.seeding import generator
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.files import write_bytes, write_json
from anabranch.utils.tensorfile import serialize_tensors

MAX_LAYERS = 12
MAX_MAPS = 16  # per layer
MAX_PIXELS = 64  # per side
CONVOLUTIONS = (nn.Conv2d, nn.ConvTranspose2d, LocallyConnected, PartialConvolution)


@dataclass(frozen=True, eq=False)
class FeatureMaps:
    """The feature maps that one convolutional layer produces for one example.

    Attributes:
        layer: Number of the layer among the convolutional layers, from 1.
        modules: Class names of the modules applied, from the convolution to the last one before the next convolution.
        shape: Shape (maps, height, width) of the layer's full output.
        maps: Channel indices of the stored maps, largest norm first.
        values: Stored maps, float32 [stored, height, width]. Large maps are downsampled by average pooling.
    """

    layer: int
    modules: tuple[str, ...]
    shape: tuple[int, ...]
    maps: list[int]
    values: Tensor


@dataclass(eq=False)
class FeatureRecording:
    """The feature maps that forward hooks record while one example passes through a network.

    Attributes:
        pixels: Number of values in the example.
        image_shape: Shape (channels, height, width) of the input to the first convolution, or None if unknown.
        layers: Feature maps of the convolutional layers, in call order.
        convolutions: Number of convolutions called. A convolution with 1x1 output has no entry in `layers`.
        first: First module called that has a weight matrix or filters.
    """

    pixels: int = 0
    image_shape: tuple[int, ...] | None = None
    layers: list[FeatureMaps] = field(default_factory=list)
    convolutions: int = 0
    first: nn.Module | None = None
    _in_layer: bool = False

    def as_json(self) -> dict[str, Any]:
        """Return the feature map metadata for `evaluation.json`, or {} for a network without convolutions."""
        maps = [
            {"layer": entry.layer, "modules": entry.modules, "shape": entry.shape, "maps": entry.maps}
            for entry in self.layers
        ]
        return {"convolutions": self.convolutions, "feature_maps": maps} if self.convolutions else {}

    def tensors(self) -> dict[str, Tensor]:
        """Return the feature map tensors for `pictures.safetensors`, by name."""
        return {f"maps.{entry.layer}": entry.values for entry in self.layers}

    def record(self, module: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        """Record the output of `module`. This method is registered as a forward hook."""
        is_convolution, weight = isinstance(module, CONVOLUTIONS), getattr(module, "weight", None)
        if self.first is None and isinstance(weight, Tensor) and weight.ndim > 1:
            self.first = module
        if not self.convolutions and self.image_shape is None:
            images = [x for x in (inputs if is_convolution else (*inputs, output)) if _is_image(x)]
            self.image_shape = next((tuple(x.shape[1:]) for x in images if x.numel() == self.pixels), None)
        self.convolutions += is_convolution
        self._in_layer = _is_image(output) and (
            is_convolution or (self._in_layer and output.shape[1] == self.layers[-1].shape[0])
        )
        if self._in_layer:
            previous_modules = () if is_convolution else self.layers.pop().modules
            self.layers.append(
                _select_most_active(output[0], self.convolutions, (*previous_modules, type(module).__name__))
            )


@torch.no_grad()
def record_feature_maps(network: nn.Module, examples: Examples, dtype: torch.dtype) -> FeatureRecording:
    """Run the first example through `network` and return its feature maps, which are empty without convolutions.

    If there are more than `MAX_LAYERS` layers, an evenly spaced subset is kept, including the first and the last.
    """
    recording = FeatureRecording()
    if not any(isinstance(module, CONVOLUTIONS) for module in network.modules()):
        return recording
    # User code may raise anything. The run has finished, and the maps recorded up to that point are still valid.
    with suppress(Exception), evaluating(network), ExitStack() as hooks:
        batch = examples.take(torch.arange(1), dtype)
        recording.pixels = batch.x.numel()
        for module in network.modules():
            if isinstance(module, CONVOLUTIONS) or not any(module.children()):
                hooks.enter_context(module.register_forward_hook(recording.record))
        batch.through(network)
    last = len(recording.layers) - 1
    if last >= MAX_LAYERS:
        recording.layers = [recording.layers[round(n * last / (MAX_LAYERS - 1))] for n in range(MAX_LAYERS)]
    return recording


def _is_image(value: Any) -> bool:
    """Return whether `value` is a tensor [1, channels, height, width] with more than one pixel per channel."""
    return isinstance(value, Tensor) and value.ndim == 4 and len(value) == 1 and value.shape[2:].numel() > 1


def _select_most_active(maps: Tensor, layer: int, modules: tuple[str, ...]) -> FeatureMaps:
    """Return copies of the `MAX_MAPS` feature maps with the largest norm, downsampled for the report.

    Copies are needed because the next module may modify its input in place.
    """
    chosen = maps.float().flatten(1).norm(dim=1).argsort(descending=True, stable=True)[:MAX_MAPS]
    window = math.ceil(max(maps.shape[1:]) / MAX_PIXELS)
    values = F.avg_pool2d(maps[chosen].float(), window, ceil_mode=True)
    return FeatureMaps(layer, modules, tuple(maps.shape), chosen.tolist(), values)


SHOWN_EXAMPLES = 16
GIBBS_STEPS = 100
_MAX_COLUMNS = 30
_RGB_CHANNELS = 3  # red, green and blue
_STREAM = int.from_bytes(b"gallery")


def write_report_assets(
    folder: RunDirectory,
    dataset: Dataset,
    model: nn.Module,
    evaluation: ClassificationResult | RegressionResult | None,
    dtype: torch.dtype,
    seed: int,
    *,
    sampled: bool = True,
) -> None:
    """Write the inputs of the HTML report: `evaluation.json` and, for image data, `pictures.safetensors`.

    Args:
        folder: Run directory.
        dataset: Dataset whose test examples are shown.
        model: Trained model. The layers of a DBN or a convolutional network are visualized too.
        evaluation: Test results of the classifier or the regression, if there is one.
        dtype: Floating-point dtype of the model.
        seed: Seed for Gibbs sampling.
        sampled: Whether to draw samples from a DBN's layers. Layers trained as autoencoders cannot be sampled.
    """
    recording = record_feature_maps(model, dataset.test, dtype)
    shape = _image_shape(dataset, recording)
    content: dict[str, Any] = {"image_shape": shape if shape and len(shape) == 2 else None, "gibbs_steps": GIBBS_STEPS}
    if not isinstance(model, DBN):
        content |= {"first_layer": _find_first_weight_name(model, recording.first)} | recording.as_json()
    content |= evaluation.as_json() if evaluation else {"examples": len(dataset.test)}
    annotate_mistakes(content.get("mistakes", []), dataset.test, dataset.preparation)
    if dataset.classes:
        names, outputs = (
            dataset.class_names,
            len(evaluation.counts) if isinstance(evaluation, ClassificationResult) else 0,
        )
        content["class_names"] = [*names, *map(str, range(len(names), outputs))]  # Outputs may outnumber classes.
    write_json(folder.evaluation, content)
    tensors = recording.tensors()
    if shape is not None:
        images = _take_images(dataset.test, [mistake["row"] for mistake in content.get("mistakes", ())], dtype)
        if isinstance(model, DBN):
            images |= make_layer_images(model, images["originals"], seed, sampled=sampled)
        unscaled = _undo_pixel_scaling(images, dataset)
        tensors |= to_uint8_images(
            unscaled or images, shape, (0.0, 1.0) if unscaled else get_display_range(images["originals"])
        )
    if tensors:
        write_bytes(folder.images, serialize_tensors(tensors))


def annotate_mistakes(mistakes: list[dict[str, Any]], examples: Examples, preparation: Preparation | None) -> None:
    """Annotate each mispredicted example in `mistakes` with its location in the source data.

    For tabular data with few columns, the example's feature values are added too.
    """
    narrow = (
        preparation
        and preparation.kind == "table"
        and not preparation.scaling.binary
        and 0 < len(preparation.columns) <= _MAX_COLUMNS
    )
    for mistake in mistakes:
        if examples.origin is not None:
            mistake[examples.origin.kind] = examples.origin.places[[mistake["row"]]].tolist()[0]
        if preparation and narrow:
            mistake["cells"] = preparation.decode_row(
                examples.take(torch.tensor([mistake["row"]]), torch.float64).x.flatten()
            )


def _image_shape(dataset: Dataset, recording: FeatureRecording) -> tuple[int, ...] | None:
    """Return (height, width) for grayscale images, (3, height, width) for color images, or None for other data.

    If the dataset has flat rows, the shape in which the network's first convolution received them is used.
    """
    if dataset.image_shape is not None:
        return dataset.image_shape
    shapes = [shape for shape in (dataset.shape, recording.image_shape) if shape is not None and len(shape) == 3]
    return next((shape[1:] if shape[0] == 1 else shape for shape in shapes if shape[0] in (1, _RGB_CHANNELS)), None)


def _take_images(test: Examples, mistakes: list[int], dtype: torch.dtype) -> dict[str, Tensor]:
    """Return the images for the report: the first few test examples and the worst mispredicted ones.

    The keys are "originals" and "mistakes".
    """
    images = {"originals": test.take(torch.arange(min(SHOWN_EXAMPLES, len(test))), dtype).x}
    if mistakes:
        images["mistakes"] = test.take(torch.tensor(mistakes), dtype).x
    return images


def _undo_pixel_scaling(images: dict[str, Tensor], dataset: Dataset) -> dict[str, Tensor]:
    """Return `images` with the dataset's per-pixel scaling undone, or {} if it has no per-pixel scaling."""
    if dataset.preparation is None:
        return {}
    unscaled = {name: dataset.preparation.scaling.brightness(values) for name, values in images.items()}
    return {name: values for name, values in unscaled.items() if values is not None}


def _find_first_weight_name(model: nn.Module, first_called: nn.Module | None) -> str | None:
    """Return the name of the first layer's weight matrix or filters.

    The first layer is `first_called` if it is known, and otherwise the first in registration order.
    """
    if first_called is not None:
        return next(f"{name}.weight".lstrip(".") for name, module in model.named_modules() if module is first_called)
    return next((name for name, p in model.named_parameters() if ".weight" in name and p.ndim > 1), None)


@torch.no_grad()
def make_layer_images(dbn: DBN, originals: Tensor, seed: int, *, sampled: bool = True) -> dict[str, Tensor]:
    """Return each DBN layer's reconstructions of the images `originals`, and Gibbs samples if `sampled` is true.

    `originals` and each returned tensor have shape [n, input].
    """
    images, layer_input = dict[str, Tensor](), originals
    for number, rbm in enumerate(dbn.layers, 1):
        if sampled:
            rng = generator(_STREAM, seed, number)
            visible = rbm.sample(len(layer_input), steps=GIBBS_STEPS - 1, generator=rng, start=layer_input)
            images[f"samples.{number}"] = dbn.propagate_down(
                rbm.visible_mean(rbm.sample_hidden(visible, rng)), number - 1
            )
        layer_input = rbm(layer_input)
        images[f"reconstructions.{number}"] = dbn.propagate_down(layer_input, number)
    return images


def get_display_range(originals: Tensor) -> tuple[float, float]:
    """Return the values to draw as black and white: 0 and 1 for probabilities, otherwise the minimum and maximum."""
    low, high = float(originals.min()), float(originals.max())
    return (0.0, 1.0) if low >= 0 and high <= 1 else (low, high)


def to_uint8_images(
    images: dict[str, Tensor], shape: tuple[int, ...], limits: tuple[float, float]
) -> dict[str, Tensor]:
    """Convert flattened images to uint8 images of shape [n, height, width], or [n, height, width, 3] for RGB.

    Values outside `limits` are clipped.
    """
    low, high = limits
    scaled = {name: (values.double() - low) / max(high - low, 1e-12) for name, values in images.items()}
    tiles = {name: (255 * x).round_().clamp_(0, 255).to(torch.uint8).view(-1, *shape) for name, x in scaled.items()}
    return tiles if len(shape) == 2 else {name: x.movedim(1, -1).contiguous() for name, x in tiles.items()}
