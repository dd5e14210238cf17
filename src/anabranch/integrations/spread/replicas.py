"""Comparison and averaging of one tensor over the ranks of `spread`, outside the strategy."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import find_differences

if TYPE_CHECKING:
    from anabranch.integrations.spread.shard_group import ShardGroup


@dataclass(frozen=True)
class Replicas:
    """The ranks that hold a copy of the module, or of this rank's shard of it. All methods are collective.

    Attributes:
        comm: Communicator of the ranks that hold the copies.
        shard_group: The ranks that hold the other shards of the module, or None if it is not sharded.
    """

    comm: Communicator
    shard_group: "ShardGroup | None"

    def any_shard(self, flag: bool) -> bool:
        """Return whether `flag` is true on any rank that holds a shard of this copy of the module."""
        return self.shard_group.any(flag) if self.shard_group else flag

    def differ(self, tensor: Tensor) -> bool:
        """Return whether `tensor` differs between the replicas, in any of its shards."""
        return self.any_shard(bool(find_differences(self.comm, {"": tensor})))

    def average(self, tensor: Tensor, dtype: torch.dtype) -> None:
        """Replace `tensor` by its mean over the replicas, computed in `dtype`, unless it is already equal on all."""
        if self.differ(tensor):
            mean = tensor.detach().to(dtype).flatten()
            self.comm.allreduce(mean, "mean")
            tensor.copy_(mean.view(tensor.shape))
