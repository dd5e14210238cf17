"""`spread` between sites whose ranks shard the model, compared with the same loop on unsharded replicas."""

from functools import partial

import pytest
import sharded_loops as loops
import torch
from rank_pair import RankPair
from sharded_loops import Run
from warm_python import python

from anabranch.strategies import DiLoCo, StreamingDiLoCo
from anabranch.strategies.registry import catalogue

pytestmark = pytest.mark.processes

ADAM = {"outer_optimizer": partial(torch.optim.Adam, lr=0.01)}
STREAMING = "streaming-diloco --every 4 --fragments 2 --compress none"  # a fragment is in flight at the checkpoint
STRATEGIES = {
    "allreduce": Run("allreduce"),
    "averaging": Run("averaging --every 4"),
    "by epoch": Run("averaging", options={"steps_per_epoch": 3}),
    "fedprox": Run("averaging --every 4 --proximal 0.1"),
    "post-local": Run("post-local --every 4 --local-after 1", options={"steps_per_epoch": 3}),
    "bmuf": Run("bmuf --every 4"),
    "diloco": Run(),
    "outer adam": Run(DiLoCo(every=4, **ADAM)),
    "streaming-diloco": Run(STREAMING),
    "streaming outer adam": Run(StreamingDiLoCo(every=4, fragments=2, compress="none", **ADAM)),
    "slowmo": Run("slowmo --every 4"),
    "gossip": Run("gossip --every 3"),
    "signsgd": Run("signsgd"),
    "easgd-sync": Run("easgd-sync --every 4"),
    "user's": Run(loops.Normalized),
    "tensor allreduce": Run("allreduce", "tensor"),
    "tensor streaming": Run(STREAMING, "tensor"),
    "hsdp": Run(layout="hsdp", sites=1),
    "hsdp user's": Run(loops.Normalized, "hsdp", sites=1),
    "fsdp+tensor": Run(STREAMING, "fsdp+tensor", sites=1),
    "one process per site": Run(sites=4),
    "empty rank": Run(model=loops.OneRow),
    "empty rank streaming": Run(STREAMING, model=loops.OneRow),
}
LOOPS = {
    "accumulate and clip": Run(features=("accumulate", "clip", "recompute")),
    "clip the average": Run("allreduce", features=("accumulate", "clip")),
    "compile": Run(features=("compile",)),
    "overflow in one site": Run(features=("overflow",)),
    "overflow skips all": Run("allreduce", features=("overflow",)),
    "freeze": Run(features=("freeze",)),
    "load one shard": Run(features=("load",)),
    "load while streaming": Run(STREAMING, features=("load",)),
    "edit one shard": Run(features=("edit",)),
    "edit synchronized": Run(features=("edit synchronized",)),
}


@pytest.fixture(scope="module")
def four(tmp_path_factory):
    ranks = RankPair(python(), tmp_path_factory.mktemp("four"), 4)
    yield partial(ranks.run, timeout=180)
    ranks.close()


def assert_close(actual, expected, tolerance=1e-9):
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance)


def test_all_strategies_are_covered():
    assert set(catalogue.SELF_CONTAINED) - set(STRATEGIES) == {"demo"}


@pytest.mark.parametrize("name", STRATEGIES)
def test_strategy_equals_its_unsharded_run_and_resumes_exactly(four, name, tmp_path):
    for unsharded, sharded, resumed in four(loops.compare, STRATEGIES[name], tmp_path):
        assert_close(sharded, unsharded)
        assert torch.equal(resumed, sharded)


@pytest.mark.parametrize("name", LOOPS)
def test_loop_equals_its_unsharded_run(four, name):
    for unsharded, sharded in four(loops.compare, LOOPS[name]):
        assert_close(sharded, unsharded)


def test_mixed_precision_differs_only_by_its_rounding(four):
    for unsharded, sharded in four(loops.compare, Run(features=("mixed",))):
        assert_close(sharded, unsharded, 1e-4)
        assert not torch.equal(sharded, unsharded)


@pytest.mark.core
@pytest.mark.parametrize(
    "run",
    [
        Run("diloco --every 4 --compress int8"),
        Run("streaming-diloco --every 4 --fragments 2 --compress int8"),
        Run("allreduce --compress bf16", model=loops.OneRow),
    ],
    ids=lambda run: run.strategy,
)
def test_codec_stays_near_the_unsharded_run_and_resumes_exactly(four, run, tmp_path):
    results = four(loops.compare, run, tmp_path)
    for unsharded, sharded, resumed in results:
        assert_close(sharded[:-1], unsharded[:-1], 0.01)
        assert torch.equal(resumed, sharded)
        assert torch.equal(sharded[:-1], results[0][1][:-1])


@pytest.mark.parametrize(
    ("run", "layout"),
    [
        (Run(STREAMING, sites=1), "hsdp"),
        (Run(DiLoCo(every=4, **ADAM), sites=1), "fsdp+tensor"),
        (Run(STREAMING), "tensor"),
    ],
)
def test_distributed_checkpoint_loads_into_other_shards(four, run, layout, tmp_path):
    for uninterrupted, resumed in four(loops.resume_with_other_layout, run, layout, tmp_path):
        assert_close(resumed, uninterrupted)


@pytest.mark.parametrize(
    ("strategy", "talks", "copies"),
    [
        ("diloco --every 4", [4, 8], [4, 8]),
        ("streaming-diloco --every 8 --fragments 1", [8, 9, 10], [8, 10]),
        ("allreduce", list(range(2, 12)), []),
    ],
)
def test_steps_between_synchronizations_neither_communicate_nor_copy_weights(four, strategy, talks, copies):
    for counts in four(loops.count_work, strategy):
        assert [[step for step, count in enumerate(row, 2) if count] for row in counts] == [talks, copies]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ((loops.train, Run("demo")), "but demo needs the full model"),
        ((loops.train, Run("diloco --compress powersgd:1")), "but powersgd:1 needs the full model"),
        ((loops.train, Run(DiLoCo(outer_optimizer=torch.optim.Adafactor))), "outer_optimizer Adafactor needs"),
        ((loops.train, Run("diloco --compress int8", "tensor")), "would make its copies differ"),
        ((loops.train, Run(loops.Normalized, "tensor")), "would count it more than once"),
        ((loops.misplace,), "hold different parts of weight"),
        ((loops.shard_one_site,), "has all of it"),
        ((loops.join_other_shards,), "hold different parts of gate"),
        ((loops.overlap,), "which overlap with those of process_group"),
        ((loops.omit_group,), "which ranks hold the same shard"),
        ((loops.wrap_in_fsdp1,), "FSDP1"),
        ((loops.break_one_shard, "nan"), "DivergedError"),
        ((loops.break_one_shard, "exception"), "ZeroDivisionError"),
        ((loops.load_state_of, "shard"), "Rank 3 got the state dict of another shard"),
        ((loops.load_state_of, "site"), "got the state dict of rank 0 of 2"),
        ((loops.load_state_of, "unsharded"), "belongs to an unsharded module"),
        ((loops.load_state_of, "itself"), "no error"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_every_rank_gets_the_error(four, call, message):
    for error in four(loops.attempt, *call):
        assert message in error
        assert error.count("(rank") <= 1
