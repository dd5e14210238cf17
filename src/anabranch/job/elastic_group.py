"""Training across sites that may fail and join: the connection between a `Task` and a `Membership`.

It proposes and commits the rounds of exact and of local steps. For the latter, each site runs its strategy as a single
worker. Only the mean of the updates involves the others, and it changes nothing until its round is committed. So a
strategy needs no code for failures. A newcomer starts from the tensors that a member has declared as replicated.
"""

import math
import threading
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import Codec
from anabranch.errors import DivergedError
from anabranch.job.checksums import CommonWeights, Sums, compute_sums, sum_weights
from anabranch.job.closing import Closing
from anabranch.job.embedding_rows import EmbeddingRows
from anabranch.job.handover import Handover
from anabranch.job.interruption import Interruption
from anabranch.job.job_steps import JobSteps, RoundWork, Work
from anabranch.job.joint_stopping import JointStopping, get_criterion
from anabranch.job.site_loop import SiteLoop, StepOwner
from anabranch.job.site_mean import SiteMean
from anabranch.job.site_state import SiteState
from anabranch.job.site_statistics import SiteStatistics
from anabranch.sites import (
    CLOSING,
    ENDING,
    REGULAR,
    Arrival,
    Attachment,
    Hooks,
    Layout,
    Mean,
    Membership,
    Position,
    Proposal,
    Rejoined,
    Round,
    RoundFunction,
    SiteProcesses,
    State,
    find_place,
    list_faulty,
)
from anabranch.strategies.runtime.evaluation_weights import swap_weights
from anabranch.strategies.runtime.monitor import TaskState
from anabranch.strategies.runtime.roles import TensorRoles
from anabranch.strategies.runtime.task_state import MEMBERSHIP
from anabranch.strategies.sync.rate_factor import RateFactor, compute_norm
from anabranch.utils.own_time import own_work
from anabranch.utils.portable import wait_for

_MAX_LEFT_OUT = 3
_MAX_TOTAL = 1e100
_MAX_STATE_SIZES = 8  # The largest state is the weights and a user's outer optimizer.
_SLACK_BYTES = 1 << 20


class ElasticGroup:
    """The changing group of sites with which a task trains. `Task.sites` refers to it.

    Args:
        membership: The site's membership.
        steps: The owner of its steps.
        state: The module's state beside the trained weights, which a newcomer gets and the last round shares.
        loop: The loop that trains its tasks.
        undo: Receives the callbacks that close connections.
        examples: This site's number of training examples, for `weight_by_examples`.

    Attributes:
        shapes: Those of the task's parameters, before any sharding.
        work: The meter of the processor time of the task's rounds.
        workers: The number of sites with which the job began, on which a strategy's constants may depend.
        learning_rate: A rate that all sites need alike. A round replaces it with that of a site that skipped least.
        rate_factor: The factor on the inner learning rate, which makes up for the site's smaller part of the batch.
        statistics: The batch-norm statistics of all sites.
        interruption: What a checkpoint needs to know of a round in flight.
        joint: The criterion by which the sites stop the task together, if it has one.
        closing: The end of the job.
        drop_reasons: Why sites were dropped in the last round, or in the void ones before it.
    """

    def __init__(
        self,
        membership: Membership,
        steps: JobSteps,
        state: SiteState,
        loop: SiteLoop,
        undo: ExitStack,
        examples: int = 1,
    ) -> None:
        self.membership = membership
        self.steps = steps
        self.examples = examples
        self.learning_rate = 0.0
        self.rate_factor = 1.0
        self.loop = loop
        self._awaits_load = loop.offers_state
        self._owner: StepOwner | None = None
        self._data = (0, 0)  # the size and the checksum that `describe_data` has named
        self.state = state
        self._module = state.module
        self._trains_in_training_mode = False
        self.statistics = SiteStatistics(self._module)
        membership.activity.find_activity = self._find_activity
        self.closing = Closing(membership, state, self.statistics)
        undo.callback(self.follow_owner, None)
        self.workers = len(membership.settings.initial_sites) or membership.settings.min_sites
        self.input_lock = threading.Lock()  # held while a round reads the update, which may be in the weights' memory
        self._position = torch.tensor(membership.position, device="cpu").view(1, 1, -1)
        self._is_ending = False
        self._has_new_round = False
        self._left_out = 0  # steps in a row
        self.drop_reasons = set[str]()
        self._void_drop_reasons = set[str]()

    def attach(
        self,
        task: Any,
        roles: TensorRoles,
        shapes: Sequence[torch.Size],
        hooks: Hooks,
        base: str | Tensor | None = None,
        embeddings: Sequence[int] = (),
    ) -> None:
        """Make `task` train with the other sites. If it was restored, the site now holds that state.

        `roles` are those that its strategy will declare for the saved tensors. `shapes` are those of the parameters in
        the flat weights, before any sharding. `hooks` save the state while the site waits.
        `base` is the trained model from which the state began: its hash, or its flat weights. Default: as before.
        `embeddings` are the indices of their `shapes`.
        """
        self._task = task
        self.shapes = shapes
        self.follow_owner(None)
        self._in_flight: Future[Any] | None = None
        self._position_before_step: Tensor | None = None  # from the round of an exact step until its update
        self._is_ending = False
        self._first_step = task.steps
        task.sites = self
        criterion = get_criterion(task.stopping)
        self.joint = criterion if isinstance(criterion, JointStopping) else None
        if self.joint:
            self.joint.restore(task)
        self._has_new_round = False
        self.statistics.forget()
        self._roles = roles
        self.interruption = Interruption(task, roles)
        self._spans = list[range]()
        self._gpu = next((x.device for x in (task.objective.weights, *self._module.parameters()) if not x.is_cpu), None)
        share = task.shard.share
        self.steps.begin_task(task.steps, self.loop.place.offset, share, is_queued=self._gpu is not None)
        self.work = RoundWork(lambda: self.membership.background_seconds)
        self._factor = RateFactor()
        if share:
            task.keep("rate factor", self._factor.state, scope="replicated")
        settings = self.membership.settings
        layout = Layout(shapes, settings.site, settings.site_rank)
        [is_unknown] = self.membership.processes.max(layout.count(layout.whole) != len(task.objective.weights))
        self._layout = None if settings.needs_equal_sites or is_unknown else layout
        self._rows = EmbeddingRows(self.membership, layout, shapes, embeddings if share and not is_unknown else ())
        self._common = CommonWeights(self.membership, task.registered, roles, self._layout, self.refresh_weights)
        self._handover = Handover(self.membership, task, roles, self.state, self.loop, self._layout, self._spans)
        task.keep(MEMBERSHIP, self._position, scope="replicated")
        # A compressed mean comes in whole chunks, which may be larger than a small shard.
        weight_bytes = len(layout.whole) * task.objective.weights.itemsize + self.loop.place.spare_bytes
        own_bytes = _MAX_STATE_SIZES * max(weight_bytes, task.objective.weights.nbytes) + self.state.max_bytes
        position = Position(*self._position.flatten().tolist())
        if isinstance(base, Tensor):
            base = self._common.identify([base])
        self.membership.attach_state(
            position,
            self._layout,
            2 * own_bytes + _SLACK_BYTES,
            hooks,
            base,
            ChainMap(task.registered, dict(self.loop.place.context)),
        )

    @property
    def is_exact(self) -> bool:
        """Whether the sites now average their gradients in every step."""
        return self.steps.is_exact

    @property
    def choice(self) -> str:
        """The settings that the job has in force, as JSON, or ""."""
        return self._owner.choice if self._owner else ""

    def follow_owner(self, owner: StepOwner | None) -> None:
        """Close any earlier owner of the steps. The rounds now carry the proposals of this one."""
        if self._owner:
            self._owner.close()
        self._owner = owner

    def describe_data(self, size: int, checksum: int) -> None:
        """Let the site count by the `size` of its data, if the job splits its batches and another's `checksum` differs.

        A `size` of 0 lets it count by its share in any case.
        """
        self._data = (size, checksum)

    def offer_learning_rate(self, rate: float) -> None:
        """Offer the `rate` for the next round, after which all sites have one `learning_rate`."""
        self.learning_rate = rate

    def enter(self, *, may_load: bool = False) -> None:
        """Wait until the site is in the job. The strategy must have registered its state.

        With `may_load`, a saved state may still be loaded, and `confirm_entry` must be called after each step.
        """
        if not self._awaits_load:
            self._task.settle()
            self.steps.report(self._task.steps)
            due_step = self.membership.enter(self._export, may_load=may_load, is_in_round=self.interruption.must_repeat)
            self.steps.start(due_step)
            self._update_rate_factor()
            if not (self._task.steps or self.membership.is_following):
                self.loop.on_start()

    def confirm_entry(self, *, has_loaded: bool = False) -> None:
        """Complete an `enter` with `may_load`, once the site `has_loaded` its state or a step shows that it has none.

        The site may then have to wait for a trained state, which undoes that step.
        """
        if has_loaded or self._task.steps > self._first_step:
            self.membership.confirm_entry(self._export)

    def end_step(self, *, is_skipped: bool = False) -> None:
        """Count the step that the task has just taken or skipped. Collective."""
        self._position_before_step = None
        self.steps.count(self._task.steps, is_skipped=is_skipped)
        self._trains_in_training_mode = self._module.training

    @contextmanager
    def synchronizing(self) -> Iterator[None]:
        """Wrap the call with which the strategy ends a step."""
        with own_work, self.interruption.synchronizing(), self.work.counting():
            yield

    def catch_up(self) -> None:
        """If the site follows the job after a transfer, wait for the next round to apply, or enter. Collective.

        Raises:
            Rejoined: The site has received another state meanwhile.
        """
        if self.membership.is_following and not self.steps.is_skipped(self._task.steps):
            self.enter(may_load=True)

    def admit(self, *, is_last_step: bool = False, may_stop: bool = False) -> None:
        """If a round has just ended, note its common weights, and let waiting sites join.

        If training `may_stop` at this step, they wait for the next call. So they do if the step's synchronization has
        yet to be repeated, which they would skip.
        """
        must_wait = may_stop or self.interruption.must_repeat
        has_new_round = self._has_new_round
        self._has_new_round = has_new_round and must_wait
        if has_new_round and not self._common.is_noted:
            self._common.sample()
        if has_new_round and not (self._is_ending or is_last_step or must_wait):
            self.membership.admit(self._export)

    def end(self) -> None:
        """Mark the remaining rounds as the task's last ones. Those of the whole job wait for no missing site."""
        self._is_ending = True
        if not self.loop.place.is_last:
            self.membership.end_task()

    def decide(self, mean: float, count: float, finish: Callable[[float], float]) -> float:
        """Return the error of all sites, given this one's `mean` of `count` terms, and decide whether to stop."""
        assert self.joint is not None

        def gather(kind: str, values: Mapping[str, float]) -> Mapping[str, Mapping[str, float]]:
            return self.membership.board.gather(kind, self.steps.to_job_step(self._task.steps), values, is_binding=True)

        return self.joint.decide(self._task, gather, mean, count, finish)

    def close(self) -> None:
        """Close the job together with the others, so that all have the same module."""
        fragments = self._common.fragments
        arrival = Arrival(self.steps.to_job_step(self._task.steps), CLOSING, 1, task=self.loop.place.number)
        sums = self._common.add_over_shards(*sum_weights(fragments, self._layout), is_by_position=True)
        weights = self._task.objective.weights
        self.closing.close(arrival, sums, weights, fragments, self._spans, self.holders_of_buffers)

    def make_mean(self, like: Tensor, codec: Codec | None, *, weight_by_examples: bool) -> SiteMean:
        """Return the mean over the sites for updates such as `like`. Call it for the fragments in order. Collective."""
        return SiteMean(self, like, self.add_fragment(like), codec, self.examples if weight_by_examples else 1)

    def add_fragment(self, like: Tensor) -> range:
        """Return the unsharded range of the next fragment of the global weights, which is like `like`. Collective."""
        start = self._spans[-1].stop if self._spans else 0
        [length] = self._common.add_over_shards(len(like))
        self._spans.append(range(start, start + round(length)))
        return self._spans[-1]

    def make_prompt_mean(
        self, like: Tensor, span: range, codec: Codec | None, *, weight_by_examples: bool, residual: Tensor
    ) -> SiteMean:
        """Return a mean with few round trips for an update such as `like`, of any `span` of the unsharded weights."""
        weight = self.examples if weight_by_examples else 1
        return SiteMean(self, like, span, codec, weight, is_prompt=True, residual=residual)

    def start_round(
        self,
        x: Tensor,
        span: range,
        weight: float,
        exchange: RoundFunction,
        forward: Callable[[Any], Mean],
        stage: Callable[[], None] = lambda: None,
    ) -> Round:
        """Start a round for the update `x` of the weights in `span`.

        `stage` is called just before the round's thread starts. The other functions are those of a `Proposal`.
        """
        steps = self.interruption.begin_round(x)
        self.finish_queued_work()
        arrival = self.describe_arrival(steps, self.steps.end_round(span, steps), weight)
        inner_rate, initial_rate = self.loop.read_rates()
        proposal = Proposal(
            arrival._replace(inner_rate=inner_rate, initial_rate=initial_rate),
            len(span),
            (),
            exchange,
            forward=forward,
            attachments=self._rows.attach(x, span, self.rate_factor, self.loop.is_normalized),
        )
        proposal = self.complete_proposal(proposal, span, len(x), compute_sums(x))
        stage()
        return self.submit(proposal)

    # The stages of any round.

    def finish_queued_work(self) -> None:
        """Wait for the GPU, whose work would otherwise pass for that of a round, or for a wait for the other sites."""
        if self._gpu is not None:
            with self.work.counting(is_counted=False):
                wait_for(self._gpu)

    def describe_arrival(self, steps: int, work: Work, weight: float = 1) -> Arrival:
        """Return the arrival after that many `steps` with that `work`, apart from what `complete_proposal` adds."""
        share = self.steps.share
        data_size, data_id = self._data if share else (0, 0)
        return Arrival(
            self.steps.to_job_step(steps),
            ENDING if self._is_ending and self.loop.place.is_last else REGULAR,
            1 if share else weight,
            share=work.share,
            batch=work.batch,
            step_seconds=work.step_seconds,
            rate=self.learning_rate,
            task=self.loop.place.number,
            timed_steps=work.timed_steps,
            fixed_examples=work.fixed_examples,
            items=work.items,
            is_gradient=float(self.is_exact),
            terms=work.terms,
            parts=float(share.parts.value) if share else 0.0,
            data_size=data_size,
            data_id=data_id,
            max_share=self.membership.settings.max_share or 0.0,
            ending=float(self.steps.wanted_ending.value),
        )

    def complete_proposal(self, proposal: Proposal, span: range, length: int, sums: Sums) -> Proposal:
        """Return `proposal` with what the sites compare, and with the proposed settings. Collective.

        This process has `length` elements of the update of the weights in `span`, with those `sums`.
        """
        processes = self.membership.processes
        sample, mean_square, has_changed = self._common.sample()
        square, total = self._common.add_over_shards(*sums)
        changes, mean_square, *sample = self._common.add_over_shards(
            has_changed, mean_square, *sample, is_by_position=True
        )
        if not processes.has_shards:  # Copies must reach one verdict.
            square = processes.sum(square)[0] / processes.size
        elif self._layout is None:
            mean_square = processes.sum(mean_square * length)[0] / max(1, len(span))
        norm, model_norm = (math.sqrt(x) if math.isfinite(x) else 0.0 for x in (square, mean_square * len(span)))
        arrival = proposal.arrival
        arrival = arrival._replace(
            weight=arrival.weight if math.isfinite(square) else 0,
            norm=norm,
            model_norm=model_norm,
            total=total if abs(total) < _MAX_TOTAL else 0.0,
            # What other threads do during the backward pass shows in the time of the step.
            work_seconds=self.work.take(with_others=self._gpu is None and not arrival.overlap_seconds),
            batch_number=self.steps.last_batch[0],
            batch_mark=self.steps.last_batch[1],
            **self.loop.read_place(self.steps.to_task_step(arrival.step))._asdict(),
        )
        statistics: dict[str, Attachment] = {}
        if span.start == 0:  # once in a period
            statistics = self.statistics.attach(self.holders_of_buffers)
        return proposal._replace(
            arrival=arrival,
            sample=sample,
            has_changed=bool(changes),
            choice=self._owner.proposal if self._owner else None,
            attachments={**proposal.attachments, **statistics},
        )

    def submit(self, proposal: Proposal) -> Round:
        """Start the round of the complete `proposal` in the background."""
        pending = self.membership.start_round(proposal)
        self._in_flight = None if pending.replay else pending.future
        return pending

    def wait_for_commit(self, pending: Round) -> tuple[Any, float]:
        """Return the result of a round, and the mean weight of its members. Collective."""
        self._in_flight = None
        if not (pending.replay or pending.future.done()):
            self.finish_queued_work()
        result, weight = self.membership.finish_round(pending)
        self.interruption.end_round()
        self.statistics.read(self.membership.attached)
        return result, weight

    def accept_round(self, pending: Round, weight: float, *, is_skipped: bool = False) -> None:
        """Follow a committed round with that mean `weight`, which may be 0 only if it `is_skipped` by all sites."""
        last = self.membership.last
        is_void = last is not None and last.is_void
        self.drop_reasons = self._void_drop_reasons | set(last.dropped.values() if last else ())
        self._void_drop_reasons = self.drop_reasons if is_void else set()
        if last and self.membership.settings.site in list_faulty(last.arrivals, last.weights):
            self._left_out += 1
        elif not (is_void or (last and any(arrival.role for arrival in last.arrivals.values()))):
            self._left_out = self._left_out + 1 if self.membership.is_left_out and weight else 0
        if not (weight or is_skipped):
            raise _make_divergence_error("The updates of all sites were", self._task.steps)
        if self._left_out > _MAX_LEFT_OUT:
            raise _make_divergence_error(f"The last {self._left_out} updates of this site were", self._task.steps)
        if last and not is_void:  # A loop of the user's has not advanced its schedule in skipped steps.
            self.learning_rate = max(last.arrivals.values(), key=lambda arrival: arrival.share).rate
            place = find_place(last.arrivals.values())
            self.loop.follow_place(self.steps.to_task_step(last.step), place, is_member=not pending.replay)
        if self.is_exact and not is_void:
            self._position_before_step = self._position.clone()
        self._position.view(-1).copy_(torch.tensor(self.membership.position, device="cpu"))
        self._has_new_round = True

    def end_mean(self, mean: Tensor, span: range) -> None:
        """Note and complete the `mean` update of the weights in `span`, whose round has just finished. Collective."""
        last = self.membership.last
        # One site agrees with itself, whatever the noise is.
        if last and last.splits and not last.is_exact and sum(map(bool, last.weights.values())) > 1:
            [square] = self._common.add_over_shards((norm := compute_norm(mean)) * norm)
            squares = sum(weight * last.arrivals[site].norm ** 2 for site, weight in last.weights.items() if weight)
            self._factor.add_round(squares / sum(last.weights.values()), square, len(span) / self._spans[-1].stop)
        self._rows.merge(mean, span)
        # A checkpoint or a newcomer may end a round early at one site, which then waits for the merge.
        if self.interruption.is_synchronizing:
            self.follow_commit()

    def divide_again(self) -> None:
        """Take the site's part of a batch whose size has just become known. Collective."""
        self.steps.divide_again()
        self._update_rate_factor()

    def follow_commit(self) -> None:
        """Take the part of each batch that follows from the round that has just been applied."""
        if self.membership.last or self.membership.has_left:
            self.steps.follow_commit(self.membership.last)
        self._update_rate_factor()

    def _update_rate_factor(self) -> None:
        if share := self.steps.share:
            self.rate_factor = self._factor.compute(share.fraction)

    def end_merge(self) -> None:
        """Note the common weights after a round's delayed outer step, and take them if this site's own are unusable."""
        self._common.sample()
        self.replace_unusable_weights()

    def replace_unusable_weights(self) -> None:
        """Take the common weights if this site's last update was left out, or if it has not trained for the round.

        Call it where a delayed round is merged, since all sites then also take their new parts of the batch.
        """
        self.follow_commit()
        if self.membership.is_left_out or self.membership.is_following:
            with self.using_weights(slice(None), writes=True):
                self._task.objective.weights.copy_(self.get_common_weights())

    def using_weights(self, span: slice, *, writes: bool = False) -> AbstractContextManager[None]:
        """Return a context in which that `span` of the flat weights is current, as `FlatParameters.using` describes."""
        return self.state.flat.using(span, writes=writes) if self.state.flat else nullcontext()

    def refresh_weights(self, span: slice = slice(None)) -> None:
        """Make that `span` of the flat weights current, if they are the common ones of exact steps."""
        if self.state.flat and self.is_exact:
            self.state.flat.refresh(span)

    def get_common_weights(self, _: object = None) -> Tensor:
        """Return a copy of the weights [P] that all sites have after the last round."""
        if self.is_exact:  # They include what a loop has done since, as a schedule-free optimizer's `eval` does.
            self.refresh_weights()
            weights: Tensor = self._task.objective.weights
            return weights.clone()
        return self._roles.join_global_weights(self._task.registered).to(self._task.objective.weights.device)

    def save(self, comm: Communicator) -> None:
        """Write a checkpoint within a wait, from which a round in flight is repeated. `comm` is the site's own."""
        if self.has_news:
            with self.pausing() as replaced:
                self._task.save_within_step(comm, replaced)

    def would_wait(self) -> bool:
        """Return whether a round is still in flight, so that settling would hold training up. Collective."""
        return self.membership.processes.any(self._in_flight is not None and not self._in_flight.done())

    @property
    def has_news(self) -> bool:
        """Whether a checkpoint from within a wait would have anything new."""
        return bool(not self._is_ending and self._task.steps != self._first_step)

    @contextmanager
    def pausing(self) -> Iterator[dict[str, Tensor]]:
        """Give the model weights that can be saved within a wait, and yield the checkpoint's other tensors."""
        weights = self._task.objective.weights
        has_diverged = self.membership.processes.any(not weights.sum().isfinite())
        with self.input_lock:
            tensors = self.interruption.describe(is_ending=self._is_ending, has_diverged=has_diverged)
            if self._position_before_step is not None:
                tensors[MEMBERSHIP] = self._position_before_step
            needs_common = has_diverged or self.interruption.is_in_weights
            with swap_weights(weights, self.get_common_weights()) if needs_common else nullcontext():
                yield tensors

    def catch_new_state(self, train: Callable[[], object]) -> TaskState | None:
        """Call `train`. If the site is admitted meanwhile, return the state from which its task must start again."""
        try:
            train()
        except Rejoined as rejoined:
            return TaskState((), self.steps.to_task_step(rejoined.steps), self._handover.merge(rejoined.tensors))
        return None

    def find_position(self, tensors: Mapping[str, Tensor], steps: int) -> Tensor:
        """Return the identity of a saved state. That of a job without failures is derived from its weights."""
        if MEMBERSHIP in tensors:
            return tensors[MEMBERSHIP]
        job_id = int(self._common.identify(self._roles.list_global_weights(tensors)), 16)
        return torch.tensor([[[job_id, steps, 0]]], device="cpu")

    def offer_state(self, tensors: Mapping[str, Tensor], steps: int) -> bool:
        """Note that the user offers a saved state, and return whether to load it, or False if the job is beyond it."""
        self._awaits_load = False
        return self.membership.offer_state(Position(*self.find_position(tensors, steps).flatten().tolist()))

    @property
    def holders_of_buffers(self) -> SiteProcesses:
        """The site's processes that have the same buffers as this one, which the stages of a pipeline have not."""
        processes = self.membership.processes
        return processes if self._layout or processes.has_copies else SiteProcesses()

    def _find_activity(self) -> str:
        if torch.compiler.is_compiling():
            return "compiles"
        return "evaluates" if self._trains_in_training_mode and not self._module.training else ""

    def _export(self) -> State:
        self.refresh_weights()
        return self._handover.export(self._owner.prepare_newcomer() if self._owner else {})


def _make_divergence_error(subject: str, steps: int) -> DivergedError:
    return DivergedError(
        f"{subject} not finite or far too large at step {steps:,}. To fix this, {DivergedError.remedy}."
    )
