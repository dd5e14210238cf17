"""The checkpoints of a hosted loop that has no `out`, and the rule by which a script's own resumption wins."""

import os
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.hosted.site import HostedSite
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import to_local

_SAMPLED_PARAMETERS = 8
_SAMPLED_VALUES = 64
_NEARER = 0.9  # Weights that were only drawn again are about as far from a trained state as the first ones.


class SiteCopy(os.PathLike[str]):
    """The `out` that the launcher gives a loop over `module`, in the folder of the `hosted` site.

    Attributes:
        is_late: Whether the script has saved or loaded a state of its own in an earlier start. It may load one after
            `spread`, so the copy is resumed only at the first batch.
    """

    def __init__(self, hosted: HostedSite, module: nn.Module) -> None:
        self._hosted = hosted
        trained = [p for p in module.parameters() if p.requires_grad]
        self._parameters = trained[:: -(-len(trained) // _SAMPLED_PARAMETERS) or 1]
        self._given = self.sample_weights()
        self.is_late = bool(hosted.read_note("own state"))
        self._has_noted = self.is_late

    def __fspath__(self) -> str:
        return str(self._hosted.copies)

    def sample_weights(self) -> Tensor:
        """Return a few of the module's present weights."""
        parts = [to_local(p.detach()).flatten() for p in self._parameters]
        return torch.cat([x[:: max(1, len(x) // _SAMPLED_VALUES)].real.to("cpu", torch.float64) for x in parts])

    def note_own_state(self) -> None:
        """Note that the script saves or loads a state by itself."""
        if not self._has_noted:
            self._has_noted = True
            self._hosted.write_note("own state", value=True)

    def note_load(self) -> None:
        """Note that the script has loaded weights since `spread`."""
        self.note_own_state()
        self._given = self.sample_weights()

    def describe(self, earlier: Mapping[str, Any]) -> dict[str, Any]:
        """Return its entries of a checkpoint's header. `earlier` is the header of the one before, or {}."""
        return {"first weights": earlier.get("first weights", self._given), "weights": self.sample_weights()}

    def is_superseded(self, header: Mapping[str, Any]) -> bool:
        """Return whether the script has given the module trained weights, in place of those of its first start."""
        saved = header["weights"]
        if saved.shape != self._given.shape:
            return False
        return bool((self._given - saved).norm() < _NEARER * (header["first weights"] - saved).norm())

    def may_resume(self, header: Mapping[str, Any], processes: int) -> bool:
        """Return whether a site of that many `processes` can use the checkpoint with `header`."""
        if header and header["last_rank"] + 1 != processes and not self._hosted.is_first:
            notice("This site's copy of the job is for another number of processes, so it takes the job's state.")
            return False
        return bool(header)
