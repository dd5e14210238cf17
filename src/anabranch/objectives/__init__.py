"""Training objectives (losses with their gradients), metrics and likelihood estimates."""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.objectives.backprop import BackPropagation, Loss
    from anabranch.objectives.base import GradientReadyCallback, Objective, Precision
    from anabranch.objectives.contrastive import ContrastiveDivergence
    from anabranch.objectives.denoising import DenoisingAutoencoder
    from anabranch.objectives.feedforward import SigmoidBackPropagation
    from anabranch.objectives.likelihood import MaximumLikelihood
    from anabranch.objectives.outputs import Outputs, back_propagation
    from anabranch.objectives.plain import PlainContrastiveDivergence
    from anabranch.objectives.warm import warm_up
    from anabranch.objectives.wrapped import Accumulated, Penalised, Wrapped, check_penalty


__all__ = [
    "Accumulated",
    "BackPropagation",
    "ContrastiveDivergence",
    "DenoisingAutoencoder",
    "GradientReadyCallback",
    "Loss",
    "MaximumLikelihood",
    "Objective",
    "Outputs",
    "Penalised",
    "PlainContrastiveDivergence",
    "Precision",
    "SigmoidBackPropagation",
    "Wrapped",
    "back_propagation",
    "check_penalty",
    "warm_up",
]

export_lazily(
    __name__,
    {
        "objectives.backprop": "BackPropagation Loss",
        "objectives.base": "GradientReadyCallback Objective Precision",
        "objectives.contrastive": "ContrastiveDivergence",
        "objectives.denoising": "DenoisingAutoencoder",
        "objectives.feedforward": "SigmoidBackPropagation",
        "objectives.likelihood": "MaximumLikelihood",
        "objectives.outputs": "Outputs back_propagation",
        "objectives.plain": "PlainContrastiveDivergence",
        "objectives.warm": "warm_up",
        "objectives.wrapped": "Accumulated Penalised Wrapped check_penalty",
    },
)
