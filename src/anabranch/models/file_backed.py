"""Building a model that is too large for memory, by keeping its tensors in files that the system pages in and out."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from anabranch.errors import AnabranchError
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import allocate_file_backed
from anabranch.utils.torch_compat import TorchDispatchMode, list_aliased_results

_MIN_BYTES = 2**20  # Smaller tensors are not worth a file.
_LOAD_IN_ONE_THREAD = "HF_DEACTIVATE_ASYNC_LOAD"  # A dispatch mode does not see the threads of transformers.


@contextmanager
def allocating_in_files(folder: Path | None) -> Iterator[None]:
    """Move each large CPU tensor that this thread creates in the block to an unnamed file in `folder`.

    Any code can build a model in this way, with its usual values. The files vanish with their tensors. None stands for
    the system's temporary directory.
    """
    is_set = _LOAD_IN_ONE_THREAD in os.environ
    os.environ.setdefault(_LOAD_IN_ONE_THREAD, "1")
    try:
        with _FileAllocation(folder):
            yield
    finally:
        if not is_set:
            del os.environ[_LOAD_IN_ONE_THREAD]


class _FileAllocation(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __init__(self, folder: Path | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._folder, self._has_room = folder, True

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not (self._has_room and _is_large(result)) or any(list_aliased_results(func)):
            return result
        try:
            memory = allocate_file_backed(result.numel(), result.dtype, self._folder)
        except (AnabranchError, OSError) as error:
            notice(f"The rest of the model is built in memory, because its temporary files have no room. {error}")
            self._has_room = False
            return result
        return memory.view(result.shape).copy_(result)


def _is_large(x: object) -> bool:
    is_plain = type(x) is Tensor and x.is_cpu and x.layout is torch.strided and not x.is_quantized
    return is_plain and isinstance(x, Tensor) and x.is_contiguous() and x.nbytes >= _MIN_BYTES
