"""The commands with a user module that takes integer IDs as input."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch

from anabranch import Predictor
from anabranch.cli import evaluate, export, predict, train

MODEL = """
import torch
from torch import nn


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.top = nn.Embedding(10, 4), nn.Linear(4, 2)

    def forward(self, ids):
        assert torch.compiler.is_exporting() or len(ids) <= 4, "larger than a training batch"
        return self.top(self.words(ids % 10).mean(1))
"""
Y = np.arange(60) % 2
X = np.random.default_rng(0).integers(0, 5, (60, 3)) + 5 * Y[:, None] + 10**9
TRAIN = ["--model", "id_model:Network", "--data", "ids.csv", "--epochs", "20", "--batch-size", "4", "--out", "run"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    Path("id_model.py").write_text(MODEL)
    pd.DataFrame(X, columns=list("abc")).assign(label=Y).to_csv("ids.csv", index=False)
    yield
    sys.modules.pop("id_model", None)


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--workers", "2", "--backend", "simulated", "--data-servers", "1"]])
def test_train_evaluate_and_predict_pass_large_integer_ids_unchanged(options: list[str]) -> None:
    assert train.main([*TRAIN, *options]) == 0
    assert json.loads(Path("run/summary.json").read_text())["test_error"] == 0
    for data in ([], ["--data", "ids.csv"]):
        assert evaluate.main(["run", *data, "--json", "scores.json"]) == 0
        assert json.loads(Path("scores.json").read_text())["wrong"] == 0
        Path("scores.json").unlink()
    assert predict.main(["run", "ids.csv", "--out", "classes.csv"]) == 0
    assert pd.read_csv("classes.csv")["class"].tolist() == Y.tolist()


@pytest.mark.slow
def test_resumed_run_scales_integer_inputs_as_the_original_run_did(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    Path("id_model.py").write_text(MODEL.replace("ids % 10", "ids.long() % 10"))
    with monkeypatch.context() as patch:
        patch.setattr("anabranch.training.inputs.data.make_id_finder", lambda *_: None)
        assert train.main(TRAIN) == 0
    before = json.loads(Path("run/summary.json").read_text())["weights_sha256"]
    Path("run/summary.json").unlink()
    Path("run/model.safetensors").unlink()
    assert train.main(["--resume", "run"]) == 0
    assert json.loads(Path("run/summary.json").read_text())["weights_sha256"] == before


@pytest.mark.slow
@pytest.mark.parametrize("inputs", ["raw", "scaled"])
def test_onnx_export_of_embedding_model_takes_int64_input(inputs: str) -> None:
    pytest.importorskip("onnxscript")
    reference = pytest.importorskip("onnx.reference")
    assert train.main(TRAIN) == 0
    assert export.main(["run", "--format", "onnx", "--inputs", inputs]) == 0
    session = reference.ReferenceEvaluator("run/exported.onnx")
    assert session.input_types[0].tensor_type.elem_type == pytest.importorskip("onnx").TensorProto.INT64
    expected = Predictor.load("run").model(torch.tensor(X[:4]))
    np.testing.assert_allclose(session.run(None, {"x": X[:4]})[0], expected, atol=1e-5)
