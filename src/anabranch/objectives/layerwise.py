"""Selection of the objective for layer-wise pretraining: fused kernels on the CPU, plain torch on other devices."""

from anabranch.models.rbm import RBM
from anabranch.objectives.base import Objective, Precision
from anabranch.objectives.contrastive import ContrastiveDivergence
from anabranch.objectives.denoising import DenoisingAutoencoder
from anabranch.objectives.likelihood import MaximumLikelihood
from anabranch.objectives.numerics import TorchSampler
from anabranch.objectives.plain import PlainContrastiveDivergence, PlainDenoisingAutoencoder


def build_contrastive_divergence(
    rbm: RBM,
    *,
    k: int = 1,
    chains: int = 0,
    sampled: bool = False,
    track_reconstruction: bool = True,
    weight_cost: float = 0.0,
    precision: Precision = "float32",
    centred: bool = False,
    temperatures: int = 1,
) -> Objective:
    """Return the contrastive divergence objective that suits the device and unit type of `rbm`.

    `ContrastiveDivergence` and `MaximumLikelihood` document the arguments.
    """
    if centred or temperatures > 1 or rbm.groups or rbm.learns_variance:
        return MaximumLikelihood(
            rbm, k=k, chains=chains, temperatures=temperatures, centred=centred, weight_cost=weight_cost
        )
    if rbm.weight.device.type == "cpu":
        return ContrastiveDivergence(
            rbm,
            k=k,
            chains=chains,
            sampled=sampled,
            track_reconstruction=track_reconstruction,
            weight_cost=weight_cost,
            precision=precision,
        )
    return PlainContrastiveDivergence(
        rbm,
        k=k,
        chains=chains,
        sampled=sampled,
        track_reconstruction=track_reconstruction,
        weight_cost=weight_cost,
        precision=precision,
        noise=TorchSampler(rbm.weight.device),
    )


def build_denoising_autoencoder(rbm: RBM, *, corruption: float, weight_cost: float, precision: Precision) -> Objective:
    """Return the denoising autoencoder objective that suits the device of `rbm`. See `DenoisingAutoencoder`."""
    if rbm.weight.device.type == "cpu":
        return DenoisingAutoencoder(rbm, corruption=corruption, weight_cost=weight_cost, precision=precision)
    noise = TorchSampler(rbm.weight.device)
    return PlainDenoisingAutoencoder(rbm, noise, corruption=corruption, weight_cost=weight_cost, precision=precision)
