"""The result of each training of a hosted command, with which a site skips one that the job has finished."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.errors import CheckpointError
from anabranch.models import extra_state
from anabranch.utils.files import make_folder
from anabranch.utils.notices import notice
from anabranch.utils.tensorfile import read_tensor_file, write_tensors

FORMAT = 1

_HEADER = "header"
_PARTS = ("module", "course")


class Final(NamedTuple):
    """The result of a training.

    Attributes:
        steps: The number of its steps.
        order: The loop's `LoopProgress.order` at its end.
        place: Its `LoopProgress.describe()`.
        module: The module's tensors, apart from the frozen parameters that have never changed.
        course: A trainer's `Course.export()`, or {}.
    """

    steps: int
    order: tuple[int, int]
    place: Mapping[str, Any]
    module: Mapping[str, Tensor]
    course: Mapping[str, Tensor]

    def write(self, path: Path) -> None:
        """Save it at `path`, if that is possible."""
        header = {"format": FORMAT, "steps": self.steps, "order": self.order, "place": self.place}
        tensors = {f"{part}/{name}": x for part in _PARTS for name, x in getattr(self, part).items()}
        try:
            make_folder(path.parent)
            write_tensors(path, tensors | {_HEADER: extra_state.encode(_HEADER, header)})
        except Exception as error:  # The script has yet to save its model.
            notice(f"This training's result was not kept for a site that arrives in a later one: {error}")

    @classmethod
    def read(cls, path: Path) -> "Final":
        """Return the result that is stored at `path`."""
        tensors = read_tensor_file(path)
        header = extra_state.decode(tensors.pop(_HEADER), torch.device("cpu"))
        if header["format"] > FORMAT:
            raise CheckpointError(f"{path} has the format {header['format']}. Upgrade Anabranch, or pass --new.")
        module, course = (
            {name.partition("/")[2]: x for name, x in tensors.items() if name.startswith(f"{part}/")} for part in _PARTS
        )
        return cls(header["steps"], header["order"], header["place"], module, course)
