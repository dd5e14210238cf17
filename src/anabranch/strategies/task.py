"""What a strategy is given: an objective, this rank's batches, and when to end.

Stopping is data, and every decision that ranks must share (the end, a checkpoint, an interruption) is taken in one
place. Ranks in step take it together: `_end_epoch`, after one small allreduce; a rank that left its loop alone would
leave the others waiting. Ranks at their own pace (`passes`) leave it to one of them: see `parameter_server`.
"""

import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, offstage
from anabranch.errors import DivergedError, Interrupted, UsageError
from anabranch.objectives.base import Objective
from anabranch.optim import FlatOptimizer, Rule
from anabranch.seeding import derive_seed, generator
from anabranch.strategies.judged import Judged, lent
from anabranch.strategies.monitor import EpochReport, Monitor, Silent, TaskState, Throughput, Watch
from anabranch.strategies.shard import Shard
from anabranch.strategies.stopping import EpochLog, Stopping
from anabranch.strategies.task_state import CheckpointState, Tally
from anabranch.types import Batch, Step

_DRAWN = int.from_bytes(b"workers")
_STOP = 2  # a stop request outranks a checkpoint request (1) in the max-allreduce

Measure = Callable[[], tuple[float, int]]
"""This rank's part of the error that the stopping criterion watches: (sum over examples, number of examples)."""


class Task:
    """One rank's part of one training task.

    Args:
        objective: what is trained.
        shard: this rank's examples.
        stopping: the criterion; the same on every rank.
        seed: of this rank's noise.
        name: for messages, such as "layer 1 (784-500)".
        restored: where an earlier run stopped.
        monitor: hears of every step and epoch.
        measure: the error that `stopping` watches; by default the mean loss of the epoch's own batches.
        finish: turns the mean of `measure` into the error (the root of a mean square, say).
        quantity: what the error is called.
        keep_best: whether `restore_best` is to find the weights of the epoch with the lowest error.
        watch: finds what is to be said of an epoch's loss.
    """

    def __init__(
        self,
        objective: Objective,
        shard: Shard,
        stopping: Stopping,
        *,
        seed: int = 0,
        name: str = "training",
        restored: TaskState | None = None,
        monitor: Monitor | None = None,
        measure: Measure | None = None,
        finish: Callable[[float], float] = float,
        quantity: str = "loss",
        keep_best: bool = False,
        watch: Watch | None = None,
    ) -> None:
        self.objective, self.shard, self.stopping, self.name = objective, shard, stopping, name
        self._seed, self._monitor = seed, monitor or Silent()
        # Polling and failover are optional: a monitor that only follows the protocol has neither.
        self._journal = monitor if isinstance(monitor, Silent) else Silent()
        self._measure, self._finish, self._quantity = measure, finish, quantity
        self._watch = watch
        self._restored = restored or TaskState()
        self._log = EpochLog(list(self._restored.errors), self._restored.steps, self._restored.ended)
        self.errors = self._log.errors
        self._judged: Judged | None = None
        self._settle: Callable[[], None] = lambda: None
        self._pools = False
        self._figures: dict[str, float] = {}
        self._tally = Tally(self._monitor.on_step)
        self._state = CheckpointState(objective, self._restored.tensors, keep_best=keep_best)

    @property
    def epoch(self) -> int:
        """Finished epochs, which is the number of the running one, counted from 0."""
        return len(self.errors)

    @property
    def steps(self) -> int:
        """Updates so far, those before an interruption included; ranks in step have made as many at any meeting."""
        return self._log.steps

    def keep(self, name: str, tensor: Tensor) -> None:
        """Have `tensor` in every checkpoint; in a resumed run it is filled with what was saved, now."""
        self._state.register(name, tensor)

    def kept(self, prefix: str) -> dict[str, Tensor]:
        """What an earlier run has saved under names that begin so, by the rest of the name."""
        return self._state.restored(prefix)

    def uses_correction(self, name: str) -> bool:
        """Return whether to apply a correction of the strategy. A run that began without it resumes without it."""
        return self._state.register_correction(name)

    def pool_statistics(self) -> None:
        """Pool batch-norm statistics after each epoch, because the first worker's do not represent the others'."""
        self._pools = True

    def keep_all(self, prefix: str, tensors: Mapping[str, Tensor]) -> None:
        """Have `tensors` in every checkpoint from now on, under names that begin so."""
        self._state.registered |= {prefix + name: tensor for name, tensor in tensors.items()}

    def optimizer(self, rule: Rule, weights: Tensor) -> FlatOptimizer:
        """`rule` at work on `weights` [P], with its schedule driven by the epochs and its state in every checkpoint."""
        whole = len(weights) == len(self.objective.weights)
        optimizer = rule.build(weights, *((self.objective.shapes(), self.objective.length) if whole else ()))
        self._state.register_optimizer(optimizer)
        return optimizer

    def judged_by(self, weights: Judged) -> None:
        """At the end of an epoch `weights` are judged by the monitor, and measured, in place of this rank's own.

        For strategies whose workers differ then. It takes no virtual time.
        """
        self._judged = weights

    def before_saving(self, settle: Callable[[], None]) -> None:
        """Have `settle` called before the state is taken: for messages that are under way, and belong to it."""
        self._settle = settle

    def shuffled(self, n: int, number: int) -> list[int]:
        """The random order of this `number` of 0 to n - 1, the same on every rank."""
        return torch.randperm(n, generator=generator(_DRAWN, self.shard.seed, number)).tolist()

    def skip(self) -> None:
        """Let a step pass that this rank does not make."""
        self._log.steps += 1

    def epochs(self, comm: Communicator, *, stepwise: bool = False) -> Iterator[Iterator[Batch]]:
        """The batches of one epoch after another, until all ranks agree to end.

        With `stepwise` the strategy promises that it keeps all its state (`keep`), and takes a batch only when it is
        done with the one before. Then a long epoch may be saved, and stopped, between any two batches.

        Raises:
            Interrupted: a signal came on some rank; a checkpoint was written.
        """
        while not self.is_done:
            self.objective.start_epoch(derive_seed(self._seed, self.epoch))
            self.advance(self.epoch)
            self._tally.start()
            yield self._stepwise(comm) if stepwise and self._journal.polls else self.shard.batches(self.epoch)
            self._end_epoch(comm)

    def step(self, loss: float, batch: Batch) -> Step:
        """Account for one update.

        Raises:
            DivergedError: the loss is not finite.
        """
        return self.tally(loss, len(batch))

    def tally(self, loss: float, examples: int) -> Step:
        """As `step`, of an update with so many examples and their mean loss.

        A loss on a device is looked at later, together with others, at the latest at the end of the epoch.
        """
        epoch = min(self.epoch, self.stopping.limit - 1)  # what is under way when the last one ends belongs to it
        step = Step(self._log.steps, epoch, loss, examples)
        self._log.steps += 1
        self._tally.add(step, self._diverged)
        return step

    @property
    def is_done(self) -> bool:
        """Whether the stopping criterion is met."""
        return bool(self.errors) and (self._log.stop_requested or self._log.meets(self.stopping))

    @property
    def best_epoch(self) -> int:
        """Index of the first epoch with the lowest error."""
        return self.errors.index(min(self.errors))

    def restore_best(self, comm: Communicator) -> None:
        """Give all ranks the weights, and the buffers, with which the first one was judged at `best_epoch`."""
        if self._state.best:
            self._state.best.restore(offstage(comm))

    def unused(self, comm: Communicator) -> Sequence[int]:
        """Return the parameters that no rank's last gradient has reached, for `FlatOptimizer.step`. Collective."""
        local = self.objective.unused()
        if local is None or comm.size == 1:
            return local or ()
        unused = torch.zeros(len(self.objective.shapes() or ()), dtype=torch.int32, device="cpu")
        unused[list(local)] = 1
        offstage(comm).allreduce(unused, "sum")
        return [index for index, ranks in enumerate(unused.tolist()) if ranks == comm.size]

    def at_own_pace(self) -> None:
        """The ranks do not go in step: so epochs may end together, with one error, and are one observation then."""
        self._log.asynchronous = True

    def passes(self) -> Iterator[Batch]:
        """The batches of one pass over this rank's shard after another, without end: for a rank at its own pace."""
        for number in itertools.count(self.epoch):
            yield from self.one_pass(number)

    def one_pass(self, number: int) -> Iterator[Batch]:
        """The batches of the pass of this `number`, which has an order of its own: likewise."""
        self.objective.start_epoch(derive_seed(self._seed, number))
        yield from self.shard.batches(number)

    def advance(self, epoch: int) -> None:
        """Bring the schedules of all optimizers to `epoch`, counted from 0.

        What is under way when the last epoch ends belongs to it, and has its rate.
        """
        for optimizer in self._state.optimizers:
            optimizer.advance(min(epoch, self.stopping.limit - 1))

    def end_epoch(self, loss: float, examples: int) -> bool:
        """An epoch of `examples` with this mean loss has ended, as the caller alone has found; whether it is the last.

        The error that the stopping criterion watches is the loss.

        Raises:
            DivergedError: the weights are not finite.
        """
        self.check_finite()
        last = self._conclude(loss, loss, examples, "loss" if self._measure else self._quantity)
        if self.objective.adopt_changes():
            raise UsageError(
                "a callback has frozen or unfrozen parameters, but the workers of an asynchronous strategy would not "
                "notice. Use a synchronous strategy, or train in stages, one call for each."
            )
        return last

    def check_finite(self) -> None:
        """Refuse to go on with weights that are infinite or NaN.

        Raises:
            DivergedError: they are, or a loss was.
        """
        self._tally.read(self._diverged)
        if not self.objective.is_finite():
            raise self._diverged("the weights became infinite or NaN")

    def note(self, figures: dict[str, float]) -> None:
        """Have figures of the strategy's own told with the epoch that ends, by their names."""
        self._figures = figures

    def signal(self) -> int:
        """The number of the signal that asked this process to stop, or 0."""
        return self._monitor.stop_signal()

    def checkpoint_due(self) -> bool:
        """Whether this rank wants a checkpoint."""
        return self._monitor.checkpoint_due()

    def save(self, comm: Communicator) -> None:
        """Write a checkpoint, together with all ranks of `comm`."""
        self._monitor.save(self.state(), comm)

    def tell(self, each: Sequence[Throughput], staleness: float | None) -> None:
        """Hand on what each worker did in the epoch that ends, and the mean staleness of its gradients."""
        self._monitor.on_throughput(each, staleness)

    def report(self, traffic: dict[str, Any]) -> None:
        """Hand the traffic of asynchronous work to the monitor."""
        self._monitor.on_traffic(traffic)

    def account(self) -> dict[str, Any]:
        """Return the progress that another rank needs to take over if this one fails."""
        return self._log.state() | {"monitor": self._journal.failover_state()}

    def succeed(self, account: dict[str, Any]) -> None:
        """Restore progress from the `account` of the leading rank."""
        self._log.load_state(account)
        if account["monitor"]:
            self._journal.load_failover_state(account["monitor"])

    def lead(self) -> None:
        """From now on this rank is the one whose monitor hears of steps and epochs."""
        self._journal.take_over()

    def interrupted(self, signal_number: int) -> Interrupted:
        """The error with which a task ends early; a checkpoint must have been written."""
        return Interrupted(signal_number, f"stopped by a signal in {self.name} after epoch {self.epoch}.")

    def _stepwise(self, comm: Communicator) -> Iterator[Batch]:
        start = self._restored.position if self.epoch == len(self._restored.errors) else 0
        if start:
            self._state.restore_within_epoch(self._tally)
        last = self.shard.steps
        for done, batch in enumerate(self.shard.batches(self.epoch, start), start + 1):
            yield batch
            signal_number, due = self._journal.poll_requests(comm) if done < last else (0, False)
            if signal_number or due:
                self.check_finite()
                state = self.state()
                tensors = state.tensors | self._state.collect_within_epoch(self._tally)
                self._monitor.save(replace(state, tensors=tensors, position=done), comm)
            if signal_number:
                comm.barrier()
                where = f"{self.name} after step {done:,} of epoch {self.epoch + 1}"
                raise Interrupted(signal_number, f"stopped by a signal in {where}.")

    def _end_epoch(self, comm: Communicator) -> None:
        self.check_finite()
        self.objective.share_state(offstage(comm), self._tally.examples, pool=self._pools)
        with self._to_be_judged(comm):
            losses = self._tally.loss, self._tally.examples
            sums = torch.tensor([*(self._measure() if self._measure else losses), *losses], dtype=torch.float64)
            comm.allreduce(sums, op="sum")
            signal_number, checkpoint_due = self._monitor.stop_signal(), self._monitor.checkpoint_due()
            self._monitor.meet(comm)
            error = self._finish(float(sums[0] / sums[1]))
            if not math.isfinite(error):
                raise self._diverged(f"the {self._quantity} became {error}")
            self._conclude(error, float(sums[2] / sums[3]), int(sums[3]), self._quantity)
            self.objective.adopt_changes()
            if self._state.best and self.best_epoch == self.epoch - 1:
                self._state.best.update()
        self.objective.share_state(offstage(comm))  # callbacks run on rank 0 only, and may have changed the model
        requests = torch.tensor([signal_number, _STOP if self._log.stop_requested else int(checkpoint_due)])
        comm.allreduce(requests, op="max")
        signal_number, request = (int(request) for request in requests)
        self._log.stop_requested = request == _STOP
        if signal_number or request or self.is_done:
            self.save(comm)
        if signal_number:
            comm.barrier()  # The first rank that leaves may end the world: all must have saved by then.
            raise self.interrupted(signal_number)

    def _to_be_judged(self, comm: Communicator) -> AbstractContextManager[None]:
        """While it lasts the weights are those that the strategy wants to be judged by, if anybody wants to know."""
        if self._judged is None or not (self._measure or self._monitor.judges()):
            return nullcontext()
        return lent(self.objective.weights, self._judged(offstage(comm)))

    def _conclude(self, error: float, loss: float, examples: int, quantity: str) -> bool:
        self.errors.append(error)
        last = self._log.meets(self.stopping)
        rate = self._state.optimizers[0].learning_rate if self._state.optimizers else None
        remark = self._watch(self.epoch, self._log.steps, loss, last=last) if self._watch else ""
        report = EpochReport(
            self.name,
            self.epoch - 1,
            error,
            loss,
            examples,
            self._log.steps,
            rate,
            last,
            quantity,
            self._figures,
            remark,
        )
        self._figures = {}
        self._log.stop_requested = bool(self._monitor.on_epoch(report))
        return last or self._log.stop_requested

    def settle(self) -> None:
        """Wait for the strategy's messages that are in flight. It needs the other ranks' help."""
        self._settle()

    def state(self, *, settle: bool = True) -> TaskState:
        """Return what a checkpoint holds of this rank, by default after `settle`."""
        if settle:
            self._settle()
        return TaskState(tuple(self.errors), self._log.steps, self._state.collect(), self._log.stop_requested)

    def _diverged(self, what: str) -> DivergedError:
        where, kept = f"{what} in {self.name}, epoch {self.epoch + 1}", "checkpoints from before are kept."
        if not self._state.optimizers:
            return DivergedError(f"{where}: {DivergedError.remedy}, or look for extreme values in the data; {kept}")
        rate = self._state.optimizers[0].learning_rate
        return DivergedError(f"{where}, at learning rate {rate:g}: {DivergedError.remedy} (try {rate / 10:g}); {kept}")
