"""Networks whose parts are trained by themselves: what is refused, what is told, and a DBN's fine-tuning."""

import pytest
import torch
from cli_helpers import TINY, record, sentence, summary, train, write_data, write_pictures
from safetensors.torch import load_file

from anabranch.cli.main import main
from anabranch.strategies.admm_parts import DISTANCE

ADMM = ["--strategy", "admm", "--model", "mlp:16-8-6-3"]
TUNED = ["--model", "dbn:16-12-12", "--finetune-strategy", "admm"]
Captured = pytest.CaptureFixture[str]

REFUSED = {
    "more parts than layers": (
        [*ADMM, "--parts", "4"],
        "3 layers with weights for 4 ranks: use --parts 3 or less.",
    ),
    "the same of a DBN": ([*TUNED, "--parts", "4"], "dbn:16-12-12 becomes has 3 layers for --parts 4: use --parts 3"),
    "a DBN's layers": (["--strategy", "admm"], "an RBM is one layer: use another one, and --finetune-strategy admm."),
    "another cut": ([*ADMM, "--split", "2"], "--split 2 does not go with --strategy admm"),
    "changing examples": ([*ADMM, "--augment", "flip"], "another example of it in each epoch: leave one of them out."),
    "a whole gradient": ([*ADMM, "--clip-norm", "1"], "--clip-norm 1.0 wants the norm of a whole gradient"),
    "updates of a whole network": ([*ADMM, "--accumulate", "2"], "--accumulate 2 is for updates of a whole network"),
    "an overflow": ([*ADMM, "--copy-cap", "1e30"], "must be a number above 0 and up to 1e+06, not 1e+30"),
    "a cap below the penalty": ([*ADMM, "--copy-penalty", "0.7"], "use --copy-cap 0.7 or more."),
    "parts of another strategy": (["--parts", "2"], "does not go with --strategy averaging: it goes with admm."),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REFUSED)
def test_refused_in_a_sentence(name: str, tmp_path, capsys: Captured) -> None:
    options, said = REFUSED[name]
    arguments = "train", "--data", write_data(tmp_path), *TINY, *options, "--out", str(tmp_path / "run")
    assert said in sentence(capsys, 2, *arguments)


def test_the_distance_of_the_copies_is_told(tmp_path, capsys: Captured) -> None:
    assert train(write_data(tmp_path), tmp_path / "run", *ADMM, "--epochs", "3") == 0
    said = capsys.readouterr()
    assert "copies of the layers between the parts (8 units) take up to " in said.out + said.err
    told = [line["figures"][DISTANCE] for line in record(tmp_path / "run") if "figures" in line]
    assert len(told) == 3
    assert all(distance > 0 for distance in told)
    assert summary(tmp_path / "run")["tasks"][0]["figures"] == {DISTANCE: told[-1]}
    assert f"{DISTANCE} {told[-1]:.3g}" in said.out + said.err
    assert main(["report", str(tmp_path / "run")]) == 0
    assert "Distance of copies" in (tmp_path / "run" / "report.html").read_text()


def test_parts_begin_with_the_layers_that_were_pretrained(tmp_path) -> None:
    still = ["--finetune-learning-rate", "1e-12", "--finetune-epochs", "1"]
    assert train(write_data(tmp_path), tmp_path / "run", *TUNED, *still, "--parts", "3") == 0
    found = load_file(tmp_path / "run" / "model.safetensors")
    for number in range(2):
        torch.testing.assert_close(found[f"network.{2 * number}.weight"], found[f"dbn.rbms.{number}.weight"])
        torch.testing.assert_close(found[f"network.{2 * number}.bias"], found[f"dbn.rbms.{number}.hidden_bias"])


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


def test_residual_connections_are_not_cut(tmp_path, monkeypatch: pytest.MonkeyPatch, capsys: Captured) -> None:
    """They are within layers of a sequence; another module does not say where it can be cut."""
    (tmp_path / "residual_modules.py").write_text(MODULES)
    monkeypatch.syspath_prepend(tmp_path)
    data, out = write_pictures(tmp_path), tmp_path / "run"
    assert train(data, out, "--strategy", "admm", "--model", "residual_modules:blocks") == 0
    options = ["--strategy", "admm", "--model", "residual_modules:Across", "--out", str(tmp_path / "other")]
    said = sentence(capsys, 2, "train", "--data", data, *TINY, *options)
    assert said.startswith("Across is no sequence of layers, and so nobody knows what its parts are")
