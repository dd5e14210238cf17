"""Whole numbers that a program gives to its own module: names of things, as an embedding takes them, or quantities."""

from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from anabranch.data.lazy.asked import Columns, Unread
from anabranch.data.magnitude import LEARNABLE
from anabranch.data.tensors import Array
from anabranch.notices import notice
from anabranch.training.resolve import TAKING_ANY_SIZE
from anabranch.training.trial import untouched

_ROWS = 100  # looked at


class _Conversions(TorchFunctionMode):
    """Notes whether whole numbers were made of others."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        found = func(*args, **(kwargs or {}))
        if isinstance(found, Tensor) and found.dtype in (torch.int64, torch.int32):
            self.seen |= any(isinstance(one, Tensor) and one.is_floating_point() for one in args)
        return found


def are_quantities(module: nn.Module, x: Array) -> bool:
    """Whether `x` [n, …] are to be scaled to [0, 1] for `module`, which would hardly learn from them as they are.

    It does not, if it makes whole numbers of what it is given, for then they name things; nor if it learns from numbers
    of any size. A notice says that they are.
    """
    if any(isinstance(part, TAKING_ANY_SIZE) for part in module.modules()):
        return False
    rows = np.linspace(0, len(x) - 1, min(_ROWS, len(x))).astype(np.int64)
    if isinstance(x, Unread) and not isinstance(x.source, Columns):
        return False  # whose examples are asked for anew, and may have any values
    some = x.source.read(rows, 0).places[0] if isinstance(x, Unread) else x[rows]
    if not some.size or some.min() < 0 or float(np.square(some, dtype=np.float64).mean()) <= LEARNABLE**2:
        return False
    parameter = next(module.parameters(), torch.empty(0))
    batch = torch.from_numpy(some[:2].astype(np.float64)).to(parameter)
    conversions = _Conversions()
    try:
        with untouched(module), torch.no_grad(), conversions:
            module(batch)
    except Exception:  # a user's code may raise anything, and will be asked again
        return False
    if not conversions.seen:
        notice(
            f"the data are whole numbers as large as {some.max():,}, from which a network hardly learns: they are "
            "scaled to [0, 1], and so must be what you give to the trained module; scale='none' leaves them as they "
            "are."
        )
    return not conversions.seen
