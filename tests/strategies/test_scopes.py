"""The scopes of the tensors in checkpoints: replicated ones are equal on all ranks, and no large one is missed."""

from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial

import pytest
import torch
from torch import nn

import anabranch
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import UsageError
from anabranch.models import mlp
from anabranch.objectives import BackPropagation
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import FixedEpochs, Task
from anabranch.strategies.registry import catalogue
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.strategies.sync import sharded_update
from anabranch.testing import BrokenContract, check_strategy
from anabranch.testing.synchronous import check_replicated, check_scopes
from anabranch.testing.tasks import CLASSES, FEATURES, SavingJournal, classifier, make_shard

pytestmark = pytest.mark.slow

ADAMW = Rule("adamw", 0.01)
OUTER = {"optimizer.1.momentum_buffer"}
ADAM = {"optimizer.0.exp_avg", "optimizer.0.exp_avg_sq"}
REPLICATED = {
    "allreduce": {"weights", *ADAM},
    "signsgd": {"weights", *ADAM},
    "demo": {"weights", *ADAM},
    "averaging": {"common"},
    "post-local": {"common"},
    "bmuf": {"common", *OUTER},
    "diloco": {"common", *OUTER},
    "slowmo": {"common", "slow"},
    "easgd-sync": {"centre"},
    "gossip": set(),
    "streaming-diloco": {"common.0", "delta.0", *OUTER},
}


def build(name, **options):
    if "every" in catalogue.find(name).takes:
        options.setdefault("every", 3)
    if name == "streaming-diloco":
        options.setdefault("fragments", 1)
    return catalogue.find(name).kind(ADAMW, **options)


def collect(strategy, workers=3, objective=classifier, journal=SavingJournal, **settings):
    """Return the states of all ranks in each checkpoint."""

    def program(comm):
        shard, monitor = make_shard(comm.rank, comm.size, 2), journal()
        task = Task(objective(), shard, FixedEpochs(2), monitor=monitor, **settings)
        task.sole_driver = strategy
        list(strategy.run(task, comm))
        return monitor.saved

    return list(zip(*SimulatedWorld(workers).run(program), strict=True))


@pytest.mark.parametrize("name", catalogue.SELF_CONTAINED)
def test_the_model_sized_tensors_are_replicated_exactly_if_they_are_always_equal(name):
    checkpoints, size = collect(build(name)), len(classifier().weights)
    assert any(first.position for first, *_ in checkpoints)
    differing = set()
    for states in checkpoints:
        check_replicated(states)
        first, second, _ = states
        assert first.scopes.keys() == first.tensors.keys()
        differing |= {key for key, x in first.tensors.items() if not torch.equal(x, second.tensors[key])}
    large = {key for key, x in first.tensors.items() if x.numel() == size}
    assert {key for key in large if first.scopes[key] == "replicated"} == REPLICATED[name] == large - differing


@pytest.mark.parametrize("workers", [1, 3, 16])
def test_a_checkpoint_with_adamw_needs_3_model_sizes_for_allreduce_and_3n_plus_2_for_diloco(workers):
    size = len(classifier().weights)
    for name, expected in ("allreduce", 3), ("diloco", 3 * workers + 2):
        states = collect(build(name, every=1) if name == "diloco" else build(name), workers)[-1]
        check_replicated(states)
        scopes = [states[0].scopes[key] for key, x in states[0].tensors.items() if x.numel() == size]
        assert sum(1 if scope == "replicated" else workers for scope in scopes) == expected


OUTER_ADAM = partial(torch.optim.Adam, lr=0.01)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("allreduce", {"compress": "powersgd:1"}),
        ("allreduce", {"compress": "topk:0.2", "overlap": True}),
        ("allreduce", {"balance": True}),
        ("allreduce", {"push": "sufficient-factors"}),
        ("averaging", {"client_fraction": 0.5, "proximal": 0.1}),
        ("averaging", {"client_fraction": 0.5, "outer_optimizer": OUTER_ADAM, "every": None}),
        ("averaging", {"balance": True, "compress": "1bit"}),
        ("diloco", {"outer_optimizer": OUTER_ADAM, "weight_by_examples": True, "compress": "int8"}),
        ("post-local", {"compress": "powersgd:1"}),
        ("streaming-diloco", {"every": 6, "fragments": 2, "outer_optimizer": OUTER_ADAM}),
        ("streaming-diloco", {"every": 6, "fragments": 3, "delay": 0, "compress": "none"}),
    ],
)
def test_the_scopes_hold_with_other_options(name, options):
    checkpoints = collect(build(name, **options), keep_best=True)
    assert "replicated" in checkpoints[-1][0].scopes.values()
    for states in checkpoints:
        check_replicated(states)


def test_a_sharded_update_saves_the_whole_optimizer_state(monkeypatch):
    shards = []
    train = sharded_update.ShardedUpdate.train
    monkeypatch.setattr(sharded_update.ShardedUpdate, "train", lambda *args: shards.append(1) or train(*args))
    large = lambda: BackPropagation(mlp([FEATURES, 4096, CLASSES], generator=generator(1)))  # noqa: E731
    for states in collect(build("allreduce"), objective=large):
        check_replicated(states)
        assert states[0].scopes["optimizer.0.exp_avg"] == "replicated"
    assert len(shards) == 3


def test_the_best_weights_are_replicated_only_after_the_first_evaluation():
    seeds = iter(range(3))
    different = lambda: BackPropagation(mlp([FEATURES, CLASSES], generator=generator(next(seeds))))  # noqa: E731
    checkpoints = collect(build("allreduce"), objective=different, keep_best=True)
    for states in checkpoints:
        check_replicated(states)
    assert [states[0].scopes["best.weights"] for states in (checkpoints[0], checkpoints[-1])] == [
        "per rank",
        "replicated",
    ]


@pytest.mark.parametrize(("max_norm", "scope"), [(None, "replicated"), (1.0, "per rank")])
def test_weights_that_a_layer_writes_to_are_per_rank(max_norm, scope):
    assert find_lockstep_scope(BackPropagation(nn.Sequential(nn.Embedding(4, 3, max_norm=max_norm)))) == scope


@dataclass(frozen=True)
class AverageEachEpoch:
    rule: Rule = ADAMW
    weights: str = "per rank"
    optimizer: str = "per rank"

    def run(self, task, comm):
        w = task.objective.weights
        task.keep("weights", w, scope=self.weights)
        optimizer = task.optimizer(self.rule, w, scope=self.optimizer)
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                yield task.step(task.objective.descend(batch, optimizer), batch)
            comm.allreduce(w, "mean")


def test_the_contract_rejects_weights_that_are_equal_only_between_epochs():
    check_scopes(AverageEachEpoch())
    with pytest.raises(BrokenContract, match="after step 1, the tensor 'weights' is kept as replicated, but differs"):
        check_strategy(AverageEachEpoch(weights="replicated"))


def test_the_contract_rejects_a_local_optimizer_that_is_kept_as_replicated():
    with pytest.raises(BrokenContract, match=r"'optimizer\.0\.momentum_buffer' is kept as replicated"):
        check_scopes(AverageEachEpoch(optimizer="replicated"))


def test_an_unknown_scope_is_an_error():
    with pytest.raises(UsageError, match="scope 'replicate'"):
        check_scopes(AverageEachEpoch(weights="replicate"))


class Shrink(anabranch.Callback):
    def __init__(self, module):
        self.module = module

    def on_epoch(self, epoch):
        with torch.no_grad():
            self.module.weight.mul_(0.5)


@pytest.mark.parametrize("name", ["allreduce", "diloco"])
@pytest.mark.parametrize("split", [True, False], ids=["split", "callback"])
def test_the_scopes_hold_in_fit(monkeypatch, name, split):
    save, checkpoints = Task.save, defaultdict(list)

    def record(task, comm):
        state = task.state()
        copy = replace(state, tensors={key: x.clone() for key, x in state.tensors.items()})
        checkpoints[state.steps, comm.rank].append(copy)
        save(task, comm)

    monkeypatch.setattr(Task, "save", record)
    model = "mlp:64-24-10" if split else nn.Linear(64, 10)
    options = {"model_parallel": 2} if split else {"callbacks": [Shrink(model)]}
    strategy = build(name, every=7) if name == "diloco" else build(name)
    anabranch.fit(model, "digits", strategy=strategy, workers=2, epochs=2, **options)
    assert checkpoints
    for (steps, _), states in checkpoints.items():
        for state in states:  # The parts of a split model save in any order, so each must equal one of rank 0's.
            assert "replicated" in state.scopes.values()
            assert any(is_consistent([first, state]) for first in checkpoints[steps, 0])


def is_consistent(states):
    try:
        check_replicated(states)
    except BrokenContract:
        return False
    return True
