"""A program that exits right after its last collective, which ran on a background thread."""

import torch
import torch.distributed as dist

import anabranch.distributed  # noqa: F401

dist.init_process_group("anabranch")
x = torch.ones(4_000_000)
for _ in range(3):
    work = dist.all_reduce(x, async_op=True)
    assert work is not None
    work.wait()
dist.destroy_process_group()
