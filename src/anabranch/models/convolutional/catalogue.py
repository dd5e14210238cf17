"""Built-in convolutional architectures, keyed by their `--model` names."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from torch import nn

from anabranch.models.convolutional.lenet5 import lenet5
from anabranch.utils.fields import DefaultFloat


@dataclass(frozen=True)
class Architecture:
    """Built-in convolutional architecture with its default hyperparameters.

    Attributes:
        layers: Either the hidden layers in `--model cnn:` syntax, to which `--activation` applies, or a function such
            as `lenet5` that builds the whole network.
        training: Default training options for this architecture.
    """

    layers: str | Callable[..., nn.Sequential]
    training: Mapping[str, float | str]


_SGD: dict[str, float | str] = {"learning_rate": DefaultFloat(0.05), "schedule": "cosine"}
# The LeNet paper adapts each parameter's learning rate to the loss curvature. AdamW adapts it to the gradient's size.
_ADAMW: dict[str, float | str] = _SGD | {
    "optimizer": "adamw",
    "learning_rate": DefaultFloat(0.002),
    "weight_decay": 0.05,
    "batch_size": 32,
}

ARCHITECTURES = {
    "cnn": Architecture("", _SGD),
    "lenet5": Architecture(partial(lenet5, softmax=False), _ADAMW),
    "lenet5-softmax": Architecture(partial(lenet5, softmax=True), _ADAMW),
    # cuda-convnet's quick network for CIFAR-10 (Krizhevsky 2012).
    "cifar-quick": Architecture("conv32@5p2-max3s2-conv32@5p2-avg3s2-conv64@5p2-avg3s2-64", _SGD),
}
