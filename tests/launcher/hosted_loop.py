"""A user's loop that names no token. It saves its weights under the name of its process, after each training."""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

import anabranch

parser = argparse.ArgumentParser()
parser.add_argument("--options", type=json.loads, default={})
parser.add_argument("--trainings", type=int, default=1)
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--epochs", type=int, default=2)
parser.add_argument("--ddp", action="store_true")
parser.add_argument("--probe", action="store_true")
arguments = parser.parse_args()

torch.manual_seed(0)
data = torch.randn(64, 8)
module = model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
if arguments.ddp:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(module)
for _ in range(arguments.trainings):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    with anabranch.spread(model, optimizer, **arguments.options) as replica:
        workers = {"num_workers": arguments.workers, "multiprocessing_context": "fork"} if arguments.workers else {}
        loader = torch.utils.data.DataLoader(data, batch_size=8, **workers)
        loader = replica.prepare(loader, keep_order=True)
        for _ in range(arguments.epochs):
            for x in loader:
                optimizer.zero_grad()
                (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
                optimizer.step()
                time.sleep(0.2 if Path("../slow").exists() else 0)
        facts = {"strategy": type(replica.strategy).__name__, "share": replica.batch_share, "steps": replica.steps}
if arguments.probe:
    torch.optim.SGD(torch.nn.Linear(1, 1).parameters()).step()
if os.environ.get("RANK", "0") == "0":
    weights = torch.nn.utils.parameters_to_vector(module.parameters()).tolist()
    Path(f"result-{os.getpid()}.json").write_text(json.dumps({"weights": weights, **facts}))
