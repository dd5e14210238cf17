"""What `--model` describes: its text, understood once."""

from dataclasses import dataclass, field, replace

from anabranch.errors import UsageError, flag, unknown_name
from anabranch.models.convolutional import Convolutional
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.utils.imports import is_path

PROGRAM = "python:"
"""Before the name of what a Python program gave as an object."""

LAYERED = ("dbn", "mlp")
_MOST_UNITS = 999_999_999


@dataclass(frozen=True)
class ModelDescription:
    """A model as options name it.

    Attributes:
        kind: dbn, mlp, a convolutional network; function: of the user's own, which returns a module; object: a module
            that a program gave.
        sizes: of the layers of a dbn or an mlp, the input first; empty where they shall fit the data.
        network: of a convolutional one its pictures and layers, if they are known; where its kind has layers of its
            own, the outputs alone.
        name: of a function its Python path, module:function; of an object its class.
    """

    kind: str
    sizes: tuple[int, ...] = ()
    name: str = ""
    network: Convolutional = field(default_factory=Convolutional)

    @classmethod
    def parse(cls, text: str) -> "ModelDescription":
        """From dbn, mlp:784-500-10, cnn:28x28-conv32@5-max2-10, lenet5, module:function, or python:Class."""
        kind, _, rest = text.partition(":")
        if kind in LAYERED:
            return cls(kind, _sizes(text, rest) if rest else ())
        if kind in ARCHITECTURES:
            return cls(kind, network=_network(text, rest))
        if text.startswith(PROGRAM):
            return cls("object", name=rest)
        if kind == "rbm":
            raise UsageError(f"an RBM is a dbn of one layer: use {flag('model')} dbn:{rest or '784-500'}.")
        if not is_path(text):
            raise unknown_name("model", kind, [*LAYERED, *ARCHITECTURES])
        return cls("function", name=text)

    @property
    def layered(self) -> bool:
        """Whether it is one of ours, made from what it says of its layers."""
        return self.kind in (*LAYERED, *ARCHITECTURES)

    @property
    def of_pictures(self) -> bool:
        """Whether it is a convolutional network."""
        return self.kind in ARCHITECTURES

    @property
    def activated(self) -> bool:
        """Whether `--activation` names its units."""
        return self.kind == "mlp" or (self.of_pictures and isinstance(ARCHITECTURES[self.kind].layers, str))

    @property
    def outputs(self) -> int | None:
        """Of a classifier whose layers are named."""
        return self.sizes[-1] if self.kind == "mlp" and self.sizes else self.network.outputs

    def means(self, other: "ModelDescription") -> bool:
        """Whether this may be said of `other`, in which nothing is open, and leaves open what it does not say."""
        shape, layers = self.network.shape or other.network.shape, self.network.layers or other.network.layers
        return replace(self, sizes=self.sizes or other.sizes, network=Convolutional(shape, layers)) == other

    def __str__(self) -> str:
        if self.kind == "object":
            return f"{PROGRAM}{self.name}"
        layers = "-".join(map(str, self.sizes)) or str(self.network)
        return self.name or ":".join([self.kind, *([layers] if layers else [])])


def _network(model: str, text: str) -> Convolutional:
    try:
        return Convolutional.parse(text)
    except UsageError as error:
        raise UsageError(f"{flag('model')} {model}: {error}.") from error


def _sizes(model: str, text: str) -> tuple[int, ...]:
    parts = text.split("-")
    if not all(part.isascii() and part.isdigit() and part.strip("0") for part in parts) or len(parts) < 2:
        example = "mlp:784-500-10" if model.startswith("mlp") else "dbn:784-500-500-2000"
        raise UsageError(f"'{model}' is no list of layer sizes: write two or more, each of 1 or more, as in {example}.")
    if max(map(len, parts)) > len(str(_MOST_UNITS)):
        raise UsageError(f"'{model}' has a layer of more than {_MOST_UNITS:,} units: no machine has room for it.")
    return tuple(int(part) for part in parts)
