"""Contract tests for every built-in asynchronous strategy, with every kind of parameter hosting.

They cover `anabranch.testing.asynchronous` and extra requirements on built-in strategies. Deliberate violations are in
tests/testing/test_contract_violations.py.
"""

from typing import Any

import pytest
import torch

from anabranch.comm.base import Communicator
from anabranch.errors import DivergedError, Interrupted, UsageError
from anabranch.optim import Rule
from anabranch.strategies import (
    CATALOGUE,
    Convergence,
    Downpour,
    Elastic,
    EpochReport,
    FixedEpochs,
    Hogwild,
    Hosting,
    Strategy,
    TaskState,
    strategy,
)
from anabranch.strategies.registry.catalogue import SELF_CONTAINED, Options
from anabranch.testing import check_strategy
from anabranch.testing.asynchronous import CHECKS
from anabranch.testing.tasks import TrafficJournal, classifier, pcd, quadratic, rbm, train

RULE = Rule("sgd", learning_rate=0.1)
WINDOW, RANKS, HASHED = Hosting(), Hosting("ranks", 1), Hosting("ranks", 2, "hashed")
SYNCHRONOUS = (*SELF_CONTAINED, "sampled-averaging")  # test_contract.py
ASYNCHRONOUS = ("downpour", "easgd", "fetch-add", "fetch-put")
CASES = [(name, hosting) for name in ASYNCHRONOUS for hosting in (WINDOW, RANKS, HASHED)]
CASES += [("hogwild", None), ("project-adam", RANKS), ("project-adam", HASHED)]
Case = tuple[str, Hosting | None]


def case_id(case: Case) -> str:
    return f"{case[0]}-{case[1]}"


def build(case: Case, rule: Rule = RULE, **options: Any) -> Strategy:
    return strategy(case[0], rule, Options(hosting=case[1], **options))


def servers(case: Case) -> int:
    return case[1].servers if case[1] else 0


def test_every_builtin_strategy_is_assigned_to_a_test_suite() -> None:
    with_syncer = "async-local", "decoupled-diloco"  # test_low_communication.py
    assert {*SYNCHRONOUS, *with_syncer, "admm", "hogwild", "project-adam", "sandblaster", *ASYNCHRONOUS} == set(
        CATALOGUE
    )


@pytest.mark.core
@pytest.mark.slow
@pytest.mark.parametrize("check", CHECKS)
@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_asynchronous_strategy_converges_resumes_and_is_reproducible(case: Case, check: str) -> None:
    CHECKS[check](build(case))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [Elastic(every=4), Hogwild()])
def test_strategy_checker_accepts_easgd_and_hogwild(strategy: Strategy) -> None:
    """Cover a strategy with a non-default option, and one without a `hosting` field."""
    check_strategy(strategy)


@pytest.mark.slow
@pytest.mark.parametrize("objective", [rbm, pcd, classifier])
@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_traffic_report_counts_every_example_and_push(case: Case, objective: Any) -> None:
    journals = [TrafficJournal() for _ in range(3 + servers(case))]
    outcomes = train(build(case), 3, objective, journals=list(journals), servers=servers(case))
    traffic = journals[0].traffic
    used = traffic["examples"]
    assert used.pop("left_out", 0) == 0  # only reported with a quorum, and 75% of three workers rounds up to all
    steps = sum(len(outcome.losses) for outcome in outcomes[servers(case) :])
    assert used == {"computed": 5 * steps, "pushed": 5 * steps, "applied": 5 * steps, "lost": 0}
    max_in_flight = 2 * (
        10 if case[0] == "easgd" else 1
    )  # steps that a worker may have in flight when the budget is spent
    assert 180 <= used["computed"] <= 180 + 3 * max_in_flight * 5
    assert traffic["dead_workers"] == []
    assert sum(traffic["staleness"].values()) == traffic["pushes"] * (1 if traffic["pushes"] else 0) * count_shards(
        case
    )
    assert all(not other.traffic for other in journals[1:])


def count_shards(case: Case) -> int:
    """Return the number of shards, each of which counts a push once."""
    return 3 if case[1] == WINDOW else 1  # the models are far below one megabyte


class StoppingJournal(TrafficJournal):
    """Journal that requests a stop after `stop_after` epochs and keeps the last checkpoint."""

    def __init__(self, stop_after: int) -> None:
        super().__init__()
        self.stop_after, self.saved, self.reports = stop_after, TaskState(), 0

    def on_epoch(self, report: EpochReport) -> None:
        self.reports += 1

    def stop_signal(self) -> int:
        return 2 if self.stop_after and self.reports >= self.stop_after else 0

    def save(self, state: TaskState, comm: Communicator) -> None:
        tensors = {name: tensor.clone() for name, tensor in state.tensors.items()}
        self.saved = TaskState(state.errors, state.steps, tensors)


@pytest.mark.slow
@pytest.mark.parametrize("rule", [RULE, Rule("adagrad", 0.1)], ids=["sgd", "adagrad"])
@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_interrupted_run_resumes_from_checkpoint(case: Case, rule: Rule) -> None:
    """All ranks stop, and the resumed run restores the weights and trains the remaining epochs."""
    stopping, ranks = FixedEpochs(20), 3 + servers(case)
    journals = [StoppingJournal(6 if rank == 0 else 0) for rank in range(ranks)]
    with pytest.raises(Interrupted) as caught:
        train(build(case, rule), 3, stopping=stopping, journals=list(journals), servers=servers(case))
    assert caught.value.exit_code == 130
    saved = [TaskState(journals[0].saved.errors, journal.saved.steps, journal.saved.tensors) for journal in journals]
    done = len(saved[0].errors)
    assert 6 <= done < 20
    resumed = train(build(case, rule), 3, stopping=stopping, restored=saved, servers=servers(case))
    assert resumed[0].errors[:done] == list(journals[0].saved.errors)
    assert len(resumed[0].errors) == 20
    assert resumed[0].errors[done] < 1.3 * min(resumed[0].errors[:done]), "training restarted from scratch"


@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_resuming_after_last_epoch_takes_no_more_steps(case: Case) -> None:
    journals = [StoppingJournal(0) for _ in range(3 + servers(case))]
    ended = train(build(case), 3, journals=list(journals), servers=servers(case))
    saved = [TaskState(journals[0].saved.errors, journal.saved.steps, journal.saved.tensors) for journal in journals]
    resumed = train(build(case), 3, restored=saved, servers=servers(case))
    for after, before in zip(resumed, ended, strict=True):
        assert torch.equal(after.weights, before.weights)
        assert after.losses == []


@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_signal_on_one_worker_stops_run_with_checkpoint(case: Case) -> None:
    journals = [StoppingJournal(0) for _ in range(3 + servers(case))]
    journals[-1].stop_signal = lambda: 15  # type: ignore[method-assign]
    with pytest.raises(Interrupted) as caught:
        train(build(case), 3, stopping=FixedEpochs(50), journals=list(journals), servers=servers(case))
    assert caught.value.exit_code == 143
    assert len(journals[0].saved.errors) < 15
    assert journals[0].saved.tensors


@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_convergence_criterion_stops_training_early(case: Case) -> None:
    outcomes = train(build(case), 2, stopping=Convergence(0.5, 50), servers=servers(case))
    assert 4 <= len(outcomes[0].errors) < 15


@pytest.mark.parametrize("case", CASES, ids=case_id)
def test_huge_learning_rate_raises_diverged_error(case: Case) -> None:
    with pytest.raises(DivergedError, match="use a lower learning rate"):
        train(build(case, Rule("sgd", 1e30)), 2, quadratic, stopping=FixedEpochs(30), servers=servers(case))


@pytest.mark.parametrize("rule", [Rule("sgd", 0.1, momentum=0.9), Rule("adam", 0.1)], ids=["momentum", "adam"])
def test_momentum_and_adam_need_a_dedicated_parameter_server_rank(rule: Rule) -> None:
    with pytest.raises(UsageError, match="requires a server rank, because one-sided windows"):
        Downpour(rule)
    with pytest.raises(UsageError, match="Use --server ranks:1"):
        strategy("hogwild", rule, Options())
    (_, outcome) = train(Downpour(rule, hosting=RANKS), 1, servers=1)
    assert outcome.errors[-1] < outcome.errors[0]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Hosting("ranks"), "0 server ranks"),
        (lambda: Hosting("window", reassign=True), "--reassign requires server ranks.* --server ranks:1"),
        (lambda: Hosting.parse("ranks:0"), "Invalid value --server ranks:0"),
        (lambda: Hosting.parse("windows"), "Invalid value --server windows"),
        (lambda: Downpour(n_fetch=0), r"--fetch-every \(n_fetch\) must be 1 or more, not 0"),
        (lambda: Downpour(n_push=0), r"--push-every \(n_push\) must be 1 or more, not 0"),
        (lambda: Downpour(warm_start=-1.0), "--warm-start must be 0 or more, not -1.0"),
        (lambda: strategy("easgd", RULE, Options(every=0)), "--every must be 1 or more, not 0"),
        (
            lambda: strategy("easgd-sync", RULE, Options(elasticity=0.0)),
            "must be a number above 0, not 0.0",
        ),
    ],
)
def test_invalid_server_or_strategy_option_raises_usage_error(make: Any, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        make()
