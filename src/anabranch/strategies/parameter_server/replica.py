"""A worker's model replica in asynchronous training: its local parameters and its pending fetches and pushes."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, Feature, Request, get_virtual_time
from anabranch.errors import PeerLost, UsageError
from anabranch.objectives import Objective
from anabranch.objectives.factors import SufficientFactors
from anabranch.optim import clip
from anabranch.strategies.parameter_server.quorum import QuorumBatches
from anabranch.strategies.parameter_server.transport import SIGNALLED, Fetch, PushInfo, Transport, WorkerTotals
from anabranch.strategies.parameter_server.vectors import GRADIENTS, Push, no_factors_error
from anabranch.strategies.runtime.task import Task
from anabranch.types import Batch, Step


class FactorCollector:
    """A wrapper that computes gradients and saves their sufficient factors (layer activations and errors).

    The factors are collected until the next push.

    Args:
        objective: Objective whose gradients are computed.
        required: Whether to raise an error if the first gradient has no sufficient factors.
    """

    def __init__(self, objective: Objective, *, required: bool) -> None:
        self._objective, self._required = objective, required
        self._earlier: list[SufficientFactors] = []
        self._last: list[SufficientFactors] = []  # views of memory that the next gradient overwrites
        self._common_starts: set[int] | None = None  # start indices of the matrices that have factors in every gradient

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss and flat gradient of `batch`, and save its sufficient factors (activations and errors)."""
        self._earlier += [matrix.clone() for matrix in self._last]
        loss, gradient, factors = self._objective.gradient_and_factors(batch)
        if self._required and not factors:
            raise no_factors_error()
        self._required = False  # a layer may lose its factors later, and is then pushed as a gradient
        starts = {matrix.start for matrix in factors}
        self._common_starts = starts if self._common_starts is None else self._common_starts & starts
        self._last = list(factors)
        return loss, gradient

    def scale(self, factor: Tensor) -> None:
        """Apply the gradient-clipping coefficient `factor` to the last gradient's sufficient factors.

        Meta tensors are ignored.
        """
        if factor.is_meta or float(factor) == 1:
            return
        multiplier = float(factor)
        self._last = [
            replace(matrix, scale=matrix.scale * multiplier, cost=matrix.cost * multiplier) for matrix in self._last
        ]

    def take(self) -> list[SufficientFactors]:
        """Return and clear the sufficient factors (activations and errors) collected since the previous call.

        Only matrices that have factors in every gradient are included. The next gradient overwrites their memory.
        """
        factors = [matrix for matrix in self._earlier + self._last if matrix.start in (self._common_starts or ())]
        self._earlier, self._last, self._common_starts = [], [], None
        return factors


WARM_START_TAG = 99  # tag of the message with which the first worker announces the end of the warm start


class Replica:
    """A worker's local copy of the parameters, with the operations to fetch from and push to the parameter server.

    `asynchronous` builds the replica and passes it to the strategy's training loop. A typical loop iterates over
    `batches`, and calls `fetch`, `gradient`, `step` and `push` for each batch.

    Args:
        task: This rank's task.
        way: Transport that connects the worker to the parameter shards.
        comm: Communicator of all ranks.
        workers: Ranks of the workers. The first one performs the warm start.
        shards: Number of parameter shards.
        overlap: Whether fetches and pushes overlap with this worker's computation.
        adopt: Callback that takes over examples from failed workers. Called when the number of failures changes.
        push: Whether gradients are sent dense or as sufficient factors, as in `--push`.
        clip_norm: Maximum norm of a gradient, or None without clipping.
        await_end: Function that reports that this worker has finished its data for an epoch, and returns a request
            that completes when the epoch ends. None unless a quorum ends the epochs.

    Attributes:
        weights: This worker's weights [P], which its objective uses to compute gradients.
        parameters: Tensor [P] to which local steps are applied. It is `weights`, unless workers share the replica.
    """

    def __init__(
        self,
        task: Task,
        way: Transport,
        comm: Communicator,
        workers: range,
        shards: int,
        *,
        overlap: bool,
        adopt: Callable[[], None] | None = None,
        push: Push = GRADIENTS,
        clip_norm: float | None = None,
        await_end: Callable[[int], Request] | None = None,
    ) -> None:
        self.weights = task.objective.weights
        self.totals = WorkerTotals()
        self.parameters = self.weights
        self._task, self._transport, self._comm, self._workers = task, way, comm, workers
        self._clock, self._overlap, self._adopt = comm.clock, overlap, adopt
        self._factors = (
            None if push == GRADIENTS else FactorCollector(task.objective, required=push == "sufficient-factors")
        )
        self._clip_norm = clip_norm
        self._incoming = torch.empty_like(self.weights)
        self._into, self._spare = self.weights, torch.empty_like(self.weights)
        self._versions = [0] * shards  # shard versions of the current weights
        self._base = self._versions  # shard versions from which the next push was computed
        self._fetching: Fetch | None = None
        self._fetch_start = 0.0  # start time of the latest fetch
        self._pushing: Request | None = None
        self._push_info, self._taken, self._deaths = PushInfo(), 0, 0
        self._reported_waiting = 0.0  # seconds of blocked time that the server already knows about
        self._began = comm.clock()
        self._budget: float = task.shard.total * task.stopping.limit
        self._await_end, self._waited_for_epoch = await_end, False
        self._passes: QuorumBatches | None = None
        if await_end:
            self._passes, self._budget = QuorumBatches(task, way, self._wait_for_epoch_end), math.inf

    @property
    def epoch(self) -> int:
        """The current zero-based epoch, according to the progress of all workers together."""
        status = self._transport.status
        epoch = status.epoch if self._passes else status.examples // self._task.shard.total
        return min(epoch, self._task.stopping.limit - 1)

    @property
    def at_end_of_pass(self) -> bool:
        """Whether the current batch is this worker's last before it waits for the others to finish the epoch.

        If so, the training loop must push all accumulated updates after this batch.
        This happens only with a quorum, after the worker's last batch of the epoch.
        """
        return self._passes is not None and self._passes.at_end

    @property
    def left_out(self) -> int:
        """The number of examples that this worker skipped because enough other workers finished the epoch first."""
        return self._passes.left_out if self._passes else 0

    def batches(self, warm_start: int = 0) -> Iterator[tuple[int, Batch]]:
        """Yield (index, minibatch) pairs for this worker, from index 0, until training ends for all workers.

        If a quorum ends the epochs, the numbers restart at 0 after each wait for the end of an epoch.

        Args:
            warm_start: Number of examples that the first worker processes alone while the others wait.

        Raises:
            UsageError: If the loop does not call `step` for a batch. `step` counts the examples.
        """
        if self._task.is_done:  # the run was killed after its last epoch, and has been resumed
            return
        is_first = self._comm.rank == self._workers[0]
        warming_up = warm_start > 0
        if warming_up and not is_first:
            self._wait_for_warm_start()
            self._began = self._clock()
        solo_examples = warm_start if is_first else 0
        for number, batch in self._passes.batches(solo_examples) if self._passes else enumerate(self._task.passes()):
            status = self._transport.status
            if warming_up and is_first and status.examples >= warm_start:
                self._announce_warm_start_end()
                warming_up = False
            if status.stop or status.examples + self._push_info.examples >= self._budget:
                break
            self._taken += len(batch)
            yield number, batch
            if self.totals.computed < self._taken:
                raise UsageError(
                    "The training loop requested another batch without recording the previous one. "
                    "Yield replica.step(loss, batch) for every batch."
                )
            self._check_signals_and_failures()
        if warming_up and is_first:
            self._announce_warm_start_end()

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss and the flat, clipped gradient of `batch`.

        Any sufficient factors (activations and errors) are kept for the next push.
        """
        loss, gradient = (self._factors or self._task.objective).gradient(batch)
        if self._clip_norm is not None:
            factor = clip(gradient, self._clip_norm, self._task.objective.length)
            if self._factors:
                self._factors.scale(factor)
        return loss, gradient

    def step(self, loss: float, batch: Batch) -> Step:
        """Record that `batch` was processed with the mean `loss`, and return the `Step` for the loop to yield."""
        self.totals.computed += len(batch)
        self._base = self._versions
        self._push_info = PushInfo(self._push_info.examples + len(batch), self._push_info.loss + loss * len(batch))
        return self._task.step(loss, batch)

    def fetch(self, into: Tensor | None = None) -> None:
        """Fetch the global parameters into `weights`, or into the tensor `into`, and block until they arrive.

        `into` has shape [P].
        """
        self._begin_fetch(self.weights if into is None else into)
        self._wait(self._fetching)
        self._complete_fetch()
        self._base = self._versions

    def refresh(self) -> None:
        """Start fetching the global parameters in the background.

        No new fetch starts while one is pending. The call blocks if overlap is disabled, for the first fetch, and for
        the first fetch after waiting for the end of an epoch.
        `catch_up` copies them into `weights` on arrival.
        """
        if not self._overlap or not self.totals.fetches or self._waited_for_epoch:
            self._waited_for_epoch = False
            self.fetch()
        elif self._fetching is None:
            self._begin_fetch(self._incoming)

    def catch_up(self) -> None:
        """Copy the parameters of a background fetch into `weights`, if the fetch has completed."""
        if self._fetching is not None and (len(self._workers) == 1 or self._is_clock_stopped()):
            self._wait(self._fetching)  # for a single worker, a late answer would undo its own latest steps
        self._poll_push()
        if self._fetching is not None and self._fetching.done():
            self._complete_fetch()

    def push(self, x: Tensor, step_scale: float = 1.0) -> Tensor:
        """Push the update `x` to the parameter server, and return a zeroed buffer for the next update.

        `x` has shape [P].

        Args:
            x: Gradient, weight delta or weights, depending on `Plan.update`. The replica takes ownership of it.
            step_scale: Weight change per unit of `x`. For gradients under a learning-rate schedule, pass the current
                learning rate, so that the compression residual is rescaled when it changes. Default: 1.
        """
        self._wait(self._pushing)
        self.totals.pushes += 1
        self.totals.pushed += self._push_info.examples
        info = PushInfo(
            self._push_info.examples, self._push_info.loss, self.totals.waiting - self._reported_waiting, step_scale
        )
        self._pushing = self._transport.start_push(x, self._base, info, self._factors.take() if self._factors else ())
        self._push_info, self._reported_waiting = PushInfo(), self.totals.waiting
        if not self._overlap:
            self._wait(self._pushing)
        spare, self._spare = self._spare, x
        return spare.zero_()

    def end(self) -> None:
        """Wait for any pending push and fetch, and record this worker's elapsed time and transferred bytes."""
        self._wait(self._pushing)
        self._wait(self._fetching)
        self.totals.seconds = self._clock() - self._began
        self.totals.fetched_bytes, self.totals.pushed_bytes = (
            self._transport.fetched_bytes,
            self._transport.pushed_bytes,
        )

    def _wait_for_epoch_end(self, epoch: int) -> None:
        """Block until `epoch` has ended for all workers. The server measures this waiting time."""
        assert self._await_end is not None
        if self._push_info.examples:
            raise UsageError(
                f"A worker reached the end of its data with {self._push_info.examples} examples not yet pushed. With a "
                "quorum, a worker must push all its updates before it waits for the epoch to end. Call replica.push() "
                "whenever replica.at_end_of_pass is true."
            )
        self._wait(self._pushing)
        before = self.totals.waiting
        self._wait(self._await_end(epoch))
        self._reported_waiting += self.totals.waiting - before
        self._waited_for_epoch = True
        self._check_signals_and_failures()

    def close(self) -> None:
        """Release the replica's resources after all workers have finished.

        This does nothing here. Subclasses that use shared memory free it.
        """

    def _wait_for_warm_start(self) -> None:
        """Block until the first worker announces the end of the warm start, or fails."""
        try:
            self._comm.recv(torch.empty(1), self._workers[0], WARM_START_TAG)
        except PeerLost as error:
            if self._workers[0] not in error.ranks:
                raise

    def _announce_warm_start_end(self) -> None:
        for rank in self._workers[1:]:
            try:
                self._comm.send(torch.zeros(1), rank, WARM_START_TAG)
            except PeerLost as error:
                if rank not in error.ranks:
                    raise

    def _begin_fetch(self, into: Tensor) -> None:
        self._wait(self._fetching)
        self.totals.fetches += 1
        self._into = into
        self._poll_push()
        self._fetch_start = self._clock()
        self._fetching = self._transport.start_fetch(into, self._taken)

    def _is_clock_stopped(self) -> bool:
        """Return whether the simulated clock has not advanced since the pending parameter fetch began.

        Such a fetch cannot have completed.
        """
        return get_virtual_time(self._comm) is not None and self._clock() == self._fetch_start

    def _poll_push(self) -> None:
        """Check whether the pending push has completed, without blocking.

        With MPI windows, the sender increments the shard versions when it sees the push finish.
        """
        if self._pushing is not None:
            self._pushing.done()

    def _complete_fetch(self) -> None:
        assert self._fetching is not None
        self._versions, self._fetching = list(self._fetching.versions), None
        if self._into is self._incoming:
            self.weights.copy_(self._incoming)

    def _wait(self, request: Request | None) -> None:
        if request is not None:
            start = self._clock()
            request.wait()
            self.totals.waiting += self._clock() - start

    def _check_signals_and_failures(self) -> None:
        if signal_number := self._task.stop_signal():
            self._transport.request_stop(SIGNALLED + signal_number)
        if self._adopt is not None and self._transport.status.deaths != self._deaths:
            self._deaths = self._transport.status.deaths
            self._adopt()


FETCHER, FETCHED, FETCH_STATE_SIZE = (
    0,
    1,
    2,
)  # indices of the fetching worker's rank + 1 and the fetch count, and their number


class SharedParameters:
    """The parameters of one model replica in shared memory, which several workers read and write without locks.

    Creating and closing it are collective.

    Args:
        workers: Communicator of the workers that share the replica.
        weights: Initial weights [P].
        shards: Number of parameter shards.
    """

    def __init__(self, workers: Communicator, weights: Tensor, shards: int) -> None:
        self._workers, self._exit_stack = workers, ExitStack()
        self.memory = self._exit_stack.enter_context(workers.shared(weights))  # [P]
        self._versions = self._exit_stack.enter_context(workers.shared(torch.zeros(shards, dtype=torch.int64)))
        self._fetch_state = self._exit_stack.enter_context(
            workers.shared(torch.zeros(FETCH_STATE_SIZE, dtype=torch.int64))
        )
        self._seen_fetches = 0  # fetch count when this worker last checked

    def read(self, out: Tensor) -> list[int]:
        """Copy the shared parameters into `out`, and return each shard's version (its number of updates).

        The versions are lower bounds. `out` has shape [P].
        """
        versions: list[int] = self._versions.tolist()
        out.copy_(self.memory)
        return versions

    def replace(self, weights: Tensor, versions: Sequence[int]) -> None:
        """Overwrite the shared parameters with the fetched `weights` and their `versions`.

        `weights` has shape [P].
        """
        self.memory.copy_(weights)
        self._versions.copy_(torch.tensor(versions))
        self._fetch_state[FETCHED] += 1
        self._seen_fetches = int(self._fetch_state[FETCHED])
        self.release_fetch()

    def should_fetch(self) -> bool:
        """Return whether this worker should fetch new parameters for the shared replica.

        It should not if another live worker is fetching, or if one has fetched since the previous call.
        """
        fetcher, fetched = self._fetch_state.tolist()
        seen, self._seen_fetches = self._seen_fetches, fetched
        return fetched == seen and (not fetcher or fetcher - 1 in self._workers.failed())

    def claim_fetch(self) -> None:
        """Announce to the other workers of the replica that this worker is fetching."""
        self._fetch_state[FETCHER] = self._workers.rank + 1

    def release_fetch(self) -> None:
        """Clear the shared flag that marks this worker as fetching parameters."""
        if int(self._fetch_state[FETCHER]) == self._workers.rank + 1:
            self._fetch_state[FETCHER] = 0

    def close(self) -> None:
        """Free the shared memory collectively. If a worker has failed, abandon the memory instead."""
        if Feature.FAILURES in self._workers.provides and self._workers.shrink().size < self._workers.size:
            self._exit_stack.pop_all()
        self._exit_stack.close()


class SharedReplica(Replica):
    """A model replica that several workers on a node train in shared memory, without locks.

    Chilimbi, Suzue, Apacible & Kalyanaraman 2014 ("Project Adam") do the same with the threads of each machine:

        before a gradient   the worker copies the shared parameters into `weights`, while others may be writing
        after a gradient    it applies its step to the shared parameters, and may undo part of another's, as in Hogwild
        fetch               the servers' parameters replace the shared ones, for all workers of the replica
        push                each worker pushes its own accumulated gradients

    Each worker makes its first fetch itself. After that, a worker that is due to fetch does so only if no other has
    fetched since it was last due. The fastest worker therefore fetches, and a slow or failed one delays no other.
    """

    def __init__(self, group: Communicator, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._shared = SharedParameters(group, self.weights, len(self._versions))
        self.parameters = self._shared.memory

    def batches(self, warm_start: int = 0) -> Iterator[tuple[int, Batch]]:
        """Yield this worker's numbered minibatches, copying the shared parameters into `weights` before each one."""
        for number, batch in super().batches(warm_start):
            self._versions = self._shared.read(self.weights)
            yield number, batch

    def refresh(self) -> None:
        """Start fetching the global parameters, unless another worker that shares this replica has just done so."""
        if not self.totals.fetches or self._shared.should_fetch():
            super().refresh()

    def end(self) -> None:
        """Wait for this worker's pending push and fetch, then let the other workers that share the replica fetch."""
        super().end()
        self._shared.release_fetch()

    def close(self) -> None:
        """Free the replica's shared memory after all workers have finished."""
        self._shared.close()

    def _begin_fetch(self, into: Tensor) -> None:
        self._shared.claim_fetch()
        super()._begin_fetch(into)

    def _complete_fetch(self) -> None:
        super()._complete_fetch()
        self._shared.replace(self.weights, self._versions)
