"""Memory in a file without a name: where it goes, and what is said where there is no room."""

import errno
import os
from pathlib import Path

import pytest
import torch

from anabranch.comm import mapped
from anabranch.comm.torch import TorchCommunicator
from anabranch.errors import CommunicationError


def test_nothing_is_left_in_the_folder_while_it_is_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first folder has no room."""
    monkeypatch.setattr(mapped, "_list_directories", lambda: [tmp_path / "none", tmp_path])
    with TorchCommunicator.single().shared(torch.arange(5.0)) as memory:
        assert list(tmp_path.iterdir()) == []
        memory[0] = 7
        assert memory.tolist() == [7, 1, 2, 3, 4]
    assert memory.tolist() == [7, 1, 2, 3, 4]  # who still has it may still read it


def test_no_room_is_told_with_the_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(mapped, "_list_directories", lambda: [tmp_path])
    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(CommunicationError) as caught, TorchCommunicator.single().shared(torch.zeros(5)):
        pass
    assert str(caught.value).startswith(
        f"no 20 bytes could be had that all 1 ranks share: see that {tmp_path} has room for"
    )
    assert list(tmp_path.iterdir()) == []
