"""A moved job resumes from its own copy. A friend passes its stored fingerprint, and both end like the plain script."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import torch

COMMAND = [sys.executable, "-m", "anabranch"]
RIGHT = torch.tensor([[-1.78032, -1.14713, -1.09417, -1.02605, -1.99375], [1.78584, 0.72313, 0.76062, 0.79076, 1.55685]])  # alone, with the job's seed
# Without it, the host would take its last 47 steps before the friend has loaded torch.
PACING = """
import pathlib, sys, time

def wait_for_friend(*_):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline and not any(each.read_text() for each in pathlib.Path("friend").glob("**/site.log")):
        time.sleep(0.1)
    if not any("has joined" in each.read_text() for each in pathlib.Path("friend").glob("**/site.log")):
        time.sleep(1)

if sys.orig_argv[1:] == ["loop.py"]:
    from torch.optim.optimizer import register_optimizer_step_post_hook
    register_optimizer_step_post_hook(wait_for_friend)
"""

os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
os.environ["no_proxy"] = "*"
shutil.move("state", ".anabranch")  # Git would ignore it under its own name.
token = Path(".anabranch/job-1/invited/site2.token").read_text().strip()
Path("friend").mkdir()
Path("pacing").mkdir()
Path("pacing/sitecustomize.py").write_text(PACING)
paced = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, [str(Path("pacing").resolve()), os.environ.get("PYTHONPATH")]))}
host = subprocess.Popen([*COMMAND, "host", "--resume", "--", "python", "loop.py"], stdout=subprocess.PIPE, text=True, env=paced)
try:
    assert token in host.stdout.readline()
    subprocess.run([*COMMAND, "join", "--yes", token], cwd="friend", check=True, timeout=600)
    assert host.wait(600) == 0
finally:
    host.kill()
own, friend = (torch.load(path) for path in ("result.pt", next(Path("friend").glob("job-*/result.pt"))))
assert max(own["steps"], friend["steps"]) <= 47  # Neither has begun again.
assert torch.equal(own["weight"], friend["weight"])
torch.testing.assert_close(own["weight"], RIGHT, rtol=0, atol=1e-3)
