"""Torch tensors as MPI sees them: the same memory, no copy."""

from typing import Any, cast

import torch
from numpy.typing import NDArray
from torch import Tensor

from anabranch.comm.checks import check_memory
from anabranch.comm.mpi.progress import PROGRESS
from anabranch.comm.reduce import HALF
from anabranch.utils.launch_info import is_cuda_aware

_NUMPY = frozenset({torch.float64, torch.float32, torch.int64, torch.int32, torch.int16, torch.int8, torch.uint8})


def buffer(x: Tensor) -> NDArray[Any]:
    """The memory of the contiguous `x` as a flat array.

    Half precision comes as int16 and what MPI has no type for as bytes: good for moving, not for MPI's arithmetic.
    Ask for it right before MPI takes it: a GPU's memory is ready then, and perhaps not later.

    Raises:
        UsageError: MPI does not read the memory of `x`.
    """
    flat = x.view(-1) if x.dtype in _NUMPY else x.view(-1).view(torch.int16 if x.dtype in HALF else torch.uint8)
    if x.device.type == "cuda" and is_cuda_aware():
        PROGRESS.use_device(x.device)
        torch.cuda.current_stream(x.device).synchronize()  # MPI knows nothing of what is under way there
        return cast(NDArray[Any], flat)  # which mpi4py takes as it is
    check_memory(x)
    return flat.numpy()
