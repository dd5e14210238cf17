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
import math
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.models import DBN, RBM
from anabranch.models.gibbs import Gibbs, tempered_states
from anabranch.models.rbm import bernoulli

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
