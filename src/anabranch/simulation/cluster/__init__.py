"""Clusters that do not exist: their description, and what work and messages take on them."""

from anabranch.simulation.cluster.compute import Load, augmentation_seconds, slowdown, step_seconds, update_seconds
from anabranch.simulation.cluster.description import (
    AugmentationSpeed,
    Cluster,
    Link,
    Measured,
    Network,
    Nodes,
    Speed,
)
from anabranch.simulation.cluster.disturbances import Failure, Straggling
from anabranch.simulation.cluster.fate import fates, losses
from anabranch.simulation.cluster.network.costs import NetworkCosts
from anabranch.simulation.cluster.pace import Pace
from anabranch.simulation.cluster.placement import Placement
from anabranch.simulation.cluster.toml import load_cluster, to_toml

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
