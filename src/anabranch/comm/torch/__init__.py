"""Communication over torch.distributed with Gloo on CPUs, for ranks started by torchrun or `--backend torch`."""

from anabranch.comm.torch.communicator import TorchCommunicator

__all__ = ["TorchCommunicator"]
