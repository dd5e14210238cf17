"""The transport for long links gives the bits of the usual one. `test_long_link.py` launches this script."""

import os
import re
import sys
from pathlib import Path
from unittest.mock import patch

import pytest
import torch

import anabranch
from anabranch.cli.diagnostics.checks import format_finding
from anabranch.cli.diagnostics.link_check import measure_link
from anabranch.comm import long_link, nodes
from anabranch.comm.base import Feature
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression import mean as mean_module
from anabranch.comm.compression.chunks import BLOCK
from anabranch.comm.processes import open_session
from anabranch.comm.reduce import reduce_in_order
from anabranch.comm.torch import communicator
from anabranch.errors import UsageError
from anabranch.simulation.cluster.units import parse_link_option
from anabranch.training import journal
from anabranch.utils.launch_info import get_launcher_rank

RANK, BACKEND, PER_NODE = get_launcher_rank(), sys.argv[1], int(sys.argv[2])
if BACKEND == "mpi":
    from anabranch.comm.mpi import MpiCommunicator, link

    MpiCommunicator._find_features = lambda _: frozenset({Feature.ANY_SOURCE})  # as on several nodes
communicator.get_node_id = nodes.get_node_id = lambda: RANK // PER_NODE
communicator.get_machine_id = lambda: str(RANK // PER_NODE)
long_link._PIECE_BYTES = 2048  # so that a short tensor has more pieces than fit in flight
mean_module._STAGE_BYTES, journal.MIN_INTERRUPT_SECONDS = 1, 0


def make_rows(size, length, dtype):
    return (100 * torch.randn(size, length, generator=torch.Generator().manual_seed(length))).to(dtype)


def check_collectives(comm):
    for dtype in (torch.float32, torch.float64, torch.bfloat16, torch.int64):
        for length in (1, 100, 8193, 40_001):
            rows = make_rows(comm.size, length, dtype)
            for op in ("sum", "max", *["mean"] * dtype.is_floating_point):
                reduce_in_order(rows, op, expected := torch.empty_like(rows[0]))
                comm.allreduce(x := rows[comm.rank].clone(), op)
                assert torch.equal(x, expected), (dtype, length, op)
            comm.broadcast(x := rows[comm.rank].clone(), 1)
            assert torch.equal(x, rows[1])
            comm.allgather(rows[comm.rank], x := torch.empty_like(rows))
            assert torch.equal(x, rows)


def average(comm, codec):
    x = make_rows(comm.size, 9 * BLOCK + 5, torch.float32)[comm.rank]
    mean = BucketedMean(comm, x, make_codec(codec))
    mean(x)
    mean.mark_ready(x.add_(comm.rank), 0, len(x))
    mean.finish()
    return torch.cat([x, mean.error])


def train(strategy, steps=7, edit=lambda *_: None):
    torch.manual_seed(0)
    model = torch.nn.Linear(100, 100)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with anabranch.spread(model, optimizer, strategy) as group:
        for step, x in enumerate(torch.randn(steps, 2, 100, generator=torch.Generator().manual_seed(RANK))):
            edit(model, step)
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        assert (group.link_usage is not None and group.link_usage.sent > 0) == group.comm.has_long_link
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def load(model, step):
    if step == 4:
        model.load_state_dict({name: torch.full_like(x, 0.01) for name, x in model.state_dict().items()})


def freeze(model, step):
    """Rank 0 alone unfreezes the bias for a while, which the other ranks learn from flags that they read late."""
    model.bias.requires_grad_(step < 2 + RANK or (RANK == 0 and 9 <= step < 13))


def fit(strategy, size):
    """Return the weights and the summary of a run that has unused parameters, padded labels and checkpoints."""
    torch.manual_seed(0)
    model = torch.nn.Linear(100, 50)
    model.unused = torch.nn.Parameter(torch.ones(3))
    x, y = torch.randn(12 * size, 100), torch.randint(50, (12 * size,))
    y[::3] = -100
    options = {"epochs": 2, "batch_size": 2, "backend": BACKEND, "progress": False}
    out = Path(sys.argv[3]) / f"{strategy.split()[0]}-{len(results)}"
    result = anabranch.fit(model, (x, y), loss=torch.nn.CrossEntropyLoss(), strategy=strategy, out=out, **options)
    return model.weight.detach(), result.summary


results = []
for connections in (0, 3):
    os.environ[long_link.CONNECTIONS] = str(0 if RANK else connections)  # The largest setting counts.
    with open_session(BACKEND) as comm:
        assert comm.has_long_link == bool(connections)
        node = comm.split_by_node()
        assert BACKEND == "mpi" or not node.has_long_link
        check_collectives(comm)
        with patch.object(long_link, "_PIECE_BYTES", 32 << 10):  # The tensor is long, since it has several buckets.
            means = [average(comm, codec) for codec in ("none", "int8")]
    strategies = ["diloco --every 3", "streaming-diloco --every 4", "allreduce", "allreduce --overlap", "gossip"]
    edited = [train(strategy, 18, edit) for strategy in strategies[:2] for edit in (load, freeze)]
    weights, summaries = zip(*(fit(strategy, comm.size) for strategy in strategies[:3]), strict=True)
    for summary in summaries:
        link_usage = summary["tasks"][0].get("link")
        assert (link_usage is not None) == bool(connections)
        assert not connections or (link_usage["bytes_per_second"] > 0 and 0 < link_usage["waiting"] < 1)
    results.append([*means, *map(train, strategies), *edited, *weights])
torch.testing.assert_close(*results, rtol=0, atol=0)

# A rank that does not wait for the flags still gets the error of one that does.
for strategy in strategies[:2]:
    with pytest.raises(UsageError, match="out of sync"):
        train(strategy, 7 if RANK else 12)
    with pytest.raises(UsageError, match="Only some ranks have loaded"):
        train(strategy, 12, lambda model, step: RANK == 1 and load(model, step))


def wait_for_failed_rank(wait):
    with open_session(BACKEND) as comm:
        if RANK == 1:
            raise UsageError("The data are missing.")
        wait(comm)


for wait in (lambda comm: comm.allreduce(torch.ones(1)), lambda comm: average(comm, "int8")):
    with pytest.raises(UsageError, match="The data are missing"):
        wait_for_failed_rank(wait)

del os.environ[long_link.CONNECTIONS]
# One rank has a distant peer.
(link if BACKEND == "mpi" else communicator).time_exchange = lambda x: long_link.time_exchange(x) + 0.1 * (RANK == 1)
with open_session(BACKEND) as comm:
    assert comm.has_long_link
    if BACKEND == "torch":
        text = " ".join(" ".join(format_finding(measure_link(comm, seconds=0.01))).split())
        options = dict(re.findall(r"--(bandwidth|latency) ([\w./]+)", text))
        assert parse_link_option("bandwidth", options["bandwidth"]) > 0
        assert parse_link_option("latency", options["latency"]) > 0
