"""Clusters that do not exist: their description, and what work and messages take on them."""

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
from anabranch.simulation.cluster.toml import load_cluster, to_toml
from anabranch.simulation.cluster.workers import (
    Load,
    Pace,
    Placement,
    augmentation_seconds,
    fates,
    losses,
    slowdown,
    step_seconds,
    update_seconds,
)

__all__ = [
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
    "fates",
    "load_cluster",
    "losses",
    "slowdown",
    "step_seconds",
    "to_toml",
    "update_seconds",
]
