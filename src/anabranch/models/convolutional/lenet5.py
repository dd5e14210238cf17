"""LeNet-5 (LeCun, Bottou, Bengio & Haffner 1998, section II.B), layer by layer.

    C1  6 maps, 5 by 5 pixels          156 trained numbers
    S2  subsampling                     12
    C3  16 maps, 5 by 5, by TABLE    1,516
    S4  subsampling                     32
    C5  120 maps, 5 by 5            48,120
    F6  84 units                    10,164
    the outputs: distances to fixed codes of 7 by 12 pixels; or 850 more, for a softmax layer

Deviations. The codes are drawn anew, for the paper shows its own as a picture alone. The loss is the cross-entropy of
the classes, where the paper's (equation 9) has a constant beside them, for what is none; and a tenth of the distances
counts, for with all of them everything is decided before it is learnt. Weights begin with a variance of 1 over the
number of inputs and not within ±2.4 over it, with which signals fade from layer to layer.
"""

import math

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.models.convolutional.description import Shape
from anabranch.models.convolutional.modules import Codes, Contrast, PartialConvolution, ScaledTanh, Subsampling
from anabranch.models.flat import flat_parameters, without_values

SIDE, PADDED = 28, 32  # pixels of the pictures of MNIST, and of the network's input
F6 = 84
TABLE = [
    *([first, (first + 1) % 6, (first + 2) % 6] for first in range(6)),
    *([first, (first + 1) % 6, (first + 2) % 6, (first + 3) % 6] for first in range(6)),
    *([first, (first + 1) % 6, (first + 3) % 6, (first + 4) % 6] for first in range(3)),
    list(range(6)),
]
"""For each map of C3 those of S2 that it sees (the paper's table I)."""

_DIGITS = """
.......  .......  .......  .......  .......  .......  .......  .......  .......  .......
..###..  ...#...  ..###..  .#####.  ....##.  .#####.  ..####.  .#####.  ..###..  ..###..
.#...#.  ..##...  .#...#.  .....#.  ...#.#.  .#.....  .#.....  .....#.  .#...#.  .#...#.
#.....#  .#.#...  #.....#  ....#..  ..#..#.  .#.....  #......  .....#.  .#...#.  #.....#
#.....#  ...#...  ......#  ...#...  .#...#.  .####..  #......  ....#..  .#...#.  #.....#
#.....#  ...#...  .....#.  ..###..  #....#.  .....#.  #.###..  ....#..  ..###..  .#...##
#.....#  ...#...  ....#..  .....#.  #######  ......#  ##...#.  ...#...  .#...#.  ..###.#
#.....#  ...#...  ...#...  ......#  .....#.  ......#  #.....#  ...#...  #.....#  ......#
#.....#  ...#...  ..#....  ......#  .....#.  ......#  #.....#  ..#....  #.....#  ......#
.#...#.  ...#...  .#.....  #.....#  .....#.  #....#.  .#...#.  ..#....  .#...#.  .....#.
..###..  .#####.  #######  .#####.  .....#.  .####..  ..###..  ..#....  ..###..  .####..
.......  .......  .......  .......  .......  .......  .......  .......  .......  .......
"""


def lenet5(
    shape: Shape,
    classes: int,
    *,
    softmax: bool = False,
    generator: torch.Generator | None = None,
    dtype: torch.dtype = torch.float32,
) -> nn.Sequential:
    """LeNet-5 for grey pictures of 28 by 28 pixels, which get a margin, or of 32 by 32: [batch, pixels] to logits.

    The logits are the negative squared distances to the codes of the ten digits; or, with `softmax`, the outputs of one
    more layer, for any classes.
    """
    if shape not in ((1, SIDE, SIDE), (1, PADDED, PADDED)):
        raise UsageError(
            f"LeNet-5 takes grey pictures of 28 by 28 or 32 by 32 pixels, not {' x '.join(map(str, shape))}: use cnn."
        )
    if not softmax and classes != len(digits()):
        raise UsageError(f"LeNet-5's codes are of ten digits, not of {classes} classes: use lenet5-softmax.")
    made = without_values(lambda: _layers(shape, None if softmax else digits(), classes)).to(dtype)
    with torch.no_grad():
        for module in made:
            _fill(module, generator)
    flat_parameters(made)
    return made


def digits() -> Tensor:
    """The codes of the digits 0 to 9, [10, 84] of -1 and 1: what the units of F6 are to draw."""
    rows = [line.split() for line in _DIGITS.strip().splitlines()]
    ink = [[row[digit][column] == "#" for row in rows for column in range(7)] for digit in range(10)]
    return torch.where(torch.tensor(ink, device="cpu"), 1.0, -1.0)


def _layers(shape: Shape, codes: Tensor | None, classes: int) -> nn.Sequential:
    return nn.Sequential(
        nn.Unflatten(1, shape),
        nn.ZeroPad2d((PADDED - shape[1]) // 2),
        Contrast(),
        *(nn.Conv2d(1, 6, 5), ScaledTanh()),  # C1
        *(Subsampling(6), ScaledTanh()),  # S2
        *(PartialConvolution(6, 5, TABLE), ScaledTanh()),  # C3
        *(Subsampling(16), ScaledTanh()),  # S4
        *(nn.Conv2d(16, 120, 5), ScaledTanh()),  # C5
        nn.Flatten(),
        *(nn.Linear(120, F6), ScaledTanh()),
        nn.Linear(F6, classes) if codes is None else Codes(classes, F6),
    )


def _fill(module: nn.Module, generator: torch.Generator | None) -> None:
    """Weights uniform, with a variance of 1 over the number of inputs; biases of zero; subsampling by the mean."""
    if isinstance(module, Codes):
        module.codes.copy_(digits())
    bound = math.sqrt(3 / _inputs(module))
    for name, parameter in module.named_parameters():
        if isinstance(module, Subsampling):
            parameter.fill_(0.25 if name == "weight" else 0.0)
        elif name == "bias":
            parameter.zero_()
        else:
            parameter.uniform_(-bound, bound, generator=generator)


def _inputs(module: nn.Module) -> int:
    """Of each unit; of a filter of C3, which sees three to six maps, four."""
    match module:
        case nn.Conv2d():
            return module.in_channels * module.kernel_size[0] ** 2
        case PartialConvolution():
            return 4 * module.size**2
        case nn.Linear():
            return module.in_features
    return 1
