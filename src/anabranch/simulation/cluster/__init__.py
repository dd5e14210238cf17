"""Descriptions of simulated clusters, and cost models for computation and communication on them."""

from anabranch.simulation.cluster.customize import customize_cluster
from anabranch.simulation.cluster.description import (
    AugmentationSpeed,
    Cluster,
    Failure,
    Link,
    Measured,
    Network,
    Nodes,
    Speed,
    Straggling,
)
from anabranch.simulation.cluster.network import NetworkCosts
from anabranch.simulation.cluster.prediction import predict_collective
from anabranch.simulation.cluster.toml import load_cluster, to_toml
from anabranch.simulation.cluster.workers import (
    Load,
    Pace,
    Placement,
    augmentation_seconds,
    schedule_failures,
    schedule_message_losses,
    slowdown,
    step_seconds,
    update_seconds,
)
from anabranch.utils.accelerators import Accelerator, get_accelerator

__all__ = [
    "Accelerator",
    "AugmentationSpeed",
    "Cluster",
    "Failure",
    "Link",
    "Load",
    "Measured",
    "Network",
    "NetworkCosts",
    "Nodes",
    "Pace",
    "Placement",
    "Speed",
    "Straggling",
    "augmentation_seconds",
    "customize_cluster",
    "get_accelerator",
    "load_cluster",
    "predict_collective",
    "schedule_failures",
    "schedule_message_losses",
    "slowdown",
    "step_seconds",
    "to_toml",
    "update_seconds",
]
