"""The GPUs that torch sees, and which of them is this process's."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import torch

from anabranch.errors import UsageError, flag
from anabranch.utils.notices import notice

_SELECTED = ContextVar("gpu_selected", default=False)


def count() -> int:
    """How many torch can compute on here."""
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def check() -> None:
    """Refuse to go on without one."""
    if count():
        return
    why = "torch sees no GPU here"
    if torch.version.cuda is None:
        why = f"this torch is a build for CPUs ({torch.__version__})"
    raise UsageError(
        f"{flag('device')} cuda needs a GPU, but {why}: use {flag('device')} cpu, or see what `anabranch doctor` says."
    )


def take(place: int) -> None:
    """Select this process's GPU for good, unless `using` has selected one. `place` is its rank on this machine."""
    check()
    if not _SELECTED.get():
        torch.cuda.set_device(place % count())


@contextmanager
def using(place: int, module: torch.nn.Module | None = None) -> Iterator[None]:
    """Select a GPU for a block, and restore the program's current device afterwards.

    The first of these applies: the GPU that `module` is on, the index of the default device, a current device other
    than 0, and the GPU for `place`, the process's rank on this machine. Device 0 does not count as a choice, because it
    is also current in a program that has chosen none.
    """
    check()
    assigned = place % count()
    devices = [parameter.device for parameter in module.parameters()] if module is not None else []
    devices.append(torch.get_default_device())
    index = next((device.index for device in devices if device.type == "cuda" and device.index is not None), None)
    if index is None:
        index = torch.cuda.current_device() or assigned
    elif index == 0 and assigned:
        notice(
            f"Local rank {place} trains on cuda:0, which the module or the default device names, so ranks may share "
            f"that GPU. To avoid that, call torch.cuda.set_device({assigned}) before creating the module."
        )
    token = _SELECTED.set(True)
    try:
        with torch.cuda.device(index):  # unlike set_device, it creates no context on the device that it returns to
            yield
    finally:
        _SELECTED.reset(token)


def name(device: torch.device) -> str:
    """What its maker calls it."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
