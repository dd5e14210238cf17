"""Entry points for checking that a synchronous or asynchronous strategy behaves correctly.

They run the checks in `synchronous.py` or `asynchronous.py`.
"""

from anabranch.comm.base import Communicator
from anabranch.strategies import Strategy
from anabranch.strategies.registry.catalogue import UserStrategy, check_is_strategy, make_strategy
from anabranch.testing import asynchronous, synchronous


def check_strategy(strategy: UserStrategy, comm: Communicator | None = None) -> None:
    """Test that `strategy` converges, is reproducible, resumes from checkpoints and detects divergence.

    Tensors that a synchronous strategy keeps as replicated must be equal on all ranks in every checkpoint.

    The checks run on simulated workers and take a few seconds. They replace a `rule` field with optimizer settings that
    suit the test tasks. A strategy with a `hosting` attribute of type `Hosting` is tested as asynchronous. If `hosting`
    is a field, each placement of the parameters is tested.

    Args:
        strategy: The strategy to test: an object, or a class whose fields then have their defaults.
        comm: Communicator on which to run `check_world` as well, such as `anabranch.mpi()` under mpirun. Every rank
            must then call this function.

    Raises:
        BrokenContract: A check failed. The message says what the strategy did and how to fix it.
        CommunicationError: The ranks' communication calls do not match. The message says what each rank waits for.

    Example:
        This strategy never synchronizes, so its workers end with different weights:

        >>> import anabranch
        >>> from anabranch.testing import BrokenContract, check_strategy
        >>> class NeverSynchronize:
        ...     def run(self, task, comm):
        ...         optimizer = task.optimizer(anabranch.Rule("sgd", 0.05), task.objective.weights)
        ...         for batches in task.epochs(comm):
        ...             for batch in batches:
        ...                 yield task.step(task.objective.descend(batch, optimizer), batch)
        >>> try:
        ...     check_strategy(NeverSynchronize())
        ... except BrokenContract as error:
        ...     print(str(error).split(" by up to")[0])
        With 2 workers, the final weights of ranks 0 and 1 differ
    """
    strategy = _as_object(strategy)
    if asynchronous.is_asynchronous(strategy):
        for each in asynchronous.make_hosting_variants(strategy):
            for check in asynchronous.CHECKS.values():
                check(each)
    else:
        for check in synchronous.CHECKS.values():
            check(strategy)
    if comm is not None:
        check_world(strategy, comm)


def check_world(strategy: UserStrategy, comm: Communicator) -> None:
    """Test `strategy` on the ranks of `comm`, for example under MPI. Every rank must call this function.

    A synchronous strategy must give results that are bitwise identical to a simulated run. An asynchronous strategy,
    with its own `hosting`, must find the minimum of a quadratic and end with the same weights on every rank.

    Raises:
        BrokenContract: A check failed. The message says what the strategy did and how to fix it.
        UsageError: There are too few ranks for the strategy's servers.
    """
    strategy = _as_object(strategy)
    (asynchronous if asynchronous.is_asynchronous(strategy) else synchronous).check_world(strategy, comm)


def _as_object(strategy: UserStrategy) -> Strategy:
    if isinstance(strategy, type):
        return make_strategy(strategy.__name__, synchronous.RULE, {}, strategy)
    check_is_strategy(strategy, "The argument")
    return strategy
