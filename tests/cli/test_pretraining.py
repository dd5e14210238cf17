"""Command-line tests of pretraining with denoising autoencoders."""

import json
from pathlib import Path

import pytest
import torch
from cli_helpers import error_message_of, read_step_log, summary, train, write_data
from safetensors.torch import load_file

from anabranch.cli.main import main
from anabranch.strategies import CATALOGUE

Captured = pytest.CaptureFixture[str]
DENOISING = ["--pretraining", "denoising"]


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [name for name, entry in CATALOGUE.items() if entry.parts is None])
def test_denoising_pretraining_reduces_loss_with_every_data_parallel_strategy(strategy: str, tmp_path: Path) -> None:
    data = write_data(tmp_path)
    options = ["--workers", "2", "--strategy", strategy, *DENOISING]
    assert train(data, tmp_path / "run", *options, "--finetune-epochs", "0", "--epochs", "6") == 0
    losses = [
        line["error"] for line in read_step_log(tmp_path / "run") if line.get("quantity") == "reconstruction loss"
    ]
    assert len(losses) == 2 * 6
    assert losses[5] < losses[0]  # These are the losses of the first layer.


def test_sampling_and_pseudo_likelihood_are_unavailable_for_denoising_autoencoders(
    tmp_path: Path, capsys: Captured
) -> None:
    data, run = write_data(tmp_path), tmp_path / "run"
    assert train(data, run, *DENOISING, "--finetune-epochs", "0") == 0
    assert [task["quantity"] for task in summary(run)["tasks"]] == ["reconstruction loss"] * 2
    message = error_message_of(capsys, 2, "sample", str(run))
    assert "its layers are denoising autoencoders" in message
    assert message.endswith("--pretraining contrastive.")
    assert main(["evaluate", str(run), "--json", str(tmp_path / "fit.json")]) == 0
    assert "pseudo-" not in capsys.readouterr().out
    layers = json.loads((tmp_path / "fit.json").read_text())["layers"]
    assert [layer["pseudo_log_likelihood"] for layer in layers] == [None, None]


@pytest.mark.slow
def test_denoising_autoencoder_report_shows_reconstructions_but_no_generated_images(tmp_path: Path) -> None:
    pictures = torch.rand(60, 4, 4, generator=torch.Generator().manual_seed(0)).numpy()
    assert train(write_data(tmp_path, x=pictures), tmp_path / "run", *DENOISING) == 0
    assert main(["report", str(tmp_path / "run")]) == 0
    images = load_file(tmp_path / "run" / "pictures.safetensors")
    assert {"originals", "reconstructions.1", "reconstructions.2"} <= set(images)
    assert not any(name.startswith("samples") for name in images)
    html = (tmp_path / "run" / "report.html").read_text(encoding="utf-8")
    assert "Reconstructions of layer 2" in html
    assert "Inputs for the reconstructions." in html
    assert "Gibbs sampling" not in html


@pytest.mark.slow
def test_denoising_and_contrastive_divergence_have_equal_simulated_time(tmp_path: Path) -> None:
    """Both objectives need the same number of matmuls per step."""
    data, times = write_data(tmp_path), []
    for name, options in {"contrastive": [], "denoising": DENOISING}.items():
        common = ["--workers", "2", "--timing-only", "--data", data, "--model", "dbn:16-8-6", "--epochs", "1"]
        assert main(["simulate", *common, *options, "--out", str(tmp_path / name)]) == 0
        times.append(json.loads((tmp_path / name / "sweep.json").read_text())[0]["virtual_seconds"])
    assert times[0] == times[1] > 0
