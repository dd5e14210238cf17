"""Convolutional networks by the names that `--model` has for them."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from torch import nn

from anabranch.models.convolutional.lenet5 import lenet5
from anabranch.utils.fields import Usual


@dataclass(frozen=True)
class Architecture:
    """A kind of convolutional network.

    Attributes:
        layers: below the outputs, as `--model cnn:` writes them, whose units `--activation` names; or a function like
            `lenet5`, which makes all.
        training: options that suit it, where nobody gives others.
    """

    layers: str | Callable[..., nn.Sequential]
    training: Mapping[str, float | str]


_SGD: dict[str, float | str] = {"learning_rate": Usual(0.05), "schedule": "cosine"}
# LeNet's paper gives each parameter a rate of its own, by the curvature of the loss; adamw does by the gradient's size.
_ADAMW = _SGD | {"optimizer": "adamw", "learning_rate": Usual(0.002), "weight_decay": 0.05, "batch_size": 32}

ARCHITECTURES = {
    "cnn": Architecture("", _SGD),
    "lenet5": Architecture(partial(lenet5, softmax=False), _ADAMW),
    "lenet5-softmax": Architecture(partial(lenet5, softmax=True), _ADAMW),
    # cuda-convnet's quick network for CIFAR-10 (Krizhevsky 2012).
    "cifar-quick": Architecture("conv32@5p2-max3s2-conv32@5p2-avg3s2-conv64@5p2-avg3s2-64", _SGD),
}
