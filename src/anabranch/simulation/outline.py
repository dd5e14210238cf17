"""A network of a known size without its values, for which nobody needs data or memory."""

import math
import re
from typing import NamedTuple

import torch
from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.objectives import Precision
from anabranch.objectives.numerics import Numerics
from anabranch.optim import RuleName
from anabranch.training.build import build_network
from anabranch.training.config.schema import ModelOptions


class Outline(NamedTuple):
    """Attributes: `network`, on meta tensors; `width`, of an example."""

    network: nn.Module
    width: int


def outline(options: ModelOptions, precision: Precision = "float32") -> Outline:
    """That of the network which `options` describe.

    Raises:
        UsageError: it has no sizes of its own, is a deep belief network, or not one of ours.
    """
    found = options.description
    if found.kind == "dbn":
        raise UsageError(
            f"{flag('model')} {options.model} is a deep belief network, which learns layer by layer: give the network "
            "that it is fine-tuned as, like mlp:784-500-10."
        )
    if not found.layered:
        raise UsageError(f"{flag('model')} {options.model} is not one of ours: write its like, as mlp:784-500-10.")
    shape = found.network.shape if found.of_pictures else found.sizes[:1]
    if not shape or (found.of_pictures and found.network.outputs is None):
        raise UsageError(
            f"{flag('model')} {options.model} has no sizes of its own, from the inputs to the outputs: write them, as "
            "in mlp:784-500-10, cnn:28x28-conv32@5-max2-512-10 or lenet5:28x28-10."
        )
    with torch.device("meta"):
        return Outline(build_network(options, 0, Numerics(precision)), math.prod(shape))


UNITS = {"MB": 1e6, "GB": 1e9, "TB": 1e12, "MiB": 2.0**20, "GiB": 2.0**30, "TiB": 2.0**40}
_STATE: dict[RuleName, int] = {"sgd": 1, "adagrad": 1, "adam": 2, "adamw": 2}


def copies(rule: RuleName = "sgd", momentum: float | None = None) -> int:
    """Numbers that are kept for each weight: itself, its gradient, and the state of the update rule.

    Args:
        rule: which.
        momentum: of sgd; None: it has some.
    """
    return 2 + (0 if rule == "sgd" and momentum == 0 else _STATE[rule])


def parse_memory(text: str) -> float:
    """Bytes from a text such as 8GB or 1.5 GiB.

    Raises:
        UsageError: it is no such text.
    """
    found = re.fullmatch(r"(\d+(?:\.\d+)?) ?([MGT]i?B)", text.strip(), re.ASCII | re.IGNORECASE)
    scale = {unit.lower(): scale for unit, scale in UNITS.items()}
    if found is None or float(found[1]) == 0:
        raise UsageError(f"{flag('memory')} {text} is no size: write a number and its unit, as in 8GB or 500MB.")
    return float(found[1]) * scale[found[2].lower()]
