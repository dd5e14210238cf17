"""Strategies, each with options that are right alone, drawn together: they must be right, or refused in a sentence.

`ANABRANCH_COMBINATIONS=2000 pytest tests/strategies/test_combinations.py` draws so many.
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
    "push": ["gradients", "vectors", "auto"],
    "overlap": [False, True],
    "balance": [False, True],
    "every": [1, 3, 5],
    "quorum": [0.5, 1.0],
    "workers_per_replica": [1, 2],
}
TOGETHER = {"allreduce", "admm"}  # of one part
SERIAL = TOGETHER | {"averaging", "post-local", "bmuf", "downpour", "fetch-put", "fetch-add", "hogwild", "project-adam"}
"""One worker does what its update rule does alone."""


@dataclass(frozen=True)
class Combination:
    """One draw."""

    name: str
    workers: int
    rule: Rule
    options: dict[str, Any]

    @classmethod
    def drawn(cls, number: int) -> "Combination":
        chance = random.Random(number)
        name = chance.choice(list(CATALOGUE))
        kind = chance.choice(["sgd", "sgd", *RULES])
        own = {option: chance.choice(values) for option, values in RULES[kind].items()}
        course = {"schedule": chance.choice(["constant", "linear", "cosine"]), "warm_up": chance.choice([0, 0, 2])}
        rule = Rule(kind, 0.1 if kind == "sgd" else 0.01, epochs=EPOCHS, **own, **course)  # type: ignore[arg-type]
        takes = [option for option in OPTIONS if option in CATALOGUE[name].takes]
        options = {option: chance.choice(OPTIONS[option]) for option in takes if chance.random() < 0.6}
        options |= {"parts": 1} if CATALOGUE[name].parts else {}
        return cls(name, chance.choice([1, 1, 2, 3]), rule, options)

    def build(self, **other: Any) -> Strategy:
        return strategy(self.name, self.rule, self.options | other)


def objective() -> BackPropagation:
    return BackPropagation(mlp([FEATURES, 5, CLASSES], activation="tanh", generator=generator(1), dtype=torch.float64))


def part(rank: int, workers: int) -> Shard:
    return replace(make_shard(rank, workers), dtype=torch.float64)


def run(made: Strategy, workers: int, stop: int = 0, restored: list[TaskState] | None = None) -> tuple[Any, ...]:
    """What each rank ends with, if it does, and what it has saved; the first is asked to `stop`."""
    serving = count_servers(made) if is_asynchronous(made) else 0
    journals = [StoppingJournal(stop if rank == 0 else 0) for rank in range(serving + workers)]

    def program(comm: Communicator) -> RankResult:
        rank = comm.rank
        own = {"journal": journals[rank], "restored": restored[rank] if restored else None}
        return train_on(comm, made, objective, stopping=FixedEpochs(EPOCHS), part=part(rank - serving, workers), **own)

    try:
        ends = SimulatedWorld(serving + workers).run(program)
    except Interrupted:
        ends = []
    return ends, [replace(journal.saved, errors=journals[0].saved.errors) for journal in journals]


def in_lockstep(rule: Rule, workers: int) -> Tensor:
    """The update rule on the mean of all workers' gradients, with nothing else of ours."""
    objectives, parts = [objective() for _ in range(workers)], [part(rank, workers) for rank in range(workers)]
    w = objectives[0].weights
    optimizer = rule.build(w, objectives[0].shapes())
    for epoch in range(EPOCHS):
        optimizer.advance(epoch)
        for rank, one in enumerate(objectives):
            one.start_epoch(derive_seed(derive_seed(4, rank), epoch))
        for batches in zip(*(each.batches(epoch) for each in parts), strict=True):
            for one in objectives[1:]:
                one.weights.copy_(w)
            gradients = [one.gradient(batch)[1].clone() for one, batch in zip(objectives, batches, strict=True)]
            optimizer.step(torch.stack(gradients).mean(0))
    return w


def check(drawn: Combination) -> bool:
    """Whether it is not refused."""
    try:
        made = drawn.build()
    except UsageError:
        return False
    ends, _ = run(made, drawn.workers)
    found = ends[0].weights
    assert all(torch.equal(end.weights, found) and len(end.errors) == EPOCHS for end in ends)
    whole = drawn.options.get("compress", "none") == "none"
    exact = drawn.workers == 1 and drawn.name in SERIAL and (whole or not is_asynchronous(made))
    if exact or (drawn.name in TOGETHER and whole and not drawn.options.get("balance")):
        torch.testing.assert_close(found, in_lockstep(drawn.rule, drawn.workers), rtol=1e-7, atol=1e-9)
    _, saved = run(made, drawn.workers, stop=2)
    again, _ = run(made, drawn.workers, restored=saved)
    if is_asynchronous(made):
        assert all(len(end.errors) == EPOCHS and end.weights.isfinite().all() for end in again)
    else:
        assert all(torch.equal(end.weights, found) for end in again)
    return True


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:fewer than 2 workers:UserWarning")
@pytest.mark.parametrize("group", range(GROUPS))
def test_what_is_drawn_is_right_or_refused(group: int) -> None:
    wrong, right = list[str](), 0
    for number in range(group, DRAWS, GROUPS):
        drawn = Combination.drawn(number)
        try:
            right += check(drawn)
        except Exception as error:
            wrong.append(f"{number} {drawn}: {type(error).__name__} {str(error)[:300]}")
    assert not wrong, "\n".join(wrong)
    assert right
