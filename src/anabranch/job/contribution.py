"""A site's contribution to an exact step: its gradient, and notes that travel beside it in the same round trip."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import SizedTag
from anabranch.sites import Attachment, SiteProcesses

_TAG = SizedTag(114)
_NAME = "notes"


class StepNotes(NamedTuple):
    """The notes of one site, or those of all together.

    Attributes:
        unused: The indices of the parameters without a gradient at any site that counts.
        overflow: Whether a `GradScaler` has found a gradient that is not finite at any site.
        settings: The numbers that may change between steps, such as rates. The oldest site's hold.
        is_undefined: Whether the gradient of the whole batch is not finite.
        is_void: Whether the step must be taken again, with the site's new part of the batch.
    """

    unused: Sequence[int] = ()
    overflow: bool = False
    settings: Sequence[float] = ()
    is_undefined: bool = False
    is_void: bool = False


class Contribution(NamedTuple):
    """A site's `gradient` [P] and `notes` for a step. Unless it `is_counted`, the gradient is only memory for the mean.

    `examples` is the size of its batch, or 0 for the usual one. A stepper that `checks_gradient` deals with one that is
    not finite at any site, which is otherwise an error. `overlap_seconds` is that of an `Arrival`. `can_repeat` and
    `is_missing` are those of `JobSteps.add_part`. `on_sealed` is called once any buckets that have left were checked.
    """

    gradient: Tensor
    notes: StepNotes
    is_counted: bool
    examples: int = 0
    checks_gradient: bool = False
    overlap_seconds: float = 0.0
    can_repeat: bool = False
    is_missing: bool = False
    on_sealed: Callable[[], object] = tuple


class Stepper(Protocol):
    """The source of a site's gradients, and its optimizer.

    Attributes:
        suits_auto: Whether `auto` may take exact steps.
        needs_exact: Whether it must.
    """

    suits_auto: bool
    needs_exact: bool

    def export_optimizer(self) -> Mapping[str, Tensor]:
        """Return the optimizer's state for a newcomer, as `optim/sharing.py` describes."""


class NotesExchange:
    """The exchange of a site's `notes` on that many `parameters`, in one round. Collective over the `processes`."""

    def __init__(self, notes: StepNotes, parameters: int, processes: SiteProcesses) -> None:
        self._flags = np.ones(parameters + 1, np.int32)  # whether each is used, and overflow
        self._flags[list(notes.unused)] = 0
        self._flags[-1] = notes.overflow
        processes.allreduce(torch.from_numpy(self._flags), "max")
        self._settings = np.array(notes.settings, dtype=np.float64).view(np.uint8)
        self._notes = notes

    def attach(self) -> dict[str, Attachment]:
        """Return the attachment with the notes."""
        return {_NAME: Attachment(_TAG, lambda weight: self._encode(is_counted=bool(weight)))}

    def read(self, attached: Mapping[str, Tensor]) -> StepNotes:
        """Return the notes of all sites that were `attached` to a round. A site that has left has only its own."""
        if (rows := attached.get(_NAME)) is None:
            return self._notes
        settings, bits = np.split(rows.numpy(), [len(self._settings)], axis=1)
        *used, overflow = np.unpackbits(np.bitwise_or.reduce(bits), count=len(self._flags)).tolist()
        unused = [index for index, is_used in enumerate(used) if not is_used]
        return StepNotes(unused, bool(overflow), settings[0].copy().view(np.float64).tolist())

    def _encode(self, *, is_counted: bool) -> Tensor:
        flags = self._flags.copy()
        if not is_counted:
            flags[:-1] = 0
        return torch.from_numpy(np.concatenate([self._settings, np.packbits(flags)]))
