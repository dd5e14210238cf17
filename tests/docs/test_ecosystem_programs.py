"""docs/ecosystem.md: the Accelerate and Lightning examples, if those packages are installed."""

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

TEXT = (Path(__file__).parents[2] / "docs" / "ecosystem.md").read_text()


@pytest.mark.parametrize(("package", "program"), [("accelerate", "on_accelerate.py"), ("lightning", "on_fabric.py")])
@pytest.mark.usefixtures("warm_python")
def test_accelerate_and_fabric_examples_end_with_equal_weights_on_both_ranks(package, program, tmp_path):
    if not find_spec(package):
        pytest.skip(f"{package} is not installed")
    for name, code in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", TEXT, re.DOTALL):
        (tmp_path / name).write_text(code)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command += ["--no-python", sys.executable, program]  # else torchrun adds -u, which starts a cold Python
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    first, second = re.findall(r"hash (\w{12})", output)
    assert first == second
