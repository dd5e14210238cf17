"""Correctness checks that every asynchronous strategy must pass.

    converges   It finds the minimum of a quadratic with 1, 2 and 5 workers, and all ranks end with the same results.
    accounts    Every computed gradient is pushed and applied to the parameters.
    repeats     Simulated runs with the same seed are bitwise identical.
    resumes     A resumed run continues from the trained weights and runs the remaining epochs.
    diverges    A non-finite step raises an error.

A strategy with a `hosting` field is tested with MPI windows and with one and two servers, except for placements that
it rejects with a `UsageError`. Each failure message says how to fix the strategy.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.errors import Interrupted, UsageError
from anabranch.optim import Rule
from anabranch.strategies import FixedEpochs, Hosting, Strategy
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.testing.tasks import (
    EPOCHS,
    OBJECTIVES,
    WORKERS,
    BrokenContract,
    RankResult,
    StoppingJournal,
    check_agree,
    check_diverges,
    examples,
    is_identical,
    make_shard,
    train,
    train_on,
    with_rule,
)

TOLERANCE = 0.15  # allowed distance from the minimum after EPOCHS
RULE = Rule("sgd", learning_rate=0.1)  # MPI windows do not support momentum
LIMIT, STOP_EPOCH = 20, 6  # the length of a run in epochs, and the epoch after which it is stopped
MAX_ERROR_RATIO = 1.3  # the largest factor by which the error may rise when a run resumes
HOSTINGS = (Hosting(), Hosting("ranks", 1), Hosting("ranks", 2, "hashed"))


def is_asynchronous(strategy: Strategy) -> bool:
    """Return whether `strategy` is asynchronous."""
    return capabilities_of(strategy).asynchronous


def count_servers(strategy: Strategy) -> int:
    """Return the number of server ranks that `strategy` uses."""
    hosting: Hosting = strategy.hosting  # type: ignore[attr-defined]
    return hosting.servers


def make_hosting_variants(strategy: Strategy) -> list[Strategy]:
    """Return a copy of `strategy` for each parameter-server configuration (`hosting`) that it supports.

    The copies use the optimizer settings of these tests.
    """
    instance: Any = strategy
    fields = {field.name for field in dataclasses.fields(instance)} if dataclasses.is_dataclass(instance) else set()
    if "hosting" not in fields:
        return [with_rule(strategy, RULE)]
    variants, errors = list[Strategy](), list[UsageError]()
    for hosting in HOSTINGS:
        try:
            variants.append(with_rule(dataclasses.replace(instance, hosting=hosting), RULE))
        except UsageError as error:
            errors.append(error)
    if not variants:
        raise errors[0]
    return variants


def check_converges(strategy: Strategy) -> None:
    """Check that `strategy` finds the minimum of a quadratic, which is the mean of the data."""
    for workers in WORKERS:
        outcomes = train(strategy, workers, stopping=FixedEpochs(EPOCHS), servers=count_servers(strategy))
        check_agree(outcomes, workers)
        _check_at_minimum(outcomes[0], workers)


def check_accounts(strategy: Strategy) -> None:
    """Check that every gradient that a worker computes is pushed to the parameter server and applied."""
    for objective in OBJECTIVES:
        journals = [StoppingJournal(0) for _ in range(3 + count_servers(strategy))]
        train(strategy, 3, objective, journals=journals, servers=count_servers(strategy))
        counts = journals[0].traffic["examples"]
        if not counts["computed"] == counts["pushed"] == counts["applied"] >= 3 * len(examples()):
            raise BrokenContract(
                f"Gradients were computed for {counts['computed']} examples, but pushed for {counts['pushed']}. "
                "Push the remaining gradients after the last batch of replica.batches()."
            )


def check_repeats(strategy: Strategy) -> None:
    """Check that two simulated runs with the same seed are bitwise identical."""
    for objective in OBJECTIVES:
        first, second = (train(strategy, 3, objective, servers=count_servers(strategy)) for _ in range(2))
        if not all(is_identical(a, b) and a.losses == b.losses for a, b in zip(first, second, strict=True)):
            raise BrokenContract(
                "Two simulated runs with the same seed gave different results. Use generators that depend only on the "
                "seed and the rank (anabranch.seeding.generator), and keep no state between runs."
            )


def check_resumes(strategy: Strategy) -> None:
    """Check that all ranks stop on request, and that a resumed run continues from the trained weights."""
    n_servers, stopping = count_servers(strategy), FixedEpochs(LIMIT)
    journals = [StoppingJournal(STOP_EPOCH if rank == 0 else 0) for rank in range(3 + n_servers)]
    try:
        train(strategy, 3, stopping=stopping, journals=journals, servers=n_servers)
    except Interrupted:
        saved = [dataclasses.replace(journal.saved, errors=journals[0].saved.errors) for journal in journals]
    else:
        raise BrokenContract(
            "The strategy ignored a stop request. Take the batches from replica.batches(), which ends when a stop is "
            "requested."
        )
    before = list(saved[0].errors)
    after = train(strategy, 3, stopping=stopping, restored=saved, servers=n_servers)[0].errors[len(before) :]
    if not (after and after[0] < MAX_ERROR_RATIO * min(before)):
        raise BrokenContract(
            f"A run that was resumed after {len(before)} epochs continued with an error of {after[:1]}, although it "
            f"had reached {min(before):.3g} before it stopped. The strategy must not reset the weights. Start from the "
            "existing replica.weights, or fetch the parameters first."
        )


def check_world(strategy: Strategy, comm: Communicator) -> None:
    """Check that `strategy` converges on the ranks of `comm`, with the same final weights on all.

    This is a collective call.

    It uses the strategy's own `hosting`. Under MPI the order of pushes varies, so results are not bitwise reproducible.
    """
    n_servers = count_servers(strategy)
    workers = comm.size - n_servers
    if workers < 1:
        raise UsageError(
            f"The strategy needs {n_servers} servers and a worker, but got {comm.size} ranks. Start more ranks."
        )
    part = make_shard(comm.rank - n_servers, workers)
    result = train_on(comm, with_rule(strategy, RULE), stopping=FixedEpochs(EPOCHS), part=part)
    root_weights = result.weights.clone()
    comm.broadcast(root_weights, root=0)
    check_agree([RankResult(root_weights, [], result.errors), result], workers)
    _check_at_minimum(result, workers)


def _check_at_minimum(outcome: RankResult, workers: int) -> None:
    if len(outcome.errors) != EPOCHS:
        raise BrokenContract(
            f"With {workers} workers, the strategy completed {len(outcome.errors)} epochs instead of {EPOCHS}. Push "
            "the result of every batch, because progress is measured by pushes to the parameter server."
        )
    distance = float((outcome.weights - examples().features.mean(0)).abs().max())
    if not distance < TOLERANCE:
        raise BrokenContract(
            f"With {workers} workers, the strategy ended at a distance of {distance:.3g} from the minimum of a "
            f"quadratic test loss after {EPOCHS} epochs at learning rate {RULE.learning_rate}. Check that the workers "
            "push what the server's update mode (Plan.update) expects: gradients for Descend, weight differences for "
            "Add, and weights for Put."
        )


def _check_diverges(strategy: Strategy) -> None:
    check_diverges(strategy, count_servers(strategy))


CHECKS: dict[str, Callable[[Strategy], None]] = {
    "converges": check_converges,
    "accounts": check_accounts,
    "repeats": check_repeats,
    "resumes": check_resumes,
    "diverges": _check_diverges,
}
