"""Correctness checks that every synchronous strategy must pass.

    converges   It finds the minimum of a quadratic with 1, 2 and 5 workers.
    steps       Ranks with different shard sizes take the same number of steps.
    repeats     Runs with the same seed are bitwise identical.
    resumes     A run that is stopped after an epoch and resumed is bitwise identical to an uninterrupted run.
    scopes      Tensors that it keeps as replicated are bitwise equal on all ranks in every checkpoint.
    diverges    A non-finite step raises an error.

All ranks must end with the same weights and errors. Each failure message says how to fix the strategy.
"""

from collections.abc import Callable, Sequence

import torch

from anabranch.comm.base import Communicator
from anabranch.errors import Interrupted
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.strategies import FixedEpochs, Strategy, TaskState
from anabranch.testing.tasks import (
    EPOCHS,
    OBJECTIVES,
    WORKERS,
    BrokenContract,
    SavingJournal,
    StoppingJournal,
    check_agree,
    check_diverges,
    classifier,
    examples,
    has_rule,
    is_identical,
    train,
    train_on,
    with_rule,
)
from anabranch.utils.copy_on_write import as_bytes

TOLERANCE = 0.1  # allowed distance from the minimum after EPOCHS
STOP_EPOCH = 3  # the epoch, of five, after which a run is stopped
RULE = Rule("sgd", learning_rate=0.1, momentum=0.5)
SMALL_STEP_RULE = Rule("sgd", learning_rate=0.02, momentum=0.5)
RULES = (RULE, Rule("adam", 0.01), Rule("sgd", 0.1, 0.9, 0.5, 2, "cosine", 5))


def check_converges(strategy: Strategy) -> None:
    """Check that `strategy` finds the minimum of a quadratic, which is the mean of the data."""
    target = examples().features.mean(0)
    for workers in WORKERS:
        for rule in (
            RULE,
            SMALL_STEP_RULE,
        ):  # Sign-based steps end about one learning rate from the minimum, so try a lower one.
            # Replicas that are averaged only once reach their own minima, whose mean is the global minimum.
            outcomes = train(with_rule(strategy, rule), workers, stopping=FixedEpochs(EPOCHS))
            check_agree(outcomes, workers)
            distance = float((outcomes[0].weights - target).abs().max())
            if distance < TOLERANCE:
                break
        else:
            raise BrokenContract(
                f"With {workers} workers, the strategy ended at a distance of {distance:.3g} from the minimum of a "
                f"quadratic test loss after {EPOCHS} epochs at learning rate {rule.learning_rate}. Check that it "
                "applies every worker's gradient exactly once."
            )


def check_steps(strategy: Strategy) -> None:
    """Check that all ranks take the same number of steps even if their data shards differ in size.

    The shards have 9 or 8 examples.
    """
    outcomes = train(with_rule(strategy, RULE), 7, classifier)
    check_agree(outcomes, 7)
    counts = [len(outcome.losses) for outcome in outcomes]
    if not counts[0] or len(set(counts)) > 1:
        raise BrokenContract(
            f"The ranks yielded {counts} steps in three epochs, but the counts must be equal and nonzero. Yield "
            "task.step(loss, batch) once for each batch."
        )


def check_repeats(strategy: Strategy) -> None:
    """Check that two runs with the same seed are bitwise identical."""
    for objective in OBJECTIVES:
        first, second = (train(with_rule(strategy, RULE), 3, objective) for _ in range(2))
        if not all(is_identical(a, b) for a, b in zip(first, second, strict=True)):
            raise BrokenContract(
                "Two runs with the same seed gave different results. Use generators that depend only on the seed and "
                "the rank (anabranch.seeding.generator), and keep no state between runs."
            )


def check_resumes(strategy: Strategy) -> None:
    """Check that a resumed run is bitwise identical to an uninterrupted one, for several optimizers and models."""
    for rule in RULES if has_rule(strategy) else RULES[:1]:
        for objective in OBJECTIVES:
            check_resumes_on(with_rule(strategy, rule), objective)


def check_resumes_on(strategy: Strategy, objective: Callable[[], Objective]) -> None:
    """Check that training on `objective` can be stopped and resumed without changing the result.

    A stop request on one rank must stop all ranks.
    """
    stopping = FixedEpochs(5)
    uninterrupted = train(strategy, 3, objective, stopping=stopping)
    journals = [StoppingJournal(STOP_EPOCH if rank == 1 else 0) for rank in range(3)]
    try:
        train(strategy, 3, objective, stopping=stopping, journals=journals)
    except Interrupted:
        saved = [journal.saved for journal in journals]
    else:
        raise BrokenContract(
            "The strategy ignored a stop request. Take the batches from task.epochs(comm), which raises Interrupted "
            "when a stop is requested."
        )
    if [len(state.errors) for state in saved] != [STOP_EPOCH] * 3:
        raise BrokenContract(
            f"After a stop request in epoch {STOP_EPOCH}, the ranks saved checkpoints at epochs "
            f"{[len(s.errors) for s in saved]}. Every rank must save at epoch {STOP_EPOCH}."
        )
    resumed = train(strategy, 3, objective, stopping=stopping, restored=saved)
    for after, before in zip(resumed, uninterrupted, strict=True):
        if not (is_identical(after, before) and after.losses == before.losses[-len(after.losses) :]):
            raise BrokenContract(
                "A resumed run differs from an uninterrupted one. Before the first batch, register every tensor that "
                "outlives an epoch with task.keep(name, tensor), and create optimizers with task.optimizer."
            )


def check_scopes(strategy: Strategy) -> None:
    """Check that replicated tensors are equal on all ranks, in a checkpoint after every step at which one can be."""
    for rule in RULES[:2] if has_rule(strategy) else RULES[:1]:
        journals = [SavingJournal() for _ in range(3)]
        train(with_rule(strategy, rule), 3, classifier, journals=journals)
        for states in zip(*(journal.saved for journal in journals), strict=False):
            check_replicated(states)


def check_replicated(states: Sequence[TaskState]) -> None:
    """Check the `states` of all ranks in one checkpoint: a tensor that is replicated on any must be equal on all."""
    first = states[0]
    for name in sorted({name for state in states for name, scope in state.scopes.items() if scope == "replicated"}):
        for rank, state in enumerate(states):
            if state.scopes.get(name) != "replicated":
                problem = f"is replicated on some ranks, but not on rank {rank}"
            elif not _is_bitwise_equal(state.tensors[name], first.tensors[name]):
                problem = f"is kept as replicated, but differs between ranks 0 and {rank}"
            else:
                continue
            raise BrokenContract(
                f"In the checkpoint after step {first.steps}, the tensor '{name}' {problem}. Remove "
                "scope='replicated' from the call of task.keep or task.optimizer, or keep it equal on all ranks."
            )


def _is_bitwise_equal(x: torch.Tensor, y: torch.Tensor) -> bool:
    return (x.shape, x.dtype) == (y.shape, y.dtype) and (not x.numel() or torch.equal(as_bytes(x), as_bytes(y)))


def check_world(strategy: Strategy, comm: Communicator) -> None:
    """Check that training on the ranks of `comm` is bitwise identical to a simulated run.

    This is a collective call.
    """
    for objective in OBJECTIVES:
        actual = train_on(comm, with_rule(strategy, RULE), objective)
        simulated = train(with_rule(strategy, RULE), comm.size, objective)[comm.rank]
        if not is_identical(actual, simulated):
            raise BrokenContract(
                f"The result on rank {comm.rank} of {comm.size} differs from a simulated run of the same strategy. "
                "Keep no state outside the Task object, and sum across ranks with comm.allreduce, which adds in a "
                "fixed order."
            )


CHECKS: dict[str, Callable[[Strategy], None]] = {
    "converges": check_converges,
    "steps": check_steps,
    "repeats": check_repeats,
    "resumes": check_resumes,
    "scopes": check_scopes,
    "diverges": check_diverges,
}
