"""Streaming DiLoCo with a delay-corrected merge, which keeps the progress that a worker makes while a mean travels.

One fragment at a time, with the common weights c, the local weights w, and the codec Q with error feedback:

    1  d ← c - w;  async-send the mean g of Q(d)
    2  take τ inner steps
    3  v ← μ v + g;  u ← η (g + μ v)             the outer step, with Nesterov momentum
    4  c ← c - u;  d ← d - u
    5  w ← w + d                                 which is c plus the progress of line 2

One worker with η = 1 and μ = 0 thus follows plain training at any delay. At the end, the workers average their weights.

Lines 3 and 4 run as soon as the mean is needed for a checkpoint or a newcomer, and line 5 always at its step. The state
is laid out like the whole model, whatever the fragments are, so all settings can change between two rounds.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, NamedTuple, Protocol

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE, BucketedMean, make_codec
from anabranch.comm.compression.codec import prepare_codec
from anabranch.comm.compression.pair_mean import make_prompt_mean
from anabranch.errors import flag
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies.runtime.evaluation_weights import overwriting
from anabranch.strategies.runtime.roles import UPDATE_HALF_APPLIED, UPDATE_IN_FLIGHT, name_fragment
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.choice import Choice
from anabranch.strategies.sync.fragments import Fragments, locate_blocks
from anabranch.strategies.sync.outer import copy_weights, iter_on_device, subtract
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import compute_example_weight
from anabranch.types import Batch, Step
from anabranch.utils.notices import notice
from anabranch.utils.zeros import is_zero

if TYPE_CHECKING:
    from anabranch.strategies.runtime.sites import RoundMean

MAX_LOG = 10_000
"""The entries of a site's membership log in memory, if each step may be a round."""


class Chooser:
    """The source of the `choice` that is in force. Only a subclass ever changes it."""

    is_fixed = True
    has_common_end = False  # whether all workers know the last step, and send all weights there

    def __init__(self, choice: Choice) -> None:
        self.choice = choice

    def end_round(self) -> None:
        """Take note of the round that has just ended."""


class CarryOptions(Protocol):
    """The options of a strategy that never change during its run."""

    @property
    def rule(self) -> Rule:
        """The inner optimizer."""

    @property
    def weight_by_examples(self) -> bool:
        """Whether the workers count by the sizes of their data."""

    @property
    def offload(self) -> bool:
        """Whether the state of a model on a GPU is in host memory."""


def count_weights(task: Task, comm: Communicator) -> int:
    """Return the number of weights in the whole model, of which `task` may have a shard."""
    blocks = locate_blocks(comm, task.objective.shapes() or [task.objective.weights.shape])
    return sum(block.full_shape.numel() for block in blocks)


def train_with_carry(task: Task, comm: Communicator, options: CarryOptions, chooser: Chooser) -> Iterator[Step]:
    """Train on this rank's shard, and merge the fragments of the weights in turn in the background."""
    w = task.objective.weights
    comm.broadcast(w, root=0)
    task.keep("weights", w)
    optimizer = task.optimizer(options.rule, w)
    if task.sites:
        task.sites.add_fragment(w)
    steps = LocalSteps(task, comm, optimizer, options, chooser)
    for batches in task.epochs(comm, stepwise=True):
        yield from steps.epoch(batches)
    steps.end()


class LocalSteps:
    """The steps of `optimizer` on a `task` that already keeps its weights, and their merges.

    If they `follow_exact` steps, they start from the present weights, whatever the task's checkpoint has held.
    """

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        optimizer: FlatOptimizer,
        options: CarryOptions,
        chooser: Chooser,
        *,
        follow_exact: bool = False,
    ) -> None:
        w = task.objective.weights
        if options.offload is True and w.is_cpu and comm.rank == 0:
            notice(f"{flag('offload')} has no effect with this merge, because the model is not on a GPU.")
        merge = _Merge(task, comm, options, chooser)
        if follow_exact:
            merge.start_from_weights()
        self._task = task
        self._merge = merge
        self._rounds = Rounds(task, optimizer, 1, merge.after_step)

        @overwriting
        def final_weights(ranks: Communicator, *, overwrite: bool = False) -> Tensor:
            return merge.preview(ranks, w if overwrite else w.clone())

        task.before_saving(self._settle)
        task.evaluate_with(final_weights)

    def epoch(self, batches: Iterator[Batch]) -> Iterator[Step]:
        """Train on the remaining `batches` of an epoch."""
        yield from self._rounds.epoch(batches)
        if not self._task.sites:  # Those evaluate the common weights, for which nobody need wait.
            self._settle()

    def end(self) -> None:
        """Give all workers the mean of their weights."""
        self._merge.end()

    def _settle(self) -> None:
        self._merge.settle()
        self._task.admit_sites()


def describe_idle_merge(w: Tensor) -> dict[str, Tensor]:
    """Return the state that `LocalSteps` would begin with at the weights `w`, apart from the residual."""
    zeros = w.new_zeros(()).expand_as(w)
    return {
        name_fragment("global weights", 0): w,
        name_fragment("pending update", 0): zeros,
        name_fragment("update status", 0): torch.zeros(1, dtype=torch.uint8, device="cpu"),
        "turn": torch.tensor([[_NO_TURN]], device="cpu"),
        "momentum": zeros,
    }


class _Turn(NamedTuple):
    """The last round that has begun: that of fragment `number` of that many `fragments`, which is due at `step`."""

    number: int
    fragments: int
    step: int


_NO_TURN = _Turn(0, 1, 0)


class _Merge:
    """The state of one worker, and its one round in flight."""

    def __init__(self, task: Task, comm: Communicator, options: CarryOptions, chooser: Chooser) -> None:
        w = task.objective.weights
        self._task = task
        self._comm = comm
        self._chooser = chooser
        self._w = w
        self._is_weighted = options.weight_by_examples
        self._weight = compute_example_weight(task, comm) if self._is_weighted else 1.0
        self._has_peers = comm.size > 1 or bool(task.sites)
        self._flight: tuple[BucketedMean | RoundMean, Tensor] | None = None
        blocks = locate_blocks(comm, task.objective.shapes() or [w.shape])
        self._total = sum(block.full_shape.numel() for block in blocks)

        @lru_cache(maxsize=2)
        def divide(fragments: int) -> list[slice]:
            sizes = Fragments(fragments, fragments, 0).count_local(blocks)
            return [slice(*ends) for ends in pairwise(accumulate(sizes, initial=0))]

        self._divide = divide
        self._create_state(offload=options.offload is True)
        if task.sites:
            task.sites.membership.max_log = MAX_LOG
        # Compiling a codec in a round would pass for a slow link.
        if self._has_peers and (codec := make_codec(chooser.choice.compress)):
            prepare_codec(codec, self._residual)
        if int(self._status) == UPDATE_IN_FLIGHT:
            self._start_mean()

    def _create_state(self, *, offload: bool) -> None:
        task = self._task
        w = self._w
        may_change = not self._chooser.is_fixed
        has_residual = self._has_peers and (may_change or self._chooser.choice.compress != NONE)
        self._common = copy_weights(w, offload=offload)  # c
        self._shift = copy_weights(w, offload=offload).zero_()  # d, and zero outside the pending fragment
        self._residual = w.new_zeros(len(w) * has_residual, device="cpu" if task.sites else w.device)
        self._status = torch.zeros(1, dtype=torch.uint8, device="cpu")
        self._stored_turn = torch.tensor([[_NO_TURN]], device="cpu")
        task.keep(name_fragment("global weights", 0), self._common, copy_of=w, scope="replicated")
        task.keep(name_fragment("pending update", 0), self._shift, role="pending update")
        task.keep(name_fragment("residual", 0), self._residual, role="residual")
        task.keep(name_fragment("update status", 0), self._status, role="update status")
        task.keep("turn", self._stored_turn, scope="replicated")
        self._turn = _Turn(*self._stored_turn.flatten().tolist())
        if not self._status:  # A checkpoint from within a wait has dropped its update.
            self._shift.zero_()
        if may_change or self._chooser.choice.outer_momentum:
            self._velocity = self._common.new_zeros(()).expand_as(self._common)  # v, which takes no memory while unused
            task.keep_all("momentum", {"": self._velocity}, scope="replicated", role="outer state")
            if not all(map(is_zero, task.restored_tensors("momentum").values())):
                self._allocate_velocity()

    def start_from_weights(self) -> None:
        """Replace what a checkpoint from the time of exact steps has restored."""
        self._common.copy_(self._w)
        self._residual.zero_()  # A part of a gradient must not be added to the weights.

    def _allocate_velocity(self) -> None:
        if self._velocity.stride() == (0,):
            self._velocity = self._common.new_zeros(len(self._common))
            self._task.keep("momentum", self._velocity, scope="replicated", role="outer state")

    def _using_part(self, *, writes: bool = False) -> AbstractContextManager[None]:
        sites = self._task.sites
        return sites.using_weights(self._part, writes=writes) if sites else nullcontext()

    @property
    def _part(self) -> slice:
        """The place of the last round's fragment in this rank's weights."""
        return self._divide(self._turn.fragments)[self._turn.number]

    def after_step(self) -> None:
        """Receive the fragment that is due, and then send the next if it has its turn."""
        steps = self._task.steps
        if steps < self._turn.step:
            if self._flight and self._turn.step - steps == (self._chooser.choice.delay + 1) // 2:
                self._flight[0].serve()
            return
        self._receive()
        choice = self._chooser.choice
        # The paper leaves out the first period, but a chooser needs rounds to measure the link.
        lead = 0 if self._chooser.is_fixed else choice.every
        number = Fragments(choice.every, choice.fragments, choice.delay).find_sent(steps + lead)
        if number is not None and not self._is_next_round_last():
            self._send(_Turn(number, choice.fragments, steps + choice.delay))
            if not choice.delay:
                self._receive()

    def _is_next_round_last(self) -> bool:
        """Return whether all sites of `auto` are about to send all weights, which a fragment would only delay."""
        return self._chooser.has_common_end and self._task.steps == self._task.total_steps

    def _send(self, turn: _Turn) -> None:
        if self._task.sites and turn.fragments != self._turn.fragments:
            self._task.sites.steps.forget_fragments()
        self._turn = turn
        self._stored_turn.copy_(torch.tensor(turn, device="cpu"))
        part = self._part
        with self._using_part():
            subtract(self._common[part], self._w[part].to(self._shift.device), out=self._shift[part])  # 1
        self._status.fill_(UPDATE_IN_FLIGHT)
        self._start_mean()

    def _start_mean(self) -> None:
        """Begin to average a copy of the update. The state stays as it is, so a resumed run can send it again."""
        task = self._task
        part = self._part
        codec = make_codec(self._chooser.choice.compress) if self._has_peers else None
        message = self._shift[part] * self._weight
        mean: BucketedMean | RoundMean
        if task.sites:
            number, fragments, _ = self._turn
            span = range(self._total * number // fragments, self._total * (number + 1) // fragments)
            mean = task.sites.make_prompt_mean(
                message, span, codec, weight_by_examples=self._is_weighted, residual=self._residual[part]
            )
        elif len(message):
            message = message.to(self._w.device)
            mean = make_prompt_mean(self._comm, message, codec, task.objective.applied)
        else:  # The shards of a model must communicate in the same steps, so one without a share sends a zero.
            message = self._w.new_zeros(1)
            mean = BucketedMean(self._comm, message)
        if len(mean.error) and not task.sites:
            mean.error.copy_(self._residual[part])
        mean.begin(message)
        self._flight = (mean, message)

    def _finish_mean(self) -> Tensor:
        assert self._flight is not None
        mean, message = self._flight
        self._flight = None
        mean.finish()
        part = self._part
        if len(mean.error) and not self._task.sites:
            self._residual[part] = mean.error
        return message[: part.stop - part.start].to(self._common.device)

    def settle(self) -> None:
        """Wait for the mean in flight, if there is one, and apply it to the common weights."""
        if self._flight is None:
            return
        update = self._finish_mean()
        part = self._part
        choice = self._chooser.choice
        if momentum := choice.outer_momentum:  # 3
            self._allocate_velocity()
            update.add_(self._velocity[part].mul_(momentum).add_(update), alpha=momentum)
        update.mul_(choice.outer_learning_rate)
        self._common[part] -= update  # 4
        self._shift[part] -= update
        self._status.fill_(UPDATE_HALF_APPLIED)
        self._chooser.end_round()
        if momentum and (following := self._chooser.choice) != choice:  # An update grows with its period.
            self._velocity.mul_(min(1, following.every / choice.every) if following.outer_momentum else 0)

    def _receive(self) -> None:
        self.settle()
        if self._status:
            with self._using_part(writes=True):
                self._add_shift(self._w)  # 5
            self._shift[self._part] = 0
            self._status.zero_()
            if self._task.sites:
                self._task.sites.replace_unusable_weights()

    def _add_shift(self, weights: Tensor) -> None:
        fragment = weights[self._part]
        for piece, shift in iter_on_device(self._shift[self._part], fragment):
            fragment[piece] += shift

    def end(self) -> None:
        """Give all workers the mean of their weights."""
        self._receive()
        self._send(_Turn(0, 1, self._task.steps))
        self._common -= self._finish_mean()
        self._shift.zero_()
        self._status.zero_()
        self._w.copy_(self._common)

    def preview(self, ranks: Communicator, weights: Tensor) -> Tensor:
        """Turn this rank's `weights` into those with which training would end now, apart from compression."""
        self._add_shift(weights)
        ranks.allreduce(weights.mul_(self._weight), "mean")
        return weights
