"""Exact steps across sites: each is one round, after which all sites apply the same mean gradient.

A site whose loss is a mean over n examples or tokens, with the gradient g and the codec Q with error feedback:

    1  send Q(n g), which depends on nothing that the other sites send
    2  once the round is committed, divide the sum by that of the n
    3  clip the result, and step the optimizer

Without a codec, that is the step of one site on all those examples (Goyal et al. 2017, equation 4). A site without
examples of its own takes the step too, and so does a newcomer for each round that it has missed. If the round lacks
a sound part of the batch, it changes nothing, and the step is taken again (`sites/log/whole_steps.py`).
"""

from collections.abc import Callable
from enum import Enum, auto

import torch
from torch import Tensor

from anabranch.comm.compression import NONE
from anabranch.job.contribution import Contribution, NotesExchange, StepNotes
from anabranch.job.early_gradient import EarlyGradient
from anabranch.job.elastic_group import ElasticGroup
from anabranch.job.gradient_exchange import GradientExchange
from anabranch.job.job_steps import Work, find_ending
from anabranch.job.last_bits import Correction, apply_corrections, exchange_corrections
from anabranch.sites import Commit, Mesh, Proposal
from anabranch.strategies.runtime.task import Task
from anabranch.utils.own_time import own_work
from anabranch.utils.shares import Ending
from anabranch.utils.status import announce
from anabranch.utils.torch_compat import profiled

_REFRESH = "refresh"


class Outcome(Enum):
    """The result of a step's round, which is the same at all sites."""

    MEAN = auto()  # The sites have a mean gradient.
    VOID = auto()  # The round lacks a sound part of the batch, so the step is taken again.
    SKIPPED = auto()  # A scaler has overflowed, or the job ends before this step.
    EMPTY = auto()  # No site had examples.
    UNDEFINED = auto()  # No site had a finite gradient.


class ExactSteps:
    """The exact steps of a `task` with the other `sites`. A step calls `average`, updates the weights, and calls `end`.

    Args:
        task: The task.
        sites: The sites.
        span: The range of the unsharded weights.
        residual: That of the codec [P], in host memory.
        get_compress: Function that names the codec of the next step.
    """

    def __init__(
        self, task: Task, sites: ElasticGroup, span: range, residual: Tensor, get_compress: Callable[[], str]
    ) -> None:
        self._task = task
        self._sites = sites
        self._span = span
        self._get_compress = get_compress
        self._exchange = GradientExchange(sites.membership, span, residual, get_compress)
        self._has_reported_refresh = False

    def begin_early(self, work: Work, device: torch.device, scale: Tensor | None) -> EarlyGradient | None:
        """Begin to send the gradient of that `work` while `device` computes it, if the job allows that.

        `scale` is that of `EarlyGradient`.
        """
        arrival = self._sites.describe_arrival(0, work)
        return self._exchange.begin_early(arrival, self._task.objective.weights, device, scale)

    def average(self, own: Contribution) -> tuple[Tensor | None, StepNotes]:
        """Run the step's round. Return the mean in the memory of the `own` gradient or None, and the notes of all.

        If those say that the step `is_void`, it has not begun, and the site has its part for the next attempt.

        Raises:
            Rejoined: The others have continued without this site, and have sent their state.
        """
        with own_work, self._sites.work.counting():
            return self._run_round(own)

    def restore_mean(self) -> None:
        """Store the present step's mean in its gradient again. Collective."""
        self._exchange.restore()

    def end(self) -> None:
        """End the step whose update has been applied, and take the site's part of the next batch."""
        self._exchange.end_step()
        self._sites.follow_commit()

    def close(self) -> None:
        """Give up any step that has begun, and free the buffers."""
        self._exchange.release()

    def _run_round(self, own: Contribution) -> tuple[Tensor | None, StepNotes]:
        sites = self._sites
        membership = sites.membership
        taken = self._task.steps
        notes_exchange = NotesExchange(own.notes, len(sites.shapes), sites.holders_of_buffers)
        sites.finish_queued_work()
        with profiled("anabranch::seal"):  # 1
            sealed = self._exchange.seal(own.gradient)
            own.on_sealed()
            work = sites.steps.describe_step(taken, own.examples, is_counted=own.is_counted)
            arrival = sites.describe_arrival(taken + 1, work)._replace(overlap_seconds=own.overlap_seconds)
            proposal = Proposal(
                sites.steps.add_part(arrival, can_repeat=own.can_repeat, is_missing=own.is_missing),
                len(self._span),
                (),
                sealed.exchange,
                forward=sealed.forward,
                attachments=notes_exchange.attach(),
                refresh=self._find_refresh,
            )
            proposal = sites.complete_proposal(proposal, self._span, len(own.gradient), sealed.sums)
            if not proposal.arrival.weight and self._may_send_undefined(own):
                proposal = proposal._replace(arrival=proposal.arrival._replace(weight=1, is_undefined=1))
        with profiled("anabranch::commit"):
            pending = sites.submit(proposal)
            parts, weight = sites.wait_for_commit(pending)
        self._apply_refresh()
        notes = notes_exchange.read(membership.attached)
        outcome = _find_outcome(membership.last, notes)
        # Unless the stepper deals with an undefined gradient, `accept_round` raises an error for it.
        is_undefined = outcome is Outcome.UNDEFINED and own.checks_gradient
        sites.accept_round(pending, weight, is_skipped=is_undefined or outcome not in (Outcome.MEAN, Outcome.UNDEFINED))
        if outcome is Outcome.VOID:
            sites.steps.discard_step()
            sites.follow_commit()
        if outcome is not Outcome.MEAN:
            return None, notes._replace(is_undefined=is_undefined, is_void=outcome is Outcome.VOID)
        with profiled("anabranch::store"):  # 2
            self._exchange.store(sealed, parts, weight)
        # A site that has left its job has no commit, and must not move away from the job's last weights.
        if membership.last is None:
            return None, notes
        return own.gradient, notes._replace(is_undefined=any(x.is_undefined for x in membership.last.arrivals.values()))

    def _may_send_undefined(self, own: Contribution) -> bool:
        """Return whether the `own` gradient counts although it is not finite, so that all loops get it as one would."""
        share = self._sites.steps.share
        has_whole_batch = share is not None and share.fraction == 1 and own.is_counted
        return has_whole_batch and own.checks_gradient and self._get_compress() == NONE  # It would spoil a residual.

    def _find_refresh(self, mesh: Mesh) -> dict[str, Tensor]:
        """Return what gives this site the weights of the oldest again. It runs in the round's thread."""
        self._sites.refresh_weights()
        weights = self._task.objective.weights
        corrections = exchange_corrections(mesh, [weights], [self._span], self._sites.membership.processes)
        flips = {f"{_REFRESH} {each.number} {each.start}": each.flips for each in corrections}
        return {_REFRESH: torch.empty(0, device="cpu"), **flips}

    def _apply_refresh(self) -> None:
        """Apply what `_find_refresh` has returned, if the round that was just committed has called it. Collective."""
        sites = self._sites
        attached = sites.membership.attached
        if _REFRESH not in attached:
            return
        names = [name.split() for name in attached if name.startswith(f"{_REFRESH} ")]
        corrections = [Correction(int(x[1]), int(x[2]), attached[" ".join(x)]) for x in names]
        with sites.using_weights(slice(None), writes=True):
            apply_corrections([self._task.objective.weights], corrections, sites.membership.processes)
        if sites.state.flat:
            sites.state.flat.push()
        if not self._has_reported_refresh and sites.membership.processes.rank == 0:
            self._has_reported_refresh = True
            announce(
                "The sites' weights drift apart, as they do if an 8-bit optimizer magnifies rounding. Whenever that "
                "grows, all take those of the oldest site."
            )


def _find_outcome(commit: Commit | None, notes: StepNotes) -> Outcome:
    if commit is None:
        return Outcome.MEAN
    if commit.is_void:
        return Outcome.VOID
    if notes.overflow or find_ending(commit) is Ending.AT_ONCE:
        return Outcome.SKIPPED
    if not any(arrival.share for arrival in commit.arrivals.values()):
        return Outcome.EMPTY
    return Outcome.MEAN if any(commit.weights.values()) else Outcome.UNDEFINED
