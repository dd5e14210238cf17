"""The directory in which `spread` keeps the checkpoints of a loop: `checkpoint-N/rank-K.safetensors`.

Each process writes its own file, which appears only when it is complete. N counts the checkpoints, since the step of a
job can also go back.
"""

import re
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from anabranch.backup import Bucket, SavedState, opening_backups, restore
from anabranch.errors import CheckpointError, UsageError
from anabranch.hosted.site import get_first_name
from anabranch.models import extra_state
from anabranch.utils.copy_on_write import read_bytes
from anabranch.utils.files import check_local_path, make_folder, make_writable_folder
from anabranch.utils.launch_info import is_hosted
from anabranch.utils.platforms import delete_file, delete_tree, rename, try_lock
from anabranch.utils.tensorfile import write_tensors
from anabranch.utils.torch_compat import to_local

FORMAT = 3
"""Format 1 had no moving averages, no passes, and at its end no frozen parameters. Format 2 had no data."""
_KEPT = 2
_TENSOR = "anabranch tensor"
_CPU = torch.device("cpu")


class LoopDirectory:
    """The checkpoints in `out`. Those of a `site` with a lasting name have a folder of their own in it.

    If it has none, those at the URL `backup` are downloaded.

    Attributes:
        fresh_start: The phrase that tells a user how to do without these checkpoints.
        resumption: The sentence on how to resume them, or "" if the launcher says that.
        is_restored: Whether they have just come from the backup.
    """

    def __init__(self, out: Any, site: str, backup: str | None = None) -> None:
        self.fresh_start = "pass --new to the launcher" if is_hosted() else "pass another out"
        self.resumption = "" if is_hosted() else " The same command resumes from it."
        try:
            check_local_path(out, "out")
            self.path = Path(out, re.sub(r"^\.|[/:]", "-", get_first_name(site))).expanduser()
        except TypeError:
            raise UsageError(f"out must be the path of a directory, got {out!r}.") from None
        make_writable_folder(self.path)
        self.bucket: Bucket | None = None
        self.is_restored = backup is not None and not self.list_numbers()
        if backup is not None:
            with opening_backups(backup, site, self.path, has_state=not self.is_restored) as self.bucket:
                restore(self.bucket, self.path, lambda: bool(self.list_numbers()))

    def describe(self, number: int, header: Mapping[str, Any]) -> SavedState:
        """Return the checkpoint with that `number` and `header`, for its backup."""
        paths = [self.locate(number, rank) for rank in range(header["last_rank"] + 1)]
        step = header["steps"]
        job = header.get("job", "")
        return SavedState(f"{number} at {step}", time.time(), step, [step], header["has_ended"], paths, job=job)

    def is_shared(self, last_rank: int) -> bool:
        """Return whether all processes up to `last_rank` have locked this very directory."""
        return all((self.path / f".rank-{rank}.lock").exists() for rank in range(last_rank + 1))

    def lock(self, rank: int, undo: ExitStack) -> None:
        """Keep any other process with this `rank` out until `undo` closes."""
        path = self.path / f".rank-{rank}.lock"
        path.touch()
        if undo.enter_context(try_lock(path, shared=False)) is False:
            raise UsageError(f"Another loop is using {self.path}. Give each loop its own out, or each site a name.")

    def list_numbers(self, rank: int | str = "*") -> list[int]:
        """Return the numbers of the checkpoints that have a file of `rank`, the newest first."""
        names = {path.parent.name for path in self.path.glob(f"checkpoint-*/rank-{rank}.safetensors")}
        return sorted((int(x[1]) for name in names if (x := re.fullmatch(r"checkpoint-(\d+)", name))), reverse=True)

    def locate(self, number: int, rank: int) -> Path:
        """Return the file of `rank` in the checkpoint with that `number`."""
        return self.path / f"checkpoint-{number}" / f"rank-{rank}.safetensors"

    def read_newest_header(self) -> dict[str, Any]:
        """Return the header that all processes have last written, or {} if there is none."""
        for number in self.list_numbers():
            for path in sorted(self.locate(number, 0).parent.glob("rank-*")):
                with suppress(OSError, SafetensorError, ValueError), safe_open(path, "pt") as file:
                    return _decode_header(file.get_tensor("header"), path)
        return {}

    def write(self, number: int, rank: int, header: Mapping[str, Any], content: Mapping[str, Any]) -> None:
        """Write the file of `rank`. `content` consists of tensors, plain values, and lists and dicts of those."""
        tensors = dict[str, Tensor]()

        def store(value: object) -> object:
            if not (isinstance(value, Tensor) and value.layout is torch.strided):
                return value
            name = str(len(tensors))
            tensors[name] = to_local(value.detach())
            return {_TENSOR: name}

        tensors["content"] = extra_state.encode("optimizer or scheduler", _map_leaves(store, content))
        tensors["header"] = extra_state.encode("header", {"format": FORMAT, **header})
        path = self.locate(number, rank)
        make_folder(path.parent)
        write_tensors(path, tensors, {"crc32": _compute_checksum(tensors)})

    def read(self, number: int, rank: int) -> tuple[dict[str, Any], dict[str, Any]] | None:
        """Return the header and the content of a file, or None if it is missing or damaged."""
        path = self.locate(number, rank)
        try:
            with safe_open(path, "pt") as file:
                tensors = {name: file.get_tensor(name).clone() for name in file.keys()}  # noqa: SIM118
                checksum = (file.metadata() or {}).get("crc32")
        except (OSError, SafetensorError):
            return None
        if checksum != _compute_checksum(tensors):
            return None
        header = _decode_header(tensors["header"], path)
        content = extra_state.decode(tensors["content"], _CPU)
        return header, _map_leaves(lambda x: tensors[x[_TENSOR]] if isinstance(x, dict) else x, content)

    def set_aside(self, number: int) -> Path:
        """Move the checkpoint with that `number` to a folder from which no loop resumes, and return that."""
        path = self.path / "failed-attempt"
        if path.exists():
            delete_tree(path)
        rename(self.locate(number, 0).parent, path)
        return path

    def set_all_aside(self) -> Path:
        """Move all checkpoints to a new folder from which no loop resumes, and return that."""
        path = next(each for number in count(1) if not (each := self.path / f"earlier-job-{number}").exists())
        make_folder(path)
        for number in self.list_numbers():
            folder = self.locate(number, 0).parent
            with suppress(FileNotFoundError):  # Another process of the site was faster.
                rename(folder, path / folder.name)
        return path

    def delete_old(self, rank: int) -> None:
        """Delete the files of `rank` in all but the newest checkpoints, which all processes must have written."""
        for number in self.list_numbers(rank)[_KEPT:]:
            self.delete(number, rank)

    def delete(self, number: int, rank: int) -> None:
        """Delete the file of `rank` in the checkpoint with that `number`, if it has one."""
        with suppress(OSError):
            delete_file(self.locate(number, rank))
        with suppress(OSError):  # The last process removes the folder.
            self.locate(number, rank).parent.rmdir()


def is_complete(header: Mapping[str, Any], steps: int) -> bool:
    """Return whether the checkpoint with `header` has finished a loop whose length is `steps`."""
    return bool(header.get("has_ended") and 0 < steps <= header["steps"])


def _decode_header(encoded: Tensor, path: Path) -> dict[str, Any]:
    header = dict(extra_state.decode(encoded, _CPU))
    if header.get("format", FORMAT) > FORMAT:
        raise CheckpointError(f"{path} has format {header['format']}, which needs a newer Anabranch. Upgrade it.")
    return header


def _compute_checksum(tensors: Mapping[str, Tensor]) -> str:
    checksum = 0
    for name in sorted(tensors):
        checksum = zlib.crc32(read_bytes(tensors[name]).data, checksum)
    return str(checksum)


def _map_leaves(function: Callable[[Any], object], value: Any) -> Any:
    if isinstance(value, Mapping) and _TENSOR not in value:
        return {key: _map_leaves(function, item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_map_leaves(function, item) for item in value)
    return function(value)
