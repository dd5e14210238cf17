"""The steps of a check, in which one loop plays all sites of a job in turn.

Its first steps give the program's fingerprint, which is all that another site needs. Then it compares six batches
with the parts of two unequal sites: the first four of an epoch, the middle one and the last. The fourth is compared at
weights that have moved. It also times equal machines' shares. One round of that comes early, because a short loop may
end before the check does.
"""

import math
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NoReturn

import torch
from torch import nn

from anabranch.check.buffers import list_differences
from anabranch.check.comparer import Comparer, Division
from anabranch.check.evidence import Evaluation
from anabranch.check.findings import describe_rule, explain_buffers, list_warnings
from anabranch.check.patches import has_dropout
from anabranch.check.requests import Draws, Noise, Outcome, Request, Steps, TakeStep
from anabranch.feed.digests import sketch
from anabranch.feed.recipe import describe_unsplit
from anabranch.hosted.check_report import TOO_FEW_STEPS, CheckedJob, CheckReport, Progress, TimedShare
from anabranch.hosted.fingerprint import Fingerprint, measure_change
from anabranch.hosted.measurements import Measurements
from anabranch.hosted.site import HostedSite, process
from anabranch.models.batch_statistics import count_statistics_examples, describe_small_batch
from anabranch.objectives.comparison import Comparison, GradientSampler
from anabranch.sites import REGULAR, Arrival, SiteProcesses, divide_batch, plan_division
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.shares import Parts

_SPEEDS = (5, 8)  # Equal parts would hide a wrong weight.
_IN_A_ROW = 4
_MOVED_STEP = 3
_LEAST_COMPARED = 2
_MAX_ATTEMPTS = 24
_ENDING_SECONDS = 60.0

Explain = Callable[[Comparison], tuple[str, str]]
"""A function that returns the likely cause of a difference, and its remedy."""
MACHINES = (1, 2, 4)
_ROUNDS = range(3, 10)
_ENOUGH_SECONDS = 25.0


class Timer:
    """The times of a loop that can `take` steps on its `share`. The methods are collective over the `processes`.

    Attributes:
        rounds: The number of complete rounds, in each of which every share has had one step.
    """

    def __init__(self, take: TakeStep, share: BatchShare, processes: SiteProcesses) -> None:
        self._take = take
        self._share = share
        self._processes = processes
        self._outcomes = dict[tuple[int, ...], list[Outcome]]()  # by the counts of all machines
        self._start = 0
        self._seconds = 0.0
        self.rounds = 0

    def wants_round(self) -> bool:
        """Return whether another round is worth its time."""
        is_late = self.rounds >= _ROUNDS.start and self._processes.any(self._seconds > _ENOUGH_SECONDS)
        return self.rounds < _ROUNDS.stop and not is_late

    def take_round(self, rule: Parts) -> Steps[None]:
        """Time one step on each share. A user's own loop weights its part by the `rule`."""
        began = time.monotonic()
        outcomes = {}
        for counts in dict.fromkeys(divide_equally(self._share, machines) for machines in MACHINES):
            outcomes[counts] = yield from self._take(counts, 0, Request(self._start, rule=rule))
        if outcomes.keys() != self._outcomes.keys():  # The check has since found that microbatches must stay whole.
            self._outcomes = {counts: [] for counts in outcomes}
            self.rounds = 0
        for counts, outcome in outcomes.items():  # The loop may end within a round, which then does not count.
            self._outcomes[counts].append(outcome)
        self._start += outcome.batches
        self._seconds += time.monotonic() - began
        self.rounds += 1

    def list_shares(self) -> tuple[TimedShare, ...]:
        """Return the typical step of each number of machines, or nothing without a complete round."""
        divisions = [divide_equally(self._share, machines) for machines in MACHINES]
        if not all(counts in self._outcomes for counts in divisions):
            return ()
        whole_seconds = [each.seconds for each in self._outcomes[divisions[0]]]
        shares = []
        for machines, counts in zip(MACHINES, divisions, strict=True):
            outcomes = self._outcomes[counts]
            seconds = summarize_share([each.seconds for each in outcomes], whole_seconds, counts[0] / sum(counts))
            overlap = statistics.median(each.overlap_seconds for each in outcomes)
            if machines == 1:
                seconds = statistics.median(each.seconds - each.own_seconds for each in outcomes)
            shares.append(TimedShare(machines, len(counts), seconds, overlap))
        return tuple(shares)


def divide_equally(share: BatchShare, machines: int) -> tuple[int, ...]:
    """Return the counts that a job would give that many equal `machines` of the batch of `share`, the largest first."""
    arrivals = {str(number): Arrival(0, REGULAR, 1, parts=share.parts.value) for number in range(machines)}
    counts = plan_division(share.batch, arrivals, share.least, share.unit).counts.values()
    return tuple(sorted(filter(None, counts), reverse=True))


def summarize_share(seconds: Sequence[float], batch_seconds: Sequence[float], fraction: float) -> float:
    """Return the typical one of the `seconds` for that `fraction` of a batch, which took `batch_seconds` beside each.

    A machine's speed drifts, so only the times of one round compare. Noise and caches can make a share faster than its
    fraction, which is not worth a promise.

    Example:
        >>> summarize_share([1.2, 2.4, 1.5], [2.0, 4.0, 2.0], 0.5), summarize_share([0.9], [2.0], 0.5)
        (1.2, 1.0)
    """
    ratios = [share / batch for share, batch in zip(seconds, batch_seconds, strict=True)]
    return statistics.median(batch_seconds) * max(fraction, statistics.median(ratios))


class Course:
    """The check of a loop that trains `module` on its `share`. The methods are collective over the `processes`.

    Attributes:
        sampler: The source of the samples in each `Outcome`.
        comparer: The owner of the comparisons.
        job: The facts about the job, which the loop may still complete.
        length: The number of the first epoch's batches among which the check may choose.
        is_cut: Whether any compared part was less than a whole microbatch.
        is_reshuffled: Whether a job would draw the examples in another order than the program alone.
        has_augmentation: Whether loading an example again gives another.
        has_shrunk: Whether a lack of memory has made the loop compute its microbatches in pieces.
        fingerprint: The program's, once the loop has described its data. The course adds the first step.
        divisor: The number by which the loop's release of its trainer divides each loss once too often.
        averaged: The names of the buffers whose mean the sites take at their end, or None if the loop can name none.
        has_batch_statistics: Whether a batch norm has used the statistics of its batch in the first step.
        find_sums: Function that returns the `CheckReport.sums`.
        stops_job: Function that returns whether one of the `warnings` would keep a job from dividing its batches.
        warnings: Those that a site would have given, by the rule that it followed.
        measure: Function that returns what a job would use, given the rule that fits and whether noise leaves a doubt.
    """

    def __init__(
        self, module: nn.Module, share: BatchShare, processes: SiteProcesses, job: CheckedJob, explain: Explain
    ) -> None:
        self._module = module
        self._share = share
        self._processes = processes
        self._explain = explain
        self._hosted = HostedSite.read()
        self.sampler = GradientSampler(module)
        self.comparer = Comparer(self._take_step, self.sampler, processes, aligns=self._hosted.aligns_noise)
        self._timer = Timer(self._take_step, share, processes)
        self.job = job
        self.length = 0
        self.is_cut = False
        self.is_reshuffled = False
        self.has_augmentation = False
        self.has_shrunk = False
        self.fingerprint: Fingerprint | None = None
        self.divisor = 1
        self.averaged: Collection[str] | None = None
        self.has_batch_statistics = False
        self.find_sums: Callable[[], Mapping[str, bool]] = dict
        self.stops_job: Callable[[str], bool] = lambda _: False
        self._site_buffers = list[str]()
        self.warnings = defaultdict[Parts, list[str]](list)
        self.measure: Callable[[Parts, bool], Measurements] | None = None
        self._doing = ""
        self._is_complete = False  # whether all comparisons have been made
        self._step_batches = 1
        self._lag = 0  # the steps by which the loop reads ahead
        self._keeps_microbatches = False  # whether only the comparisons have shown that a job must

    def run(self) -> Steps[NoReturn]:
        """Yield each step to take, receive its outcome, and finally end the process."""
        times_steps = self._hosted.check == "result and speed"
        yield from self._warm_up()
        steps = self.length // self._step_batches
        planned = sorted({*range(_IN_A_ROW), steps // 2, max(0, steps - 1)})
        for number, step in enumerate(dict.fromkeys([*planned, *range(_MAX_ATTEMPTS)])):
            has_enough = number >= len(planned) and self._count_compared() >= _LEAST_COMPARED
            if has_enough or self.comparer.evidence.has_failed:
                break
            if times_steps and self._count_compared() >= _LEAST_COMPARED and not self._timer.rounds:
                yield from self._time_round()
            yield from self._compare(step, number)
            if not number:  # A short loop should first give a verdict, and no step has moved the weights yet.
                yield from self._measure_rounding()
        if not self.has_verdict:
            self.give_up("No batch had a finite gradient that could be repeated.", "Make sure that it trains alone.")
        self._is_complete = True
        while times_steps and self._timer.wants_round():
            yield from self._time_round()
        self.end()

    def _take_step(self, counts: Sequence[int], number: int, request: Request) -> Steps[Outcome]:
        share = self._share
        share.take(counts, number)
        is_part = share.fraction < 1 and not (self._has_microbatches and share.is_whole)
        self.is_cut |= is_part and request.is_compared
        # No job would have those weights, so a failure there says nothing about its parts.
        part = (counts[number], share.batch) if is_part and not request.distance else None
        is_altered = request.is_compared and request.is_silenced
        self._tell(Progress(self._doing, part, is_altered, is_aligning=request.noise in (Noise.ROWS, Noise.EQUAL)))
        for _ in range(1 + self._lag):
            outcome = yield request
        return outcome

    @property
    def _has_microbatches(self) -> bool:
        """Whether a batch consists of several microbatches, which a site may take whole."""
        share = self._share
        return 1 < share.unit < share.batch and share.batch % share.unit == 0

    def _warm_up(self) -> Steps[None]:
        """Take steps on a whole batch and then on a part. If only that fails, the part is the cause."""
        share = self._share
        self._doing = "taking a first step"
        request = Request(0, is_compared=True, is_silenced=False, samples_state=True)
        first = yield from self._take_step([share.batch], 0, request)
        if self.fingerprint:
            yield from self._complete_fingerprint(self.fingerprint)
        self.has_batch_statistics = self._processes.any(first.has_batch_statistics)
        if self.has_batch_statistics:
            self._follow_batch_norm()
        self._doing = "taking a step on a part of a batch"
        share.wants_parts = True
        counts = (
            [share.unit, share.batch - share.unit] if self._has_microbatches else divide_equally(share, MACHINES[-1])
        )
        # The first comparisons show the rounding, so no term may have grown from zero by then.
        last = yield from self._take_step(counts, 0, Request(0, is_undone=True, samples_state=True))
        self._compare_buffers(first, last)
        self._step_batches = last.batches
        self._lag = math.ceil(first.batches / last.batches) - 1  # Its first step has also drawn for later ones.

    def _follow_batch_norm(self) -> None:
        """Divide the batches only as a job would for batch norm, or end the check if it could not."""
        share = self._share
        least = count_statistics_examples(keeps_result=self.job.keeps_result)
        share.require_examples(min(least, self.job.microbatch))
        if share.batch < 2 * share.least:
            end_check(CheckReport("unchecked", refusal=describe_small_batch(share.batch, least, describe_unsplit())))

    def _compare_buffers(self, whole: Outcome, part: Outcome) -> None:
        """End the check if the step on a `part` has left other buffers than that on the `whole`, and none may."""
        self._site_buffers = list_differences(self._module, whole.state, part.state)
        unshared = [name for name in self._site_buffers if name not in (self.averaged or ())]
        if self._processes.broadcast(bool(unshared))[0] and self.job.keeps_result:
            refusal = explain_buffers(unshared, has_averages=self.averaged is not None)
            end_check(CheckReport("unchecked", job=self.job, refusal=refusal))

    def _complete_fingerprint(self, data: Fingerprint) -> Steps[None]:
        """Add a step at the initial weights to the fingerprint of the `data`. Another site's check then ends."""
        self._doing = "taking the program's fingerprint"
        self.fingerprint = None
        request = Request(0, is_compared=True)
        for _ in range(_MAX_ATTEMPTS):
            outcome = yield from self._take_step([self._share.batch], 0, request)
            if not (outcome.has_scaler and self._processes.any(not outcome.sample.isfinite().all())):
                break
        gradient = sketch(outcome.sample * self.divisor) if outcome.sample.isfinite().all() else []
        tolerance = self.sampler.find_limit(0.0)
        generator = [*_describe_generator(self.sampler.device), tolerance, self.has_shrunk]
        self.fingerprint = replace(
            data,
            weights=sketch(self.sampler.sample_weights().nan_to_num()),
            gradient=gradient,
            loss=outcome.loss * self.divisor if gradient and outcome.loss and not outcome.has_scaler else None,
            tolerance=tolerance,
            generator=str(generator) if Draws.ANY in outcome.draws else "",
        )
        if self._hosted.check == "fingerprint":
            self.fingerprint = replace(self.fingerprint, noise=(yield from self._measure_change(0.0)))
            yield from self._measure_rounding()
            end_check(CheckReport("unchecked", fingerprint=self.fingerprint.text))

    def _measure_rounding(self) -> Steps[None]:
        if self.fingerprint:
            rounding = yield from self._measure_change(self.sampler.rounding)
            self.fingerprint = replace(self.fingerprint, rounding=rounding)

    def _measure_change(self, nudge: float) -> Steps[float]:
        """Return the distance of the fingerprint's gradient from that of another such step, with that `nudge`."""
        gradient = self.fingerprint.gradient if self.fingerprint else ()
        outcome = yield from self._take_step([self._share.batch], 0, Request(0, is_compared=True, nudge=nudge))
        is_finite = bool(gradient and outcome.sample.isfinite().all())
        return measure_change(gradient, sketch(outcome.sample * self.divisor)) if is_finite else 0.0

    def _time_round(self) -> Steps[None]:
        self._doing = f"timing the steps, round {self._timer.rounds + 1}"
        yield from self._timer.take_round(self.comparer.rule)

    # The result.

    def _compare(self, step: int, number: int) -> Steps[None]:
        """Compare the batches of that `step` of the epoch, which is the check's comparison with that `number`."""
        share = self._share
        self._doing = f"comparing the batch of step {step + 1:,} with its parts"
        division = self._divide(number, is_short=step == _MOVED_STEP)
        yield from self._compare_division(step, division)
        is_cut = any(count % share.unit for count in division.counts)
        if self.comparer.evidence.has_failed and is_cut and self._has_microbatches and self.measure:
            self.comparer.evidence.batches.pop()
            share.parts = Parts.DIFFERENT
            self._keeps_microbatches = True
            self.is_cut = False
            yield from self._compare_division(step, self._divide(number))

    def _compare_division(self, step: int, division: Division) -> Steps[None]:
        comparer = self.comparer
        start = step * self._step_batches
        if step != _MOVED_STEP:
            yield from comparer.examine(start, division, f"in step {step + 1:,}", self._may_be_deterministic)
            return
        self.keep_report()
        place = f"in step {step + 1}, at weights that had moved from their start"
        yield from comparer.examine_moved(start, division, place)

    def _may_be_deterministic(self) -> bool:
        """Return whether the first comparison has just ended without showing any layer that a job would change."""
        return self._count_compared() == 1 and not (has_dropout() or self.has_batch_statistics)

    def _divide(self, number: int, *, is_short: bool = False) -> Division:
        """Return two unequal sites' parts. They take whole microbatches first, and then cut one if a job would.

        Each `number` cuts another microbatch. A division that `is_short` leaves the other microbatches out.
        """
        share = self._share
        unit = share.unit if self._has_microbatches else 1
        if number and share.parts.may_be_apart and unit >= 2 * share.least:
            before = number * unit % share.batch
            cut = max(share.least, unit * _SPEEDS[0] // sum(_SPEEDS))
            if is_short:
                return Division([cut, unit - cut], before, share.batch - before - unit)
            return Division([before + cut, share.batch - before - cut])
        arrivals = {str(speed): Arrival(0, REGULAR, 1, batch=1, step_seconds=1 / speed) for speed in _SPEEDS}
        return Division([count for count in divide_batch(share.batch, arrivals, share.least, unit).values() if count])

    def _count_compared(self) -> int:
        return len({each.place for each in self.comparer.evidence.batches})

    # The report.

    @property
    def has_verdict(self) -> bool:
        """Whether any batch has been compared."""
        return bool(self.comparer.evidence.batches)

    def _make_report(self) -> CheckReport:
        fingerprint = self.fingerprint.text if self.fingerprint and self.fingerprint.tolerance else None
        if not self.has_verdict:
            return replace(TOO_FEW_STEPS, fingerprint=fingerprint)
        comparer = self.comparer
        evaluation = comparer.evidence.evaluate()
        verdict, comparison, limit = evaluation[:3]
        cause = ""
        remedy = describe_rule(Parts.DIFFERENT if self._keeps_microbatches else comparer.rule)
        if verdict == "different":
            cause, remedy = self._explain(_isolate_length(evaluation))
        warnings = list_warnings(self.warnings[comparer.rule], verdict)
        return CheckReport(
            verdict,
            cause,
            remedy,
            self._count_compared(),
            comparison.difference,
            comparison.noise,
            limit,
            has_dropout(),
            self.has_batch_statistics,
            replace(self.job, is_half=self.sampler.is_half_precision),
            self._timer.list_shares(),
            is_reshuffled=self.is_reshuffled,
            measurements=self.measure(comparer.rule, verdict == "hidden").text if self.measure else None,
            has_noise=comparer.has_noise,
            has_augmentation=self.has_augmentation,
            unruled_difference=comparer.unruled_difference,
            warnings=tuple(each for each in warnings if each != f"{cause} {remedy}"),
            place=evaluation.place,
            is_complete=self._is_complete,
            fingerprint=fingerprint,
            length=comparison.length if evaluation.by_lengths else None,
            rounding=comparison.rounding,
            site_buffers=self._site_buffers,
            sums=self.find_sums(),
            refusal=next((x for x in warnings if self.stops_job(x)), "") if verdict != "different" else "",
        )

    def _tell(self, progress: Progress) -> None:
        if self._processes.rank == 0:
            progress.write(self._hosted)

    def keep_report(self) -> None:
        """Leave the findings so far, in case the loop cannot take another step."""
        if self._processes.rank == 0 and self.has_verdict:
            self._make_report().write(self._hosted)

    def note_pause(self, doing: str) -> None:
        """Note that the loop is `doing` something in which it may end or fail, whatever its part of a batch is."""
        self.keep_report()
        self._tell(Progress(doing, is_altered=True))

    def give_up(self, cause: str, remedy: str = "") -> NoReturn:
        """End the check without a comparison."""
        end_check(CheckReport("unchecked", cause, remedy))

    def end(self) -> NoReturn:
        """End the check with the findings so far."""
        report = self._make_report()
        if (last_act := process.end_check) is not None:
            process.end_check = None
            self._tell(Progress("calling the hooks of later epochs"))
            last_act(self.job.steps)
        end_check(report)


def _describe_generator(device: torch.device) -> list[object]:
    """Return what the random numbers on `device` depend on beside their seed. A GPU draws by its own grid."""
    facts: list[object] = [device.type, torch.__version__.partition("+")[0]]
    if device.type == "cuda":
        card = torch.cuda.get_device_properties(device)
        facts += [card.multi_processor_count, card.max_threads_per_multi_processor, torch.version.hip]
    return facts


def _isolate_length(evaluation: Evaluation) -> Comparison:
    """Return the comparison of `evaluation`, with the part that its length has in the cause."""
    comparison = evaluation.comparison
    if evaluation.place:  # A wrong scale of the loss would also have shown in the earlier batches.
        return comparison._replace(length=1.0)
    return comparison._replace(difference=abs(1 - comparison.length)) if evaluation.by_lengths else comparison


def end_check(report: CheckReport) -> NoReturn:
    """Hand in `report`, and wait for the launcher to kill the command. An exit would let it save, or continue."""
    if get_launcher_rank() == 0:
        hosted = HostedSite.read()
        replace(report, outputs=tuple(process.outputs)).write(hosted)
        hosted.leave_receipt("checked")
    time.sleep(_ENDING_SECONDS)
    os._exit(1)


def end_for_counted_batches() -> NoReturn:
    """End the check of a loop that needs every batch of its loader, and have it run again with those."""
    HostedSite.read().leave_receipt("counts batches")
    end_check(CheckReport("unchecked"))


def end_for_added_batches() -> NoReturn:
    """End the check of a program that has chosen not to split its batches."""
    cause = "The program lets each site add a batch of its own, so no batch is divided."
    end_check(CheckReport("unchecked", cause, "The job then trains on larger batches.", adds_batches=True))
