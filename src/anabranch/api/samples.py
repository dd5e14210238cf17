"""Samples from a finished run: conditioning the chains on classes, and writing the samples as a picture."""

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from anabranch.api.loading import Trained
from anabranch.api.sampling import Course, learn_label_weights, mosaic, png
from anabranch.api.selection import Selection
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.seeding import generator
from anabranch.training.progress import with_progress
from anabranch.utils.files import make_folder, write_bytes
from anabranch.utils.status import logger
from anabranch.utils.tensorfile import tensor_bytes

_LABEL_STREAM = int.from_bytes(b"labels")
MAX_EXAMPLES = 500  # of each class, from which label weights are learned
COLOURS = 3  # red, green and blue


@dataclass(frozen=True, eq=False)
class Clamping:
    """The class of each chain [count], and what its label unit adds to the hidden biases [count, hidden]."""

    labels: Tensor
    shift: Tensor


def find_classes(data: Selection, name: str) -> list[int]:
    """Return the index of the class `name`, or for "all" the indices of all classes that have examples."""
    if (labels := data.examples.labels) is None:
        raise UsageError(f"{data.name}: there are no labels, by which to know a class; leave --class out.")
    indices = {data.class_names[index]: index for index in sorted(set(labels.tolist()))}
    if name in indices:
        return [indices[name]]
    if name == "all":
        return list(indices.values())
    names = list(indices)
    choices = ", ".join(names) if len(names) <= 12 else f"{names[0]} to {names[-1]}"
    raise UsageError(f"--class {name} is no class of {data.name}: use one of {choices}, or all.")


def learn_clamping(
    dbn: DBN,
    layer: int,
    data: Selection,
    classes: Sequence[int],
    count: int,
    *,
    steps: int,
    seed: int,
) -> Clamping:
    """Learn label units for `classes` on the RBM `layer` (counted from 1), and clamp `count` chains to each."""
    rng = generator(_LABEL_STREAM, seed)
    patterns = [dbn.up_to(_draw_examples(data.examples, label, rng, dbn), layer - 1) for label in classes]
    noun = "classes" if len(classes) > 1 else "class"
    names = ", ".join(data.class_names[label] for label in classes)
    logger.info(f"learning the label units of {noun} {names} from {sum(map(len, patterns)):,} examples")
    course = show_progress("learning steps")
    weights = learn_label_weights(dbn.layers[layer - 1], patterns, rng, steps=steps, course=course)
    return Clamping(torch.tensor(classes).repeat_interleave(count), weights.repeat_interleave(count, dim=0))


def _draw_examples(examples: Examples, label: int, rng: torch.Generator, dbn: DBN) -> Tensor:
    """Return up to `MAX_EXAMPLES` random examples of a class, [n, input]."""
    rows = torch.arange(0) if examples.labels is None else (examples.labels == label).nonzero().view(-1)
    chosen = rows[torch.randperm(len(rows), generator=rng)[:MAX_EXAMPLES]]
    return examples.take(chosen, dbn.layers[0].weight.dtype).x


def show_progress(unit: str) -> Course:
    """Return a wrapper for a range of steps that logs its progress."""
    return lambda steps: with_progress(steps, len(steps), unit, logger.info)


def write_samples(
    out: Path,
    trained: Trained,
    samples: Tensor,
    clamping: Clamping | None,
    *,
    shape: tuple[int, ...],
    row_per_class: bool,
    metadata: dict[str, Any],
) -> None:
    """Write `samples` [count, inputs] as a PNG mosaic of tiles of `shape`, and as safetensors beside it."""
    tiles = _to_brightness(samples, trained).view(-1, *shape)
    columns = math.ceil(math.sqrt(len(samples)))
    if clamping is not None and row_per_class:
        columns = len(samples) // len(set(clamping.labels.tolist()))
    make_folder(out.parent)
    write_bytes(out, png(mosaic(tiles.movedim(1, -1) if len(shape) == 3 else tiles, columns)))
    tensors = {"samples": samples} | ({"labels": clamping.labels} if clamping else {})
    write_bytes(out.with_suffix(".safetensors"), tensor_bytes(tensors, {"anabranch": json.dumps(metadata)}))


def _to_brightness(pictures: Tensor, trained: Trained) -> Tensor:
    """Map samples to 0 (black) to 1, undoing any per-pixel scaling of the data."""
    note = trained.folder.read_data_note()
    stored = note.preparation.scaling.brightness(pictures) if note and note.preparation else None
    if stored is not None:
        return stored
    low, high = (0.0, 1.0) if trained.config.model.units == "bernoulli" else map(float, pictures.aminmax())
    return (pictures - low) / ((high - low) or 1.0)


def picture_shape(inputs: int, known: tuple[int, ...] | None) -> tuple[int, ...]:
    """Return (height, width) or (3, height, width) for `inputs` values: `known` if it fits, else a square or a row."""
    side = math.isqrt(inputs)
    if known and (len(known) == 2 or (len(known) == 3 and known[0] == COLOURS)):
        return known
    return (side, side) if side * side == inputs else (1, inputs)
