"""Pictures from a deep belief network: Gibbs sampling in one of its RBMs, then one pass down to the input.

Hinton, Osindero & Teh 2006 give the top RBM one label unit a class, train it with the labels, and sample a class by
keeping its unit on while the chain runs. Here the RBMs were trained without labels, as in De Filippo De Grazia et al.
2012, so the label units come afterwards, on the hidden layer of an RBM that stays as it is:

    E(v, h, y) = E(v, h) - h·U_y             U [classes, hidden]: an RBM whose hidden biases are b + U_y for class y
    ∂ log p(v | y) / ∂U_y = E[h | v, y] - E[h | y]

The second expectation is of the model: U is learnt by persistent contrastive divergence (Tieleman 2008), with chains
of its own for each class that begin at its examples, until clamped chains turn the hidden units on as often as the
examples of the class do.

Deviation: Hinton et al. learn all weights of the top RBM together, by CD-1. With the other weights fixed CD-1 teaches
U nothing: the reconstruction of a pattern has the pattern's class, whatever U is.
"""

import io
import json
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.api.loading import Trained
from anabranch.api.selection import Selection
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.models import DBN, RBM
from anabranch.models.gibbs import Gibbs, tempered_states
from anabranch.models.rbm import bernoulli
from anabranch.seeding import generator
from anabranch.training.callbacks.progress import with_progress
from anabranch.utils.files import make_folder, write_bytes
from anabranch.utils.status import logger
from anabranch.utils.tensorfile import tensor_bytes

Course = Callable[[range], Iterable[int]]
"""Passes on the numbers of the steps, and may tell how far they are."""

LEARNING_STEPS = 1000
CHAINS = 50  # of each class
RATE = 1.0  # at the start; it falls linearly to 0
REFRESH = 10  # steps for which E[h | v, y] is taken to stay as it is

GAP = 1  # pixels between tiles, before they are enlarged
GREY = 0.5  # of the gaps
SIDE = 900  # pixels that the longer side of a mosaic should have


@torch.no_grad()
def learn_label_weights(
    rbm: RBM,
    patterns: Sequence[Tensor],
    generator: torch.Generator,
    *,
    steps: int = LEARNING_STEPS,
    course: Course = iter,
) -> Tensor:
    """The weights U [classes, hidden] between label units and the hidden units of `rbm`, which is left as it is.

    Args:
        rbm: trained without labels.
        patterns: visible activities [n, visible] of the examples of each class, one at least.
        generator: source of all randomness.
        steps: of learning.
        course: of the steps.
    """
    classes = len(patterns)
    sizes = torch.tensor([len(own) for own in patterns])
    owner = torch.arange(classes).repeat_interleave(sizes)
    activation = F.linear(torch.cat(list(patterns)), rbm.weight, rbm.hidden_bias)
    label = torch.arange(classes).repeat_interleave(CHAINS)
    v = torch.cat([own[torch.arange(CHAINS) % len(own)] for own in patterns])
    u = torch.zeros(classes, rbm.hidden, dtype=rbm.weight.dtype)
    wanted = torch.zeros_like(u)
    for step in course(range(steps)):
        if step % REFRESH == 0:
            wanted = torch.zeros_like(u).index_add_(0, owner, torch.sigmoid(activation + u[owner]))
            wanted /= sizes[:, None]
        h = rbm(v, u[label])
        u += RATE * (1 - step / steps) * (wanted - h.view(classes, CHAINS, -1).mean(dim=1))
        v = rbm.sample_visible(bernoulli(h, generator), generator)
    return u


@torch.no_grad()
def sample(
    dbn: DBN,
    layer: int,
    count: int,
    *,
    steps: int,
    generator: torch.Generator,
    shift: Tensor | None = None,
    course: Course = iter,
    temperatures: int = 1,
) -> Tensor:
    """Mean input activities [count, input], each of a chain of its own that has forgotten its random start.

    Args:
        dbn: the stack of RBMs.
        layer: number of the RBM in which the chains run; 1 is the lowest.
        count: of the chains.
        steps: full steps (hidden, then visible) of each, one at least; the last one's visible activities are means.
        generator: source of all randomness.
        shift: [count, hidden], what clamped label units add to the hidden biases of each chain.
        course: of the steps.
        temperatures: of parallel tempering, without a `shift`.
    """
    rbm = dbn.layers[layer - 1]
    if temperatures > 1:
        gibbs = Gibbs(rbm, generator.initial_seed())
        return dbn.down_from(tempered_states(gibbs, count, temperatures, course(range(steps))), layer)
    v = rbm.random_visible(count, generator)
    for step in course(range(steps)):
        h = rbm.sample_hidden(v, generator, shift)
        v = rbm.sample_visible(h, generator) if step + 1 < steps else rbm.visible_mean(h)
    return dbn.down_from(v, layer - 1)


def mosaic(tiles: Tensor, columns: int) -> Tensor:
    """`tiles` [n, height, width] with values in [0, 1], row by row, with gaps between: [rows · …, columns · …].

    Those in colour have a last dimension of red, green and blue, and so has the whole.
    """
    n, height, width, *colours = tiles.shape
    rows = math.ceil(n / columns)
    size = rows * (height + GAP) - GAP, columns * (width + GAP) - GAP, *colours
    whole = torch.full(size, GREY, dtype=tiles.dtype)
    for number, tile in enumerate(tiles):
        top, left = number // columns * (height + GAP), number % columns * (width + GAP)
        whole[top : top + height, left : left + width] = tile
    return whole


def png(picture: Tensor) -> bytes:
    """A `picture` of values in [0, 1] (0 is black) as a PNG: [height, width], or [height, width, 3] in colour.

    Small ones are enlarged.
    """
    from matplotlib import image  # imported where something is drawn, and only there

    zoom = max(1, SIDE // max(picture.shape[:2]))
    pixels = picture.clamp(0, 1).repeat_interleave(zoom, 0).repeat_interleave(zoom, 1)
    content = io.BytesIO()
    image.imsave(content, pixels.numpy(), format="png", cmap="gray", vmin=0, vmax=1)
    return content.getvalue()


# Samples from a finished run: conditioning the chains on classes, and writing the samples as a picture.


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
    return lambda steps: with_progress(steps, len(steps), unit)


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
