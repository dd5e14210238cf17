"""Stored weights recognize the user's module that was trained with them."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn import functional as F

import anabranch
from anabranch.cli.main import main
from anabranch.errors import CheckpointError
from anabranch.training import module_probe
from anabranch.utils.notices import Notice

SOURCE = "from torch import nn\nmake = lambda: nn.Sequential(nn.Linear(64, 9), {}, nn.Linear(9, 10))\n"
X = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
IDS = (X.abs() * 3).long().clamp(max=5)


@pytest.fixture
def edit(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(layers):
        Path("edited_net.py").write_text(SOURCE.format(layers))
        sys.modules.pop("edited_net", None)

    write("nn.ReLU(), nn.Dropout(0.1)")
    yield write
    sys.modules.pop("edited_net", None)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--workers 2 --strategy diloco --every 7"])
def test_commands_refuse_an_edited_module_and_leave_the_run_alone(edit, capsys, options):
    train = f"train --model edited_net:make --max-steps 20 --keep-every 10 --out run {options}"
    assert not main(train.split())
    Path("rows.csv").write_text(",".join(["8"] * 64) + "\n")
    files = {path: path.read_bytes() for path in Path("run").rglob("*") if path.is_file()}
    commands = ["evaluate run", "evaluate run:10", "predict run rows.csv", "export run", f"{train} --auto-resume"]
    commands += ["train --resume run --max-steps 30", "train --resume run:10"]
    edit("nn.GELU(), nn.Dropout(0.1)")
    for command in commands:
        assert main(command.split()), command
        assert "edited_net:make has changed" in " ".join(capsys.readouterr().err.split()), command
    assert files == {path: path.read_bytes() for path in Path("run").rglob("*") if path.is_file()}
    edit("nn.Threshold(0, 0), nn.Dropout(0.5)")
    for command in commands[:-1]:
        assert not main(command.split()), command


@pytest.mark.processes
def test_checkpoint_of_fsdp_refuses_an_edited_module(edit, capsys):
    def train(*options):
        return subprocess.run([sys.executable, "-Bm", "anabranch", "train", *options], capture_output=True, text=True)

    edit("nn.ReLU(), nn.BatchNorm1d(9)")
    options = "--model edited_net:make --max-steps 20 --keep-every 10 --out run --parallelism fsdp --model-parallel 2"
    assert not train(*options.split(), "--backend", "torch").returncode
    assert not main(["evaluate", "run:10"])
    Path("run/model.safetensors").unlink()
    Path("run/summary.json").unlink()
    edit("nn.GELU(), nn.BatchNorm1d(9)")
    assert main(["evaluate", "run:10"])
    assert "has changed" in " ".join(capsys.readouterr().err.split())
    assert "has changed" in " ".join(train("--resume", "run").stderr.split())


class Network(nn.Module):
    def __init__(self, function=lambda _, h: h.relu()):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.table, self.last = nn.Linear(4, 8), nn.Embedding(6, 8), nn.Linear(8, 2)
        self.register_buffer("calls", torch.zeros(()), persistent=False)
        self.function, self.temperature = function, 1.0

    def forward(self, x, ids=None):
        if self.training:
            self.calls += 1
            self.temperature *= 0.9
        hidden = self.first(x) if x.is_floating_point() else self.table(x).mean(1)
        return self.last(self.function(self, hidden if ids is None else hidden + self.table(ids).mean(1)))


def fit(module, out, x=X, **options):
    return anabranch.fit(module, (x, Y), **{"epochs": 2, "batch_size": 8, "progress": False} | options, out=out)


@pytest.mark.parametrize("x", [X, IDS, (X, IDS), {"x": X, "ids": IDS}], ids=["floats", "ids", "two", "keywords"])
def test_fit_refuses_to_resume_with_another_module_and_leaves_it_unchanged(tmp_path, x):
    fit(Network(), tmp_path, x)
    with pytest.raises(CheckpointError, match=r"Network has changed.* With init_from="):
        fit(edited := Network(lambda _, h: F.leaky_relu(h, 0.1)), tmp_path, x, resume=True, epochs=3)
    torch.testing.assert_close(edited.state_dict(), Network().state_dict())
    assert fit(Network(), tmp_path, x, resume=True, epochs=3).summary["tasks"][0]["epochs"] == 3


@pytest.mark.parametrize(
    ("trained", "resumed"),
    [
        (lambda _, h: F.dropout(h, 0.1), lambda _, h: F.dropout(h, 0.6)),
        (lambda _, h: h / 3, lambda _, h: (h.double() * (1 / 3)).float()),
        (lambda _, h: h, lambda _, h: h.bfloat16().float()),
        (lambda _, h: h + torch.randn_like(h), lambda _, h: h + torch.randn(2, *h.shape)[1]),
        (lambda self, h: h * self.temperature,) * 2,
        (lambda self, h: h / (1 + self.calls),) * 2,
    ],
    ids=["dropout", "rounding", "half precision", "noise", "attribute", "unsaved buffer"],
)
def test_same_function_resumes(tmp_path, trained, resumed):
    fit(Network(trained), tmp_path)
    assert fit(Network(resumed), tmp_path, resume=True, epochs=3).summary["tasks"][0]["epochs"] == 3


def test_synthetic_ids_stay_within_the_table_of_each_column(tmp_path):
    def build(function):
        class Columns(Network):
            def forward(self, x):
                return self.last(function(self.table.weight[:1][x[:, 0]] + self.table(x[:, 1] - 1)))

        return Columns()

    ids = torch.stack([IDS[:, 0] * 0, IDS[:, 1] + 1], 1)
    fit(build(torch.relu), tmp_path, ids)
    with pytest.raises(CheckpointError, match="has changed"):
        fit(build(torch.tanh), tmp_path, ids, resume=True)


def test_dropout_in_evaluation_hides_no_edit(tmp_path):
    fit(Network(lambda _, h: F.dropout(h.relu())), tmp_path)
    with pytest.raises(CheckpointError, match="has changed"):
        fit(Network(lambda _, h: F.dropout(h.tanh())), tmp_path, resume=True)


def test_init_from_only_says_that_the_module_differs(tmp_path):
    fit(Network(), tmp_path)
    with pytest.warns(Notice, match="Network differs from the one that .* has trained"):
        assert len(fit(Network(lambda _, h: h.tanh()), None, init_from=tmp_path).losses) == 2


def test_weights_without_outputs_load_into_any_module_and_do_not_adopt_it(tmp_path):
    expected = fit(Network(), tmp_path).summary["weights_sha256"]
    path = tmp_path / "model.safetensors"
    save_file({name: x.clone() for name, x in load_file(path).items()}, path)
    for module in (Network(lambda _, h: h.tanh()), Network()):
        assert fit(module, tmp_path, resume=True).summary["weights_sha256"] == expected


def test_outputs_of_a_later_release_are_refused(tmp_path, monkeypatch):
    with monkeypatch.context() as later:
        later.setattr(module_probe, "FORMAT", 2)
        fit(Network(), tmp_path)
    with pytest.raises(CheckpointError, match="have format 2"):
        fit(Network(), tmp_path, resume=True)


def test_checkpoints_do_not_change_the_result(tmp_path):
    def noisy(self, h):
        self.table.weight.data.mul_(0.99)
        return F.dropout(h, 0.5, self.training) * self.temperature

    often, once = (fit(Network(noisy), tmp_path / str(n), IDS, keep_every=n) for n in (1, 100))
    assert often.losses == once.losses
