"""Parser for text descriptions of convolutional networks, such as `1x28x28-conv32@5-max2-256-10`.

A description is an optional input shape followed by layers:

    conv32@5     convolution with 32 filters of 5x5 pixels; append p2 for padding, s2 for a stride
    local32@3    locally connected layer (a convolution with unshared weights), as in DistBelief (Dean et al. 2012)
    max2         max pooling over 2x2 pixels; max3s2 has 3x3 windows and a stride of 2
    avg3s2       average pooling
    norm5        local response normalization over 5 neighboring filters (Krizhevsky et al. 2012); a0.01 sets α
    dropout0.5   dropout with probability 0.5
    256          fully connected layer with 256 units; the last one is the output layer
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol

from anabranch.errors import UsageError

Shape = tuple[int, int, int]
"""Channels, height and width of a layer's input or output."""

EXAMPLES = "conv32@5, local32@3, max2, avg3s2, norm5, dropout0.5, 256"
_LAYER_PATTERN = re.compile(r"([a-z]*)(\d+(?:\.\d+)?)(?:@(\d+))?((?:[a-z]\d+(?:\.\d+)?)*)", re.ASCII)
_ALPHA = 1e-4  # From Krizhevsky et al. 2012, section 3.3, which also gives k = 2 and β = 0.75.
_MAX_SIZE = 999_999_999  # A larger layer would not fit in memory.


class Layer(Protocol):
    """Description of one layer of a convolutional network."""

    def output_shape(self, shape: Shape) -> Shape:
        """Return the layer's output shape for the input `shape`.

        If the layer does not fit the input, raise a `UsageError` whose message gives the reason.
        """
        ...


@dataclass(frozen=True)
class Convolution:
    """Convolutional layer, or a locally connected layer (separate weights per position) if `shared` is False."""

    filters: int
    size: int
    padding: int = 0
    stride: int = 1
    shared: bool = True

    def __str__(self) -> str:
        kind = "conv" if self.shared else "local"
        return f"{kind}{self.filters}@{self.size}{_format_options(p=self.padding, s=self.stride)}"

    def output_shape(self, shape: Shape) -> Shape:
        _, height, width = shape
        height, width = height + 2 * self.padding, width + 2 * self.padding
        _check_window("filters", self.size, height, width, padded=self.padding > 0)
        return self.filters, (height - self.size) // self.stride + 1, (width - self.size) // self.stride + 1


@dataclass(frozen=True)
class Pool:
    """Max or average pooling layer. Partial windows at the right and bottom edges are kept."""

    kind: Literal["max", "avg"]
    size: int
    stride: int

    def __str__(self) -> str:
        return f"{self.kind}{self.size}{f's{self.stride}' if self.stride != self.size else ''}"

    def output_shape(self, shape: Shape) -> Shape:
        channels, height, width = shape
        _check_window("windows", self.size, height, width)
        return (
            channels,
            compute_pooled_size(height, self.size, self.stride),
            compute_pooled_size(width, self.size, self.stride),
        )


@dataclass(frozen=True)
class Normalisation:
    """Local response normalization across `size` neighboring filters (Krizhevsky et al. 2012, section 3.3).

    The output is a / (2 + α Σ a²)^0.75.
    """

    size: int
    alpha: float = _ALPHA

    def __str__(self) -> str:
        return f"norm{self.size}{f'a{self.alpha:g}' if self.alpha != _ALPHA else ''}"

    def output_shape(self, shape: Shape) -> Shape:
        return shape


@dataclass(frozen=True)
class Dropout:
    """Dropout layer (Srivastava et al. 2014)."""

    probability: float

    def __str__(self) -> str:
        return f"dropout{self.probability:g}"

    def output_shape(self, shape: Shape) -> Shape:
        return shape


@dataclass(frozen=True)
class FullyConnected:
    """Fully connected layer. Its output has a height and width of 1."""

    units: int

    def __str__(self) -> str:
        return str(self.units)

    def output_shape(self, shape: Shape) -> Shape:  # noqa: ARG002
        return self.units, 1, 1


def compute_pooled_size(side: int, size: int, stride: int) -> int:
    """Return the output height or width of a pooling layer for the input height or width `side`.

    The result is rounded as in torch with `ceil_mode=True`.
    """
    count = -(-(side - size) // stride) + 1
    return count - 1 if (count - 1) * stride >= side else count


def parse_layer(text: str) -> Layer:
    """Parse the description of one layer, such as `conv32@5p2`."""
    match = _LAYER_PATTERN.fullmatch(text)
    if match is None:
        raise _invalid_layer_error(text)
    word, number, size, letters = match.groups()
    options = re.findall(r"([a-z])([\d.]+)", letters)
    numbers = _NumberParser(text, dict(options))
    if (size is not None) != (word in ("conv", "local")) or len(numbers.options) < len(options):
        raise _invalid_layer_error(text)
    layer = _build_layer(word, number, size, numbers)
    if numbers.options:
        raise _invalid_layer_error(text)
    return layer


def _build_layer(word: str, number: str, size: str | None, numbers: "_NumberParser") -> Layer:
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
    raise _invalid_layer_error(numbers.text)


def _invalid_layer_error(text: str) -> UsageError:
    return UsageError(f"'{text}' is not a valid layer. Examples of valid layers: {EXAMPLES}")


@dataclass(frozen=True)
class _NumberParser:
    """Parser and validator for the numbers in one layer's description, such as `conv32@5p2`.

    `options` holds the suffixes of `text`, such as `p2`, that have not been parsed yet.
    """

    text: str
    options: dict[str, str]

    def option(self, letter: str, default: int) -> int:
        """Parse an optional suffix of a layer description, such as the padding "p2" in `conv32@5p2`.

        Return the number after `letter`, or `default` if there is no such suffix.

        The suffix is removed from `options`.
        """
        return self.count(self.options.pop(letter, str(default)), minimum=min(default, 1))

    def count(self, number: str | None, minimum: int = 1) -> int:
        """Parse `number` as an integer of at least `minimum`."""
        if number is None or not number.isdigit() or not minimum <= int(number[:10]) <= _MAX_SIZE:
            raise UsageError(
                f"Invalid layer '{self.text}': {number} must be an integer from {minimum} to {_MAX_SIZE:,}"
            )
        return int(number)

    def probability(self, number: str) -> float:
        """Parse `number` as a probability in [0, 1)."""
        if float(number) >= 1:
            raise UsageError(f"Invalid layer '{self.text}': the probability {number} must be in [0, 1)")
        return float(number)


def _format_options(p: int, s: int) -> str:
    return f"{f'p{p}' if p else ''}{f's{s}' if s != 1 else ''}"


def _check_window(noun: str, size: int, height: int, width: int, *, padded: bool = False) -> None:
    if size > min(height, width):
        padding_note = ", padding included" if padded else ""
        raise UsageError(f"The layer's {size}x{size} {noun} are larger than its {height}x{width} input{padding_note}")


_SHAPE = re.compile(r"(?:(\d{1,9})x)?(\d{1,9})x(\d{1,9})", re.ASCII)
_DEFAULT_HIDDEN_UNITS = 512  # Width of the default network's fully connected hidden layer.
_MIN_SIDE = 6  # The default network adds no further convolution once the shorter side has fewer pixels.


@dataclass(frozen=True)
class Convolutional:
    """Description of a convolutional network: its input shape and its layers.

    Attributes:
        shape: Channels, height and width of the images, or None to take them from the data.
        layers: Layers in order, ending with the output layer. If empty, default layers are chosen to fit the data.
    """

    shape: Shape | None = None
    layers: tuple[Layer, ...] = ()

    @classmethod
    def parse(cls, text: str) -> "Convolutional":
        """Parse a network description such as `1x28x28-conv32@5-max2-256-10`.

        The input shape and the layers are both optional. The number of channels defaults to 1.
        """
        first, *rest = text.split("-")
        if match := _SHAPE.fullmatch(first):
            channels, height, width = (int(number or 1) for number in match.groups())
            if not channels * height * width:
                raise UsageError(f"Invalid image shape '{first}'. Every dimension must be at least 1")
            return cls((channels, height, width), _parse_layers(rest, 1))
        return cls(None, _parse_layers([first, *rest], 0) if text else ())

    @property
    def outputs(self) -> int | None:
        """Number of outputs, or None if the last layer is not fully connected."""
        last = self.layers[-1] if self.layers else None
        return last.units if isinstance(last, FullyConnected) else None

    def with_default_layers(self, outputs: int) -> "Convolutional":
        """Return this network description, filling in the default CNN layers if it specifies only an input shape.

        The default layers end with `outputs` output units.
        """
        assert self.shape is not None  # The caller has resolved the shape.
        return self if self.layers else replace(self, layers=build_default_layers(self.shape, outputs))

    def shapes(self) -> list[Shape]:
        """Return the input shape of each layer, followed by the network's output shape."""
        assert self.shape is not None  # The caller has resolved the shape.
        shapes, flat = [self.shape], False
        for number, layer in enumerate(self.layers, 1):
            if flat and not isinstance(layer, Dropout | FullyConnected):
                raise UsageError(
                    f"Layer {number} ({layer}) needs an image as input, but follows a fully connected layer. "
                    "Move it before the fully connected layers."
                )
            flat = flat or isinstance(layer, FullyConnected)
            try:
                shapes.append(layer.output_shape(shapes[-1]))
            except UsageError as error:
                raise UsageError(
                    f"Layer {number} ({layer}) of {self} does not fit. {error}. "
                    "Use a smaller size, or fewer pooling layers before it."
                ) from error
        return shapes

    def __str__(self) -> str:
        shape = ["x".join(map(str, self.shape))] if self.shape else []
        return "-".join([*shape, *map(str, self.layers)])


def build_default_layers(shape: Shape, outputs: int) -> tuple[Layer, ...]:
    """Return the default layers for images of `shape`.

    Convolution and pooling alternate until few pixels remain. A fully connected layer, dropout and the outputs follow.
    """
    side, layers = min(shape[1:]), list[Layer]()
    while side >= _MIN_SIDE or not layers:
        size = min(5 if side >= 2 * _MIN_SIDE else 3, side)
        layers += [
            Convolution(min(32 << len(layers) // 2, 128), size),
            *([Pool("max", 2, 2)] if side >= _MIN_SIDE else []),
        ]
        side = -(-(side - size + 1) // 2)
    return (*layers, FullyConnected(_DEFAULT_HIDDEN_UNITS), Dropout(0.5), FullyConnected(outputs))


def _parse_layers(parts: Sequence[str], offset: int) -> tuple[Layer, ...]:
    layers = []
    for number, part in enumerate(parts, 1 + offset):
        try:
            layers.append(parse_layer(part))
        except UsageError as error:
            raise UsageError(f"Cannot parse item {number} of the network description. {error}") from error
    return tuple(layers)
