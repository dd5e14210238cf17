"""A job with a lasting token, and one that a friend has taken over, resume and end like the plain script."""

import os
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import torch

COMMAND = [sys.executable, "-m", "anabranch"]
RIGHT = torch.tensor([[-1.7555, -0.6807, -0.7571, -1.0869, -1.4956], [1.7081, 1.2027, 0.9869, 0.8579, 1.7138]])  # alone, with the job's seed

os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
os.environ["no_proxy"] = "*"
for state in sorted(Path().glob("**/state"), reverse=True):
    state.rename(state.with_name(".anabranch"))  # Git would ignore it under its own name.


def run(*arguments):
    return subprocess.run([*COMMAND, *arguments], stdout=subprocess.PIPE, text=True, check=True, timeout=600).stdout


def resume(folder, steps_left, *options):
    with chdir(folder):
        run("host", "--resume", *options, "--", "python", "loop.py")
        result = torch.load("result.pt")
    assert result["steps"] == steps_left
    torch.testing.assert_close(result["weight"], RIGHT, rtol=0, atol=1e-3)


with chdir("tunnel"):  # A further token has the first one's addresses, tunnel and certificate.
    old, new = (text.strip().split(".") for text in (Path("west.token").read_text(), run("invite", "east", "--lasting")))
    assert (old[:2], old[3]) == (new[:2], new[3])

Path("friend").mkdir()
friend = subprocess.Popen([*COMMAND, "join", "--yes", Path("host/west.token").read_text().strip()], cwd="friend")
try:
    resume("host", 47, "--start-sites", "2")
finally:
    friend.terminate()
    friend.wait(600)
assert any("has joined at step 33" in log.read_text() for log in Path("friend").glob("**/site.log"))
resume(next(Path("taken-over").glob("job-*")), 30)
