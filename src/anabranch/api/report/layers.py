"""The images of a report: receptive fields, filters, reconstructions and samples, tiled and encoded as PNG."""

import io
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from anabranch.api.report.page import SIGN_COLORS, Picture, Section, Table
from anabranch.api.report.records import Json, Run, read_tensors
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.charts import format_value
from anabranch.utils.formatting import format_count

Pixels = NDArray[np.uint8]
Values = NDArray[Any]

TILE_SPACING = 1  # pixels between the tiles of a grid
MAX_GRID_WIDTH = 340  # Maximum display width of a grid, in CSS pixels.
NEGATIVE_COLOR, ZERO_COLOR, POSITIVE_COLOR = (
    (0, 114, 178),
    (250, 250, 250),
    (213, 94, 0),
)  # Okabe and Ito's blue and vermillion
STRIP_COLUMNS, STRIP_WIDTH = 8, 480  # Images per row of the input examples, and the row's width in CSS pixels.


def build_layers_section(run: Run) -> Section | None:
    """Build the section with images of the layers' weights and outputs. Return None if there are no images."""
    images = read_tensors(RunDirectory(run.folder).images)
    shape = infer_image_shape(run)
    fields = plot_layer_fields(read_layer_weights(run), shape) if shape else []
    steps = (run.evaluation or {}).get("gibbs_steps", 0)
    filters = plot_filters(run)
    parts = [*([filters] if filters else []), *plot_all_feature_maps(run, images)]
    if "originals" in images and not parts:
        parts.append(_plot_inputs(images, run.eval_split))
    pretrained = sum(name.startswith("reconstructions.") for name in images)
    layers = max(len(fields), pretrained)  # Models of color images have no receptive field images.
    for layer in range(1, layers + 1):
        parts += [*fields[layer - 1 : layer], *_plot_reconstructions(images, layer, steps)]
    if not parts:
        return None
    text = ["Images of the pretrained layers, before the network was fine-tuned."] if pretrained else []
    text += describe_layer_numbering(run)
    if not images and run.summary:
        text.append("This run has saved no reconstructions or samples.")
    return Section("layers", "Learned features", tuple(text), tuple(parts))


def infer_image_shape(run: Run) -> tuple[int, int] | None:
    """Return the (height, width) of the input images, or None if the inputs are not images.

    If the run has no saved evaluation, square images are inferred from the model's input size.
    """
    if run.evaluation is not None:
        shape = run.evaluation["image_shape"]
        return (shape[0], shape[1]) if shape else None
    first = next(iter(read_layer_weights(run)), None)
    side = math.isqrt(first.shape[1]) if first is not None else 0
    return (side, side) if side > 1 and first is not None and side * side == first.shape[1] else None


def read_layer_weights(run: Run) -> list[Values]:
    """Return the weight matrices [units, inputs] to plot: all layers of a DBN, or the first layer of another model."""
    tensors = read_tensors(RunDirectory(run.folder).model, (".weight",))
    layers = {name: w for name, w in tensors.items() if w.ndim == 2}
    first = (run.evaluation or {}).get("first_layer")
    if first is not None:
        return [layers[name] for name in (f"network.{first}",) if name in layers]
    rbms = {int(name.split(".")[2]): w for name, w in layers.items() if name.startswith("dbn.rbms.")}
    if not rbms and any(w.ndim > 2 for w in tensors.values()):
        return []  # The inputs of a linear layer after convolutions are not pixels.
    return [rbms[n] for n in sorted(rbms)] or list(layers.values())[:1]


def plot_layer_fields(layers: list[Values], shape: tuple[int, int]) -> list[Picture]:
    """Plot the receptive fields of each layer. Weights of higher layers are projected back to the input pixels."""
    if not layers or layers[0].shape[1] != shape[0] * shape[1]:
        return []
    plots, projection = [], np.eye(layers[0].shape[1], dtype=layers[0].dtype)
    for number, weight in enumerate(layers, 1):
        projection = weight @ projection
        plots.append(_plot_receptive_fields(projection, shape, number))
    return plots


def _plot_receptive_fields(fields: Values, shape: tuple[int, int], layer: int) -> Picture:
    indices = select_largest_units(fields)
    selection = f"The {len(indices)} of {len(fields):,} units with the largest weight norm"
    selection = "All units" if len(indices) == len(fields) else selection
    projection_note = "" if layer == 1 else " The fields are weighted sums of those of the layer below."
    picture = tile_images(colorize_by_sign(fields[indices].reshape(-1, *shape)), count_grid_columns(len(indices)))
    title = f"Receptive fields of layer {layer}"
    return Picture(
        title,
        f"{selection}. Orange is positive and blue is negative. Each field is scaled separately.{projection_note}",
        f"Grid of {len(indices)} receptive fields of layer {layer}, {shape[0]} by {shape[1]} pixels each",
        encode_png(picture),
        compute_display_size(picture),
        build_stats_table(title, "unit", indices, fields[indices]),
        colors=SIGN_COLORS,
    )


def _plot_inputs(images: Mapping[str, Values], split: str) -> Picture:
    outputs = "reconstructions and samples" if "samples.1" in images else "reconstructions"
    note = f"Inputs for the {outputs}." if "reconstructions.1" in images else f"The first examples of the {split} set."
    return _plot_images(f"{split.capitalize()} examples", note, images["originals"], STRIP_COLUMNS, wide=True)


def _plot_reconstructions(images: Mapping[str, Values], layer: int, steps: int) -> list[Picture]:
    """Return the reconstructions and samples of `layer` that the run saved in `pictures.safetensors`."""
    notes = {
        "reconstructions": f"The examples, encoded through {format_count(layer, 'layer')} and decoded again.",
        "samples": f"Result of {steps} Gibbs sampling steps in this layer, starting from the examples.",
    }
    saved = [(kind, note, images[f"{kind}.{layer}"]) for kind, note in notes.items() if f"{kind}.{layer}" in images]
    return [
        _plot_images(f"{kind.capitalize()} of layer {layer}", note, tiles, count_grid_columns(len(tiles)))
        for kind, note, tiles in saved
    ]


def _plot_images(title: str, note: str, tiles: Values, columns: int, *, wide: bool = False) -> Picture:
    picture = tile_images(tiles, columns)
    alt = f"{len(tiles)} images: {title[:1].lower()}{title[1:]}"
    return Picture(
        title,
        note,
        alt,
        encode_png(picture),
        compute_display_size(picture, STRIP_WIDTH if wide else MAX_GRID_WIDTH),
        wide=wide,
    )


MAX_FIELDS = 100


def select_largest_units(weights: Values) -> list[int]:
    """Return the indices of the `MAX_FIELDS` rows of `weights` with the largest L2 norm, in descending order."""
    order: list[int] = np.argsort(-_row_norms(weights), kind="stable")[:MAX_FIELDS].tolist()
    return order


def build_stats_table(caption: str, unit: str, names: Sequence[int], values: Values, kind: str = "weight") -> Table:
    """Build a table that summarizes each array in `values` by its L2 norm, minimum and maximum.

    The row of `values[i]` is labeled `names[i]`.
    """
    flat = values.reshape(len(values), -1)
    columns = zip(names, _row_norms(flat), flat.min(axis=1), flat.max(axis=1), strict=True)
    rows = tuple((str(name), *(format_value(float(value)) for value in others)) for name, *others in columns)
    return Table(caption, (unit, "L2 norm", f"min {kind}", f"max {kind}"), rows)


def _row_norms(values: Values) -> Values:
    norms: Values = np.linalg.norm(values.reshape(len(values), -1), axis=1)
    return norms


_RGB_CHANNELS = 3  # red, green and blue
FILTERS_TITLE = "Filters of layer 1"


def plot_filters(run: Run) -> Picture | None:
    """Plot the filters of the first layer. Return None unless it is a convolution with 1 or 3 input channels."""
    weight_name = f"network.{(run.evaluation or {}).get('first_layer')}"
    filters = read_tensors(RunDirectory(run.folder).model, (weight_name,)).get(weight_name)
    if filters is None or filters.ndim != 4 or filters.shape[1] not in (1, _RGB_CHANNELS):
        return None
    indices, (channels, height, width) = select_largest_units(filters), filters.shape[1:]
    tiles = colorize_by_sign(filters[indices][:, 0]) if channels == 1 else filters_to_rgb(filters[indices])
    count, total = len(indices), len(filters)
    selection = f"All {total} filters" if count == total else f"The {count} of {total:,} filters with the largest norm"
    legend = "Orange is positive and blue is negative" if channels == 1 else "Weights are shown as RGB; gray is zero"
    picture = tile_images(tiles, count_grid_columns(count))
    return Picture(
        FILTERS_TITLE,
        f"{selection}, {height} by {width} pixels each. {legend}. Each filter is scaled separately.",
        f"Grid of {count} filters, {height} by {width} pixels each",
        encode_png(picture),
        compute_display_size(picture),
        build_stats_table(FILTERS_TITLE, "filter", indices, filters[indices]),
        colors=SIGN_COLORS,
    )


def plot_all_feature_maps(run: Run, images: Mapping[str, Values]) -> list[Picture]:
    """Plot the convolutional feature maps that the run saved, one picture per layer.

    The input image comes first, if `images` contains it.
    """
    layers = (run.evaluation or {}).get("feature_maps", ())
    example = [_plot_example(images["originals"][:1], run.eval_split)] if layers and "originals" in images else []
    return [*example, *(_plot_feature_maps(layer, images[f"maps.{layer['layer']}"]) for layer in layers)]


def describe_layer_numbering(run: Run) -> list[str]:
    """Return the report text that explains how the layers in the feature map plots are numbered.

    The result is a list with one note, or an empty list if the run has no feature maps.
    """
    evaluation = run.evaluation or {}
    total, n_shown = evaluation.get("convolutions", 0), len(evaluation.get("feature_maps", ()))
    if not n_shown:
        return []
    omitted_note = (
        f" Feature maps are shown for {n_shown} of {total} layers; 1 by 1 maps are omitted." if n_shown < total else ""
    )
    return [f"Only convolutional layers are counted, starting from the input.{omitted_note}"]


def _plot_example(image: Values, split: str) -> Picture:
    picture = tile_images(image, 1)
    note = f"The first example of the {split} set. The feature maps show each layer's activations for this input."
    return Picture(
        f"{split.capitalize()} example",
        note,
        f"The first {split} example",
        encode_png(picture),
        compute_display_size(picture),
    )


def _plot_feature_maps(layer: Json, values: Values) -> Picture:
    """Plot the feature maps of one layer on a shared color scale, so that their activations can be compared."""
    count, height, width = values.shape
    colors = colorize_by_sign(values.reshape(1, count * height, width)).reshape(count, height, width, 3)
    picture = tile_images(colors, count_grid_columns(count))
    total, *size = layer["shape"]
    selection = f"All {total} maps" if count == total else f"The {count} most active of {total:,} maps"
    title = f"Feature maps of layer {layer['layer']}"
    scale = "Shared scale: white is zero, orange is positive" + (", blue is negative" if values.min() < 0 else "")
    return Picture(
        title,
        f"{selection}, {size[0]} by {size[1]} pixels each, after {_join_words(layer['modules'])}. {scale}.",
        f"Grid of {count} feature maps of layer {layer['layer']}",
        encode_png(picture),
        compute_display_size(picture),
        build_stats_table(title, "map", layer["maps"], values, "value"),
        colors=SIGN_COLORS,
    )


def _join_words(words: list[str]) -> str:
    """Join words into an English list, such as "Conv2d, ReLU and MaxPool2d"."""
    return " and ".join([", ".join(words[:-1]), words[-1]] if len(words) > 1 else words)


def encode_png(pixels: Pixels) -> bytes:
    """Encode grayscale [height, width], RGB [height, width, 3] or RGBA pixels as PNG, deterministically."""
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, format="PNG", optimize=True)
    return buffer.getvalue()


def count_grid_columns(count: int) -> int:
    """Return the number of columns that makes a grid of `count` tiles about square."""
    return max(1, math.ceil(math.sqrt(count)))


def colorize_by_sign(weights: Values) -> Pixels:
    """Convert weights of shape [n, height, width] to RGB images: blue where negative, orange where positive.

    Each image is scaled separately.
    """
    largest = np.abs(weights).max(axis=(1, 2), keepdims=True)
    scaled = weights / np.where(largest > 0, largest, 1.0)
    full_colors = np.where(scaled[..., None] < 0, np.array(NEGATIVE_COLOR), np.array(POSITIVE_COLOR))
    amount = np.abs(scaled)[..., None]
    colors: Pixels = np.round(np.array(ZERO_COLOR) * (1 - amount) + full_colors * amount).astype(np.uint8)
    return colors


def filters_to_rgb(filters: Values) -> Pixels:
    """Convert filters [n, 3, height, width] to RGB tiles. Each tile is scaled separately, and zero is gray."""
    largest = np.abs(filters).max(axis=(1, 2, 3), keepdims=True)
    scaled = filters / np.where(largest > 0, largest, 1.0)
    colors: Pixels = np.round(127.5 * (1 + scaled)).astype(np.uint8).transpose(0, 2, 3, 1)
    return colors


def tile_images(tiles: Pixels, columns: int) -> Pixels:
    """Arrange grayscale [n, height, width] or RGB tiles in one RGBA image with transparent spacing."""
    if tiles.ndim == 3:
        tiles = np.repeat(tiles[..., None], 3, axis=3)
    tiles = np.concatenate([tiles, np.full((*tiles.shape[:3], 1), 255, np.uint8)], axis=3)
    count, height, width, _ = tiles.shape
    rows = -(-count // columns)
    canvas: Pixels = np.zeros(
        (rows * (height + TILE_SPACING) - TILE_SPACING, columns * (width + TILE_SPACING) - TILE_SPACING, 4), np.uint8
    )
    for n, tile in enumerate(tiles):
        top, left = n // columns * (height + TILE_SPACING), n % columns * (width + TILE_SPACING)
        canvas[top : top + height, left : left + width] = tile
    return canvas


def compute_display_size(picture: Values, max_width: int = MAX_GRID_WIDTH) -> tuple[int, int]:
    """Return the (width, height) at which to display `picture`, enlarged by an integer factor to fit `max_width`.

    The factor is the largest one that fits, and at least 1.
    """
    height, width = picture.shape[:2]
    zoom = max(1, max_width // width)
    return width * zoom, height * zoom
