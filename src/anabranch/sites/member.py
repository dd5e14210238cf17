"""The calls with which a site (a group of processes with one model copy) joins a job and synchronizes with others.

Training code uses only `Membership` and its `board`. Their methods are collective over the site's processes, except
those that only report something.
"""

import json
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple, TypeVar

from torch import Tensor

from anabranch.comm.base import LinkUsage
from anabranch.comm.processes import JOIN_SECONDS, read_join_seconds
from anabranch.errors import UsageError
from anabranch.sites.board import JobBoard
from anabranch.sites.definition import SPLIT_BATCHES, parse_choice
from anabranch.sites.log.debug import trace
from anabranch.sites.log.events import NO_MEMORY
from anabranch.sites.log.job import CLOSING, REGULAR, Commit, Job, Origin, Position, get_name
from anabranch.sites.log.origins import Weights, compare_origins, describe_unrelated
from anabranch.sites.log.rollbacks import list_missed
from anabranch.sites.log.verdicts import Arrival
from anabranch.sites.log.whole_steps import list_rejected
from anabranch.sites.monitoring.gain_meter import GainMeter
from anabranch.sites.monitoring.monitor import OVERLOADED
from anabranch.sites.monitoring.progress import ProgressMeter
from anabranch.sites.monitoring.remarks import Remarks, list_dropped
from anabranch.sites.monitoring.round_log import Record as Record
from anabranch.sites.monitoring.round_log import RoundLog
from anabranch.sites.processes import SiteProcesses
from anabranch.sites.protocol.exchange import EarlyExchange
from anabranch.sites.protocol.layout import Layout
from anabranch.sites.protocol.mesh import Mesh
from anabranch.sites.protocol.rounds import Committed, Proposal, RoundProtocol
from anabranch.sites.protocol.state_transfer import Received
from anabranch.sites.protocol.transfer import Replay, State
from anabranch.sites.settings import SiteSettings
from anabranch.sites.system import WaitClock
from anabranch.utils.awake import WakeLock
from anabranch.utils.formatting import escape_unprintable, format_count, format_name_list, format_time_span
from anabranch.utils.launch_info import HEARTBEAT_SECONDS, is_hosted
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.notices import notice
from anabranch.utils.packages import format_upgrade_command
from anabranch.utils.status import logger
from anabranch.utils.tensorfile import describe_blocking_write

T = TypeVar("T")
Export = Callable[[], State]
"""A function that finishes any round in flight, and returns what a newcomer needs."""

_CHECK_SECONDS = 0.1
_REPORT_SECONDS = 1.0
_LONG_STALL_SECONDS = 5.0
_WARN_SECONDS = 60.0
_STOP_SECONDS = 0.5
_LAST_STOP_SECONDS = 5.0  # The last rounds are worth finishing.
_REFRESH_SECONDS = 0.05
_CHECKPOINT_BYTES_PER_WEIGHT = 12  # a weight and Adam's two moments, in float32


class Rejoined(Exception):
    """An exception that tells a site (one copy of the model) that it has joined a running job and received its state.

    The site must restart training from the step count `steps` and the state `tensors`.
    """

    def __init__(self, steps: int, tensors: dict[str, Tensor]) -> None:
        super().__init__(f"This site continues from step {steps:,}.")
        self.steps = steps
        self.tensors = tensors


class Hooks(NamedTuple):
    """Callbacks that run while training is blocked, waiting for the other sites (machines or clusters) of the job.

    `save` writes a checkpoint. `check_stop` raises an exception if a signal has asked the process to stop. `keep`
    gets the step from which the job has continued. It writes a checkpoint that later ones do not delete, and returns
    its path, or "" if it cannot. `should_stop` tells whether there is such a signal, and is not collective. `rescue`
    writes a checkpoint because an error or Ctrl-C ends the wait of a site with one process. `is_urgent` tells that the
    signal can wait no longer for the present step.
    """

    save: Callable[[], None] = lambda: None
    check_stop: Callable[[], None] = lambda: None
    keep: Callable[[int], str] = lambda _: ""
    should_stop: Callable[[], object] = lambda: False
    rescue: Callable[[], None] = lambda: None
    is_urgent: Callable[[], bool] = lambda: False


class Round(NamedTuple):
    """A handle to one exchange of model updates between sites, which runs in a background thread.

    `work` is the function that runs the exchange, and `future` receives its result. `proposal` describes the update
    that this process contributes. If the job has already committed the round, `replay` has it instead.
    """

    work: Callable[[], Committed | Received | None]
    proposal: Proposal
    future: Future[Committed | Received | None]
    replay: Replay | None = None


class _WaitFlags(NamedTuple):
    """The state of the work for which a process waits. The site acts on the flags that any of its processes has set.

    Attributes:
        is_running: Its work has not ended.
        is_outside: It waits to become a member.
        lacks_state: The job cannot continue until this site, or another, has loaded a saved state.
        is_blocked: It can name what it waits for, such as the coordinator or more sites.
        may_stop: The wait has lasted so long that a signal should end it.
        has_state: Its work has ended with the state of another site.
        has_other_outcome: Its work has ended in any other way.
    """

    is_running: bool = False
    is_outside: bool = False
    lacks_state: bool = False
    is_blocked: bool = False
    may_stop: bool = False
    has_state: bool = False
    has_other_outcome: bool = False


class Membership:
    """The interface through which a site joins a training job, synchronizes with the other sites, and admits new ones.

    A site is a group of processes that trains one copy of the model. A round is one exchange of the sites' updates.

    Args:
        settings: The coordinator's address, the site's name and the job's options.
        position: The identifier of the training state that the site starts with.
        processes: The processes of the site.
        record: Function that receives each entry of the membership log. Default: append it to the attribute `log`.

    Attributes:
        log: The membership log: the rounds of this site, and its admissions.
        max_log: The number of the latest entries that `log` keeps, or None for all.
        has_left: Whether the site has ended its training while the others continue.
        is_left_out: Whether the site's update had no part in the last round, because it was not finite or too large.
        is_following: Whether the site has received a state, and applies the later rounds before it becomes a member.
        last: The last round that the site has applied.
        attached: The rows [sites, n] of that round's attachments, by name.
        waited: Seconds that training has waited for other sites.
        board: What the site publishes to the others beside its rounds, and its polls.
        progress: The meter through which training shows its loss and speed to those who watch the job.
        gain: The meter of the time that the sites save, if they divide each batch.
        activity: The watch that tells a stall of training from an evaluation or the like.
        recovery: The sites that have trained this one's state, which its checkpoints should record.
        wake_lock: What keeps its machine from sleeping, until `close`.
    """

    def __init__(
        self,
        settings: SiteSettings,
        position: Position,
        processes: SiteProcesses,
        record: Callable[[Record], None] | None = None,
    ) -> None:
        self.settings = settings
        self.processes = processes
        self.protocol = RoundProtocol(settings, position)
        self.name = get_name(settings.site)
        self._hooks = Hooks()
        self._remarks = Remarks(settings.site)
        self.progress = ProgressMeter(self.protocol.client, self.protocol.links.meter)
        self.gain = GainMeter(settings.site)
        self.activity = self.protocol.activity
        self.recovery = self.protocol.admission.recovery
        self.wake_lock = WakeLock()
        self._members = [self.name]
        self.has_left = False
        self.is_left_out = False
        self.is_following = False
        self.last: Commit | None = None
        self.attached: Mapping[str, Tensor] = {}
        self.waited = 0.0
        self._replay: Replay | None = None
        self._followed = position  # the last that a transfer has brought
        self._is_late = False  # whether any of the site's processes has found `StateTransfer.is_late`
        self._has_deadline = settings.deadline is not None  # whether any member has one
        self._refreshed_at = 0.0
        self.log: list[Record] = []
        self.max_log: int | None = None
        self._is_provisional = True  # until the site has loaded a state or has begun to train
        self._round_log = RoundLog(record or self.log.append)
        self._blocked_since: float | None = None
        self._wait_level = 0  # 1 once the wait is in the log, and 2 once there was a warning
        self._awaited = ""  # what has blocked the current round
        self._has_entered = False
        self._stop_seconds = _STOP_SECONDS
        self._system = settings.system
        self.board = JobBoard(self.protocol, processes, self, self._ask_in_first_process)

    @property
    def members(self) -> list[str]:
        """The names of the sites in the training job, in the order in which they joined.

        If this site has several processes, the list changes only when the sites synchronize, so that all of its
        processes see the same list.
        """
        job = self.protocol.client.job
        is_current = job and self.settings.site_size == 1 and not self.has_left and self.settings.site in job.members
        return [get_name(member) for member in job.members] if job and is_current else self._members

    @property
    def job(self) -> Job | None:
        """The latest state of the job that this process has seen. Its other processes may have seen another."""
        return self.protocol.client.job

    @property
    def position(self) -> Position:
        """The identifier of the training state that the site holds."""
        return self.protocol.position

    @property
    def base(self) -> str:
        """The hash of the trained model from which the site's state began, or "" if it began from random weights."""
        return self.protocol.admission.weights.origin.base

    @property
    def rollbacks(self) -> str:
        """The history of the rollbacks that the site's state has behind it."""
        return self.protocol.admission.weights.origin.rollbacks

    @rollbacks.setter
    def rollbacks(self, history: str) -> None:
        self.protocol.admission.restore_rollbacks(history)

    @property
    def link_usage(self) -> LinkUsage:
        """The bytes that this process has sent in its rounds, and the seconds that this took."""
        return self.protocol.links.meter.read()

    def read_work_time(self) -> float:
        """Return the seconds on a clock that stands still while this process waits for other sites."""
        return self._system.now() - self.waited

    @property
    def background_seconds(self) -> float:
        """The processor time that this process's rounds have taken outside the training thread."""
        return self.protocol.background_seconds

    @property
    def is_sending(self) -> bool:
        """Whether this process sends the state or the rounds to a newcomer."""
        return self.protocol.transfer.is_sending

    @property
    def can_commit_soon(self) -> bool:
        """Whether an exact step that has begun may be committed within the heartbeat's timeout."""
        client = self.protocol.client
        return not (self.protocol.watcher.waiting_for or (client.status.step_seconds or 0) > client.timeout)

    def close(self) -> None:
        """Leave the training job and close this process's connections, without waiting for any other process."""
        self.wake_lock.release()
        self.protocol.close()
        self.activity.find_activity = str  # It refers to the model.
        self._round_log.flush()

    def attach_state(
        self,
        position: Position,
        layout: Layout | None,
        max_bytes: int,
        hooks: Hooks,
        base: str | None = None,
        tensors: Mapping[str, Tensor] | None = None,
    ) -> None:
        """Describe the training state that the site now holds. Call it again whenever that has been replaced.

        Args:
            position: The identifier of the state.
            layout: The part of the flat weights that this process holds, or None if it can meet only equal sites.
            max_bytes: The size of the largest state that this process accepts from another site.
            hooks: The functions that save the state while the site waits.
            base: A hash of the trained model from which the state began, or "" for none. Default: as before.
            tensors: A live view of the state's tensors. A transfer before the first round leaves out what they have.
        """
        self._hooks = hooks
        self.protocol.polling.should_stop = hooks.should_stop
        self.protocol.exchanger.forget()
        self.protocol.links.layout = layout
        self.protocol.transfer.max_bytes = max_bytes
        self.protocol.transfer.own_tensors = {} if tensors is None else tensors
        self.protocol.admission.restore(position, base)
        if not self._has_entered:
            self._warn_of_blocking_checkpoints(layout)

    def _warn_of_blocking_checkpoints(self, layout: Layout | None) -> None:
        """Warn if an old safetensors could silence the heartbeat while a trainer or a script saves with it."""
        size = sum(tensor.nbytes for tensor in self.protocol.transfer.own_tensors.values())
        if layout is not None:  # A user's optimizer has no state yet.
            size = max(size, _CHECKPOINT_BYTES_PER_WEIGHT * layout.count(layout.whole))
        if cause := describe_blocking_write(size, self.protocol.client.timeout):
            self._warn(
                f"{cause} This site would send no heartbeat meanwhile, and the others would drop it. Run "
                f"`{format_upgrade_command('safetensors')}`, or raise {HEARTBEAT_SECONDS} at all sites."
            )

    def offer_state(self, saved: Position) -> bool:
        """Return whether to load the state with the identifier `saved`, which is not so if the job is beyond it.

        Raise a `UsageError` if it is a trained state of another job, and may not replace the one that the site holds.
        """
        held = self.protocol.admission.weights
        offered = Weights(saved, Origin(is_resumed=True))
        if compare_origins(offered, held) == "refuse":
            problem = describe_unrelated(offered, held, self.settings.history.fresh_start)
            raise UsageError(f"The site {self.name} cannot load this state: {problem}.")
        self._is_provisional = False
        # The others may stop waiting for a newer state from this site. If it brings one, `attach_state` tells them.
        if saved.round <= self.position.round:
            self.protocol.client.update_status(is_trained=True, is_provisional=False)
        return saved.round >= self.position.round

    def report_step(self, step: int, seconds: float | None = None) -> None:
        """Tell the other sites that this one has taken that many steps, of which the last has taken some `seconds`."""
        if seconds is None:
            self.activity.touch()
            self.protocol.client.update_status(step=step)
        else:
            self.activity.count_step()
            self.protocol.client.update_status(step=step, step_seconds=seconds)

    def report_replays(self, *, are_slow: bool) -> None:
        """Note whether the site must run a step for each round that it follows, so that the members have to wait."""
        self.protocol.transfer.replays_slowly = are_slow

    def end_task(self) -> None:
        """Note that the next rounds end a task that another follows, so they may differ from those before."""
        self.protocol.exchanger.forget()
        self.activity.forget_steps()
        self.gain.restart()

    def find_due_step(self) -> int:
        """Return the step up to which this site should skip, because others wait for it there, or 0. Call it often."""
        settings = self.settings
        client = self.protocol.client
        # The processes of a site must agree, which costs a collective in each step.
        if self.has_left or not (self._is_late or self._has_deadline or settings.site_size == 1):
            return 0
        if (self._is_late or self._has_deadline) and self._system.now() > self._refreshed_at:
            self._refreshed_at = self._system.now() + _REFRESH_SECONDS
            client.refresh()
        steps = [0]
        if (job := client.job) and settings.site in job.members:
            steps = [job.due_step, *(arrival.step for arrival in job.arrivals.values() if self._is_late)]
        step = max(steps) if settings.site_size == 1 else self.processes.max(max(steps))[0]
        if step and step != client.status.skips_to:
            trace(client.process, "skips to step %d, at which the others wait", step)
            client.update_status(skips_to=step)
        return step

    def enter(self, export: Export, *, may_load: bool = False, is_in_round: bool = False) -> int:
        """Wait until this site is a member of the job and the job has enough sites to train.

        Sites that ask to join meanwhile are admitted, and are sent the step count and tensors that `export` returns.
        Raise `Rejoined` if this site has itself received the job's training state, which replaces its own. If
        the job has committed more rounds since, return the step of the next, which the site must first apply without
        training. Otherwise return 0.

        With `may_load`, the entry is provisional until the caller offers a saved state or trains. The site then does
        not wait for another that has such a state, and `confirm_entry` must be called when it begins to train.

        A site that `is_in_round` has yet to complete the round of its present step, which a newcomer would skip. So it
        admits nobody here, and waits for missing sites in that round.
        """
        idle = WaitClock(self._system)
        protocol = self.protocol
        admission = protocol.admission
        is_provisional = self._is_provisional and may_load
        self._is_provisional = is_provisional
        protocol.client.update_status(is_provisional=is_provisional)
        if replay := self._find_replay():
            return replay.commit.step
        cancelled = self._system.make_event()
        received = None
        while True:
            job = self._await(
                partial(protocol.wait_for_admission, cancelled), cancel=cancelled.set if is_provisional else None
            )
            if cancelled.is_set() or job is None:
                return 0
            if isinstance(job, Received):
                raise self._accept(job)
            if is_in_round:
                break
            current = admission.list_current(job)
            # A provisional site must not wait for a member that is itself about to load its state.
            missing = self.settings.count_needed(job) - len(job.members if is_provisional else current)
            missing -= len(job.early_finishers)
            awaits_state = missing <= 0 and not is_provisional and admission.awaits_newer_state(job, current)
            missing, is_awaiting = self.processes.max(max(missing, 0), awaits_state)
            self.admit(export, is_idle=True)
            protocol.watcher.report_missing_sites(job, missing, awaits_state=bool(is_awaiting))
            if not (missing or is_awaiting):
                break
            self._handle_wait(is_blocked=True, may_stop=True, saves=False)
            if received != (received := protocol.watcher.list_received(job)):
                idle.restart()
            protocol.watcher.check_timeout(idle.read())
            protocol.client.wait(job, _CHECK_SECONDS)
        self._blocked_since = None
        self._show_warnings()
        self._members = list(dict.fromkeys([*map(get_name, job.members), *self._members]))
        protocol.connect_early(job)
        if not self._has_entered:
            self._has_entered = True
            is_resuming = is_provisional and self.settings.history.sites  # It has yet to load the round.
            start = "resumes" if is_resuming else f"starts at round {job.position.round:,}"
            self._report(f"Site {self.name} {start}, with {self._describe_others()}.")
        return 0

    def confirm_entry(self, export: Export) -> None:
        """Complete `enter` if it was provisional, now that the site has the state with which it will train."""
        if not self._is_provisional:
            return
        self._end_provisional()
        job = self.protocol.client.job
        is_member = job is not None and self.settings.site in job.members and job.position == self.position
        awaits_state = job is not None and job.expected > 0
        if self.processes.any(awaits_state or not is_member):
            self.enter(export)

    def prepare_early(self, arrival: Arrival) -> EarlyExchange | None:
        """Return an exchange for a gradient that is still being computed, or None if it must wait for `start_round`.

        `arrival` needs only the fields from which the site's weight follows. The site must be a single process.
        """
        return None if self.has_left or self.is_following else self.protocol.prepare_early(arrival)

    def start_round(self, proposal: Proposal) -> Round:
        """Start a synchronization round with the other sites in a background thread, and return a handle to it.

        `proposal` describes this process's update and has the function that exchanges it.
        """
        self._stop_seconds = _STOP_SECONDS if proposal.arrival.phase == REGULAR else _LAST_STOP_SECONDS
        if proposal.arrival.is_gradient:  # The others would otherwise have to take the step again.
            self._stop_seconds = self.protocol.client.timeout
        if proposal.arrival.phase != CLOSING:  # The site trains, and the round itself waits for whatever it lacks.
            self._end_provisional()
        if replay := self._find_replay():
            if (replay.commit.step, REGULAR) == proposal.arrival[:2]:
                return Round(lambda: None, proposal, Future(), replay)
            self._stop_following()
        work = (lambda: None) if self.has_left else partial(self.protocol.run_round, proposal)
        return Round(work, proposal, self._system.start(work))

    def finish_round(self, pending: Round) -> tuple[Any, float]:
        """Wait for `pending`, a background exchange of updates between sites, and return (result, mean weight).

        The result is what the exchange function returned, or the `Replay`. Each site's update counts in the average
        with a weight, and the second value is the mean of those weights.

        Raises:
            Rejoined: The other sites continued without this one, which has since rejoined and received their state.
        """
        if replay := pending.replay:
            self._replay = None
            self.last = replay.commit
            received = replay.parts[0][1] if replay.parts else {}
            self.attached = {name: received[name] for name in pending.proposal.attachments if name in received}
            self.is_left_out = False
            self.protocol.transfer.use_message(Job(position=replay.position))
            self._followed = replay.position
            return replay, _compute_mean_weight(replay.commit)
        before = self.position
        began = self._system.now()
        outcome = self._await(pending.work, pending.future)
        self._blocked_since = None
        if isinstance(outcome, Received):
            raise self._accept(outcome)
        sites = [self.settings.site, *(outcome.job.members if outcome else ())]
        statuses = [self.protocol.client.get_heartbeat(site).status for site in sites]
        has_deadline = self.settings.deadline is not None or any(status.has_deadline for status in statuses)
        has_missed, self._has_deadline = map(bool, self.processes.max(outcome is None, has_deadline))
        if has_missed or outcome is None:
            if not self.has_left:
                self._warn(
                    f"The other sites did not end their training with {self.name}, so its weights differ from theirs."
                )
            self.has_left = True
            self.protocol.client.update_status(finished=True)
            self._members = [self.name]
            self.last = None
            self.attached = {}
            weight = pending.proposal.arrival.weight
            self.is_left_out = not weight
            return pending.proposal.exchange(None, weight), weight
        job = outcome.job
        last = outcome.job.last
        assert last is not None
        self.protocol.admission.adopt(job, has_contributed=True)
        self.progress.end_round(job.position.round)
        is_new_choice = last.choice and not (self.last and self.last.choice == last.choice)
        self.last = last
        self.attached = outcome.attached
        self._is_late = False
        self.is_left_out = self.settings.site in list_rejected(last.arrivals, last.weights)
        members = [get_name(member) for member in last.weights]
        contributors = list(map(get_name, last.contributors))
        newcomers = sorted(set(members) - set(self._members))
        has_newcomer = bool(newcomers or job.transfers) and not self._awaited
        for name in newcomers:
            self._report(f"Site {name} has joined.")
        for warning in self._remarks.iter_warnings(last):
            self._warn(warning)
        if members != self._members:  # A join or a failure needs more threads than the rounds after it.
            self._system.keep_threads()
        self._members = members
        if job.is_finished:
            self._round_log.flush()
            self.protocol.wait_for_members_to_finish(list(last.weights))
        elif pending.proposal.length:
            entry = {"step": last.step, "contributors": contributors, "members": members, "dropped": list_dropped(last)}
            if is_new_choice:
                entry["choice"] = parse_choice(last.choice)
            if self._awaited:
                entry["awaited"] = self._awaited
                self._awaited = ""
            if last.splits:
                entry |= self._measure_gain(last, has_newcomer=has_newcomer)
            if newcomers and self.gain.stall > _LONG_STALL_SECONDS:
                remedy = " --start-sites lets the sites begin together." if is_hosted() else ""
                self._report(f"That join has held the job up for {format_time_span(self.gain.stall)}.{remedy}")
            work = {get_name(site): [x.share, x.batch, x.step_seconds] for site, x in last.arrivals.items()}
            self._log("round", **entry, work=work, parent=before.history, waited=round(self._system.now() - began, 3))
        return outcome.result, _compute_mean_weight(last)

    def _measure_gain(self, commit: Commit, *, has_newcomer: bool) -> Record:
        """Return the entries of the log for `commit`, a round of a job that splits its batches."""
        gain = self.gain.add_round(commit, self._system.now(), self.waited, has_newcomer=has_newcomer)
        if gain is None:
            return {SPLIT_BATCHES: True}
        self.progress.report_gain(self.gain.total)
        if warning := self.gain.take_warning():
            self._warn(warning)
        return {SPLIT_BATCHES: True, "gain": gain._asdict()}

    def admit(self, export: Export, *, is_idle: bool = False) -> None:
        """Begin to send the training state that `export` returns to a site that waits to join the job, if any.

        One member does this for each newcomer, and on the others the call does nothing. `is_idle` tells that this site
        is not training, so that it takes any newcomer.
        """
        protocol = self.protocol
        if self.has_left:
            return
        newcomer = protocol.transfer.choose_newcomer(is_idle=is_idle)
        has_newcomer, is_saved = self.processes.broadcast(bool(newcomer), self.recovery.is_saved)
        if not has_newcomer:
            return
        if is_saved and not self.processes.broadcast(protocol.admission.check_newcomer(newcomer))[0]:
            return
        began = self._system.now()
        with self.activity.doing("copies its state"):
            # The processes of a larger site export together, so none can give that up alone.
            state = export() if self.processes.size > 1 else _try_within_memory(export)
            has_memory = state is not None and self._start_sending(state, is_idle=is_idle)
        if not has_memory:
            protocol.admission.turn_away(newcomer, NO_MEMORY)
            protocol.admission.warn_of_memory()
        self.waited += self._system.now() - began

    def _start_sending(self, state: State, *, is_idle: bool) -> bool:
        """Begin to send `state` if a newcomer still waits. Return False if any process lacks the memory for a copy."""
        transfer = self.protocol.transfer
        job = self.job
        newcomer = ""
        if job and job.position == self.position:  # The export may have finished a round, and the job may have moved.
            newcomer = transfer.choose_newcomer(is_idle=is_idle)
        token, _, receiver = self.processes.broadcast_text(f"{self._system.make_token()} {newcomer}").partition(" ")
        if not receiver:
            return True
        start = _try_within_memory(partial(transfer.prepare_sender, f"transfer {token}", receiver, state))
        # All processes have their copies before the newcomer waits for them.
        if self.processes.any(start is None) or start is None:
            transfer.stop_sending(NO_MEMORY)
            return False
        start()
        return True

    def exchange_after_end(self, exchange: Callable[[Mesh], T]) -> T | None:
        """Return the result of `exchange` between all sites that have closed the job, or None if a link fails."""
        result: T | None = self._await(partial(self.protocol.exchange_after_end, exchange))
        return None if self.processes.any(result is None) else result

    def _ask_in_first_process(self, ask: Callable[[], object]) -> Any:
        began = self._system.now()
        future = self._system.start(lambda: json.dumps(None if self.processes.rank else ask()))
        with self._rescuing():
            while self.processes.any(not future.done()):  # A single long collective could time out.
                self.activity.touch()
                self._system.wait([future], _CHECK_SECONDS)
            self.waited += self._system.now() - began
            return json.loads(self.processes.broadcast_text(future.result()))

    @contextmanager
    def _rescuing(self) -> Iterator[None]:
        """Wrap a wait, and save the site if an error or Ctrl-C ends that. Its other processes would not take part."""
        try:
            yield
        except (Exception, KeyboardInterrupt):
            if self._has_entered and self.processes.size == 1:
                self._hooks.rescue()
            raise

    def _find_replay(self) -> Replay | None:
        """Return the next round that this site must apply to catch up with the job, or None if it follows none."""
        if self.is_following and self.position != self._followed:  # A saved state was loaded meanwhile.
            self._stop_following()
        if self.is_following and self._replay is None:
            replay = self._await(self.protocol.transfer.wait_for_replay)
            has_ended, is_late = self.processes.max(replay is None, self.protocol.transfer.is_late)
            self._replay = replay
            self._is_late = bool(is_late)
            if has_ended:
                self._stop_following()
        return self._replay

    def _stop_following(self) -> None:
        self.is_following = False
        self._replay = None
        self.protocol.transfer.stop_receiving()

    def _end_provisional(self) -> None:
        self._is_provisional = False
        self.protocol.client.update_status(is_provisional=False)

    def _await(
        self, work: Callable[[], T], future: Future[T] | None = None, cancel: Callable[[], None] | None = None
    ) -> T:
        """Run `work` in the background, and return its result once all processes of the site have one.

        If `work` is already running, pass its `future`. `cancel` is called to end it if the site would otherwise wait
        for another site's checkpoint.
        """
        with self._rescuing():
            return self._follow_work(work, future or self._system.start(work), cancel)

    def _follow_work(self, work: Callable[[], T], future: Future[T], cancel: Callable[[], None] | None) -> T:
        began = self._system.now()
        admission = self.protocol.admission
        while True:
            self._system.wait([future], _CHECK_SECONDS)
            is_done = future.done()
            outcome = future.result() if is_done else None  # An error reaches the other processes as any does.
            missing_round = admission.missing_round
            own_flags = self._describe_wait(outcome, is_done=is_done, seconds=self._system.now() - began)
            flags = _WaitFlags(*map(bool, self.processes.max(*own_flags)))
            # The processes may continue only with the same kind of outcome, or they would hold different states.
            is_divided = flags.has_state and flags.has_other_outcome
            if not (flags.is_running or is_divided):
                self.waited += self._system.now() - began
                self._show_warnings()
                return future.result()
            if flags.lacks_state and cancel:
                cancel()
                continue
            if missing_round:
                admission.warn_untrained(missing_round)
            # If another process has missed the outcome, the site must do without it.
            if isinstance(outcome, Received):
                must_repeat = flags.has_other_outcome or self.protocol.transfer.has_lost(outcome)
            elif isinstance(outcome, Job) and self.job and self.settings.site not in self.job.members:
                must_repeat = True  # The site has been dropped since, and only all its processes can enter again.
            else:
                must_repeat = is_done and flags.is_outside
            if must_repeat:
                future = self._system.start(work)
            self._handle_wait(is_blocked=flags.is_blocked, may_stop=flags.may_stop, saves=self._has_entered)

    def _describe_wait(self, outcome: object, *, is_done: bool, seconds: float) -> _WaitFlags:
        """Return this process's flags after a wait of some `seconds`. If its work `is_done`, it has an `outcome`."""
        may_stop = seconds > self._stop_seconds or self._hooks.is_urgent()
        if is_done:
            has_state = isinstance(outcome, Received)
            return _WaitFlags(may_stop=may_stop, has_state=has_state, has_other_outcome=not has_state)
        admission = self.protocol.admission
        job = self.protocol.client.job
        # Members that wait for a newer state within a round admit nobody, so this site must first load its own.
        is_awaited = bool(admission.is_outside and job and job.expected and job.arrivals)
        return _WaitFlags(
            is_running=True,
            is_outside=admission.is_outside,
            lacks_state=admission.missing_round > 0 or is_awaited,
            is_blocked=bool(self.protocol.watcher.waiting_for),
            may_stop=may_stop,
        )

    def _handle_wait(self, *, is_blocked: bool, may_stop: bool, saves: bool) -> None:
        """Report a long wait for other sites to the user, and check for a stop signal. Call this regularly in a wait.

        `is_blocked` tells whether training cannot continue, for example because sites are missing. If that lasts, it is
        logged once, and with `saves` a checkpoint is written. A warning follows later. Stop signals are checked only if
        `is_blocked` or `may_stop` is true.
        """
        self.activity.touch()
        self._show_warnings()
        if not is_blocked:
            self._blocked_since = None
        elif self._blocked_since is None:
            self._blocked_since = self._system.now()
            self._wait_level = 0
        seconds = 0.0 if self._blocked_since is None else self._system.now() - self._blocked_since
        [level] = self.processes.broadcast((seconds > _REPORT_SECONDS) + (seconds > _WARN_SECONDS))
        if level > self._wait_level:
            self._wait_level = level
            missing = self.protocol.watcher.waiting_for or "the other sites"
            if level == 1:
                self._awaited = missing if self._members else ""
                show = self._warn if self.protocol.watcher.list_stalled() else self._report
                show(" ".join([f"Waiting for {missing}.", *self._describe_departures()]))
                if self.protocol.client.status.missing and not is_hosted():
                    least = self.settings.count_needed(self.protocol.client.job or Job())
                    kind = "min" if least == self.settings.min_sites else "start"
                    option = f"--{kind}-sites, or {kind}_sites in Python"
                    self._report(f"The job needs {format_count(least, 'site')} ({option}).")
                if saves:
                    self._hooks.save()
            else:
                limit = f"After {read_join_seconds():,.0f} s without progress, this is an error ({JOIN_SECONDS})."
                self._warn(f"Still waiting for {missing}. {limit}")
        if is_blocked or may_stop:
            self._hooks.check_stop()

    def _accept(self, received: Received) -> Rejoined:
        job = received.job
        client = self.protocol.client
        sender = get_name(received.sender)
        steps, tensors, spans = received.state
        for name in spans:
            self.processes.join_copies(tensors[name])
        text = f"Site {self.name} has joined at step {steps:,}, with the state of {sender}."
        is_displaced = self.processes.any(self.protocol.admission.is_displaced_by(job))
        if is_displaced or steps < (client.status.step or 0):
            self.protocol.polling.forget_polls()
        if is_displaced:
            missed = list_missed(self.rollbacks, job.origin.rollbacks)
            path = self._hooks.keep(min([steps, *(each.step for each in missed)]))
            location = f" It is kept in {path}." if path else ""
            rounds = self.position.round
            if job.position.job_id != self.position.job_id:
                text += f" {self.recovery.advise_new_start(f'at {sender}')}"
            self._warn(
                f"The job has continued from another state than this site's of round {rounds:,}.{location} {text}"
            )
        elif self._has_entered and client.longest_pause > client.timeout:
            self._warn(
                f"A round continued without this site, which was frozen or held Python's interpreter lock for "
                f"{client.longest_pause:.0f} s. To allow that, raise {HEARTBEAT_SECONDS}. {text}"
            )
        elif self._has_entered and not client.status.is_provisional:
            self._warn(f"A round continued without this site. {text}")
        else:
            self._report(text)
        client.longest_pause = 0.0
        self.gain.restart()
        self.protocol.transfer.use_message(job)
        client.update_status(step=steps)
        self.is_following = True
        self._followed = job.position
        self._replay = None
        self._has_entered = True
        self._blocked_since = None
        self._members = [*(name for name in map(get_name, job.members) if name != self.name), self.name]
        self._log("join", step=steps, source=sender, seconds=round(received.seconds, 3))
        return Rejoined(steps, dict(tensors))

    def _describe_departures(self) -> list[str]:
        """Return one sentence for each site that was removed since the last synchronization and has not rejoined."""
        if (job := self.protocol.client.job) is None:
            return []
        present = {self.name, *map(get_name, job.members)}
        reasons = {get_name(member): reason for member, reason in job.dropped.items()}
        return [f"Site {name} has left, because {reason}." for name, reason in reasons.items() if name not in present]

    def _describe_others(self) -> str:
        return format_name_list([name for name in self._members if name != self.name]) or "no other site"

    def _show_warnings(self) -> None:
        admission = self.protocol.admission
        if self.protocol.client.slowdown > 1:
            admission.warn("load", True, OVERLOADED)
        while admission.warnings:
            self._warn(admission.warnings.popleft())

    def _warn(self, text: str) -> None:
        if self.settings.site_rank == 0:
            notice(escape_unprintable(text))

    def _report(self, text: str) -> None:
        if self.settings.site_rank == 0:
            logger.info(escape_unprintable(text))

    def _log(self, kind: str, **entry: object) -> None:
        _, number, history = self.position
        if task := self.protocol.client.status.task:
            entry["task"] = task
        is_exact = kind == "round" and self.last is not None and self.last.is_exact
        entry = {"kind": kind, "time": round(time.time(), 3), "round": number, "id": history, **entry}
        self._round_log.add(entry, may_join=is_exact)
        if self.max_log:
            del self.log[: -self.max_log]


def _try_within_memory[T](work: Callable[[], T]) -> T | None:
    """Return the result of `work`, or None if that runs out of memory."""
    try:
        return work()
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        return None


def _compute_mean_weight(commit: Commit) -> float:
    return sum(commit.weights.values()) / len(commit.weights)
