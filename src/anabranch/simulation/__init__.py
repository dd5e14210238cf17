"""Cluster descriptions, cost models, calibration and sweeps."""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.simulation.cluster import load_cluster, predict_collective
    from anabranch.simulation.parallelism.layout import WorkerLayout
    from anabranch.simulation.parallelism.memory import MemoryEstimate
    from anabranch.simulation.parallelism.step import StepEstimate, estimate_step
    from anabranch.simulation.profiles.profile import ModelProfile

__all__ = [
    "MemoryEstimate",
    "ModelProfile",
    "StepEstimate",
    "WorkerLayout",
    "estimate_step",
    "load_cluster",
    "predict_collective",
]

export_lazily(
    __name__,
    {
        "simulation.cluster": "load_cluster predict_collective",
        "simulation.parallelism.layout": "WorkerLayout",
        "simulation.parallelism.memory": "MemoryEstimate",
        "simulation.parallelism.step": "StepEstimate estimate_step",
        "simulation.profiles.profile": "ModelProfile",
    },
)
