"""RBM quality metrics, computed from the parameters alone so that all candidates are comparable."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from anabranch.models import RBM
from harness.candidate import Candidate
from harness.worker import Float32

DRAWS = 10  # random draws of the flipped unit
THRESHOLD = 0.5  # gray values above this become 1


def evaluate_rbm(candidate: Candidate, test: Tensor, epochs: int, parameters: Path) -> dict[str, float]:
    """Train a new RBM for `epochs` epochs and return its quality metrics, or {} if the candidate has failed.

    The candidate passes the trained parameters through the file `parameters`.
    """
    if not candidate.ask(epochs=epochs, keep=str(parameters)):
        return {}
    with np.load(parameters) as archive:
        return compute_quality(archive, test)


def compute_quality(parameters: Mapping[str, Float32], test: Tensor) -> dict[str, float]:
    """Return the pseudo-likelihood (nats per binarized image) and squared reconstruction error (grayscale).

    Both are means over `test` [n, visible]. The pseudo-likelihood is also averaged over ten draws of one unit per
    image, which are the same for all candidates.
    """
    hidden, visible = parameters["weight"].shape
    rbm = RBM(visible, hidden)
    for name, parameter in rbm.named_parameters():
        parameter.copy_(torch.from_numpy(parameters[name]))
    rng = torch.Generator().manual_seed(0)
    binary = (test > THRESHOLD).to(test.dtype)
    likelihood = sum(float(rbm.pseudo_likelihood(binary, rng).mean()) for _ in range(DRAWS)) / DRAWS
    return {
        "pseudo_likelihood": round(likelihood, 3),
        "reconstruction_error": round(float(rbm.reconstruction_error(test).mean()), 4),
    }
