"""The images of a report: receptive fields, filters, reconstructions and samples, tiled and encoded as PNG."""

import io
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from anabranch.experiments.report.page import SIGNS, Picture, Section, Table
from anabranch.experiments.report.records import Json, Run, read_tensors
from anabranch.training.run_directory import RunDirectory
from anabranch.utils.charts import format_value
from anabranch.utils.formatting import counted

Pixels = NDArray[np.uint8]
Values = NDArray[Any]

GAP = 1  # pixels between the tiles of a grid
WIDEST = 340  # CSS pixels of a grid
NEGATIVE, NOTHING, POSITIVE = (0, 114, 178), (250, 250, 250), (213, 94, 0)  # Okabe and Ito's blue and vermillion
STRIP, STRIP_WIDTH = 8, 480  # images in a row of a strip, and its CSS pixels


def layers_section(run: Run) -> Section | None:
    """Receptive fields, reconstructions and samples, or filters and feature maps; None where there are no images."""
    images = read_tensors(RunDirectory(run.folder).pictures)
    shape = image_shape(run)
    fields = field_pictures(weights(run), shape) if shape else []
    steps = (run.evaluation or {}).get("gibbs_steps", 0)
    filters = filters_picture(run)
    parts = [*([filters] if filters else []), *map_pictures(run, images)]
    if "originals" in images and not parts:
        parts.append(_originals(images, run.held_out))
    pretrained = sum(name.startswith("reconstructions.") for name in images)
    layers = max(len(fields), pretrained)  # those in colour have no fields
    for layer in range(1, layers + 1):
        parts += [*fields[layer - 1 : layer], *_seen(images, layer, steps)]
    if not parts:
        return None
    text = ["Images of the pretrained layers, before the network was fine-tuned."] if pretrained else []
    text += counted_layers(run)
    if not images and run.summary:
        text.append("This run was made by an earlier version, which kept no reconstructions and samples.")
    return Section("layers", "What the layers see", tuple(text), tuple(parts))


def image_shape(run: Run) -> tuple[int, int] | None:
    """(height, width) of the examples; a guess from the model's inputs where the run kept none; None: no images."""
    if run.evaluation is not None:
        shape = run.evaluation["image_shape"]
        return (shape[0], shape[1]) if shape else None
    first = next(iter(weights(run)), None)
    side = math.isqrt(first.shape[1]) if first is not None else 0
    return (side, side) if side > 1 and first is not None and side * side == first.shape[1] else None


def weights(run: Run) -> list[Values]:
    """[units, inputs] of the layers of a DBN, lowest first; of another network, of its first layer alone."""
    tensors = read_tensors(RunDirectory(run.folder).model, (".weight",))
    layers = {name: w for name, w in tensors.items() if w.ndim == 2}
    first = (run.evaluation or {}).get("first_layer")
    if first is not None:
        return [layers[name] for name in (f"network.{first}",) if name in layers]
    rbms = {int(name.split(".")[2]): w for name, w in layers.items() if name.startswith("dbn.rbms.")}
    if not rbms and any(w.ndim > 2 for w in tensors.values()):
        return []  # what lies above convolutions sees no pixels
    return [rbms[n] for n in sorted(rbms)] or list(layers.values())[:1]


def field_pictures(layers: list[Values], shape: tuple[int, int]) -> list[Picture]:
    """Of each layer, the units with the largest fields; those of higher layers through the layers below."""
    if not layers or layers[0].shape[1] != shape[0] * shape[1]:
        return []
    found, below = [], np.eye(layers[0].shape[1], dtype=layers[0].dtype)
    for number, weight in enumerate(layers, 1):
        below = weight @ below
        found.append(_fields(below, shape, number))
    return found


def _fields(fields: Values, shape: tuple[int, int], number: int) -> Picture:
    chosen = strongest(fields)
    which = "all units" if len(chosen) == len(fields) else f"the {len(chosen)} of {len(fields):,} units that weigh most"
    through = "" if number == 1 else " Seen through the layers below: the weighted sum of their fields."
    picture = grid(signed(fields[chosen].reshape(-1, *shape)), columns_for(len(chosen)))
    title = f"Receptive fields of layer {number}"
    return Picture(
        title,
        f"Of {which}. Orange excites, blue inhibits; each field has its own scale.{through}",
        f"Grid of {len(chosen)} receptive fields of layer {number}, {shape[0]} by {shape[1]} pixels each",
        png(picture),
        shown_size(picture),
        numbers(title, "unit", chosen, fields[chosen]),
        colours=SIGNS,
    )


def _originals(images: Mapping[str, Values], part: str) -> Picture:
    begun = "reconstructions and samples" if "samples.1" in images else "reconstructions"
    note = f"What the {begun} begin with." if "reconstructions.1" in images else "The first of them."
    return _strip(f"{part.capitalize()} examples", note, images["originals"], STRIP, wide=True)


def _seen(images: Mapping[str, Values], layer: int, steps: int) -> list[Picture]:
    """What `pictures.safetensors` has of a layer."""
    notes = {
        "reconstructions": f"The examples, up through {counted(layer, 'layer')} and down again.",
        "samples": f"What {steps} steps of Gibbs sampling in this layer make of the examples.",
    }
    found = [(kind, note, images[f"{kind}.{layer}"]) for kind, note in notes.items() if f"{kind}.{layer}" in images]
    return [
        _strip(f"{kind.capitalize()} of layer {layer}", note, tiles, columns_for(len(tiles)))
        for kind, note, tiles in found
    ]


def _strip(title: str, note: str, tiles: Values, columns: int, *, wide: bool = False) -> Picture:
    picture = grid(tiles, columns)
    alt = f"{len(tiles)} images: {title[:1].lower()}{title[1:]}"
    return Picture(title, note, alt, png(picture), shown_size(picture, STRIP_WIDTH if wide else WIDEST), wide=wide)


MOST_FIELDS = 100


def strongest(weights: Values) -> list[int]:
    """The units [n, …] whose weights are the longest vectors, these first; MOST_FIELDS of them at most."""
    order: list[int] = np.argsort(-_lengths(weights), kind="stable")[:MOST_FIELDS].tolist()
    return order


def numbers(caption: str, unit: str, names: Sequence[int], values: Values, kind: str = "weight") -> Table:
    """Of each unit, `names` [n], the length of its `values` [n, …] as a vector, and their ends."""
    flat = values.reshape(len(values), -1)
    columns = zip(names, _lengths(flat), flat.min(axis=1), flat.max(axis=1), strict=True)
    rows = tuple((str(name), *(format_value(float(value)) for value in others)) for name, *others in columns)
    return Table(caption, (unit, "length", f"least {kind}", f"largest {kind}"), rows)


def _lengths(values: Values) -> Values:
    lengths: Values = np.linalg.norm(values.reshape(len(values), -1), axis=1)
    return lengths


_COLOURS = 3  # red, green and blue
TITLE = "Filters of layer 1"


def filters_picture(run: Run) -> Picture | None:
    """Those of grey pictures in signed colours, of colour pictures as such; None where the first layer has none."""
    first = f"network.{(run.evaluation or {}).get('first_layer')}"
    filters = read_tensors(RunDirectory(run.folder).model, (first,)).get(first)
    if filters is None or filters.ndim != 4 or filters.shape[1] not in (1, _COLOURS):
        return None
    chosen, (channels, height, width) = strongest(filters), filters.shape[1:]
    tiles = signed(filters[chosen][:, 0]) if channels == 1 else coloured(filters[chosen])
    count, total = len(chosen), len(filters)
    which = f"All {total}" if count == total else f"The {count} of {total:,} that weigh most"
    colours = "Orange excites, blue inhibits" if channels == 1 else "Their colours are those that excite; grey is zero"
    picture = grid(tiles, columns_for(count))
    return Picture(
        TITLE,
        f"{which}, {height} by {width} pixels each. {colours}; each has its own scale.",
        f"Grid of {count} filters, {height} by {width} pixels each",
        png(picture),
        shown_size(picture),
        numbers(TITLE, "filter", chosen, filters[chosen]),
        colours=SIGNS,
    )


def map_pictures(run: Run, images: Mapping[str, Values]) -> list[Picture]:
    """The example, if it is a picture, and the maps of each layer; `images` are those that the run kept."""
    layers = (run.evaluation or {}).get("feature_maps", ())
    example = [_example(images["originals"][:1], run.held_out)] if layers and "originals" in images else []
    return [*example, *(_maps(layer, images[f"maps.{layer['layer']}"]) for layer in layers)]


def counted_layers(run: Run) -> list[str]:
    """A sentence on what the numbers of the layers count, where the run has feature maps."""
    found = run.evaluation or {}
    total, kept = found.get("convolutions", 0), len(found.get("feature_maps", ()))
    if not kept:
        return []
    some = f" The feature maps of {kept} of the {total} are shown, and none of single pixels." if kept < total else ""
    return [f"Layers are the convolutional ones, numbered from the input.{some}"]


def _example(image: Values, part: str) -> Picture:
    picture = grid(image, 1)
    note = f"The first of the {part} part. The feature maps are what the layers make of it."
    return Picture(f"A {part} example", note, f"The first {part} example", png(picture), shown_size(picture))


def _maps(layer: Json, values: Values) -> Picture:
    """All maps of a layer have one scale, which shows how active each of them is."""
    count, height, width = values.shape
    colours = signed(values.reshape(1, count * height, width)).reshape(count, height, width, 3)
    picture = grid(colours, columns_for(count))
    total, *size = layer["shape"]
    which = f"All {total}" if count == total else f"The {count} most active of {total:,}"
    title = f"Feature maps of layer {layer['layer']}"
    scale = "One scale for all: white is zero, orange positive" + (", blue negative" if values.min() < 0 else "")
    return Picture(
        title,
        f"{which}, {size[0]} by {size[1]} pixels each, after {_listed(layer['modules'])}. {scale}.",
        f"Grid of {count} feature maps of layer {layer['layer']}",
        png(picture),
        shown_size(picture),
        numbers(title, "map", layer["maps"], values, "value"),
        colours=SIGNS,
    )


def _listed(words: list[str]) -> str:
    """For example "Conv2d, ReLU and MaxPool2d"."""
    return " and ".join([", ".join(words[:-1]), words[-1]] if len(words) > 1 else words)


def png(pixels: Pixels) -> bytes:
    """Encode grey [height, width], RGB [height, width, 3] or RGBA pixels as PNG, reproducibly."""
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, format="PNG", optimize=True)
    return buffer.getvalue()


def columns_for(count: int) -> int:
    """Return the number of columns that makes a grid of `count` tiles about square."""
    return max(1, math.ceil(math.sqrt(count)))


def signed(weights: Values) -> Pixels:
    """Map weights [n, height, width] to RGB tiles by sign. Each tile has its own scale, and zero is white."""
    largest = np.abs(weights).max(axis=(1, 2), keepdims=True)
    scaled = weights / np.where(largest > 0, largest, 1.0)
    ends = np.where(scaled[..., None] < 0, np.array(NEGATIVE), np.array(POSITIVE))
    amount = np.abs(scaled)[..., None]
    colours: Pixels = np.round(np.array(NOTHING) * (1 - amount) + ends * amount).astype(np.uint8)
    return colours


def coloured(filters: Values) -> Pixels:
    """Map filters [n, 3, height, width] to RGB tiles. Each tile has its own scale, and zero is grey."""
    largest = np.abs(filters).max(axis=(1, 2, 3), keepdims=True)
    scaled = filters / np.where(largest > 0, largest, 1.0)
    colours: Pixels = np.round(127.5 * (1 + scaled)).astype(np.uint8).transpose(0, 2, 3, 1)
    return colours


def grid(tiles: Pixels, columns: int) -> Pixels:
    """Arrange grey [n, height, width] or RGB tiles in one RGBA image with transparent gaps."""
    if tiles.ndim == 3:
        tiles = np.repeat(tiles[..., None], 3, axis=3)
    tiles = np.concatenate([tiles, np.full((*tiles.shape[:3], 1), 255, np.uint8)], axis=3)
    count, height, width, _ = tiles.shape
    rows = -(-count // columns)
    whole: Pixels = np.zeros((rows * (height + GAP) - GAP, columns * (width + GAP) - GAP, 4), np.uint8)
    for n, tile in enumerate(tiles):
        top, left = n // columns * (height + GAP), n % columns * (width + GAP)
        whole[top : top + height, left : left + width] = tile
    return whole


def shown_size(picture: Values, widest: int = WIDEST) -> tuple[int, int]:
    """Return the display size (width, height): the largest whole magnification that fits, at least 1."""
    height, width = picture.shape[:2]
    times = max(1, widest // width)
    return width * times, height * times
