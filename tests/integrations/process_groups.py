"""The loops of `test_spread_process_groups.py`. As a script, it runs DDP inside two sites of two ranks each."""

import os
import sys
import warnings
from datetime import timedelta
from itertools import product

import spread_loops as loops
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict, set_optimizer_state_dict
from torch.nn.parallel import DistributedDataParallel

import anabranch
from anabranch.errors import AnabranchError, UsageError
from anabranch.models import extra_state
from anabranch.strategies.registry import catalogue

WRAPPERS = {
    "plain": lambda module, group: DistributedDataParallel(module, process_group=group),
    "bucket views": lambda module, group: DistributedDataParallel(
        module, process_group=group, gradient_as_bucket_view=True
    ),
    "static graph": lambda module, group: DistributedDataParallel(module, process_group=group, static_graph=True),
    "replicate": lambda module, group: replicate(module, process_group=group),
}


def train_site(strategy, between, site, rows=slice(None), wrap=lambda module: module):
    called = wrap(module := loops.network().double())
    with loops.spread(module, optimizer := loops.sgd(module), strategy, process_group=between):
        for x, y in loops.batches(site)[:12]:
            loops.step(called, optimizer, x[rows].double(), y[rows])
    return loops.weights(module)


def check_ddp_inside_sites():
    dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=int(os.environ["RANK"]), world_size=4)
    site, place = divmod(dist.get_rank(), 2)
    inside = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])][site]
    between = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])][place]
    for strategy, (name, wrapper) in product(["allreduce", "diloco"], WRAPPERS.items()):
        expected = train_site(strategy, between, site)
        actual = train_site(strategy, between, site, slice(place, None, 2), lambda x: wrapper(x, inside))  # noqa: B023
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-12, msg=f"{strategy}, {name}")
    for ours, theirs in [(between, None), (None, inside)]:
        try:
            train_site("diloco", ours, site, wrap=lambda x: WRAPPERS["plain"](x, theirs))  # noqa: B023
        except UsageError as error:
            print(error)


def train_replicated(part):
    """Apply `replicate` to the whole module or to a submodule, in the group of `spread`."""

    def wrap(module):
        if part:
            replicate(module if part == "root" else module[0])
        return module

    return train_site("diloco", None, dist.get_rank(), wrap=wrap)


def stall_second_rank(strategy):
    """Let rank 1 wait outside `spread` until rank 0 has given up."""
    group, module, message = dist.new_group(timeout=timedelta(seconds=2)), loops.network(), ""
    try:
        with loops.spread(module, optimizer := loops.sgd(module), strategy, process_group=group):
            loops.train(module, optimizer, slice(3))
            if dist.get_rank() == 1:
                dist.barrier()
            loops.train(module, optimizer, slice(3, None))
    except AnabranchError as error:
        message = str(error)
    if dist.get_rank() == 0:
        dist.barrier()
    return message


def wait_for_message(direction):
    """Let rank 0 wait in a send or a receive that rank 1 never matches."""
    group, module, message = dist.new_group(timeout=timedelta(seconds=2)), loops.network(), ""
    try:
        with anabranch.spread(module, loops.sgd(module), process_group=group) as replica:
            if dist.get_rank() == 1:
                dist.barrier()
            elif request := getattr(replica.comm, direction)(torch.ones(3), 1):
                request.wait()
    except AnabranchError as error:
        message = str(error)
    if dist.get_rank() == 0:
        dist.barrier()
    return message


class Counting(nn.Linear):
    """A layer with extra state."""

    calls = 0

    def forward(self, x):
        self.calls += 1000
        return super().forward(x) * (1 + 1e-5 * self.calls)

    def get_extra_state(self):
        return torch.tensor(self.calls)

    def set_extra_state(self, state):
        self.calls = int(state)


def train_with_checkpoint(strategy, options, folder, saved_at, resumes):
    """Save with torch.distributed.checkpoint after `saved_at` steps, or resume there."""
    module, key = loops.network(), f"rank{dist.get_rank()}"
    module[0] = Counting(6, 8)
    optimizer = torch.optim.AdamW(module.parameters(), 0.01) if saved_at else loops.sgd(module)
    if "outer_optimizer" in options:
        context = anabranch.spread(module, optimizer, catalogue.find(strategy).kind(every=5, **options))
    else:
        context = loops.spread(module, optimizer, strategy, **options)
    with context as replica, warnings.catch_warnings():
        warnings.simplefilter("ignore", FutureWarning)
        warnings.filterwarnings("ignore", "Detected an existing checkpoint")
        warnings.filterwarnings("ignore", "TypedStorage is deprecated")  # Older torch warns about its own call.
        if not resumes:
            loops.train(module, optimizer, slice(saved_at))
        if folder:
            state = {key: replica, f"{key} optimizer": get_optimizer_state_dict(module, optimizer)}
            (dcp.load if resumes else dcp.save)(state, checkpoint_id=folder)
            if resumes:
                set_optimizer_state_dict(module, optimizer, state[f"{key} optimizer"])
        loops.train(module, optimizer, slice(saved_at, None))
    return loops.weights(module)


def load_first_ranks_state(strategy, saved_at):
    def run(steps, state=None):
        with loops.spread(module := loops.network(), optimizer := loops.sgd(module), strategy) as replica:
            if state:
                replica.load_state_dict(state)
            loops.train(module, optimizer, steps)
            states = [replica.state_dict()]
        dist.broadcast_object_list(states)
        return loops.weights(module), states[0]

    return run(slice(saved_at, None), run(slice(saved_at))[1])[0], run(slice(None))[0]


def load_first_ranks_state_within_round(module, strategy):
    load_first_ranks_state(strategy, 7)


def load_state_on_one_rank(module, strategy):
    with loops.spread(module, optimizer := loops.sgd(module), strategy) as replica:
        if dist.get_rank() == 1:
            replica.load_state_dict(replica.state_dict())
        loops.train(module, optimizer)


def load_incomplete_state_on_one_rank(module, strategy):
    with loops.spread(module, loops.sgd(module), strategy) as replica:
        state = replica.state_dict()
        replica.load_state_dict({name: x for name, x in state.items() if dist.get_rank() or name != "weights"})


def resume_format_2(folder):
    results, key = [], f"rank{dist.get_rank()}"
    for resumes in (False, True):
        with loops.spread(module := loops.network(), optimizer := loops.sgd(module), "diloco") as replica:
            if resumes:
                dcp.load({key: replica}, checkpoint_id=folder)
            else:
                loops.train(module, optimizer, slice(7))
                header = extra_state.encode("header", {"format": 2, "strategy": "diloco", "optimizers": 1})
                dcp.save({key: replica.state_dict() | {"header": header}}, checkpoint_id=folder)
            loops.train(module, optimizer, slice(7, None))
        results.append(loops.weights(module))
    return results


if __name__ == "__main__":
    check_ddp_inside_sites()
