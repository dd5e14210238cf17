"""The sign-based weight update that signSGD and DeMo share."""

from typing import Any

from torch import Tensor

from anabranch.utils.fields import option


def weight_decay_option() -> Any:
    """Return the dataclass field for the `weight_decay` option of signSGD and DeMo.

    It has its own flag because `--weight-decay` defaults to AdamW's 0.01.
    """
    return option(
        0.0,
        "weight decay: each step shrinks a parameter by this fraction times the learning rate",
        flag="sign_weight_decay",
        least=0,
        paper="λ",
    )


def sign_update(signs: Tensor, source: Tensor, weights: Tensor, weight_decay: float) -> Tensor:
    """Add weight decay to the sign-based update `signs` in place, and return it.

    The result is `signs + weight_decay * weights`, with NaN where `source` is not finite. `signs` and `source` have
    shape [P].

    Taking a sign turns NaN and infinity into ordinary numbers. Adding zero times the values whose signs were taken
    passes them on to the weights, where divergence is detected, and needs no device synchronization.
    """
    signs.add_(source, alpha=0.0)
    return signs.add_(weights, alpha=weight_decay) if weight_decay else signs
