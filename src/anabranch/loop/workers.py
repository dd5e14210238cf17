"""The numbers that all processes of a loop share, whether one launcher has started them or they are sites."""

import json
import math
import zlib
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from anabranch.comm.base import Op
from anabranch.comm.tensors import all_gather_object
from anabranch.loop.setup import Setup
from anabranch.loop.wrappers import find_ddp_group, find_fsdp_modules
from anabranch.utils.formatting import escape_unprintable, format_name_list
from anabranch.utils.launch_info import count_process_group_ranks
from anabranch.utils.means import WEIGHT, average_answers
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import is_dtensor


class Workers:
    """The processes of a loop. The methods are collective over those that cannot fail alone.

    Args:
        setup: The arguments of `spread`.

    Attributes:
        process: The number of this process among those, which share a directory.
        site_seed: A number that differs between sites.
        process_seed: A number that differs between the processes that need different batches.
    """

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._site = setup.site_processes
        self._ddp = None if self._site else find_ddp_group(setup.module)
        self._answered = set[str]()
        self.site_seed = zlib.crc32(setup.site_name.encode())
        self.process = dist.get_rank() if count_process_group_ranks() > 1 else setup.comm.rank
        if self._site:
            self.process = self._site.rank
        self.process_seed = setup.comm.rank if is_tensor_parallel(setup.module) else self.process

    @property
    def is_alone(self) -> bool:
        """Whether no other process can ever take part."""
        return not self._site and self.is_one_process

    @property
    def is_one_process(self) -> bool:
        """Whether the collectives involve no other process."""
        has_group = self._site.size > 1 if self._site else bool(self._ddp or self._setup.shard_group)
        return self._setup.comm.size == 1 and not has_group

    def max(self, *numbers: int) -> list[int]:
        """Return the maximum of each of the `numbers`."""
        values = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        self._reduce_inside(values, "max")
        self._setup.comm.allreduce(values, "max")
        return values.tolist()

    def differ(self, number: int) -> bool:
        """Return whether the processes have different values of `number`."""
        return sum(self.max(number, -number)) > 0

    def gather(self, kind: str, step: int, values: Mapping[str, float]) -> dict[str, dict[str, float]]:
        """Return the `values` of each worker that has some of that `kind` at `step`, by its name."""
        if sites := self._setup.elastic_group:
            return sites.membership.board.gather(kind, step, values)
        texts = all_gather_object(self._setup.comm, json.dumps(values))
        return {str(rank): json.loads(text) for rank, text in enumerate(texts)}

    def average(
        self,
        step: int,
        values: Mapping[str, float],
        weight: float,
        *,
        may_lack_weights: bool = False,
        kind: str = "mean",
    ) -> dict[str, float]:
        """Return the means of the `values`, which the worker's processes share, over the workers that have each.

        If all those have the `weight` 0, the mean is NaN. With `may_lack_weights`, they then count equally.
        """
        answers = self.gather(kind, step, {WEIGHT: weight, **values})
        if (absent := sorted(self._answered - answers.keys())) and self.process == 0:
            names = escape_unprintable(format_name_list(absent))
            notice(f"The mean at step {step:,} has no value from {names}, so it may not compare with earlier ones.")
        self._answered = set(answers)
        means = average_answers(answers.values())
        if may_lack_weights:
            means = {**values, **average_answers({**each, WEIGHT: 1} for each in answers.values()), **means}
        return {name: means.get(name, value if weight else math.nan) for name, value in values.items()}

    def compute_mean(self, step: int, value: float, weight: float) -> float:
        """Return the mean of `value` over all processes."""
        mean, weight = self.average_inside(value, weight)
        return self.average(step, {"": mean}, weight)[""]

    def compute_sum(self, step: int | None, value: float) -> float:
        """Return the sum of `value` over all processes, or without a `step` over those of this worker."""
        total = torch.tensor([value], dtype=torch.float64, device="cpu")
        self._reduce_inside(total, "sum")
        if step is None:
            return float(total)
        answers = self.gather("sum", step, {"": float(total)})
        return sum(each.get("", 0.0) for _, each in sorted(answers.items()))

    def average_inside(self, value: float, weight: float) -> tuple[float, float]:
        """Return the mean of `value` over this worker's processes, and the sum of their weights."""
        sums = torch.tensor([value * weight if weight else 0.0, weight], dtype=torch.float64, device="cpu")
        self._reduce_inside(sums, "sum")
        total, weight = sums.tolist()
        return total / weight if weight else math.nan, weight

    def _reduce_inside(self, x: Tensor, op: Op) -> None:
        if group := self._site or self._setup.shard_group:
            group.allreduce(x, op)
        elif self._ddp is not None:
            copy = x.to(next(self._setup.module.parameters()).device)
            dist.all_reduce(copy, dist.ReduceOp.MAX if op == "max" else dist.ReduceOp.SUM, self._ddp)
            x.copy_(copy)


def is_tensor_parallel(module: torch.nn.Module) -> bool:
    """Return whether the processes that shard `module` compute one batch together, which FSDP's do not."""
    sharded: list[Any] = [p for p in module.parameters() if is_dtensor(p)]
    is_cut_twice = any(sum(not x.is_replicate() for x in p.placements) > 1 for p in sharded)
    return is_cut_twice or bool(sharded and not find_fsdp_modules(module))
