"""Command-line tests of ADMM, which trains the parts of a network separately."""

import pytest
import torch
from cli_helpers import TINY, error_message_of, read_step_log, summary, train, write_data, write_images
from safetensors.torch import load_file

from anabranch.cli.main import main
from anabranch.strategies.admm_parts import DISTANCE

ADMM = ["--strategy", "admm", "--model", "mlp:16-8-6-3"]
ADMM_FINETUNING = ["--model", "dbn:16-12-12", "--finetune-strategy", "admm"]
Captured = pytest.CaptureFixture[str]

REJECTED = {
    "more parts than layers": (
        [*ADMM, "--parts", "4"],
        "4 ranks needs a layer with weights, but the network has only 3. Add layers, or use --parts 3 or less.",
    ),
    "more parts than DBN layers": (
        [*ADMM_FINETUNING, "--parts", "4"],
        "--parts 4 exceeds the 3 layers of the classifier built from dbn:16-12-12. Use --parts 3",
    ),
    "RBM pretraining": (
        ["--strategy", "admm"],
        "single-layer RBM. Pretrain with another strategy and pass --finetune-strategy admm.",
    ),
    "model parallelism": (
        [*ADMM, "--model-parallel", "2"],
        "--model-parallel 2 cannot be combined with --strategy admm",
    ),
    "augmentation": ([*ADMM, "--augment", "flip"], "--augment flip changes the examples in every epoch"),
    "gradient clipping": ([*ADMM, "--clip-norm", "1"], "--clip-norm 1.0 needs the norm of the full gradient"),
    "gradient accumulation": ([*ADMM, "--accumulate", "2"], "--accumulate 2 applies to updates of the full network"),
    "cap too large": ([*ADMM, "--copy-cap", "1e30"], "must be a number above 0 and up to 1e+06, not 1e+30"),
    "cap below the penalty": ([*ADMM, "--copy-penalty", "0.7"], "Use --copy-cap 0.7 or more."),
    "parts without ADMM": (
        ["--parts", "2"],
        "cannot be combined with --strategy averaging. Remove it, or use a strategy that supports it: admm.",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REJECTED)
def test_invalid_admm_options_are_rejected_with_usage_error(name: str, tmp_path, capsys: Captured) -> None:
    options, message = REJECTED[name]
    arguments = "train", "--data", write_data(tmp_path), *TINY, *options, "--out", str(tmp_path / "run")
    assert message in error_message_of(capsys, 2, *arguments)


@pytest.mark.slow
def test_admm_training_reports_its_residual_in_log_summary_and_report(tmp_path, capsys: Captured) -> None:
    assert train(write_data(tmp_path), tmp_path / "run", *ADMM, "--epochs", "3") == 0
    captured = capsys.readouterr()
    assert "copies of the boundary activations (8 units) use up to " in captured.out + captured.err
    distances = [line["figures"][DISTANCE] for line in read_step_log(tmp_path / "run") if "figures" in line]
    assert len(distances) == 3
    assert all(distance > 0 for distance in distances)
    assert summary(tmp_path / "run")["tasks"][0]["figures"] == {DISTANCE: distances[-1]}
    assert f"relative ADMM residual {distances[-1]:.3g}" in captured.out + captured.err
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "Relative ADMM residual" in (tmp_path / "run" / "report.html").read_text()


@pytest.mark.slow
def test_admm_fine_tuning_starts_from_pretrained_weights(tmp_path) -> None:
    frozen = ["--finetune-learning-rate", "1e-12", "--finetune-epochs", "1"]
    assert train(write_data(tmp_path), tmp_path / "run", *ADMM_FINETUNING, *frozen, "--parts", "3") == 0
    tensors = load_file(tmp_path / "run" / "model.safetensors")
    for number in range(2):
        torch.testing.assert_close(tensors[f"network.{2 * number}.weight"], tensors[f"dbn.rbms.{number}.weight"])
        torch.testing.assert_close(tensors[f"network.{2 * number}.bias"], tensors[f"dbn.rbms.{number}.hidden_bias"])


MODULES = """
from torch import nn

class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(16, 16)

    def forward(self, x):
        return x + self.inner(x).relu()

class Across(nn.Module):
    def __init__(self):
        super().__init__()
        self.lower, self.upper = nn.Linear(16, 16), nn.Linear(16, 3)

    def forward(self, x):
        return self.upper(x + self.lower(x).relu())

def blocks():
    return nn.Sequential(Block(), Block(), nn.Linear(16, 3))
"""


def test_admm_accepts_sequential_models_and_rejects_other_modules(
    tmp_path, monkeypatch: pytest.MonkeyPatch, capsys: Captured
) -> None:
    """A Sequential can be partitioned between its blocks, but another module has no known boundaries."""
    (tmp_path / "residual_modules.py").write_text(MODULES)
    monkeypatch.syspath_prepend(tmp_path)
    data, out = write_images(tmp_path), tmp_path / "run"
    assert train(data, out, "--strategy", "admm", "--model", "residual_modules:blocks") == 0
    options = ["--strategy", "admm", "--model", "residual_modules:Across", "--out", str(tmp_path / "other")]
    message = error_message_of(capsys, 2, "train", "--data", data, *TINY, *options)
    assert message.startswith("Cannot partition Across, because it is not a plain sequence of layers")
