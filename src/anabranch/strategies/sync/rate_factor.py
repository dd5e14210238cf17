"""The factor on the inner learning rate of a site or worker that trains on a part of each batch.

Optimizers such as Adam normalize their steps, which `optim/scaling.py` measures. If noise dominates the gradients, a
site with the share s of the batch therefore moves only √s times as far in the useful direction as the whole batch
would. If the signal dominates, as at the start, it moves just as far. The sites' updates Δ show which holds. With means
that are weighted like those updates:

    r = mean(‖Δ‖²) / ‖mean(Δ)‖²        both as moving averages over the rounds
    factor = min(r, 1 / √s, 2)         1 before the first round

A fixed 1 / √s would make a recipe without a warm-up diverge.
"""

import math

import torch
from torch import Tensor

_MAX_FACTOR = 2.0
_MEMORY = 0.7  # of the averages, after all weights have had a round
_NORM_PIECE = 1 << 22  # Converting more elements at once would need much memory.


class RateFactor:
    """The agreement between the sites' recent updates.

    Attributes:
        state: The moving averages of mean(‖Δ‖²) and ‖mean(Δ)‖². It has three axes, since model-parallel checkpoints
            would mistake a 1-D tensor for weights.
    """

    def __init__(self) -> None:
        self.state = torch.zeros(1, 1, 2, dtype=torch.float64, device="cpu")

    def add_round(self, mean_of_squares: float, square_of_mean: float, fraction: float = 1.0) -> None:
        """Count a round of several updates for a `fraction` of the weights, by mean(‖Δ‖²) and ‖mean(Δ)‖²."""
        self.state.mul_(_MEMORY**fraction)
        self.state.add_(self.state.new_tensor([mean_of_squares, square_of_mean]))

    def compute(self, share: float) -> float:
        """Return the factor for a site that takes the fraction `share` of each batch."""
        of_sites, of_mean = self.state.flatten().tolist()
        if not (of_mean > 0 and share > 0):
            return 1.0
        return max(1.0, min(float(of_sites / of_mean), 1 / math.sqrt(share), _MAX_FACTOR))


def compute_norm(x: Tensor) -> float:
    """Return the Euclidean norm of the flat tensor `x`. It is not finite if an element is not, or is huge."""
    dtype = torch.promote_types(x.dtype, torch.float32)
    norms = [torch.linalg.vector_norm(piece, dtype=dtype) for piece in torch.split(x, _NORM_PIECE)]
    return math.hypot(*torch.stack(norms).tolist())
