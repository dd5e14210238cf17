"""Shared memory that is backed by an unlinked file."""

import errno
import os
from pathlib import Path

import pytest
import torch

from anabranch.comm import mapped
from anabranch.comm.torch import TorchCommunicator
from anabranch.errors import CommunicationError


def test_shared_memory_file_is_unlinked_while_still_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first candidate directory does not exist, so the second is used."""
    monkeypatch.setattr(mapped, "_list_directories", lambda: [tmp_path / "none", tmp_path])
    with TorchCommunicator.single().shared(torch.arange(5.0)) as memory:
        assert list(tmp_path.iterdir()) == []
        memory[0] = 7
        assert memory.tolist() == [7, 1, 2, 3, 4]
    assert memory.tolist() == [7, 1, 2, 3, 4]  # the tensor stays readable after the block


def test_failed_shared_memory_allocation_names_the_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(mapped, "_list_directories", lambda: [tmp_path])
    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(CommunicationError) as caught, TorchCommunicator.single().shared(torch.zeros(5)):
        pass
    assert str(caught.value).startswith(
        f"Could not allocate 20 bytes of shared memory for 1 rank. Check that {tmp_path} has enough free space"
    )
    assert list(tmp_path.iterdir()) == []
