"""`anabranch export` of convolutional networks, as plain PyTorch code and as ONNX."""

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
"""Model specification and input image shape of each run."""

RUN_WITHOUT_ANABRANCH = """
import runpy, sys
from pathlib import Path
import torch
from safetensors.torch import load_file, save_file

sys.modules["anabranch"] = None  # Make importing it fail.
torch.set_num_threads(int(sys.argv[2]))  # Another number rounds differently.
for program in Path(sys.argv[1]).glob("*.py"):
    x = load_file(program.with_suffix(".x"))["x"]
    with torch.no_grad():
        save_file({"logits": runpy.run_path(str(program))["model"](x)}, program.with_suffix(".logits"))
"""


def make_images(name: str, count: int) -> Tensor:
    _, shape = RUNS[name]
    return torch.rand(count, *shape, generator=torch.Generator().manual_seed(2))


def logits(run: Path, x: Tensor) -> Tensor:
    network = load_trained_run(run).network
    assert network is not None
    with torch.no_grad():
        actual: Tensor = network(x.flatten(1))
    return actual


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("exported")
    for name, (model, _) in RUNS.items():
        data = folder / f"{name}.npz"
        np.savez(data, x=make_images(name, 60).numpy(), y=np.arange(60) % 10)
        options = ["--model", model, "--epochs", "1", *(["--dtype", "float64"] if name == "local" else [])]
        assert train(str(data), folder / name, *options) == 0
    return folder


@pytest.mark.processes
def test_printed_loading_code_reproduces_logits_without_anabranch(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scripts, dtypes = folder / "programs", dict.fromkeys(RUNS, torch.float32) | {"local": torch.float64}
    scripts.mkdir()
    for name in RUNS:
        capsys.readouterr()
        assert main(["export", str(folder / name)]) == 0
        printed = capsys.readouterr().out
        (scripts / f"{name}.py").write_text(printed[printed.index("import torch") :])
        x = make_images(name, 5).flatten(1).to(dtypes[name])
        save_file({"x": x}, scripts / f"{name}.x")
    threads = str(torch.get_num_threads())
    subprocess.run([sys.executable, "-I", "-c", RUN_WITHOUT_ANABRANCH, str(scripts), threads], check=True)
    for name in RUNS:
        actual = load_file(scripts / f"{name}.logits")["logits"]
        expected = logits(folder / name, make_images(name, 5).to(dtypes[name]))
        assert torch.allclose(actual, expected, rtol=0, atol=1e-6), name


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_onnx_export_matches_cnn_for_any_batch_size(name: str, folder: Path) -> None:
    pytest.importorskip("onnxscript")
    assert main(["export", str(folder / name), "--format", "onnx"]) == 0
    model = load_from_string((folder / name / "exported.onnx").read_bytes())
    checker.check_model(model, full_check=True)
    evaluator = ReferenceEvaluator(model)
    for count in (1, 3):
        x = make_images(name, count).to(torch.float64 if name == "local" else torch.float32)
        (actual,) = map(torch.from_numpy, evaluator.run(None, {"x": x.flatten(1).numpy()}))
        assert torch.allclose(actual, logits(folder / name, x), rtol=0, atol=1e-4)
