"""In what a run computes: the precision of its arithmetic, and the types and the device of its tensors."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch

from anabranch.kernels.products import PLAIN, using
from anabranch.objectives.base import Precision, pattern_dtype, weight_dtype
from anabranch.utils.tf32 import allowing_tf32

_DEVICE = torch.device("cpu")


@dataclass(frozen=True)
class Numerics:
    """What follows from the precision, as one value.

    Attributes:
        precision: of the arithmetic.
        device: of the weights, and of all that meets them.
        products: the ways to multiply on the CPU.
    """

    precision: Precision = "float32"
    device: torch.device = _DEVICE
    products: str = PLAIN

    @property
    def weights(self) -> torch.dtype:
        """Of weights and gradients, and of what a network is given."""
        return weight_dtype(self.precision)

    @property
    def patterns(self) -> torch.dtype:
        """In which an RBM's patterns are kept."""
        return pattern_dtype(self.precision)

    @contextmanager
    def in_force(self) -> Iterator[None]:
        """Have the CPU multiply by `products`; a GPU in float32 as it is, or with rounded factors under tf32.

        Left alone torch rounds those of convolutions.
        """
        if self.device.type != "cuda":
            with using(self.products):
                yield
            return
        with allowing_tf32(self.precision == "tf32"):
            yield


FLOAT32 = Numerics()
