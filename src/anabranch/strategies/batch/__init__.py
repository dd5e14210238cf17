"""Distributed batch optimization (Sandblaster L-BFGS), with a coordinator, shard servers and gradient workers."""

from anabranch.strategies.batch.coordinator import coordinate
from anabranch.strategies.batch.protocol import Minimisation
from anabranch.strategies.batch.shards import hold_shard
from anabranch.strategies.batch.worker import work

__all__ = ["Minimisation", "coordinate", "hold_shard", "work"]
