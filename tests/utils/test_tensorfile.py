"""The files of saved tensors, and the limits of old releases of safetensors."""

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


@pytest.mark.skipif(os.name == "nt", reason="Windows has no limit on a file's size")
def test_failed_write_is_named_and_keeps_the_earlier_file(tmp_path):
    import resource

    path = tmp_path / "model.safetensors"
    write_tensors(path, {"x": torch.ones(2)})
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(StorageError, match="too large"):
            write_tensors(path, {"x": torch.ones(10_000)})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert safetensors.torch.load_file(path)["x"].tolist() == [1, 1]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("metadata", [None, {"note": 'a "größe"\n'}])
def test_file_has_the_bytes_that_the_library_writes(metadata, tmp_path):
    tensors = {"b": torch.rand(3, 2), "a": torch.tensor(7), "é": torch.rand(3).bfloat16(), "c": torch.ones(3) > 0}
    write_tensors(tmp_path / "file", tensors, metadata)
    assert (tmp_path / "file").read_bytes() == safetensors.torch.save(tensors, metadata)


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.uint8, torch.int32, torch.float16, torch.float64, torch.float8_e4m3fn]
)
def test_library_reads_views_and_tied_tensors(dtype, tmp_path):
    whole = torch.arange(12).reshape(3, 4).to(dtype)
    tensors = {"whole": whole, "tied": whole, "turned": whole.T, "column": whole[:, 1], "scalar": whole[1, 1]}
    tensors |= {"empty": whole[:0], "repeated": whole[0].expand(2, 4), "weight": torch.ones(3, requires_grad=True)}
    write_tensors(tmp_path / "file", tensors)
    read = safetensors.torch.load_file(tmp_path / "file")
    assert read.keys() == tensors.keys()
    for name, tensor in tensors.items():
        assert read[name].dtype == tensor.dtype
        assert torch.equal(read[name].double(), tensor.double())
