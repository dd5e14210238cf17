"""This process among the ranks that torchrun, or `--world torch`, started: joining them, and ending with them."""

import os
import sys
from functools import cache

from anabranch.comm.torch.communicator import TorchCommunicator
from anabranch.comm.torch.group import find_store
from anabranch.errors import UsageError, flag
from anabranch.utils.launch_info import group_ranks, torch_ranks


def join(expected: int) -> TorchCommunicator:
    """The communicator of all ranks; the same one at each call."""
    started = group_ranks() or torch_ranks() or 1
    if started != expected:
        raise UsageError(
            f"{expected} ranks are needed, but there is {started}: start them by  torchrun --nproc-per-node {expected}"
            f"  or give {flag('workers')} to  anabranch train."
        )
    return _joined()


class TorchSession:
    """See `anabranch.comm.processes.Session`. Its connections are its own: the program's group is left as it is."""

    def __init__(self) -> None:
        self.comm = TorchCommunicator.world() if group_ranks() or torch_ranks() else TorchCommunicator.single()
        self.close, self.fail = self.comm.close, self.comm.fail


session = TorchSession


def speaks() -> bool:
    """Whether this rank is the first to fail: the others fail because it did, and have nothing to say."""
    try:
        return find_store()[0].add(f"failures {os.environ.get('TORCHELASTIC_RESTART_COUNT')}", 1) == 1
    except (UsageError, RuntimeError):  # whoever keeps the store is gone
        return True


def leave() -> None:
    """End this process well, without waiting for others. Does not return."""
    end_all(0)


def end_all(code: int) -> None:
    """End this process at once with `code`, at which its launcher ends the others. Does not return."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


@cache
def _joined() -> TorchCommunicator:
    return TorchCommunicator.world() if group_ranks() or torch_ranks() else TorchCommunicator.single()
