"""The result of each training of a hosted command, with which a site skips one that the job has finished.

Every site keeps those until the job ends. The host's coordinator serves its own to a friend who arrives later.
"""

import asyncio
import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.errors import CheckpointError, CommunicationError
from anabranch.hosted.site import HostedSite, process
from anabranch.models import extra_state
from anabranch.sites import DialError, Relay, fetch_final
from anabranch.utils.files import make_folder, storage_error
from anabranch.utils.notices import notice
from anabranch.utils.platforms import delete_file, rename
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


def find_final(hosted: HostedSite, relay: Relay) -> Path | None:
    """Return the file with the result of the site's next training, if it has one or the host at `relay` does."""
    path = hosted.get_final_path()
    if path.exists() or not hosted.has_host:
        return path if path.exists() else None
    partial = Path(hosted.folder, f".{path.name}.{os.getpid()}")  # The site's other processes fetch it too.
    try:
        with partial.open("wb") as file, ThreadPoolExecutor(1) as thread:  # The script may have an event loop.
            is_complete = thread.submit(asyncio.run, fetch_final(relay, process.job_number, file.write)).result()
        if is_complete:
            make_folder(path.parent)
            rename(partial, path)
    except DialError as error:
        raise CommunicationError(
            f"The result of training {process.job_number} has not arrived: {error}. Join again."
        ) from None
    except OSError as error:
        raise storage_error(path, error) from error
    finally:
        with suppress(OSError):
            delete_file(partial)
    return path if is_complete else None
