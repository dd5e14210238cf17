"""A convolutional network as text, `1x28x28-conv32@5-max2-256-10`: what it takes, and its layers."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol

from anabranch.errors import UsageError

# A layer of a convolutional network as text: `conv32@5p2`, `max2`, `256`.
#
# conv32@5 convolution, 32 filters of 5 by 5 pixels; p2: padding, s2: stride local32@3 the same with filters of each
# place's own, which is how DistBelief's were (Dean et al. 2012) max2 the largest of 2 by 2 pixels; max3s2: windows of 3
# by 3 that begin at every second pixel avg3s2 their mean norm5 response normalisation over 5 neighbouring filters
# (Krizhevsky et al. 2012); a0.01: its α dropout0.5 leaves out each unit with this probability while it trains 256 fully
# connected units; the last number is that of the outputs


Shape = tuple[int, int, int]
"""Channels, height and width of what passes between two layers."""

EXAMPLES = "conv32@5, local32@3, max2, avg3s2, norm5, dropout0.5, 256"
_FORM = re.compile(r"([a-z]*)(\d+(?:\.\d+)?)(?:@(\d+))?((?:[a-z]\d+(?:\.\d+)?)*)", re.ASCII)
_ALPHA = 1e-4  # Krizhevsky et al. 2012, section 3.3, as are k = 2 and β = 0.75
_MOST = 999_999_999  # units: no machine has room for more


class Layer(Protocol):
    """What a text describes."""

    def after(self, shape: Shape) -> Shape:
        """The shape of its outputs, from that of its inputs.

        Raises:
            UsageError: it does not fit these inputs; the sentence begins with the reason.
        """
        ...


@dataclass(frozen=True)
class Convolution:
    """Filters over windows of the layer below; `shared` by all places, or with weights of each place's own."""

    filters: int
    size: int
    padding: int = 0
    stride: int = 1
    shared: bool = True

    def __str__(self) -> str:
        return f"{'conv' if self.shared else 'local'}{self.filters}@{self.size}{_rest(p=self.padding, s=self.stride)}"

    def after(self, shape: Shape) -> Shape:
        """As `Layer` has it."""
        _, height, width = shape
        height, width = height + 2 * self.padding, width + 2 * self.padding
        _check_window("filters", self.size, height, width, padded=self.padding > 0)
        return self.filters, (height - self.size) // self.stride + 1, (width - self.size) // self.stride + 1


@dataclass(frozen=True)
class Pool:
    """The largest or the mean value of each window. Windows at the right and lower edges may be cut: none is lost."""

    kind: Literal["max", "avg"]
    size: int
    stride: int

    def __str__(self) -> str:
        return f"{self.kind}{self.size}{f's{self.stride}' if self.stride != self.size else ''}"

    def after(self, shape: Shape) -> Shape:
        """As `Layer` has it."""
        channels, height, width = shape
        _check_window("windows", self.size, height, width)
        return channels, pooled(height, self.size, self.stride), pooled(width, self.size, self.stride)


@dataclass(frozen=True)
class Normalisation:
    """b = a / (2 + α Σ a²)^0.75, the sum over `size` neighbouring filters (Krizhevsky et al. 2012, section 3.3)."""

    size: int
    alpha: float = _ALPHA

    def __str__(self) -> str:
        return f"norm{self.size}{f'a{self.alpha:g}' if self.alpha != _ALPHA else ''}"

    def after(self, shape: Shape) -> Shape:
        """As `Layer` has it."""
        return shape


@dataclass(frozen=True)
class Dropout:
    """Leaves out units in training, with this probability (Srivastava et al. 2014)."""

    probability: float

    def __str__(self) -> str:
        return f"dropout{self.probability:g}"

    def after(self, shape: Shape) -> Shape:
        """As `Layer` has it."""
        return shape


@dataclass(frozen=True)
class FullyConnected:
    """Units that see all of the layer below."""

    units: int

    def __str__(self) -> str:
        return str(self.units)

    def after(self, shape: Shape) -> Shape:  # noqa: ARG002
        """As `Layer` has it: they are no picture any more."""
        return self.units, 1, 1


def pooled(side: int, size: int, stride: int) -> int:
    """How many windows there are along a side: those that begin within the picture, until one reaches its end."""
    count = -(-(side - size) // stride) + 1
    return count - 1 if (count - 1) * stride >= side else count


def parse(text: str) -> Layer:
    """The layer that `text` describes."""
    match = _FORM.fullmatch(text)
    if match is None:
        raise _no_layer(text)
    word, number, size, letters = match.groups()
    options = re.findall(r"([a-z])([\d.]+)", letters)
    numbers = _Numbers(text, dict(options))
    if (size is not None) != (word in ("conv", "local")) or len(numbers.options) < len(options):
        raise _no_layer(text)
    layer = _made(word, number, size, numbers)
    if numbers.options:
        raise _no_layer(text)
    return layer


def _made(word: str, number: str, size: str | None, numbers: "_Numbers") -> Layer:
    match word:
        case "conv" | "local":
            padding, stride = numbers.option("p", 0), numbers.option("s", 1)
            return Convolution(numbers.count(number), numbers.count(size), padding, stride, shared=word == "conv")
        case "max" | "avg":
            window = numbers.count(number)
            return Pool(word, window, numbers.option("s", window))
        case "norm":
            return Normalisation(numbers.count(number), float(numbers.options.pop("a", _ALPHA)))
        case "dropout":
            return Dropout(numbers.probability(number))
        case "":
            return FullyConnected(numbers.count(number))
    raise _no_layer(numbers.text)


def _no_layer(text: str) -> UsageError:
    return UsageError(f"'{text}' is no layer: write {EXAMPLES}")


@dataclass(frozen=True)
class _Numbers:
    """The numbers in the `text` of a layer, and those of its `options` that nobody has asked for yet."""

    text: str
    options: dict[str, str]

    def option(self, letter: str, usual: int) -> int:
        """The whole number after `letter`."""
        return self.count(self.options.pop(letter, str(usual)), least=min(usual, 1))

    def count(self, number: str | None, least: int = 1) -> int:
        """A whole number of at least so much."""
        if number is None or not number.isdigit() or not least <= int(number[:10]) <= _MOST:
            raise UsageError(f"'{self.text}' is no layer, for {number} is no whole number from {least} to {_MOST:,}")
        return int(number)

    def probability(self, number: str) -> float:
        """A number below 1."""
        if float(number) >= 1:
            raise UsageError(f"'{self.text}' is no layer, for {number} is no probability in [0, 1)")
        return float(number)


def _rest(p: int, s: int) -> str:
    return f"{f'p{p}' if p else ''}{f's{s}' if s != 1 else ''}"


def _check_window(what: str, size: int, height: int, width: int, *, padded: bool = False) -> None:
    if size > min(height, width):
        beyond = ", padding included" if padded else ""
        raise UsageError(f"has {what} of {size} by {size} pixels, but what it gets is {height} by {width}{beyond}")


_SHAPE = re.compile(r"(?:(\d{1,9})x)?(\d{1,9})x(\d{1,9})", re.ASCII)
_UNITS = 512  # of the fully connected layer of a network that shall fit the data
_FEW = 6  # pixels of a side, of which such a network takes no further convolution


@dataclass(frozen=True)
class Convolutional:
    """What a convolutional network is made of; an open `shape`, and `layers` that are none, shall fit the data.

    Attributes:
        shape: (channels, height, width) of the pictures.
        layers: the last ones are the outputs.
    """

    shape: Shape | None = None
    layers: tuple[Layer, ...] = ()

    @classmethod
    def parse(cls, text: str) -> "Convolutional":
        """From `1x28x28-conv32@5-max2-256-10`; either part may be left out, and the channels of grey pictures."""
        first, *rest = text.split("-")
        if match := _SHAPE.fullmatch(first):
            channels, height, width = (int(number or 1) for number in match.groups())
            if not channels * height * width:
                raise UsageError(f"'{first}' has no pixels")
            return cls((channels, height, width), _parsed(rest, 1))
        return cls(None, _parsed([first, *rest], 0) if text else ())

    @property
    def outputs(self) -> int | None:
        """Their number, if the layers end with them."""
        last = self.layers[-1] if self.layers else None
        return last.units if isinstance(last, FullyConnected) else None

    def fitting(self, outputs: int) -> "Convolutional":
        """The same network; if it has no layers, with some that fit its pictures and end with so many outputs."""
        assert self.shape is not None  # known by now
        return self if self.layers else replace(self, layers=usual_layers(self.shape, outputs))

    def shapes(self) -> list[Shape]:
        """What each layer gets, and at last the outputs."""
        assert self.shape is not None  # decided by now
        shapes, flat = [self.shape], False
        for number, layer in enumerate(self.layers, 1):
            if flat and not isinstance(layer, Dropout | FullyConnected):
                raise UsageError(
                    f"layer {number}, {layer}, comes after fully connected ones, which are no picture: put it first."
                )
            flat = flat or isinstance(layer, FullyConnected)
            try:
                shapes.append(layer.after(shapes[-1]))
            except UsageError as error:
                raise UsageError(
                    f"layer {number} of {self}, {layer}, {error}: use smaller ones, or fewer pooling layers before it."
                ) from error
        return shapes

    def __str__(self) -> str:
        shape = ["x".join(map(str, self.shape))] if self.shape else []
        return "-".join([*shape, *map(str, self.layers)])


def usual_layers(shape: Shape, outputs: int) -> tuple[Layer, ...]:
    """Convolutions and pooling by turns until few pixels are left, a fully connected layer, and the outputs."""
    side, layers = min(shape[1:]), list[Layer]()
    while side >= _FEW or not layers:
        size = min(5 if side >= 2 * _FEW else 3, side)
        layers += [Convolution(min(32 << len(layers) // 2, 128), size), *[Pool("max", 2, 2)] * (side >= _FEW)]
        side = -(-(side - size + 1) // 2)
    return (*layers, FullyConnected(_UNITS), Dropout(0.5), FullyConnected(outputs))


def _parsed(parts: Sequence[str], before: int) -> tuple[Layer, ...]:
    layers = []
    for number, part in enumerate(parts, 1 + before):
        try:
            layers.append(parse(part))
        except UsageError as error:
            raise UsageError(f"part {number}, {error}") from error
    return tuple(layers)
