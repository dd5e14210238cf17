"""`anabranch check` tells a program that a contrastive loss would differ on several machines."""

import json
import subprocess
import sys
from pathlib import Path

Path("loop.py").write_text("""
import anabranch
import torch

torch.manual_seed(0)
model = torch.nn.Linear(6, 4)
optimizer = torch.optim.AdamW(model.parameters())
with anabranch.spread(model, optimizer) as replica:
    for x in replica.prepare(torch.utils.data.DataLoader(torch.randn(640, 2, 6), batch_size=16)):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x[:, 0]) @ model(x[:, 1]).T, torch.arange(len(x))).backward()
        optimizer.step()
""")
result = subprocess.run([sys.executable, "-m", "anabranch", "check", "--json", "--", sys.executable, "loop.py"], stdout=subprocess.PIPE)
assert (result.returncode, json.loads(result.stdout)["verdict"]) == (1, "different")
