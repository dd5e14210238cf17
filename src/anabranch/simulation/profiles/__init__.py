"""Profiles of models: the parameters, FLOPs and memory of each layer, found by tracing a step."""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.simulation.profiles.profile import LayerProfile, MeasuredStep, ModelProfile

__all__ = ["LayerProfile", "MeasuredStep", "ModelProfile"]

export_lazily(
    __name__,
    {
        "simulation.profiles.profile": "LayerProfile MeasuredStep ModelProfile",
    },
)
