"""Parsing of the `--model` option."""

import os
import re
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from importlib.machinery import PathFinder
from pathlib import Path

from anabranch.errors import UsageError, find_closest_name, flag
from anabranch.models.convolutional import Convolutional
from anabranch.models.convolutional.catalogue import ARCHITECTURES
from anabranch.models.transformer_shape import TransformerShape, lists_sizes
from anabranch.utils.fields import DefaultFloat, DefaultInt
from anabranch.utils.imports import is_import_path

PYTHON_OBJECT_PREFIX = "python:"
"""Prefix of an option value that stands for an object passed from Python, as in `python:MyModule`."""

RANDOM_WEIGHTS = "weights=random"
LAYERED = ("dbn", "mlp")
_MAX_UNITS = 999_999_999

_LANGUAGE_TRAINING: dict[str, dict[str, float | str]] = {
    "gpt": {"optimizer": "adamw", "learning_rate": DefaultFloat(0.001), "epochs": DefaultInt(5)},
    "hf": {"optimizer": "adamw", "learning_rate": DefaultFloat(5e-5), "epochs": DefaultInt(3)},
    "transformer": {"optimizer": "adamw", "learning_rate": DefaultFloat(0.001), "epochs": DefaultInt(5)},
}
_LANGUAGE_BATCH = {"gpt": 16, "hf": 8, "transformer": 16}
_BATCH_TOKENS = 8192  # The logits of more tokens take several gigabytes with the default vocabulary.
_PRETRAINING_RATE = 3e-4  # GPT-3 used it for 350M parameters.
_RATE_TIMES_HIDDEN = 0.5  # GPT-3 used 6e-4 at a hidden size of 768, and 1.2e-4 at 4,096 (Brown et al. 2020).


@dataclass(frozen=True)
class SpecifiedSizes:
    """The sizes in the name of `gpt` or `hf:NAME`, as in `gpt:layers=2,width=64`. None means not specified."""

    layers: int | None = None
    width: int | None = None
    heads: int | None = None
    context: int | None = None

    @property
    def specified(self) -> dict[str, int]:
        """The sizes that are not None, by name."""
        return {name: size for name, size in asdict(self).items() if size is not None}

    def with_defaults(self, defaults: "SpecifiedSizes") -> "SpecifiedSizes":
        """Return a copy that takes its unspecified sizes from `defaults`."""
        return replace(defaults, **self.specified)

    def __str__(self) -> str:
        return ",".join(f"{name}={size}" for name, size in self.specified.items())


@dataclass(frozen=True)
class ModelDescription:
    """The parsed value of the `--model` option.

    Attributes:
        kind: "dbn", "mlp", the name of a convolutional architecture, "gpt", "transformer" or "hf" for a language
            model, "function" for a user's function that returns a module, or "object" for a module passed from Python.
        sizes: Layer sizes of a DBN or an MLP, input first. Empty if they are to be inferred from the data.
        name: Import path (module:function) of a function, class name of an object, or hub name or folder of a
            Hugging Face model.
        network: Input shape and layers of a convolutional network, as far as they are known. For an architecture with
            fixed layers, only the output layer is listed.
        transformer: Sizes of `gpt`, or the context length of a Hugging Face model.
        shape: Sizes of `transformer:SIZES`, or of the transformer that a parameter count such as 7B stands for.
        may_grow: Whether a parameter count has chosen the vocabulary, which then grows if the token ids need that.
        has_random_weights: Whether a Hugging Face model is built from its configuration alone.
    """

    kind: str
    sizes: tuple[int, ...] = ()
    name: str = ""
    network: Convolutional = field(default_factory=Convolutional)
    transformer: SpecifiedSizes = SpecifiedSizes()
    shape: TransformerShape | None = None
    may_grow: bool = field(default=False, compare=False)
    has_random_weights: bool = False

    @classmethod
    def parse(cls, text: str) -> "ModelDescription":
        """Parse a value such as dbn, mlp:784-500-10, cnn:28x28-conv32@5-10, gpt, 7B, hf:NAME or module:function."""
        if shape := TransformerShape.parse_count(text):
            is_given = "vocabulary" in TransformerShape.parse_sizes(text.partition(",")[2], text)
            return cls("transformer", shape=shape, may_grow=not is_given)
        if lists_sizes(text):
            return cls("transformer", shape=TransformerShape.parse(text))
        kind, _, rest = text.partition(":")
        if kind in LAYERED:
            return cls(kind, _parse_sizes(text, rest) if rest else ())
        if kind in ARCHITECTURES:
            return cls(kind, network=_parse_network(text, rest))
        if kind == "gpt" and not rest.isidentifier():  # gpt:build is a function in the user's gpt.py.
            return cls(kind, transformer=_parse_transformer(text, rest, "gpt:layers=4,width=128,heads=4,context=128"))
        if kind == "hf" and not (rest.isidentifier() and _has_user_module(kind)):
            name, sizes = re.split(r",(?=\w+=)|$", rest, maxsplit=1)
            if not name:
                raise UsageError(
                    f"{flag('model')} {text} names no model. Add a hub name or a folder, as in "
                    "hf:distilbert/distilgpt2."
                )
            entries = [entry.strip() for entry in sizes.split(",")]
            if wrong := [entry for entry in entries if entry.startswith("weights=") and entry != RANDOM_WEIGHTS]:
                raise UsageError(f"Invalid '{wrong[0]}' in {flag('model')} {text}. Write {RANDOM_WEIGHTS}, or omit it.")
            context = ",".join(entry for entry in entries if entry != RANDOM_WEIGHTS)
            specified = _parse_transformer(text, context, f"hf:{name},context=128")
            return cls(kind, name=name, transformer=specified, has_random_weights=RANDOM_WEIGHTS in entries)
        if text.startswith(PYTHON_OBJECT_PREFIX):
            return cls("object", name=rest)
        if kind == "rbm":
            raise UsageError(f"To train an RBM, use a DBN with one layer: {flag('model')} dbn:{rest or '784-500'}.")
        if not is_import_path(text):
            raise UsageError(_unknown_model_message(kind))
        return cls("function", name=text)

    @property
    def is_user_module(self) -> bool:
        """Whether the user's code defines the model."""
        return self.kind in ("function", "object")

    @property
    def is_built_in(self) -> bool:
        """Whether the model is a built-in DBN, MLP or CNN. Any other model is trained like a user's module."""
        return self.kind in (*LAYERED, *ARCHITECTURES)

    @property
    def is_language_model(self) -> bool:
        """Whether the model is `gpt`, a transformer given by its sizes or `hf:NAME`, which predict the next token."""
        return self.kind in _LANGUAGE_TRAINING

    @property
    def training_defaults(self) -> Mapping[str, float | str]:
        """The training options for which this kind of model has its own defaults."""
        if self.shape and (rate := _RATE_TIMES_HIDDEN / self.shape.hidden) < 0.001:
            return _LANGUAGE_TRAINING[self.kind] | {"learning_rate": DefaultFloat(f"{rate:.2g}")}
        if self.has_random_weights:
            return _LANGUAGE_TRAINING[self.kind] | {"learning_rate": DefaultFloat(_PRETRAINING_RATE)}
        return ARCHITECTURES[self.kind].training if self.is_convolutional else _LANGUAGE_TRAINING.get(self.kind, {})

    @property
    def max_default_batch(self) -> int | None:
        """The largest default batch size of a language model, whose examples are long. None for other models."""
        if self.shape:
            return max(1, min(_LANGUAGE_BATCH[self.kind], _BATCH_TOKENS // self.shape.sequence_length))
        return _LANGUAGE_BATCH.get(self.kind)

    def with_absolute_folder(self) -> "ModelDescription":
        """Return a copy that names the folder of a Hugging Face model, if it has one, by its absolute path."""
        folder = os.path.expanduser(self.name)  # noqa: PTH111 - Path raises for an unknown user
        return replace(self, name=str(Path(folder).resolve())) if self.kind == "hf" and Path(folder).is_dir() else self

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
        completed = replace(
            self,
            sizes=self.sizes or other.sizes,
            network=Convolutional(shape, layers),
            transformer=self.transformer.with_defaults(other.transformer),
        )
        if self.may_grow and self.shape and other.shape and other.shape.vocabulary > self.shape.vocabulary:
            completed = replace(completed, shape=replace(self.shape, vocabulary=other.shape.vocabulary))
        return other in (completed, completed.with_absolute_folder())

    def __str__(self) -> str:
        if self.shape:
            return str(self.shape)
        if self.kind == "object":
            return f"{PYTHON_OBJECT_PREFIX}{self.name}"
        if self.kind == "hf":
            weights = RANDOM_WEIGHTS if self.has_random_weights else ""
            return ",".join(filter(None, [f"hf:{self.name}", weights, str(self.transformer)]))
        layers = "-".join(map(str, self.sizes)) or str(self.transformer) or str(self.network)
        return self.name or ":".join([self.kind, *([layers] if layers else [])])


def resolve_tokenizer_name(name: str) -> str:
    """Return the hub name or the absolute folder of a tokenizer, which may be written like a model, as hf:NAME."""
    return ModelDescription("hf", name=name.removeprefix("hf:")).with_absolute_folder().name


def _unknown_model_message(name: str) -> str:
    """Return the error message for a `--model` value that is neither built in nor of the form module:function."""
    built_in = [*LAYERED, *ARCHITECTURES, "gpt", "transformer"]
    # A high cutoff catches typos but not other architectures: resnet18 is not a misspelling of lenet5.
    closest = find_closest_name(name, built_in, cutoff=0.65)
    hint = f" Did you mean '{closest}'?" if closest and not name.endswith(".py") else ""
    module = name.removesuffix(".py") if name.endswith(".py") and name[:-3].isidentifier() else "mynet"
    return (
        f"Unknown model '{name}'.{hint} The built-in models are {', '.join(built_in)}. For a language model from "
        "Hugging Face, pass hf:NAME. For any other model, pass module:function, where the function returns a "
        f"torch.nn.Module: {flag('model')} {module}:build calls build() in {module}.py."
    )


def _has_user_module(name: str) -> bool:
    """Return whether `--model NAME:function` would find the module `name`, without importing it."""
    spec = PathFinder.find_spec(name, [str(Path.cwd()), *sys.path])
    return name in sys.modules or (spec is not None and spec.origin is not None)  # A plain folder has no origin.


def _parse_transformer(model: str, text: str, example: str) -> SpecifiedSizes:
    """Parse sizes such as `layers=2,width=64`. Only the sizes that occur in `example` are valid."""
    names, sizes = re.findall(r"(\w+)=\d+", example), dict[str, int]()
    for entry in text.split(",") if text else ():
        name, _, size = entry.strip().partition("=")
        if name not in names or name in sizes or not re.fullmatch(r"[1-9][0-9]{0,8}", size):
            raise UsageError(
                f"Invalid size '{entry}' in {flag('model')} {model}. Give each size at most once, as a positive "
                f"integer: {example}."
            )
        sizes[name] = int(size)
    if sizes.get("context") == 1:
        raise UsageError(f"{flag('model')} {model} leaves no next token to predict. Use a context of 2 or more.")
    return SpecifiedSizes(**sizes)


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
