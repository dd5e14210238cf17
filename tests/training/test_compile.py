"""`--compile`."""

from functools import partial

import numpy as np
import pytest
import torch
from torch._dynamo.utils import counters

import anabranch
from anabranch.errors import UsageError

MODEL = "transformer:layers=3,hidden=16,heads=2,vocabulary=256,sequence_length=8"
IDS = np.random.default_rng(0).integers(256, size=8 * 100)
RUN = {"max_steps": 3, "batch_size": 4, "optimizer": "sgd", "learning_rate": 0.1, "progress": False}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # torch's compiler imports it
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")  # and reads it
def test_blocks_share_one_compilation_and_train_as_without_it(monkeypatch):
    """Generating C++ would take a minute, so that is left to the test of `benchmarks/speed/tuned_step.py`."""
    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    torch.compiler.reset()
    counters.clear()
    compiled = anabranch.fit(MODEL, IDS, compile=True, workers=2, strategy="allreduce", **RUN)
    assert counters["stats"]["unique_graphs"] == 1
    eager = anabranch.fit(MODEL, IDS, workers=2, strategy="allreduce", **RUN)
    torch.testing.assert_close(compiled.model.state_dict(), eager.model.state_dict())
    assert not any("forward" in vars(part) for part in compiled.model.modules())


def test_missing_compiler_is_named(monkeypatch):
    monkeypatch.setenv("CXX", "no-such-compiler")
    with pytest.raises(UsageError, match=r"needs a C\+\+ compiler, but CXX names no-such-compiler"):
        anabranch.fit(MODEL, IDS, compile=True, **RUN)


def test_models_with_kernels_of_their_own_are_refused():
    with pytest.raises(UsageError, match="only to a language model or a custom module"):
        anabranch.fit("mlp", "digits", compile=True)
