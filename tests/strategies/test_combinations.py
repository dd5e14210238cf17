"""Random combinations of a strategy and individually valid options must train correctly or raise `UsageError`.

`ANABRANCH_COMBINATIONS=2000 pytest tests/strategies/test_combinations.py` tests 2,000 combinations.
"""

import os
import random
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedWorld
from anabranch.comm.base import Communicator
from anabranch.errors import Interrupted, UsageError
from anabranch.models import mlp
from anabranch.objectives import BackPropagation
from anabranch.optim import Rule
from anabranch.seeding import derive_seed, generator
from anabranch.strategies import CATALOGUE, FixedEpochs, Hosting, Shard, Strategy, TaskState, strategy
from anabranch.testing.asynchronous import count_servers, is_asynchronous
from anabranch.testing.tasks import CLASSES, FEATURES, RankResult, StoppingJournal, make_shard, train_on

DRAWS, GROUPS, EPOCHS = int(os.environ.get("ANABRANCH_COMBINATIONS", "24")), 4, 4
RULES: dict[str, dict[str, list[Any]]] = {
    "sgd": {"momentum": [0.0, 0.9], "early_epochs": [0, 2], "early_momentum": [0.0, 0.5], "nesterov": [False, True]},
    "adagrad": {},
    "adam": {},
    "adamw": {},
}
OPTIONS: dict[str, list[Any]] = {
    "hosting": [Hosting(), Hosting("ranks", 1), Hosting("ranks", 2, "hashed"), Hosting("ranks", 2, copies=2)],
    "compress": ["none", "bf16", "int8", "topk:0.1"],
    "push": ["gradients", "sufficient-factors", "auto"],
    "overlap": [False, True],
    "balance": [False, True],
    "every": [1, 3, 5],
    "quorum": [0.5, 1.0],
    "workers_per_replica": [1, 2],
}
LOCKSTEP = {"allreduce", "admm"}  # ADMM with one part
SERIAL = LOCKSTEP | {"averaging", "post-local", "bmuf", "downpour", "fetch-put", "fetch-add", "hogwild", "project-adam"}
"""Strategies that equal the plain optimizer when there is one worker."""


@dataclass(frozen=True)
class Combination:
    """A randomly drawn strategy with its worker count, optimizer and options."""

    name: str
    workers: int
    rule: Rule
    options: dict[str, Any]

    @classmethod
    def from_seed(cls, number: int) -> "Combination":
        rng = random.Random(number)
        name = rng.choice(list(CATALOGUE))
        kind = rng.choice(["sgd", "sgd", *RULES])
        settings = {option: rng.choice(values) for option, values in RULES[kind].items()}
        schedule = {"schedule": rng.choice(["constant", "linear", "cosine"]), "warm_up": rng.choice([0, 0, 2])}
        rule = Rule(kind, 0.1 if kind == "sgd" else 0.01, epochs=EPOCHS, **settings, **schedule)  # type: ignore[arg-type]
        takes = [option for option in OPTIONS if option in CATALOGUE[name].takes]
        options = {option: rng.choice(OPTIONS[option]) for option in takes if rng.random() < 0.6}
        options |= {"parts": 1} if CATALOGUE[name].parts else {}
        return cls(name, rng.choice([1, 1, 2, 3]), rule, options)

    def build(self, **overrides: Any) -> Strategy:
        return strategy(self.name, self.rule, self.options | overrides)


def objective() -> BackPropagation:
    return BackPropagation(mlp([FEATURES, 5, CLASSES], activation="tanh", generator=generator(1), dtype=torch.float64))


def part(rank: int, workers: int) -> Shard:
    return replace(make_shard(rank, workers), dtype=torch.float64)


def run(method: Strategy, workers: int, stop: int = 0, restored: list[TaskState] | None = None) -> tuple[Any, ...]:
    """Return each rank's result (none if interrupted) and checkpoint. Rank 0 requests a stop after `stop` epochs."""
    servers = count_servers(method) if is_asynchronous(method) else 0
    journals = [StoppingJournal(stop if rank == 0 else 0) for rank in range(servers + workers)]

    def program(comm: Communicator) -> RankResult:
        rank = comm.rank
        extras = {"journal": journals[rank], "restored": restored[rank] if restored else None}
        return train_on(
            comm, method, objective, stopping=FixedEpochs(EPOCHS), part=part(rank - servers, workers), **extras
        )

    try:
        results = SimulatedWorld(servers + workers).run(program)
    except Interrupted:
        results = []
    return results, [replace(journal.saved, errors=journals[0].saved.errors) for journal in journals]


def train_in_lockstep(rule: Rule, workers: int) -> Tensor:
    """Return the weights from applying the optimizer directly to the mean of all workers' gradients."""
    objectives, parts = [objective() for _ in range(workers)], [part(rank, workers) for rank in range(workers)]
    w = objectives[0].weights
    optimizer = rule.build(w, objectives[0].shapes())
    for epoch in range(EPOCHS):
        optimizer.advance(epoch)
        for rank, replica in enumerate(objectives):
            replica.start_epoch(derive_seed(derive_seed(4, rank), epoch))
        for batches in zip(*(shard.batches(epoch) for shard in parts), strict=True):
            for replica in objectives[1:]:
                replica.weights.copy_(w)
            gradients = [replica.gradient(batch)[1].clone() for replica, batch in zip(objectives, batches, strict=True)]
            optimizer.step(torch.stack(gradients).mean(0))
    return w


def check(combination: Combination) -> bool:
    """Check that the combination trains and resumes correctly. Return False if it is rejected."""
    try:
        method = combination.build()
    except UsageError:
        return False
    results, _ = run(method, combination.workers)
    weights = results[0].weights
    assert all(torch.equal(result.weights, weights) and len(result.errors) == EPOCHS for result in results)
    uncompressed = combination.options.get("compress", "none") == "none"
    exact = combination.workers == 1 and combination.name in SERIAL and (uncompressed or not is_asynchronous(method))
    if exact or (combination.name in LOCKSTEP and uncompressed and not combination.options.get("balance")):
        torch.testing.assert_close(
            weights, train_in_lockstep(combination.rule, combination.workers), rtol=1e-7, atol=1e-9
        )
    _, saved = run(method, combination.workers, stop=2)
    resumed, _ = run(method, combination.workers, restored=saved)
    if is_asynchronous(method):
        assert all(len(result.errors) == EPOCHS and result.weights.isfinite().all() for result in resumed)
    else:
        assert all(torch.equal(result.weights, weights) for result in resumed)
    return True


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*replicas have fewer than 2 workers:UserWarning")
@pytest.mark.parametrize("group", range(GROUPS))
def test_random_option_combinations_train_correctly_or_are_rejected(group: int) -> None:
    failures, accepted = list[str](), 0
    for number in range(group, DRAWS, GROUPS):
        combination = Combination.from_seed(number)
        try:
            accepted += check(combination)
        except Exception as error:
            failures.append(f"{number} {combination}: {type(error).__name__} {str(error)[:300]}")
    assert not failures, "\n".join(failures)
    assert accepted
