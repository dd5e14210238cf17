"""`anabranch export`: the exported model computes the same outputs without Anabranch."""

import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from cli_helpers import error_message_of, train, write_data
from onnx import checker, load_from_string
from onnx.reference import ReferenceEvaluator
from safetensors.torch import load_file
from torch import Tensor

from anabranch.api.loading import load_trained_run
from anabranch.cli.main import main

Captured = pytest.CaptureFixture[str]
X = torch.rand(7, 16, generator=torch.Generator().manual_seed(1))


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("export")
    data = write_data(folder)
    assert train(data, folder / "dbn", "--finetune-dropout", "0.2") == 0
    assert train(data, folder / "stack", "--finetune-epochs", "0") == 0
    assert train(data, folder / "mlp", "--model", "mlp:16-4-3", "--dtype", "float64") == 0
    return folder


def run_export(run: Path, capsys: Captured, *options: str) -> list[str]:
    """Run `anabranch export`, and return the lines that it prints."""
    capsys.readouterr()
    assert main(["export", str(run), *options]) == 0
    return capsys.readouterr().out.splitlines()


def run_loading_code(printed: list[str]) -> dict[str, Any]:
    """Execute the printed loading code, and return its variables."""
    lines = printed[printed.index("import torch") :]
    assert not any("anabranch" in line for line in lines if "load_file(" not in line)
    names: dict[str, Any] = {}
    exec(compile("\n".join(lines), "recipe", "exec"), names)
    return names


def outputs(run: Path, x: Tensor) -> Tensor:
    trained = load_trained_run(run)
    model = trained.dbn if trained.network is None else trained.network
    assert model is not None
    with torch.no_grad():
        result: Tensor = model(x)
    return result


@pytest.mark.parametrize(("name", "result", "shape"), [("dbn", "logits", (1, 3)), ("stack", "codes", (1, 6))])
def test_printed_loading_code_reproduces_model_outputs(
    name: str, result: str, shape: tuple[int, int], folder: Path, capsys: Captured
) -> None:
    printed = run_export(folder / name, capsys)
    assert printed[0] == f"dbn:16-8-6 as safetensors in {folder / name / 'exported.safetensors'}"
    assert max(len(line) for line in printed if str(folder) not in line) <= 80
    names = run_loading_code(printed)
    assert tuple(names[result].shape) == shape
    with torch.no_grad():
        assert torch.equal(names["model"](X), outputs(folder / name, X))
    assert set(load_file(folder / name / "exported.safetensors")) == set(names["model"].state_dict())


def test_exported_float64_model_reproduces_float64_outputs(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    names = run_loading_code(run_export(folder / "mlp", capsys, "--out", str(tmp_path / "deep" / "mlp.safetensors")))
    with torch.no_grad():
        assert torch.equal(names["model"](X.double()), outputs(folder / "mlp", X.double()))


@pytest.mark.slow
def test_onnx_export_matches_model_for_any_batch_size(folder: Path, capsys: Captured) -> None:
    pytest.importorskip("onnxscript")
    run_export(folder / "dbn", capsys, "--format", "onnx")
    model = load_from_string((folder / "dbn" / "exported.onnx").read_bytes())
    checker.check_model(model, full_check=True)
    evaluator = ReferenceEvaluator(model)
    assert (evaluator.input_names, evaluator.output_names) == (["x"], ["logits"])
    for n in (1, 2, 7):
        (actual,) = map(torch.from_numpy, evaluator.run(None, {"x": X[:n].numpy()}))
        assert torch.allclose(actual, outputs(folder / "dbn", X[:n]), rtol=0, atol=1e-5)


def test_onnx_export_is_rejected_when_the_input_size_of_a_custom_module_is_unknown(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    code = """from torch import nn


def net():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 4), nn.Dropout(0.5), nn.ReLU(), nn.Linear(4, 3))
"""
    (tmp_path / "exported_net.py").write_text(code)
    assert train(write_data(tmp_path), tmp_path / "run", "--model", "exported_net:net") == 0
    printed = run_export(Path("run"), capsys)
    assert "from exported_net import net" in printed
    assert printed[-2] == "# logits = model(torch.zeros(1, ...))"  # The input size is unknown.
    with torch.no_grad():
        assert torch.equal(run_loading_code(printed)["model"](X), outputs(Path("run"), X))
    assert "Cannot determine the input size" in error_message_of(capsys, 2, "export", "run", "--format", "onnx")


def test_onnx_export_without_onnxscript_names_missing_package(
    folder: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "onnxscript", None)
    message = error_message_of(capsys, 2, "export", str(folder / "dbn"), "--format", "onnx")
    assert "requires the package onnxscript" in message
    assert "pip install onnx onnxscript" in message


def test_invalid_output_path_or_missing_run_is_usage_error(folder: Path, capsys: Captured) -> None:
    run = str(folder / "dbn")
    assert "Use --out a.onnx" in error_message_of(
        capsys, 2, "export", run, "--format", "onnx", "--out", "a.safetensors"
    )
    for run_file in (f"{run}/model.safetensors", f"{run}/pictures.safetensors"):
        assert "which is part of the run" in error_message_of(capsys, 2, "export", run, "--out", run_file)
    assert "No run found in" in error_message_of(capsys, 2, "export", f"{run}-not")


def test_export_help_shows_example_command(capsys: Captured) -> None:
    assert main(["export", "--help"]) == 0
    assert "anabranch export RUN --format onnx" in capsys.readouterr().out
