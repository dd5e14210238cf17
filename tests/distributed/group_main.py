"""Script that runs all checks on four ranks, then on two. `group_main.py FOLDER` writes 4.json and 2.json."""

import json
import sys
import traceback
from pathlib import Path

import group_collectives
import group_training
import torch.distributed as dist

import anabranch.distributed  # noqa: F401


def run(path: Path) -> None:
    """Run all checks and write each rank's outcome to `path`: None on success, or the traceback."""
    table: dict[str, list[object]] = {}
    for name, check in (group_collectives.CHECKS | group_training.CHECKS).items():
        trace = None
        try:
            check()
        except Exception:
            trace = traceback.format_exc()
        outcomes: list[object] = [None] * dist.get_world_size()
        dist.all_gather_object(outcomes, trace)
        table[name] = outcomes
        if dist.get_rank() == 0:
            path.write_text(json.dumps(table))


def main(folder: Path) -> None:
    dist.init_process_group("anabranch")
    rank = dist.get_rank()
    run(folder / "4.json")
    dist.destroy_process_group()
    if rank < 2:
        dist.init_process_group("anabranch", rank=rank, world_size=2)
        run(folder / "2.json")
        dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
