"""`anabranch export` of convolutional networks: what it prints runs where there is no Anabranch; and ONNX."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from cli_helpers import train
from onnx import checker, load_from_string
from onnx.reference import ReferenceEvaluator
from safetensors.torch import load_file, save_file
from torch import Tensor

from anabranch.api.loading import load_trained_run
from anabranch.cli.main import main

LOCAL = "local4@3p1s2-norm3a0.01-avg3s2-conv4@2-6-dropout0.5"
RUNS = {
    "cnn": ("cnn", (1, 12, 12)),
    "lenet5": ("lenet5", (1, 28, 28)),
    "softmax": ("lenet5-softmax", (1, 28, 28)),
    "quick": ("cifar-quick", (3, 12, 12)),
    "local": (f"cnn:2x10x16-{LOCAL}-10", (2, 10, 16)),
}
"""Models, and the pictures that they see."""

WITHOUT_US = """
import runpy, sys
from pathlib import Path
import torch
from safetensors.torch import load_file, save_file

sys.modules["anabranch"] = None  # an import of it fails
for program in Path(sys.argv[1]).glob("*.py"):
    x = load_file(program.with_suffix(".x"))["x"]
    with torch.no_grad():
        save_file({"logits": runpy.run_path(str(program))["model"](x)}, program.with_suffix(".logits"))
"""


def pictures(name: str, count: int) -> Tensor:
    _, shape = RUNS[name]
    return torch.rand(count, *shape, generator=torch.Generator().manual_seed(2))


def logits(run: Path, x: Tensor) -> Tensor:
    network = load_trained_run(run).network
    assert network is not None
    with torch.no_grad():
        found: Tensor = network(x.flatten(1))
    return found


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("exported")
    for name, (model, _) in RUNS.items():
        data = folder / f"{name}.npz"
        np.savez(data, x=pictures(name, 60).numpy(), y=np.arange(60) % 10)
        options = ["--model", model, "--epochs", "1", *(["--dtype", "float64"] if name == "local" else [])]
        assert train(str(data), folder / name, *options) == 0
    return folder


@pytest.mark.processes
def test_the_printed_program_needs_no_anabranch(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    programs, kinds = folder / "programs", dict.fromkeys(RUNS, torch.float32) | {"local": torch.float64}
    programs.mkdir()
    for name in RUNS:
        capsys.readouterr()
        assert main(["export", str(folder / name)]) == 0
        printed = capsys.readouterr().out
        (programs / f"{name}.py").write_text(printed[printed.index("import torch") :])
        x = pictures(name, 5).flatten(1).to(kinds[name])
        save_file({"x": x}, programs / f"{name}.x")
    subprocess.run([sys.executable, "-I", "-c", WITHOUT_US, str(programs)], check=True)
    for name in RUNS:
        found = load_file(programs / f"{name}.logits")["logits"]
        expected = logits(folder / name, pictures(name, 5).to(kinds[name]))
        assert torch.allclose(found, expected, rtol=0, atol=1e-6), name


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_onnx_computes_the_same_for_batches_of_any_size(name: str, folder: Path) -> None:
    pytest.importorskip("onnxscript")
    assert main(["export", str(folder / name), "--format", "onnx"]) == 0
    model = load_from_string((folder / name / "exported.onnx").read_bytes())
    checker.check_model(model, full_check=True)
    evaluator = ReferenceEvaluator(model)
    for count in (1, 3):
        x = pictures(name, count).to(torch.float64 if name == "local" else torch.float32)
        (found,) = map(torch.from_numpy, evaluator.run(None, {"x": x.flatten(1).numpy()}))
        assert torch.allclose(found, logits(folder / name, x), rtol=0, atol=1e-4)
