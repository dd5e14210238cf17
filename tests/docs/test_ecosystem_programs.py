"""docs/ecosystem.md: the examples for transformers, Lightning and Accelerate, under torchrun."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

TEXT = (Path(__file__).parents[2] / "docs" / "ecosystem.md").read_text()
PROGRAMS = re.findall(r"# (\w+)\.py\n# needs ", TEXT)
TRAIN_ON_SITES = """
import lightning
from on_lightning import Classifier, loader

model = Classifier()
lightning.Trainer(accelerator="cpu", devices=2, max_epochs=1, callbacks=[callback]).fit(model, loader)
"""
PRINT_HASHES = f"""
import hashlib, importlib, torch

for name in {PROGRAMS}:
    weights = torch.nn.utils.parameters_to_vector(importlib.import_module(name).model.parameters())
    print("hash", hashlib.sha256(weights.detach().numpy()).hexdigest())
"""


@pytest.mark.usefixtures("warm_python", "warm_transformers")
def test_framework_examples_end_with_equal_weights_on_both_ranks(tmp_path):
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", TEXT, re.DOTALL):
        (tmp_path / name).write_text(code + TRAIN_ON_SITES * (name == "sites.py"))  # it only makes a callback
    # One launch runs all programs, because importing the frameworks takes longer than training.
    (tmp_path / "programs.py").write_text(PRINT_HASHES)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command += ["--redirects", "1", "--log-dir", "logs"]
    command += ["--no-python", sys.executable, "programs.py"]  # else torchrun adds -u, which starts a cold Python
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    first, second = (re.findall(r"hash (\w{12})", path.read_text()) for path in tmp_path.glob("logs/**/stdout.log"))
    assert len(first) == len(PROGRAMS) == TEXT.count("\n# needs ")
    assert first == second
