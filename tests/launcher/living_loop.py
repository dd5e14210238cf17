"""A loop with the manual's three lines. Files in the folder LIFE steer it, and its arguments are its habits."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

import torch

import anabranch

life = Path(os.environ["LIFE"])
machine = os.environ["MACHINE"]
habits = sys.argv[1:]
if (life / f"{machine}.prepares").exists():
    print("preparing", flush=True)
    time.sleep(100)
torch.manual_seed(0)
x = torch.randn(40, 3, dtype=torch.float64)
data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True).sin() + ("shifted" in habits))
loader = torch.utils.data.DataLoader(data, 8, shuffle="shuffles" in habits)
model = torch.nn.Linear(3, 1).double()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.995**step)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}


def restore():
    if not Path("last.pt").exists():
        return 0
    state = torch.load("last.pt")
    for name, part in parts.items():
        part.load_state_dict(state[name])
    return state["epoch"] + 1


def train(first, replica):
    for epoch in range(first, int(os.environ.get("EPOCHS", "6"))):
        for inputs, targets in loader:
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            scheduler.step()
            if replica:
                follow_orders(replica.steps)
        if any(each.startswith(("restores", "saves")) for each in habits):
            torch.save({"epoch": epoch} | {name: part.state_dict() for name, part in parts.items()}, "last.pt")


def follow_orders(step):
    with (life / "steps").open("a") as file:
        file.write(f"{machine} {step}\n")
    if (life / f"{machine}.fails").exists() or step == int(os.environ.get("FAIL_AT", "0")):
        raise ArithmeticError
    if (life / "slow").exists():
        time.sleep(0.25 if step < 100 else 1)


first = restore() if "restores_early" in habits else 0
replica = None
if "plain" not in habits:
    options = {"scheduler": scheduler} if "scheduler" in habits else {}
    replica = anabranch.spread(model, optimizer, **options, **({"out": "run"} if "out" in habits else {}))
    loader = replica.prepare(loader)
first = restore() if "restores_late" in habits else first
with suppress(ArithmeticError):
    train(first, replica)
    if replica:
        replica.finish()
    (life / f"{machine}.result").write_text(json.dumps([*model.weight[0].tolist(), model.bias.item()]))
