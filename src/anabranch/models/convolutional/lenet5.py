"""LeNet-5 (LeCun, Bottou, Bengio & Haffner 1998, section II.B).

    C1  6 maps, 5x5 filters            156 parameters
    S2  subsampling                     12
    C3  16 maps, 5x5, see TABLE      1,516
    S4  subsampling                     32
    C5  120 maps, 5x5               48,120
    F6  84 units                    10,164
    Outputs: distances to fixed 7x12 bitmaps ("codes") of the digits, or a softmax layer with 850 parameters

Deviations from the paper:

- The codes were redrawn, because the paper shows them only in a figure.
- The loss is the cross-entropy over the classes. The paper's loss (equation 9) adds a constant for a reject class.
- The distances are divided by 10. Otherwise the softmax is saturated before training starts.
- Initial weights have a variance of 1 / fan_in. With the paper's range of ±2.4 / fan_in, signals fade in each layer.
"""

import math

import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.models.convolutional.description import Shape
from anabranch.models.convolutional.modules import Codes, Contrast, PartialConvolution, ScaledTanh, Subsampling
from anabranch.models.flat import build_uninitialized, flat_parameters

SIDE, PADDED = 28, 32  # Side lengths in pixels of MNIST images and of the network's input.
F6 = 84
TABLE = [
    *([first, (first + 1) % 6, (first + 2) % 6] for first in range(6)),
    *([first, (first + 1) % 6, (first + 2) % 6, (first + 3) % 6] for first in range(6)),
    *([first, (first + 1) % 6, (first + 3) % 6, (first + 4) % 6] for first in range(3)),
    list(range(6)),
]
"""Indices of the S2 feature maps that each C3 feature map is connected to (table I in the paper)."""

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
    """Build LeNet-5, which maps flattened grayscale images of shape [batch, pixels] to logits.

    Images have 32x32 pixels, or 28x28 and are padded. The logits are the scaled negative squared distances to fixed
    bitmaps of the ten digits. With `softmax`, they come from a linear layer instead, for any number of classes.
    """
    if shape not in ((1, SIDE, SIDE), (1, PADDED, PADDED)):
        raise UsageError(
            f"LeNet-5 requires grayscale images of 28x28 or 32x32 pixels, but got shape {'x'.join(map(str, shape))}. "
            "Use the 'cnn' model instead."
        )
    if not softmax and classes != len(build_digit_codes()):
        raise UsageError(
            f"The model 'lenet5' requires 10 classes, but the data has {classes}. Use the model 'lenet5-softmax'."
        )
    network = build_uninitialized(lambda: _build_layers(shape, None if softmax else build_digit_codes(), classes)).to(
        dtype
    )
    with torch.no_grad():
        for module in network:
            _init_layer(module, generator)
    flat_parameters(network)
    return network


def build_digit_codes() -> Tensor:
    """Return LeNet-5's fixed class codes: one 7x12 bitmap of each digit, as a tensor of shape [10, 84].

    The values are -1 and 1. They are the targets of layer F6.
    """
    rows = [line.split() for line in _DIGITS.strip().splitlines()]
    ink = [[row[digit][column] == "#" for row in rows for column in range(7)] for digit in range(10)]
    return torch.where(torch.tensor(ink, device="cpu"), 1.0, -1.0)


def _build_layers(shape: Shape, codes: Tensor | None, classes: int) -> nn.Sequential:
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


def _init_layer(module: nn.Module, generator: torch.Generator | None) -> None:
    """Initialize the parameters of one LeNet-5 layer in place.

    Weights are uniform with variance 1 / fan_in, and biases are zero. Subsampling layers start as average pooling.
    """
    if isinstance(module, Codes):
        module.codes.copy_(build_digit_codes())
    bound = math.sqrt(3 / _fan_in(module))
    for name, parameter in module.named_parameters():
        if isinstance(module, Subsampling):
            parameter.fill_(0.25 if name == "weight" else 0.0)
        elif name == "bias":
            parameter.zero_()
        else:
            parameter.uniform_(-bound, bound, generator=generator)


def _fan_in(module: nn.Module) -> int:
    """Return the number of inputs per unit of a LeNet-5 layer.

    The filters of layer C3 read three to six feature maps each, and are counted as reading four.
    """
    match module:
        case nn.Conv2d():
            return module.in_channels * module.kernel_size[0] ** 2
        case PartialConvolution():
            return 4 * module.size**2
        case nn.Linear():
            return module.in_features
    return 1
