"""Distributed batch optimization (Sandblaster L-BFGS), with a coordinator, shard servers and gradient workers."""

from anabranch.strategies.batch.coordinator import run_coordinator
from anabranch.strategies.batch.protocol import BatchPlan
from anabranch.strategies.batch.shards import run_shard_server
from anabranch.strategies.batch.worker import run_batch_worker

__all__ = ["BatchPlan", "run_batch_worker", "run_coordinator", "run_shard_server"]
