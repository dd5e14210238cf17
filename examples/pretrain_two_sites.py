"""Pretrain a byte-level transformer on two sites, with FSDP2 inside each site and DiLoCo between them.

    torchrun --standalone --nproc-per-node 4 examples/pretrain_two_sites.py README.md

The first half of the ranks is one site, and the second half the other. Each rank uses a GPU if there are any. The same
command resumes from the last checkpoint, even with another number of processes. All ranks must see the folder --out.
"""

import argparse
import os
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import anabranch

SITES, WIDTH, LAYERS, LENGTH, BATCH = 2, 64, 2, 64, 16  # a site's batch is divided among its ranks


class Transformer(nn.Module):
    """A causal language model that returns its loss on a batch of bytes [sequences, LENGTH + 1]."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(LAYERS)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.words(tokens[:, :-1]) + self.positions.weight
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH, x.device, x.dtype)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return nn.functional.cross_entropy(self.head(x).float().flatten(0, 1), tokens[:, 1:].flatten())


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("text", type=Path, help="File to train on.")
parser.add_argument("--out", type=Path, default=Path("checkpoints"), help="Folder for the checkpoints.")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--every", type=int, default=20, help="Steps between two synchronizations of the sites.")
parser.add_argument("--save-every", type=int, default=50, help="Steps between two checkpoints.")
options = parser.parse_args()
processes = int(os.environ.get("WORLD_SIZE", "1"))
if processes % SITES or BATCH % (processes // SITES):
    parser.error(f"Launch 2, 4, 8, 16 or 32 processes with torchrun, not {processes}.")

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
mesh = init_device_mesh(device, (SITES, processes // SITES), mesh_dim_names=("site", "shard"))
site, shard = mesh.get_coordinate()

torch.manual_seed(0)
model = Transformer()
precision = MixedPrecisionPolicy(torch.bfloat16, torch.float32) if device == "cuda" else MixedPrecisionPolicy()
for part in (*model.blocks, model):
    fully_shard(part, mesh=mesh["shard"], mp_policy=precision)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
text = np.memmap(options.text, np.uint8, "r")


def read_batch(site: int, step: int) -> torch.Tensor:
    """Return this rank's part of a batch that depends only on the site and the step, so that resuming is exact."""
    starts = np.random.default_rng([site, step]).integers(len(text) - LENGTH, size=(BATCH, 1))
    return torch.tensor(text[starts + np.arange(LENGTH + 1)]).long().chunk(processes // SITES)[shard].to(device)


# The group "site" joins the ranks that hold the same shard, one in each site.
with anabranch.spread(model, optimizer, "diloco", every=options.every, process_group=mesh.get_group("site")) as replica:

    def collect_state() -> dict:
        """Return the weights and all optimizer state. Each site has its own keys, because the sites differ."""
        return {f"site{site}": replica, f"optimizer{site}": get_optimizer_state_dict(model, optimizer)}

    # A checkpoint's .metadata is written last. It is a pickle, so load only checkpoints that you trust.
    start = max((int(path.parent.name) for path in options.out.glob("*/.metadata")), default=0)
    if start:
        dcp.load(state := collect_state(), checkpoint_id=options.out / str(start))
        set_optimizer_state_dict(model, optimizer, state[f"optimizer{site}"])
    for step in range(start + 1, options.steps + 1):
        optimizer.zero_grad()
        loss = model(read_batch(site, step))
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if step % options.save_every == 0:
            dcp.save(collect_state(), checkpoint_id=options.out / str(step))
            if dist.get_rank() == 0:
                print(f"step {step}: loss {loss.item():.3f}, saved", flush=True)

with torch.no_grad():  # both sites now have the same weights
    dist.all_reduce(loss := model(read_batch(0, 0)))
if dist.get_rank() == 0:
    print(f"trained from step {start} to {options.steps}: final loss {loss.item() / processes:.6f}")
dist.destroy_process_group()
