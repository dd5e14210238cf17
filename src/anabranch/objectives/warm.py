"""Compilation of kernels before training starts, so that it does not count as training time."""

from collections.abc import Collection, Iterator

import numpy as np
import torch

from anabranch.kernels import Memory, gather_scaled, smooth_noise, warp
from anabranch.models import RBM, mlp
from anabranch.models.convolutional import Convolutional, build_cnn
from anabranch.models.mlp import ACTIVATION_MODULES
from anabranch.objectives.base import Objective, Precision, matmul_dtype, weight_dtype
from anabranch.objectives.contrastive import ContrastiveDivergence
from anabranch.objectives.denoising import DenoisingAutoencoder
from anabranch.objectives.outputs import back_propagation
from anabranch.optim import Rule
from anabranch.types import Batch

_DEFAULT_KERNELS = ("bytes", "chains", "denoising", "sigmoid")


def warm_up(
    precision: Precision,
    *,
    images: bool = False,
    augmented: bool = False,
    only: Collection[str] = _DEFAULT_KERNELS,
) -> None:
    """Compile the CPU kernels ahead of training.

    The first call on a machine takes seconds. Later calls load the kernels from a disk cache in milliseconds.

    Args:
        precision: Precision to compile the kernels for.
        images: Whether to also compile the kernels of convolutional networks.
        augmented: Whether to also compile the image augmentation kernels.
        only: Kernel groups to compile: "bytes" (loading uint8 data), "contrastive" (CD-1), "chains" (CD-k and PCD),
            "denoising", "pictures" (convolutional networks), or the name of an MLP activation such as "relu".
    """
    dtype = weight_dtype(precision)
    ones = Memory(torch.ones(1, dtype=dtype)).array
    for batch_dtype in (dtype, matmul_dtype(precision)):
        if "bytes" in only:
            gathered = Memory(torch.zeros(1, 1, dtype=batch_dtype)).array
            gather_scaled(np.zeros((1, 1), np.uint8), np.zeros(1, np.int64), ones, ones, gathered)
        if augmented:
            _warm_up_augmentation(dtype, batch_dtype)
    batch = Batch(torch.zeros(1, 1, dtype=dtype), torch.zeros(1, dtype=torch.int64))
    for objective in _minimal_objectives({*only, "pictures"} if images else only, precision):
        objective.descend(batch, Rule().build(objective.weights))
    Rule(momentum=0.5).build(torch.zeros(1, dtype=dtype)).step(torch.zeros(1, dtype=dtype))


def _minimal_objectives(names: Collection[str], precision: Precision) -> Iterator[Objective]:
    """Yield tiny objectives that the caller runs to trigger compilation of the CPU kernel groups in `names`.

    Its model has one unit per layer.
    """
    dtype, generator = weight_dtype(precision), torch.Generator()
    rbm = RBM(1, 1, generator=generator, dtype=dtype)
    if "contrastive" in names or "chains" in names:
        yield ContrastiveDivergence(rbm, k=1 + ("chains" in names), precision=precision)
    if "denoising" in names:
        yield DenoisingAutoencoder(rbm, precision=precision)
    for activation in ACTIVATION_MODULES:
        if activation in names:
            yield back_propagation(
                mlp([1, 1, 1], activation=activation, generator=generator, dtype=dtype), precision=precision
            )
    if "pictures" in names:
        tiny = build_cnn(Convolutional.parse("1x1x1-conv1@1-max1-1"), generator=generator, dtype=dtype)
        yield back_propagation(tiny, precision=precision)


def _warm_up_augmentation(input_dtype: torch.dtype, output_dtype: torch.dtype) -> None:
    """Augment a one-pixel image to compile the augmentation kernels."""
    displacements, ones = np.empty((1, 2, 1, 1), np.float32), np.ones((1, 1), np.float32)
    smooth_noise(np.zeros(1, np.uint64), ones, ones, displacements)
    image, out = (torch.zeros(1, 1, 1, 1, dtype=dtype) for dtype in (input_dtype, output_dtype))
    warp(image.numpy(), np.zeros((1, 2, 3), np.float32), displacements, Memory(out).array)
