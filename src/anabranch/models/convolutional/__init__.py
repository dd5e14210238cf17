"""Convolutional networks: text descriptions, layers, and the original LeNet-5."""

from anabranch.models.convolutional.description import (
    Convolution,
    Convolutional,
    Dropout,
    FullyConnected,
    Layer,
    Normalisation,
    Pool,
    parse_layer,
)
from anabranch.models.convolutional.description import Shape as Shape
from anabranch.models.convolutional.lenet5 import lenet5
from anabranch.models.convolutional.network import ConvolutionalNetwork, build_cnn

__all__ = [
    "Convolution",
    "Convolutional",
    "ConvolutionalNetwork",
    "Dropout",
    "FullyConnected",
    "Layer",
    "Normalisation",
    "Pool",
    "Shape",
    "build_cnn",
    "lenet5",
    "parse_layer",
]
