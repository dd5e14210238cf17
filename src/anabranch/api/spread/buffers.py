"""The broadcast of rank 0's buffers after each step, by which `allreduce` equals `DistributedDataParallel`."""

from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import share_named_tensors
from anabranch.models.state import ModuleState, fingerprint, is_dense


class BufferBroadcast:
    """Keeps the buffers of `module` equal on all ranks, if `enabled`.

    Two things save messages without changing the result. The statistics of torch's batch normalization are left out,
    because training does not read them. And nothing is sent while no rank has changed a buffer.
    """

    def __init__(self, module: nn.Module, *, enabled: bool) -> None:
        self.enabled = enabled and next(module.buffers(), None) is not None  # DDP, too, decides this at the start
        self._state = ModuleState(module)
        self._owners = [
            (name and f"{name}.", owner)
            for name, owner in module.named_modules()
            if owner._buffers and type(owner).__module__ != nn.BatchNorm1d.__module__
        ]
        self._shared = self._fingerprint()

    def is_due(self) -> bool:
        """Return whether this rank has changed a buffer since the last `share`."""
        return self.enabled and self._fingerprint() != self._shared

    def share(self, comm: Communicator) -> None:
        """Give all ranks rank 0's buffers. Collective."""
        self._state.load_buffers(share_named_tensors(comm, self._buffers()))
        self._shared = self._fingerprint()

    def _buffers(self) -> dict[str, Tensor]:
        return {
            prefix + name: buffer
            for prefix, owner in self._owners
            for name, buffer in owner._buffers.items()
            if buffer is not None and is_dense(buffer)
        }

    def _fingerprint(self) -> list[object]:
        # The hash alone would miss a permutation.
        buffers = self._buffers().values()
        return [(id(x), 0 if x.is_inference() else x._version, fingerprint(x).tolist()) for x in buffers]
