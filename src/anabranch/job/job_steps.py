"""The steps of a job, as one site counts them: how many there are, which it takes or skips, and what they cost."""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from anabranch.job.share_reports import ShareReports, check_doubts
from anabranch.sites import (
    REGULAR,
    Arrival,
    Commit,
    Membership,
    Repeat,
    StepClock,
    leave_out_late,
    locate_share,
    plan_division,
)
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.shares import Ending, Parts

_LEAST_ITEMS = 1e-3  # In an arrival, 0 stands for a site that counts none.


class Work(NamedTuple):
    """The work that a site has done for a round.

    Attributes:
        share: The fraction of the round's steps that it has taken.
        batch: The number of examples in each of them, or 0 if that is not known.
        step_seconds: The median time of its recent steps.
        timed_steps: The number of those, or 0 if it is not known.
        fixed_examples: The examples that cost as much as the fixed part of a step, or 0 if that is not known.
        items: The examples or tokens of those steps, or 0 if it does not count them.
        terms: The denominators of their losses, or 0 if any is not known.
    """

    share: float
    batch: int
    step_seconds: float
    timed_steps: int = 0
    fixed_examples: float = 0.0
    items: float = 0.0
    terms: float = 0.0


def find_ending(commit: Commit) -> Ending:
    """Return the highest ending that any site has asked for in `commit`."""
    values = {each.ending for each in commit.arrivals.values()}
    return next((ending for ending in reversed(Ending) if ending.value in values), Ending.NONE)


class JobSteps:
    """The owner of a site's steps, for as long as the site is connected.

    A job's steps count through all of its tasks, such as the layers of a DBN. The methods take the steps of the
    present task, and only the other sites see those of the job.

    Args:
        membership: The site's membership.
        batch: The first value of that attribute.
        skips_idle: Whether steps are skipped while the site `is_idle`. A user's loop must decide that for each step,
            since only it knows where it ends.

    Attributes:
        batch: The number of examples in each step of the present task, or 0 if that is not known.
        length: The step at which the job ends, or 0 if that is not known.
        share: The site's part of each batch of the present task, if the job splits its batches.
        is_exact: Whether each step is a round of gradients, which no site can skip.
        wanted_ending: The ending that this site asks for in its rounds.
        last_batch: The `Arrival.batch_number` and `batch_mark` of the batch that the site has last read.
        ending: The highest that any has asked for, in the rounds that have been applied.
    """

    def __init__(self, membership: Membership, batch: int = 0, *, skips_idle: bool = True) -> None:
        self.batch = batch
        self.length = 0
        self.wanted_ending = Ending.NONE
        self.ending = Ending.NONE
        self.last_batch = (0.0, 0.0)
        self._membership = membership
        self.skips_idle = skips_idle
        self._arrivals: Mapping[str, Arrival] = {}  # those from which the present shares follow
        self._repeat: Repeat | None = None  # of the step of those, if their round was void
        self._divided = 0  # the examples that all sites take
        self._role = 0
        self._reports = ShareReports(membership)
        self.begin_task(0, 0)

    # The length.

    def set_length(self, steps: int, epoch_steps: int = 0, *, is_offer: bool = False) -> None:
        """Publish the length of the job. A site must do so before it enters.

        Args:
            steps: The number of all steps, or 0 if that is not known.
            epoch_steps: The number of those in an epoch of a trainer, or 0.
            is_offer: Whether `agree_on_length` may yet choose another site's length.
        """
        self.length = steps
        self._membership.progress.report_length(steps or None, epoch_steps, is_offer=is_offer)

    def agree_on_length(self) -> tuple[int, int]:
        """Return the steps of the job and of an epoch, from the offers of all sites. Collective."""
        return self._membership.board.agree_on_length()

    # The present task.

    def begin_task(self, steps: int, offset: int, share: BatchShare | None = None, *, is_queued: bool = False) -> None:
        """Count the steps of another task from now on.

        Args:
            steps: The steps that it has already taken.
            offset: The job's step at its step 0.
            share: Its part of each batch, if the job splits its batches.
            is_queued: Whether it trains on a device for which the host only queues the work.
        """
        membership = self._membership
        self.share = share
        self._offset = offset
        self._is_queued = is_queued
        self.switch(is_exact=False)
        self._step_items: float | None = None
        self._step_terms: float | None = None
        self._due_step = 0
        self._polled_step = steps
        self._clock = StepClock(steps, membership.read_work_time, is_queued=is_queued)

    def switch(self, *, is_exact: bool) -> None:
        """Let the following steps be exact or local."""
        self.is_exact = is_exact
        if self.share:
            self.share.is_exact = is_exact
        self._membership.report_replays(are_slow=is_exact and not self.skips_idle)

    def to_job_step(self, steps: int) -> int:
        """Return the step of the job at which the task has taken `steps` steps."""
        return self._offset + steps

    def to_task_step(self, job_step: int) -> int:
        """Return the steps that the task has taken at `job_step`."""
        return job_step - self._offset

    def report(self, steps: int) -> None:
        """Tell the other sites where this one is, before it enters the job."""
        self._membership.report_step(self.to_job_step(steps))

    def start(self, due_job_step: int) -> None:
        """Let the next step begin now that the site has entered. Collective.

        A site that still follows the job skips the steps before `due_job_step`, which is otherwise 0.
        """
        self._due_step = self.to_task_step(due_job_step)
        self._clock.restart()
        job = self._membership.job
        if not self.share:
            return
        self._repeat = None
        if not job or due_job_step:
            self._arrivals = {}
        elif job.last and job.last.arrivals.keys() & set(job.members):
            self._divide_after(job.last)
        else:  # The job begins or resumes, and no round has these sites.
            self._arrivals = {site: self._describe_untimed(site) for site in job.members}
        self.divide_again()

    def divide_again(self) -> None:
        """Repeat the last division with the present size of the batch. Collective."""
        self._move_share(*self._membership.processes.broadcast(*self._locate_share()))

    # The steps.

    def count(self, steps: int, *, is_skipped: bool = False) -> None:
        """Count the step with which the task has reached `steps`, and show it to the other sites. Collective."""
        if self._step_items is not None:
            terms = None if self._step_terms is None else max(self._step_terms, _LEAST_ITEMS)
            self._clock.add_items(max(self._step_items, _LEAST_ITEMS), terms)
        seconds = self._clock.count_step(is_skipped=is_skipped, fraction=self.share.fraction if self.share else 1)
        self._membership.report_step(self.to_job_step(steps), seconds)
        if self.share and not self._is_queued:  # Our code would also wait for the script's kernels.
            self._membership.gain.script.count_step(0 if is_skipped else len(self.share.positions))
        self._step_items = None
        self._step_terms = None
        if self.is_exact:
            self._clock.forget_rounds(steps)
        if not is_skipped:
            self.poll(steps)

    def discard_step(self) -> None:
        """Forget the counts and the time of a void step, which the site takes again even if it was late for it."""
        self._step_items = None
        self._step_terms = None
        self._due_step = 0
        self._clock.restart()

    def count_items(self, items: float, *, is_total: bool = False) -> None:
        """Note that the loss of the present step is a mean over that many more `items`, such as tokens.

        A count that `is_total` replaces the earlier ones of this step.
        """
        self._step_items = items if is_total else items + (self._step_items or 0)

    def count_terms(self, terms: float | None) -> None:
        """Note the denominator of the present step's loss. It replaces the items if all sites know theirs."""
        self._step_terms = terms

    @property
    def step_count(self) -> tuple[float | None, float | None]:
        """The items and the terms that have been counted in the present step. Either is None if there are none."""
        return self._step_items, self._step_terms

    def poll(self, steps: int) -> None:
        """Find out whether other sites wait at a step after `steps`. Collective, but only once for each step."""
        if steps != self._polled_step:
            self._polled_step = steps
            self._due_step = self.to_task_step(self._membership.find_due_step())

    def is_skipped(self, steps: int) -> bool:
        """Return whether the step that follows `steps` steps is skipped, because the other sites are past it.

        A site also skips while it has no part of the batch, which is so until its first round.
        """
        return not self.is_exact and (self.is_late(steps) or (self.skips_idle and self.is_idle))

    def is_late(self, steps: int) -> bool:
        """Return whether the other sites are past the step that follows `steps` steps."""
        return steps < self._due_step

    @property
    def has_examples(self) -> bool:
        """Whether the site is a member with examples of its own in the present step."""
        return not (self._membership.is_following or self.is_idle or (self.share and self.share.is_spare))

    @property
    def is_idle(self) -> bool:
        """Whether the site is a member without a part of the batch."""
        return self.share is not None and not (self.share.positions or self._membership.is_following)

    def skip(self, steps: int) -> None:
        """Let the step that follows `steps` steps be skipped."""
        self._due_step = max(self._due_step, steps + 1)

    # The rounds.

    def end_round(self, fragment: object, steps: int) -> Work:
        """Return the work since the last round of `fragment`, whose next round begins after `steps` steps."""
        items, terms = self._clock.count_items(fragment)
        share, step_seconds = self._clock.end_round(fragment, steps)
        if not self.share:
            return Work(share, self.batch, step_seconds)
        count = len(self.share.positions)
        if not count:
            return Work(0.0, 0, 0.0)
        seconds, timed_steps = self._clock.time_size(count)
        share = round(share / self.share.fraction, 6)
        return Work(share, count, seconds, timed_steps, self._clock.fixed_examples, items, terms)

    def describe_step(self, steps: int, examples: int, *, is_counted: bool) -> Work:
        """Return the work of the exact step that follows `steps` steps, on some `examples`, or 0 for the usual ones."""
        return self._weigh_step(self.end_round(None, steps), examples, *self.step_count, is_counted=is_counted)

    def add_part(self, arrival: Arrival, *, can_repeat: bool, is_missing: bool) -> Arrival:
        """Return the `arrival` of an exact step with the place of the site's part, if the job splits its batches.

        A part `is_missing` if the site has not been in time to compute it.
        """
        if not self.share:
            return arrival
        first = -1 if is_missing else self.share.positions.start
        can_repeat |= not arrival.share  # Only a loop that has trained on the batch knows that.
        arrival = arrival._replace(is_doubtful=float(self.share.is_doubtful))
        return arrival._replace(first=first, divided=self._divided, role=self._role, can_repeat=float(can_repeat))

    def preview_step(self, items: float | None, terms: float | None) -> Work:
        """Return what `describe_step` will tell of the site's weight, if the step ends with that `step_count`."""
        work = Work(1.0, len(self.share.positions) if self.share else self.batch, 0.0)
        return self._weigh_step(work, 0, items, terms, is_counted=self.has_examples)

    def _weigh_step(
        self, work: Work, examples: int, items: float | None, terms: float | None, *, is_counted: bool
    ) -> Work:
        batch = work.batch if self.share else work.batch or round(items or 0)
        if not is_counted or items == 0:
            return work._replace(share=0.0, batch=batch, items=0.0, terms=0.0)
        share = examples / batch if examples else 1.0
        return work._replace(share=share, batch=batch, items=items or 0.0, terms=terms or 0.0)

    def follow_commit(self, commit: Commit | None) -> None:
        """Take the part of each batch that follows from `commit`, or all of it if the site has left the job.

        All sites must call this at the same step, which is the one at which they apply that round.
        """
        if commit and (ending := find_ending(commit)) is not Ending.NONE:
            self.ending = ending
        if self.share:
            check_doubts(commit.arrivals if commit else {})
            self._divide_after(commit)
            self._move_share(*self._locate_share())

    def _divide_after(self, commit: Commit | None) -> None:
        site = self._membership.settings.site
        self._arrivals = commit.arrivals if commit else {site: self._describe_untimed(site)}
        self._repeat = commit.repeat if commit else None
        if self._repeat:
            self._arrivals = leave_out_late(self._arrivals)

    def _describe_untimed(self, site: str) -> Arrival:
        return Arrival(0, REGULAR, 1, max_share=self._membership.board.get_max_share(site))

    def _locate_share(self) -> tuple[int, ...]:
        """Return the arguments of `_move_share`, as numbers that the site's processes can share."""
        share = self.share
        assert share is not None
        site = self._membership.settings.site
        division = plan_division(share.batch, self._arrivals, share.least, share.unit)
        counts, parts, wants_parts, _ = division
        self._reports.show(division, self._arrivals, share, is_repeat=self._repeat is not None)
        repeat = self._repeat or Repeat()
        counts = dict(repeat.counts or counts)
        positions = locate_share(counts, site)
        divided = sum(counts.values())
        active = [each for each, count in counts.items() if count]
        before = active.index(site) if positions else 0
        is_whole = all(count % share.unit == 0 for count in counts.values())
        role = repeat.roles.get(site, 0)
        return positions.start, positions.stop, before, len(active), divided, role, is_whole, parts.value, wants_parts

    def _move_share(
        self,
        start: int,
        stop: int,
        before: int,
        sites: int,
        divided: int,
        role: int,
        is_whole: int,
        parts: int,
        wants_parts: int,
    ) -> None:
        assert self.share is not None
        positions = range(start, stop)
        if len(positions) != len(self.share.positions):
            self._clock.resize(len(self.share.positions))
        self._divided = divided
        self._role = role
        self.share.positions = positions
        self.share.place = (before, sites)
        self.share.is_whole = bool(is_whole)
        self.share.job_parts = Parts(parts)
        if self.share.job_parts is Parts.UNDIVIDED:  # The doubt must outlast the site that has had it.
            self.share.parts = Parts.UNDIVIDED
        self.share.wants_parts = bool(wants_parts)

    def forget_fragments(self) -> None:
        """Note that the following rounds divide the weights in another way."""
        self._clock.forget_fragments()


class RoundWork:
    """The processor time that the training thread spends on rounds, and that of the threads which compete with it.

    A thread that waits takes none. `read_background` returns the processor time of the other threads so far.
    """

    def __init__(self, read_background: Callable[[], float]) -> None:
        self._read_background = read_background
        self._seconds = 0.0
        self._since: float | None = None  # the thread's time from which it counts
        self._taken: tuple[float, float] | None = None  # the time of training's thread and that of the others

    @contextmanager
    def counting(self, *, is_counted: bool = True) -> Iterator[None]:
        """Count the calling thread's time within the context. With `is_counted=False`, leave that time out."""
        was_counted = self._switch(is_counted=is_counted)
        try:
            yield
        finally:
            self._switch(is_counted=was_counted)

    def _switch(self, *, is_counted: bool) -> bool:
        now = time.thread_time()
        since = self._since
        if since is not None:
            self._seconds += now - since
        self._since = now if is_counted else None
        return since is not None

    def take(self, *, with_others: bool) -> float:
        """Return the seconds since the last call, or 0 at the first. `with_others` counts the other threads too."""
        self._switch(is_counted=self._since is not None)
        earlier = self._taken
        self._taken = (self._seconds, self._read_background())
        if earlier is None:
            return 0.0
        main, others = (now - before for now, before in zip(self._taken, earlier, strict=True))
        return round(max(0.0, main + others if with_others else main), 5)
