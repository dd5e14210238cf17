"""`--device`: choosing the training device, and the messages on a machine without a GPU."""

import tomllib
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from cli_helpers import error_message_of, interrupting_training, resume, summary, train, write_images
from devices import GPU

from anabranch.cli.main import main
from anabranch.utils import gpus

Captured = pytest.CaptureFixture[str]
KINDS = {
    "dbn": ["--finetune-dropout", "0.2"],
    "persistent": ["--persistent", "--draw", "outputs", "--dtype", "bf16-mixed"],
    "denoising": ["--pretraining", "denoising", "--workers", "3"],
    "mlp": ["--model", "mlp:16-8-3", "--optimizer", "adagrad", "--dtype", "tf32"],
    "cnn": ["--model", "cnn:4x4-conv3@3-max2-3", "--augment", "shift=1", "--workers", "2", "--strategy", "downpour"],
}


def read_config(folder: Path) -> dict[str, Any]:
    return tomllib.loads((folder / "config.toml").read_text())


@pytest.fixture(name="data")
def _data(tmp_path: Path) -> str:
    return write_images(tmp_path)


@pytest.fixture(name="no_gpu")
def _no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "count", lambda: 0)


@pytest.mark.usefixtures("no_gpu")
def test_cuda_without_gpu_is_rejected_before_loading_data(tmp_path: Path, capsys: Captured) -> None:
    for backend in ("auto", "mpi", "torch"):
        arguments = ["--data", "nowhere.csv", "--device", "cuda", "--backend", backend, "--workers", "2"]
        message = error_message_of(capsys, 2, "train", *arguments, "--out", str(tmp_path / "run"))
        assert message.startswith("--device cuda needs a GPU, but ")
        assert "Use --device cpu, or run `anabranch doctor`" in message
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("no_gpu")
def test_device_auto_selects_cpu_without_gpu(tmp_path: Path, data: str, capsys: Captured) -> None:
    assert train(data, tmp_path / "auto", "--device", "auto") == 0
    assert "device auto: using the CPU" in capsys.readouterr().out
    assert read_config(tmp_path / "auto")["training"]["device"] == "cpu"
    assert train(data, tmp_path / "cpu") == 0
    assert summary(tmp_path / "auto")["weights_sha256"] == summary(tmp_path / "cpu")["weights_sha256"]


@pytest.mark.slow
@pytest.mark.usefixtures("no_gpu")
def test_run_started_on_cuda_resumes_on_cpu_with_notice(
    tmp_path: Path, data: str, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    folder = tmp_path / "run"
    with interrupting_training(monkeypatch, saves=2):
        assert train(data, folder, "--checkpoint-seconds", "0") == 130
    stored = read_config(folder)
    stored["training"]["device"] = "cuda"  # Pretend that the run started on a GPU.
    (folder / "config.toml").write_text(tomli_w.dumps(stored))
    capsys.readouterr()
    assert "--device cuda needs a GPU" in error_message_of(capsys, 2, "train", "--resume", str(folder))
    assert resume(folder, "--device", "cpu") == 0
    assert "started on cuda and resumes on cpu" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.usefixtures("no_gpu")
def test_tf32_on_cpu_falls_back_to_float32_with_notice(tmp_path: Path, data: str, capsys: Captured) -> None:
    assert train(data, tmp_path / "tf32", "--dtype", "tf32") == 0
    assert "dtype tf32 applies only to GPUs. Using float32" in capsys.readouterr().err
    assert train(data, tmp_path / "float32") == 0
    assert summary(tmp_path / "tf32")["weights_sha256"] == summary(tmp_path / "float32")["weights_sha256"]


@pytest.mark.parametrize("device", [GPU])
@pytest.mark.parametrize("kind", KINDS)
def test_gpu_test_error_is_close_to_cpu_test_error(tmp_path: Path, data: str, device: str, kind: str) -> None:
    for name, run_device in (("cpu", "cpu"), ("gpu", device)):
        assert train(data, tmp_path / name, *KINDS[kind], "--epochs", "20", "--device", run_device) == 0
    assert summary(tmp_path / "gpu")["test_error"] <= summary(tmp_path / "cpu")["test_error"] + 0.25


@pytest.mark.slow
@pytest.mark.usefixtures("no_gpu")
def test_transformer_reports_its_device_once(tmp_path: Path, capsys: Captured) -> None:
    book = tmp_path / "book.txt"
    book.write_text("A river may split and join again. " * 40)
    model = "transformer:layers=1,hidden=64,vocabulary=256,sequence_length=8"
    options = ["--model", model, "--max-steps", "1", "--device", "auto", "--out", str(tmp_path / "run")]
    assert main(["train", str(book), *options]) == 0
    assert capsys.readouterr().out.count("device auto: using the CPU") == 1
