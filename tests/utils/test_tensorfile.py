"""File permissions of saved tensors, and the limits of old releases of safetensors."""

import errno
import os
from pathlib import Path

import pytest
import safetensors.torch
import torch

from anabranch.errors import StorageError
from anabranch.utils.tensorfile import describe_blocking_write, write_tensors


@pytest.mark.skipif(os.name == "nt", reason="Windows has no permission bits")
@pytest.mark.parametrize("umask", [0o022, 0o007])
def test_tensor_file_permissions_follow_the_umask(umask: int, tmp_path: Path) -> None:
    before = os.umask(umask)
    try:
        write_tensors(tmp_path / "model.safetensors", {"x": torch.ones(2)})
    finally:
        os.umask(before)
    assert (tmp_path / "model.safetensors").stat().st_mode & 0o777 == 0o666 & ~umask
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize(
    ("version", "size", "seconds", "warns"),
    [("0.4.5", 2e9, 10, True), ("0.4.5", 2e8, 10, False), ("0.4.5", 2e9, 60, False), ("0.8.0", 2e11, 10, False)],
)
def test_only_a_long_write_with_an_old_safetensors_is_blocking(
    version: str, size: float, seconds: float, warns: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("importlib.metadata.version", lambda _: version)
    assert bool(describe_blocking_write(int(size), seconds)) == warns


@pytest.mark.parametrize("text", ["I/O error: Full (os error {})", "IoError(Os {{ code: {}, kind: StorageFull }})"])
def test_full_disk_is_named_with_each_release(text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise safetensors.SafetensorError(text.format(errno.ENOSPC))

    monkeypatch.setattr(safetensors.torch, "save_file", fail)
    with pytest.raises(StorageError, match="No space left"):
        write_tensors(tmp_path / "model.safetensors", {"x": torch.ones(2)})
