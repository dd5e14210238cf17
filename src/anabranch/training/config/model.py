"""Parsing of the `--model` option."""

import difflib
from dataclasses import dataclass, field, replace

from anabranch.errors import UsageError, flag
from anabranch.models.convolutional import Convolutional
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.utils.imports import is_import_path

PYTHON_OBJECT_PREFIX = "python:"
"""Prefix of an option value that stands for an object passed from Python, as in `python:MyModule`."""

LAYERED = ("dbn", "mlp")
_MAX_UNITS = 999_999_999


@dataclass(frozen=True)
class ModelDescription:
    """The parsed value of the `--model` option.

    Attributes:
        kind: "dbn", "mlp", the name of a convolutional architecture, "function" for a user's function that returns a
            module, or "object" for a module passed from Python.
        sizes: Layer sizes of a DBN or an MLP, input first. Empty if they are to be inferred from the data.
        name: Import path (module:function) of a function, or class name of an object.
        network: Input shape and layers of a convolutional network, as far as they are known. For an architecture with
            fixed layers, only the output layer is listed.
    """

    kind: str
    sizes: tuple[int, ...] = ()
    name: str = ""
    network: Convolutional = field(default_factory=Convolutional)

    @classmethod
    def parse(cls, text: str) -> "ModelDescription":
        """Parse a value such as dbn, mlp:784-500-10, cnn:28x28-conv32@5-max2-10, module:function or python:Class."""
        kind, _, rest = text.partition(":")
        if kind in LAYERED:
            return cls(kind, _parse_sizes(text, rest) if rest else ())
        if kind in ARCHITECTURES:
            return cls(kind, network=_parse_network(text, rest))
        if text.startswith(PYTHON_OBJECT_PREFIX):
            return cls("object", name=rest)
        if kind == "rbm":
            raise UsageError(f"To train an RBM, use a DBN with one layer: {flag('model')} dbn:{rest or '784-500'}.")
        if not is_import_path(text):
            raise UsageError(_unknown_model_message(kind))
        return cls("function", name=text)

    @property
    def is_built_in(self) -> bool:
        """Whether the model is a built-in architecture rather than a user's module."""
        return self.kind in (*LAYERED, *ARCHITECTURES)

    @property
    def is_convolutional(self) -> bool:
        """Whether the model is a built-in convolutional network."""
        return self.kind in ARCHITECTURES

    @property
    def has_activation_option(self) -> bool:
        """Whether `--activation` sets the model's activation function."""
        return self.kind == "mlp" or (self.is_convolutional and isinstance(ARCHITECTURES[self.kind].layers, str))

    @property
    def outputs(self) -> int | None:
        """The number of output units of an MLP or a CNN, or None if the description does not specify it."""
        return self.sizes[-1] if self.kind == "mlp" and self.sizes else self.network.outputs

    def matches(self, other: "ModelDescription") -> bool:
        """Return whether `other` describes the same model. Sizes that this description omits match any value."""
        shape, layers = self.network.shape or other.network.shape, self.network.layers or other.network.layers
        return replace(self, sizes=self.sizes or other.sizes, network=Convolutional(shape, layers)) == other

    def __str__(self) -> str:
        if self.kind == "object":
            return f"{PYTHON_OBJECT_PREFIX}{self.name}"
        layers = "-".join(map(str, self.sizes)) or str(self.network)
        return self.name or ":".join([self.kind, *([layers] if layers else [])])


def _unknown_model_message(name: str) -> str:
    """Return the error message for a `--model` value that is neither built in nor of the form module:function."""
    built_in = [*LAYERED, *ARCHITECTURES]
    # A high cutoff catches typos but not other architectures: resnet18 is not a misspelling of lenet5.
    close_matches = difflib.get_close_matches(name.lower(), built_in, n=1, cutoff=0.65)
    hint = f" Did you mean '{close_matches[0]}'?" if close_matches and not name.endswith(".py") else ""
    module = name.removesuffix(".py") if name.endswith(".py") and name[:-3].isidentifier() else "mynet"
    return (
        f"Unknown model '{name}'.{hint} The built-in models are {', '.join(built_in)}. For any other model, pass "
        f"module:function, where the function returns a torch.nn.Module: {flag('model')} {module}:build calls build() "
        f"in {module}.py."
    )


def _parse_network(model: str, text: str) -> Convolutional:
    try:
        return Convolutional.parse(text)
    except UsageError as error:
        raise UsageError(f"Invalid {flag('model')} {model}: {str(error).rstrip('.')}.") from error


def _parse_sizes(model: str, text: str) -> tuple[int, ...]:
    parts = text.split("-")
    if not all(part.isascii() and part.isdigit() and part.strip("0") for part in parts) or len(parts) < 2:
        example = "mlp:784-500-10" if model.startswith("mlp") else "dbn:784-500-500-2000"
        raise UsageError(f"Invalid layer sizes in '{model}'. Write two or more positive integers, as in {example}.")
    if max(map(len, parts)) > len(str(_MAX_UNITS)):
        raise UsageError(
            f"'{model}' has a layer with more than {_MAX_UNITS:,} units, too many for memory. Use smaller layers."
        )
    return tuple(int(part) for part in parts)
