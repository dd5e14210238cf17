"""A host resumes its unfinished job. A friend with only the stored token fetches the script, and both end like one site."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import torch

COMMAND = [sys.executable, "-m", "anabranch"]
RIGHT = torch.tensor([[-0.62355, -0.5238, -1.22195, -1.14537, -0.86731], [0.73839, 0.75141, 1.20866, 0.78205, 0.8142]])
# Without it, the host would take its last 17 steps before the friend has loaded torch.
PACING = """
import pathlib, sys, time

def wait_for_friend(*_):
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline and not any(each.read_text() for each in pathlib.Path("friend").glob("**/site.log")):
        time.sleep(0.1)
    time.sleep(0.4)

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
host = subprocess.Popen([*COMMAND, "host", "--", "python", "loop.py"], stdout=subprocess.PIPE, text=True, env=paced)
try:
    assert token in host.stdout.readline()
    subprocess.run([*COMMAND, "join", "--yes", token], cwd="friend", check=True, timeout=600)
    assert host.wait(600) == 0
finally:
    host.kill()
own, friend = (torch.load(path) for path in ("result.pt", next(Path("friend").glob("job-*/result.pt"))))
assert max(own["steps"], friend["steps"]) < 30  # Neither has begun again.
assert torch.equal(own["weight"], friend["weight"])
torch.testing.assert_close(own["weight"], RIGHT, rtol=0, atol=1e-3)
