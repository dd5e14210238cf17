"""Streaming DiLoCo: the weights are synchronized one fragment at a time, while training continues.

By default, updates are quantized to four bits.

Douillard et al. 2025, "Streaming DiLoCo with overlapping communication", Algorithm 2, with Θ the common weights:

    3-5   θ_m ← InnerOpt(θ_m, ∇L)
    6     if t - t_p mod H = 0
    7-8       async-send the mean of Δ_m = Θ_p - θ_m,p
    9     if t - t_p - τ mod H = 0
    10        block-receive Δ
    11        Θ_p ← OuterOpt(Θ_p, Δ)
    12        θ_m,p ← α θ_m,p + (1 - α) Θ_p

Deviations: fragments are equal slices of the flat weights rather than strided layers, because small networks have few
layers. An average takes two messages, each with half of τ, so τ defaults to 2 instead of 1. Both messages are
compressed, with error feedback. At the end, every fragment that is not in flight takes one more outer step. With
`outer_optimizer`, fragments consist of whole parameters, and each fragment has its own optimizer. A sharded model
has the fragments of the full model, and each rank synchronizes its share of them.

Θ_p, its momentum and the compression residual are needed only during fragment p's turn. With `offload`, they spend the
other steps in a file.

With `carry`, the merge of `sync/carry.py` replaces line 12.
"""

import warnings
from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.errors import UsageError, flag
from anabranch.optim import DEFAULT_RULE, Rule, Shapes
from anabranch.optim.factories import OuterOptimizerFactory
from anabranch.strategies.registry.declaration import Exchange, declared, describe_rounds
from anabranch.strategies.runtime.evaluation_weights import overwriting
from anabranch.strategies.runtime.roles import UPDATE_IN_FLIGHT, Role, name_fragment
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import Scope
from anabranch.strategies.sync.fragments import Fragments, delay_option, fragments_option, locate_blocks
from anabranch.strategies.sync.outer import (
    OFFLOAD_HELP,
    check_outer_optimizer,
    copy_weights,
    iter_on_device,
    make_outer_optimizer,
    make_outer_rule,
    momentum_option,
    outer_optimizer_option,
    preview_outer_step,
    rate_option,
    subtract,
)
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import compress_option, compute_example_weight, weight_option
from anabranch.types import Step
from anabranch.utils.fields import automatic_switch, check_ranges, option
from anabranch.utils.offload import MIN_OFFLOADED_BYTES, OffloadFile

# Identity tells these defaults from a caller's equal numbers. Python may share a literal, but not a parsed float.
_RATE = float("0.4")
_MOMENTUM = float("0.9")


@declared(
    "streaming-diloco",
    "DiLoCo that synchronizes one fragment of the weights at a time, overlapped with computation",
    steps="in rounds",
    gain=4,
    self_contained=True,
)
@dataclass(frozen=True)
class StreamingDiLoCo:
    """DiLoCo that synchronizes one weight fragment at a time, overlapped with local steps (Douillard et al. 2025)."""

    rule: Rule = option(DEFAULT_RULE, "inner optimizer of each worker", flag=None, paper="InnerOpt")
    every: int = option(100, "local steps between synchronizations", least=1, paper="H")
    fragments: int | None = fragments_option()
    delay: int | None = delay_option()
    mixing: float | None = option(
        None,
        "fraction of its local weights that a worker keeps when a synchronized fragment arrives",
        default_text="0.5 (0 without a delay)",
        least=0,
        below=1,
        paper="α",
    )
    outer_learning_rate: float = rate_option(_RATE)
    outer_momentum: float = momentum_option(_MOMENTUM)
    compress: str = compress_option("fp4")
    weight_by_examples: bool = weight_option()
    outer_optimizer: OuterOptimizerFactory | None = outer_optimizer_option()  # noqa: RUF009
    offload: bool = automatic_switch(OFFLOAD_HELP, default=True, default_text="on (CPU) or off (GPU)")
    carry: bool = option(
        False, "keep all progress made during the delay, in place of mixing; the default delay is then 1"
    )

    def __post_init__(self) -> None:
        check_ranges(self)
        make_codec(self.compress)
        check_outer_optimizer(self)
        self.make_schedule()
        if not self.carry:
            return
        for name in ("mixing", "outer_optimizer"):
            if getattr(self, name) is not None:
                raise UsageError(f"{flag('carry')} cannot be combined with {flag(name)}. Remove one of them.")
        # The published values suit mixing with long periods. This merge starts from plain averaging.
        if self.outer_learning_rate is _RATE:
            object.__setattr__(self, "outer_learning_rate", 1.0)
        if self.outer_momentum is _MOMENTUM:
            object.__setattr__(self, "outer_momentum", 0.0)

    def make_schedule(self) -> Fragments:
        """Return the steps at which the fragments are sent and received."""
        return Fragments.create(self.every, self.fragments, self.delay, carries=self.carry)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        exchange = describe_rounds(self.every, self.compress, self.outer_optimizer).with_elastic_sites()
        plan = self.make_schedule()
        steps = {(plan.send_step(p) + wait) % self.every for p in range(plan.count) for wait in (0, plan.delay)}
        # A weight's turn depends on its fragment, so a part must know its place in the full model.
        return replace(exchange, elementwise=False, weight_steps=frozenset(steps))

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard, and synchronize the fragments of the weights in turn in the background."""
        return self._run_with_carry(task, comm) if self.carry else self._run_with_mixing(task, comm)

    def _run_with_carry(self, task: Task, comm: Communicator) -> Iterator[Step]:
        from anabranch.strategies.sync.carry import Chooser, train_with_carry  # Other runs need not load these.
        from anabranch.strategies.sync.choice import Choice

        plan = self.make_schedule()
        outer = (self.outer_learning_rate, self.outer_momentum)
        choice = Choice(plan.every, plan.count, plan.delay, self.compress, *outer)
        return train_with_carry(task, comm, self, Chooser(choice))

    def _run_with_mixing(self, task: Task, comm: Communicator) -> Iterator[Step]:
        w, plan = task.objective.weights, self.make_schedule()
        blocks = locate_blocks(comm, shapes := task.objective.shapes() or [w.shape])
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        optimizer = task.optimizer(self.rule, w)
        alpha = 0.5 * bool(plan.delay) if self.mixing is None else self.mixing
        weight = compute_example_weight(task, comm) if self.weight_by_examples else 1.0
        if self.outer_optimizer:
            groups = plan.group_parameters(shapes, [block.full_shape for block in blocks])
        else:
            groups = [[torch.Size([size])] for size in plan.count_local(blocks)]
        sizes = [sum(shape.numel() for shape in group) for group in groups]
        views, delta = w.split_with_sizes(sizes), w.new_empty(max(sizes))  # one fragment is pending at a time
        parts = [_Fragment(task, comm, self, p, views[p], delta, group, weight) for p, group in enumerate(groups)]
        for part in parts:
            part.resume()

        def sent_ago(steps: int) -> list[_Fragment]:
            """Return a list of the weight fragments (at most one) that were sent exactly `steps` training steps ago."""
            number = plan.find_sent(task.steps - steps)
            return [] if number is None else [parts[number]]

        def after_step() -> None:
            for part in sent_ago(plan.delay) if plan.delay else ():  # 9, before the next fragment is sent
                part.receive(alpha)
            for part in sent_ago(0):  # 6
                part.send()
                if not plan.delay:
                    part.receive(alpha)
            for part in sent_ago(plan.delay // 2) if plan.delay > 1 else ():
                part.relay()

        def settle() -> None:
            for part in parts:
                part.settle()
            task.admit_sites()

        @overwriting
        def final_weights(ranks: Communicator, *, overwrite: bool = False) -> Tensor:
            weights = w if overwrite else torch.empty_like(w)
            for part, out in zip(parts, weights.split_with_sizes(sizes), strict=True):
                part.preview(ranks, out, fresh=part in sent_ago(0))
            return weights

        task.before_saving(settle)
        task.evaluate_with(final_weights)
        rounds = Rounds(task, optimizer, 1, after_step)
        for batches in task.epochs(comm, stepwise=True):
            yield from rounds.epoch(batches)
            settle()
        for part in sorted(parts, key=lambda part: not part.is_pending):  # the pending one frees `delta` for the others
            part.end(fresh=part in sent_ago(0))


class _Fragment:
    """One slice of a replica's weights that is synchronized separately, with its own outer optimizer.

    `p` is the fragment's index. `w` is a view of the local weights, of shape [n], and `shapes` are those of its
    parts. `delta` is a buffer of at least that length, which the fragments use in turn. `weight` is the replica's
    weight in the average.
    """

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        options: StreamingDiLoCo,
        p: int,
        w: Tensor,
        delta: Tensor,
        shapes: Shapes,
        weight: float,
    ) -> None:
        self._task, self._p, self._weight = task, p, weight
        self._w, self._common, self._delta = w, copy_weights(w, offload=options.offload is True), delta[: len(w)]
        # The shards of a model must communicate in the same steps, so one without a share sends a zero.
        is_empty_share = not len(w) and hasattr(comm, "over_parts") and not task.sites
        self._message = w.new_zeros(1) if is_empty_share else self._delta
        codec = make_codec(options.compress) if (comm.size > 1 or task.sites) and not is_empty_share else None
        self._mean = (
            task.sites.make_mean(self._message, codec, weight_by_examples=options.weight_by_examples)
            if task.sites
            else BucketedMean(comm, self._message, codec, task.objective.applied)
        )
        self._rule = options.outer_optimizer or make_outer_rule(options)
        self._state = [self._common, self._mean.error] if len(self._mean.error) else [self._common]
        self._file = self._open_file() if options.offload else None
        if self._file:
            self._file.offload(self._state)  # before an optimizer creates views
        self._outer = make_outer_optimizer(task, comm, self._rule, self._common, shapes)
        self._is_in_flight, status = False, torch.zeros(1, dtype=torch.uint8)
        task.keep(name_fragment("global weights", p), self._common, copy_of=w, scope="replicated")
        task.keep(name_fragment("residual", p), self._mean.error, role="residual")
        task.keep(name_fragment("update status", p), status, role="update status")
        self.is_pending = bool(status)  # whether an update has been sent, but not applied yet
        if self.is_pending:
            task.keep(name_fragment("pending update", p), self._delta, role="pending update")
        self._was_in_flight = int(status) == UPDATE_IN_FLIGHT
        self._register_state()
        self._offload()

    def resume(self) -> None:
        """Send an update again that was in flight in the checkpoint. Sites first compare all their fragments."""
        if self._was_in_flight:
            self._start_transfer()

    def _open_file(self) -> OffloadFile | None:
        if not self._w.is_cpu or len(self._w) < 2 or self._task.objective.weights.nbytes < MIN_OFFLOADED_BYTES:
            return None
        try:
            return OffloadFile(self._w, len(self._state) + isinstance(self._rule, Rule))
        except OSError as error:
            warnings.warn(
                f"The outer state of streaming-diloco stays in memory, because no temporary file could be created "
                f"({error.strerror}). Set TMPDIR to a directory with more room.",
                stacklevel=1,
            )
            return None

    def _offload(self) -> None:
        if self._file:
            state = self._outer.state().values() if isinstance(self._rule, Rule) else ()
            self._file.offload([*self._state, *(x for x in state if x.shape == self._w.shape)])

    def send(self) -> None:
        subtract(self._common, self._w, out=self._delta)  # 7
        if self._weight != 1:
            self._delta.mul_(self._weight)
        self._start_transfer()

    def _start_transfer(self) -> None:
        self.is_pending = self._is_in_flight = True
        self._register_state()
        self._mean.begin(self._message)  # 8

    def _register_state(self) -> None:
        """Choose the tensors that checkpoints hold for this fragment's update from now on."""
        delta = self._delta if self.is_pending else self._w.new_zeros(1).expand_as(self._w)
        error, status = self._mean.error, UPDATE_IN_FLIGHT if self._is_in_flight else self.is_pending
        if self._is_in_flight:  # Copy what the transfer changes, so that a resumed run can send the message again.
            delta, error = (delta, error.clone()) if len(error) else (delta.clone(), error)
        self._keep("pending update", delta, "per rank" if self._is_in_flight else "replicated")  # then it is the mean
        self._keep("residual", error, "per rank")
        self._keep("update status", torch.tensor([status], dtype=torch.uint8), "replicated")

    def _keep(self, role: Role, tensor: Tensor, scope: Scope) -> None:
        self._task.keep_all("", {name_fragment(role, self._p): tensor}, scope=scope, role=role)

    def relay(self) -> None:
        if self._is_in_flight:
            self._mean.serve()

    def settle(self) -> None:
        """Wait for this fragment's pending allreduce to finish, without applying the result."""
        if self._is_in_flight:
            self._mean.finish()
            self._is_in_flight = False
            self._register_state()

    def receive(self, alpha: float) -> None:
        self.settle()  # 10
        if self._task.sites and not self.is_pending:  # Sites may change the common weights only in a committed round.
            return
        delta = self._delta if self.is_pending else self._delta.zero_()  # a restart drops the update
        self._outer.step(delta.to(self._common.device))  # 11
        self._mix(alpha)  # 12
        if self._task.sites:
            self._task.sites.end_merge()
        self.is_pending = False
        self._register_state()
        self._offload()

    def end(self, *, fresh: bool) -> None:
        if not (fresh or self.is_pending):
            self.send()
        if self.is_pending:
            self.receive(0.0)
        self._mix(0.0)  # unlike a copy, this keeps a NaN that was never sent
        self._offload()

    def _mix(self, alpha: float) -> None:
        for piece, common in iter_on_device(self._common, self._w):
            self._w[piece].mul_(alpha).add_(common, alpha=1 - alpha)

    def preview(self, ranks: Communicator, out: Tensor, *, fresh: bool) -> None:
        """Store in `out` the weights that this slice of the model would end with if training stopped now.

        Compression is ignored.
        """
        if self.is_pending:
            out.copy_(self._delta)
        elif fresh:
            out.copy_(self._common)
        else:
            ranks.allreduce(subtract(self._common, self._w, out=out).mul_(self._weight), "mean")
        if self.is_pending or not fresh:
            preview_outer_step(out, self._common, self._outer, self._rule)
        self._offload()
