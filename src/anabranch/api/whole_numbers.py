"""Whole numbers that a program gives to its own module: names of things, as an embedding takes them, or quantities."""

import numpy as np
import torch
from torch import nn

from anabranch.data.lazy.lazy_dataset import Columns, Unread
from anabranch.data.magnitude import LEARNABLE
from anabranch.data.tensors import Array
from anabranch.training.input_types import InputTrace
from anabranch.training.resolve import TAKING_ANY_SIZE
from anabranch.types import Batch
from anabranch.utils.notices import notice

_ROWS = 100  # looked at


def are_quantities(module: nn.Module, x: Array, batch_size: int | None = None) -> bool:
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
    trace = InputTrace(module, Batch(batch), batch_size)
    if trace.failed or trace.made_integers or trace.uses_ids:
        return False
    notice(
        f"the data are integers as large as {some.max():,}, from which a network hardly learns: they are "
        "scaled to [0, 1], and so must be what you give to the trained module; scale='none' leaves them as they "
        "are."
    )
    return True
