"""Detection of CUDA devices, and selection of the GPU for this process."""

import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import torch

from anabranch.errors import UsageError, flag
from anabranch.utils import platforms
from anabranch.utils.notices import notice
from anabranch.utils.nvidia import advise_build, explain_missing_kernels, list_cards

_SELECTED = ContextVar("gpu_selected", default=False)


def count() -> int:
    """Return the number of CUDA devices that torch can use."""
    return torch.cuda.device_count() if torch.cuda.is_available() else 0


def find_obstacle(index: int = 0) -> tuple[str, str]:
    """Return why torch cannot use a GPU that this machine has, and the remedy. Otherwise both are ""."""
    if count():
        if torch.version.cuda is None:  # AMD's cards have other names for their kernels.
            return "", ""
        with warnings.catch_warnings(action="ignore"):  # torch's own warning names no remedy.
            card = torch.cuda.get_device_properties(index % count())
            return explain_missing_kernels(card.name, (card.major, card.minor), torch.cuda.get_arch_list())
    if torch.version.cuda is None and (cards := list_cards()):
        return f"torch is a CPU build, which cannot use the {cards[0]}", f"Install the CUDA build:  {advise_build()}"
    return "", ""


def take_spill(tensors: Iterable[torch.Tensor]) -> bool:
    """Return whether the card of the first of the `tensors` has been given more than it holds, since this last did.

    On Windows and in WSL, NVIDIA's driver then uses system memory, and raises no error.
    """
    first = next(iter(tensors), None) if platforms.IS_WINDOWS or platforms.is_wsl() else None
    if first is None or not first.is_cuda:
        return False
    if torch.cuda.max_memory_allocated(first.device) <= torch.cuda.mem_get_info(first.device)[1]:
        return False
    torch.cuda.empty_cache()
    torch.cuda.reset_peak_memory_stats(first.device)
    return True


def has_bfloat16(device: torch.device) -> bool:
    """Return whether `device` is a GPU that is known to compute in bfloat16 without emulating it."""
    return device.type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)


def check() -> None:
    """Raise `UsageError` if no GPU is available."""
    if count():
        return
    problem, remedy = find_obstacle()
    if problem:
        raise UsageError(f"{flag('device')} cuda needs a GPU, but {problem}. {remedy}")
    reason = "torch cannot find one"
    if torch.version.cuda is None:
        reason = f"torch {torch.__version__} was built without CUDA"
    raise UsageError(
        f"{flag('device')} cuda needs a GPU, but {reason}. Use {flag('device')} cpu, or run `anabranch doctor` to "
        "check the installation."
    )


def select(local_rank: int) -> None:
    """Set the current CUDA device to the GPU assigned to `local_rank`.

    This has no effect inside a `gpus.using()` block that has already selected a GPU.
    """
    check()
    if not _SELECTED.get():
        torch.cuda.set_device(local_rank % count())


@contextmanager
def using(local_rank: int, module: torch.nn.Module | None = None) -> Iterator[None]:
    """Select a GPU for a block, and restore the program's current device afterwards.

    The first of these applies: the GPU that `module` is on, the index of the default device, a current device other
    than 0, and the GPU for `local_rank`. Device 0 does not count as a choice, because it is also current in a program
    that has chosen none.
    """
    check()
    assigned = local_rank % count()
    devices = [parameter.device for parameter in module.parameters()] if module is not None else []
    devices.append(torch.get_default_device())
    index = next((device.index for device in devices if device.type == "cuda" and device.index is not None), None)
    if index is None:
        index = torch.cuda.current_device() or assigned
    elif index == 0 and assigned:
        notice(
            f"Local rank {local_rank} trains on cuda:0 because the module or the default device is on it, so ranks may "
            f"share that GPU. To avoid this, call torch.cuda.set_device({assigned}) before creating the module."
        )
    token = _SELECTED.set(True)
    try:
        with torch.cuda.device(index):  # unlike set_device, it creates no context on the device that it returns to
            yield
    finally:
        _SELECTED.reset(token)


def get_id(device: torch.device) -> str:
    """Return an id of a GPU that is the same in all processes, whichever devices each of them can see."""
    return str(torch.cuda.get_device_properties(device).uuid if device.type == "cuda" else device)


def name(device: torch.device) -> str:
    """Return the product name of a GPU, or the device type for other devices."""
    return torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
