"""Contract tests for every built-in synchronous strategy: `anabranch.testing` and extra requirements."""

from collections.abc import Iterator
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.errors import CommunicationError, UsageError
from anabranch.optim import Rule
from anabranch.strategies import Averaging, Hosting, Strategy, Task, strategy
from anabranch.strategies.registry.catalogue import Options
from anabranch.testing import BrokenContract, check_strategy
from anabranch.testing.synchronous import CHECKS, RULE, RULES, check_resumes_on
from anabranch.testing.tasks import OBJECTIVES, classifier, train
from anabranch.types import Step

CASES: list[tuple[str, int | None]] = [
    ("allreduce", None),
    ("averaging", None),
    ("averaging", 1),
    ("averaging", 4),
    ("averaging", 1000),
    ("bmuf", None),
    ("bmuf", 4),
    ("diloco", 5),
    ("diloco", 20),
    ("easgd-sync", None),
    ("easgd-sync", 1),
    ("post-local", None),
    ("post-local", 3),
    ("sampled-averaging", None),
    ("streaming-diloco", 9),
    ("slowmo", 5),
    ("gossip", None),
    ("signsgd", None),
    ("demo", None),
]


def build(case: tuple[str, int | None], rule: Rule = RULE) -> Strategy:
    name, every = case
    # The optimizers already have momentum. A large second one would make the fixed-length sign steps oscillate.
    return strategy(name, rule, Options(every, local_momentum=0.3 if name == "signsgd" else None))


@pytest.mark.core
@pytest.mark.slow
@pytest.mark.parametrize("check", [name for name in CHECKS if name != "resumes"])
@pytest.mark.parametrize("case", CASES)
def test_synchronous_strategy_converges_and_is_reproducible(case: tuple[str, int | None], check: str) -> None:
    CHECKS[check](build(case))


@pytest.mark.core
@pytest.mark.sampled(for_each="case")
@pytest.mark.slow
@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize("rule", RULES)
def test_resumed_run_is_bitwise_identical(case, objective, rule) -> None:  # type: ignore[no-untyped-def]
    check_resumes_on(build(case, rule), objective)


@pytest.mark.core
@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_every_rank_takes_same_number_of_steps_with_unequal_shards(case: tuple[str, int | None]) -> None:
    outcomes = train(build(case), 7, classifier)  # 60 examples: shards of 9 and 8
    steps = 5 if case[0] == "sampled-averaging" else 2  # line searches, or batches
    assert {len(outcome.losses) for outcome in outcomes} == {3 * steps}


def test_unknown_strategy_error_suggests_closest_name() -> None:
    with pytest.raises(UsageError, match=r"Unknown strategy 'averagin'\. Did you mean 'averaging'"):
        strategy("averagin", RULE, Options())


def test_unsupported_or_out_of_range_option_raises_usage_error() -> None:
    with pytest.raises(
        UsageError, match=r"--every 3 cannot be combined with --strategy allreduce.*: async-local, averaging"
    ):
        strategy("allreduce", RULE, Options(3))
    with pytest.raises(UsageError, match=r"--fetch-every 2 cannot be combined with --strategy easgd.*: downpour"):
        strategy("easgd", RULE, Options(fetch_every=2))
    with pytest.raises(UsageError, match="--overlap cannot be combined with --strategy hogwild"):
        strategy("hogwild", Rule(), Options(overlap=True))
    with pytest.raises(
        UsageError, match=r"--server ranks:2 cannot be combined with --strategy averaging.*: async-local"
    ):
        strategy("averaging", RULE, Options(hosting=Hosting("ranks", 2)))
    with pytest.raises(UsageError, match="--every must be 1 or more, not 0"):
        strategy("averaging", RULE, Options(0))


# Strategies that violate the contract


@dataclass(frozen=True)
class Broken:
    """Gradient averaging with one deliberate defect."""

    defect: str
    rule: Rule = RULE

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        w = task.objective.weights
        if self.defect != "unregistered weights":
            task.keep("weights", w)
        optimizer = self.rule.build(w) if self.defect == "unregistered optimizer" else task.optimizer(self.rule, w)
        for batches in task.epochs(comm):
            for batch in batches:
                loss, g = task.objective.gradient(batch)
                self._exchange(g, comm)
                optimizer.step(g)
                if self.defect == "global rng":
                    noise = torch.rand(())
                    comm.broadcast(noise, root=0)
                    w.add_(noise, alpha=1e-6)
                if self.defect == "silent":
                    yield Step(0, 0, loss, len(batch))
                elif self.defect != "no steps":
                    yield task.step(loss, batch)
                else:
                    task.step(loss, batch)

    def _exchange(self, g: Tensor, comm: Communicator) -> None:
        if self.defect == "only first gradient":
            comm.broadcast(g, root=0)
        elif self.defect == "skipped collective" and comm.rank == 1:
            return
        elif self.defect != "no communication":
            comm.allreduce(g, op="mean")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("defect", "message"),
    [
        ("no communication", "ranks 0 and 1 differ by up to .* End with the same weights"),
        ("only first gradient", r"With \d workers, the strategy ended .* from the minimum of a quadratic"),
        ("global rng", "Two runs with the same seed gave different results"),
        ("unregistered optimizer", "create optimizers with task.optimizer"),
        ("unregistered weights", "register every tensor that outlives an epoch with task.keep"),
        ("no steps", r"ranks yielded \[0, 0, 0, 0, 0, 0, 0\] steps in three epochs"),
    ],
)
def test_strategy_checker_explains_each_defect_of_a_faulty_strategy(defect: str, message: str) -> None:
    with pytest.raises(BrokenContract, match=message):
        check_strategy(Broken(defect))


def test_mismatched_collectives_error_names_both_ranks() -> None:
    with pytest.raises(
        CommunicationError, match=r"on rank 0, but allreduce .* on rank 1\. All ranks must call the same"
    ):
        check_strategy(Broken("skipped collective"))


@dataclass(frozen=True)
class SignSGD:
    """SignSGD with majority vote. Each step is as long as the learning rate, however close the minimum is."""

    rule: Rule = RULE

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        w = task.objective.weights
        task.keep("weights", w)
        for batches in task.epochs(comm):
            for batch in batches:
                loss, g = task.objective.gradient(batch)
                votes = g.sign()
                comm.allreduce(votes)
                w.sub_(votes.sign(), alpha=self.rule.learning_rate)
                yield task.step(loss, batch)


@pytest.mark.slow
def test_strategy_checker_accepts_sign_sgd() -> None:
    check_strategy(SignSGD())


@pytest.mark.slow
def test_strategy_checker_accepts_model_averaging() -> None:
    check_strategy(Averaging(every=4))
