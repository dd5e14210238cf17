"""`--device`: where a run trains, and what is said where there is no GPU."""

import tomllib
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from cli_helpers import broken_off, resume, sentence, summary, train, write_pictures
from devices import GPU

from anabranch.utils import gpus

Captured = pytest.CaptureFixture[str]
KINDS = {
    "dbn": ["--finetune-dropout", "0.2"],
    "persistent": ["--persistent", "--draw", "outputs", "--dtype", "bf16-mixed"],
    "denoising": ["--pretraining", "denoising", "--workers", "3"],
    "mlp": ["--model", "mlp:16-8-3", "--optimizer", "adagrad", "--dtype", "tf32"],
    "cnn": ["--model", "cnn:4x4-conv3@3-max2-3", "--augment", "shift=1", "--workers", "2", "--strategy", "downpour"],
}


def options(folder: Path) -> dict[str, Any]:
    return tomllib.loads((folder / "config.toml").read_text())


@pytest.fixture(name="data")
def _data(tmp_path: Path) -> str:
    return write_pictures(tmp_path)


@pytest.fixture(name="no_gpu")
def _no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "count", lambda: 0)


@pytest.mark.usefixtures("no_gpu")
def test_a_gpu_that_is_not_there_is_refused_before_anything_is_read(tmp_path: Path, capsys: Captured) -> None:
    for world in ("auto", "mpi", "torch"):
        asked = ["--data", "nowhere.csv", "--device", "cuda", "--world", world, "--workers", "2"]
        said = sentence(capsys, 2, "train", *asked, "--out", str(tmp_path / "run"))
        assert said.startswith("--device cuda needs a GPU, but ")
        assert said.endswith("use --device cpu, or see what `anabranch doctor` says.")
    assert not (tmp_path / "run").exists()


@pytest.mark.usefixtures("no_gpu")
def test_auto_is_the_cpu_where_there_is_no_gpu(tmp_path: Path, data: str, capsys: Captured) -> None:
    assert train(data, tmp_path / "auto", "--device", "auto") == 0
    assert "device auto: the CPU, for torch sees no GPU" in capsys.readouterr().out
    assert options(tmp_path / "auto")["training"]["device"] == "cpu"
    assert train(data, tmp_path / "cpu") == 0
    assert summary(tmp_path / "auto")["weights_sha256"] == summary(tmp_path / "cpu")["weights_sha256"]


@pytest.mark.usefixtures("no_gpu")
def test_a_run_goes_on_on_another_device(
    tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    folder = tmp_path / "run"
    with broken_off(monkeypatch, saves=2):
        assert train(data, folder, "--checkpoint-seconds", "0") == 130
    stored = options(folder)
    stored["training"]["device"] = "cuda"  # as if it had begun on a GPU
    (folder / "config.toml").write_text(tomli_w.dumps(stored))
    capsys.readouterr()
    assert "--device cuda needs a GPU" in sentence(capsys, 2, "train", "--resume", str(folder))
    assert resume(folder, "--device", "cpu") == 0
    assert "began on cuda and goes on on cpu, which rounds otherwise" in capsys.readouterr().err


@pytest.mark.usefixtures("no_gpu")
def test_tf32_on_the_cpu_is_float32_and_says_so(tmp_path: Path, data: str, capsys: Captured) -> None:
    assert train(data, tmp_path / "tf32", "--dtype", "tf32") == 0
    assert "dtype tf32 is for GPUs: on the CPU it is float32." in capsys.readouterr().err
    assert train(data, tmp_path / "float32") == 0
    assert summary(tmp_path / "tf32")["weights_sha256"] == summary(tmp_path / "float32")["weights_sha256"]


@pytest.mark.parametrize("device", [GPU])
@pytest.mark.parametrize("kind", KINDS)
def test_a_gpu_learns_as_well(tmp_path: Path, data: str, device: str, kind: str) -> None:
    for name, place in (("here", "cpu"), ("there", device)):
        assert train(data, tmp_path / name, *KINDS[kind], "--epochs", "20", "--device", place) == 0
    assert summary(tmp_path / "there")["test_error"] <= summary(tmp_path / "here")["test_error"] + 0.25
