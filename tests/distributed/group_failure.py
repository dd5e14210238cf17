"""A program for two ranks in which rank 1 fails while rank 0 waits for it."""

import torch.distributed as dist

import anabranch.distributed  # noqa: F401
from anabranch.errors import UsageError

dist.init_process_group("anabranch")
rank = dist.get_rank()
dist.destroy_process_group()
try:
    dist.init_process_group("anabranch", rank=1 - rank, world_size=2)
except UsageError as error:
    print(f"rank {rank}: {error}", flush=True)
dist.init_process_group("anabranch")
if rank == 1:
    raise ValueError("the second rank is out of examples")
dist.barrier()
