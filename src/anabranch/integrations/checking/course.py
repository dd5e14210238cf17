"""The steps of a check, in which one loop plays all sites of a job in turn.

After a step to warm up, it computes a batch whole, then as each of two unequal sites, and then whole again. The repeat
comes last, so that it also shows a loss that changes with the step. If the parts of a user's own loop differ, it
computes them again under each other rule by which they might add up. Finally it times equal machines' shares.
"""

import math
import os
import statistics
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from typing import NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from anabranch.integrations.checking.findings import describe_rule
from anabranch.integrations.checking.patches import has_dropout
from anabranch.objectives.comparison import Comparison, GradientSampler, combine_parts, measure_distance
from anabranch.sites import REGULAR, Arrival, SiteProcesses, count_work, divide_batch, plan_division
from anabranch.strategies.runtime.batch_share import BatchShare
from anabranch.utils.check_report import TOO_FEW_STEPS, CheckedJob, CheckReport, TimedShare, Verdict, write_progress
from anabranch.utils.hosted_site import HostedSite, process
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.measurements import Measurements
from anabranch.utils.shares import Parts
from anabranch.utils.torch_compat import is_batch_norm

_MACHINES = (1, 2, 4)
_SPEEDS = (5, 8)  # Equal parts would hide a wrong weight.
_BATCHES = 2
_NOISY_BATCHES = 4
_MAX_ATTEMPTS = 24  # A `GradScaler` may halve its scale sixteen times.
_HIDING_NOISE = 0.02
_TIMED_ROUNDS = range(3, 10)
_TIMING_SECONDS = 25.0
_ENDING_SECONDS = 60.0


class Request(NamedTuple):
    """A step on the batches from the number `start`, with the present share.

    One that `is_compared` has no dropout, and leaves the weights as they were. A user's own loop weights its part by
    the `rule`, or by what its loss shows if that is unknown.
    """

    start: int
    is_compared: bool = False
    rule: Parts = Parts.UNKNOWN


class Gradient(NamedTuple):
    """A `sample` of what has reached an optimizer, and the `items` and `terms` by which a site would count, or 0."""

    sample: Tensor
    items: float = 0.0
    terms: float = 0.0


class Outcome(NamedTuple):
    """The `gradients` of a step's optimizers, its `seconds`, and the number of `batches` that the loop drew for it."""

    gradients: Sequence[Gradient]
    seconds: float
    batches: int = 1


Explain = Callable[[Comparison], tuple[str, str]]
"""A function that returns the likely cause of a difference, and its remedy."""


class Course:
    """The check of a loop that trains `module` on its `share`. The methods are collective over the `processes`.

    Attributes:
        sampler: The source of the samples in each `Outcome`.
        job: The facts about the job, which the loop may still complete.
        is_cut: Whether any compared part was less than a whole microbatch.
        is_reshuffled: Whether a job would draw the examples in another order than the program alone.
        other_rules: The rules to try if the parts differ as the loss shows them.
        is_trying: Whether it now tries one of those.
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
        self.job = job
        self.is_cut = False
        self.is_reshuffled = False
        self.other_rules: Sequence[Parts] = ()
        self.is_trying = False
        self.measure: Callable[[Parts, bool], Measurements] | None = None
        self._rule = Parts.UNKNOWN
        self._cuts = list[tuple[int, list[int]]]()  # the start and the counts of each compared batch
        self._wholes = list[Tensor]()
        self._parts = list[Tensor]()
        self._repeats = list[Tensor]()
        self._seconds = {machines: list[float]() for machines in _MACHINES}
        self._start = 0
        self._lag = 0  # the steps by which the loop reads ahead

    def run(self) -> Generator[Request, Outcome, NoReturn]:
        """Yield each step to take, receive its outcome, and finally end the process."""
        self._tell("taking a first step")
        self._share.wants_parts = True
        self._share.take(self._divide_equally(_MACHINES[-1]), 0)
        first = yield Request(0)
        for _ in range(_MAX_ATTEMPTS):
            if len(self._wholes) >= (_NOISY_BATCHES if self._is_noisy() else _BATCHES):
                break
            self._tell(f"comparing batch {len(self._wholes) + 1} with its parts")
            yield from self._compare(first.batches)
        if not self._wholes:
            self.give_up("No batch had a finite gradient that could be repeated.")
        if self.other_rules and self._differs(self._parts):
            yield from self._try_other_rules()
        if self._hosted.check == "result and speed":
            yield from self._time_shares()
        self.end()

    def _take_step(
        self, counts: Sequence[int], number: int, *, is_compared: bool, rule: Parts | None = None
    ) -> Generator[Request, Outcome, Outcome]:
        self._share.take(counts, number)
        for _ in range(1 + self._lag):
            outcome = yield Request(self._start, is_compared, rule or self._rule)
        return outcome

    # The result.

    def _compare(self, first_batches: int) -> Generator[Request, Outcome, None]:
        """Compare the next batch with its parts, unless the loop's steps on those cannot be compared."""
        whole_batch = [self._share.batch]
        whole = yield from self._take_step(whole_batch, 0, is_compared=True)
        lag = math.ceil(first_batches / whole.batches) - 1
        if lag > self._lag:  # Its first step has also drawn the batches of later ones.
            self._lag = lag
            return
        is_usable = not self._processes.any(not _join(whole).isfinite().all())
        others = []
        if is_usable:
            counts = self._divide_unequally()
            for number in range(len(counts)):
                others.append((yield from self._take_step(counts, number, is_compared=True)))
            self.is_cut |= not self._share.is_whole or self._share.unit == 1
            if not self._wholes or self._is_noisy():
                others.append((yield from self._take_step(whole_batch, 0, is_compared=True)))
            is_usable = all((x.batches, len(x.gradients)) == (whole.batches, len(whole.gradients)) for x in others)
        self._start += whole.batches
        if is_usable and (not self._wholes or _join(whole).shape == self._wholes[0].shape):
            self._cuts.append((self._start - whole.batches, counts))
            self._wholes.append(_join(whole))
            self._parts.append(_combine(others[: len(counts)], counts))
            self._repeats += map(_join, others[len(counts) :])

    def _try_other_rules(self) -> Generator[Request, Outcome, None]:
        """Adopt the first of the `other_rules` by which the parts of all compared batches add up, if there is one."""
        start = self._start
        self.is_trying = True
        for rule in self.other_rules:
            self._tell("trying another way to add the parts")
            parts = list[Tensor]()
            for batch_start, counts in self._cuts:
                self._start = batch_start
                sites = []
                for number in range(len(counts)):
                    sites.append((yield from self._take_step(counts, number, is_compared=True, rule=rule)))
                if any(_join(each).shape != self._wholes[0].shape for each in sites):
                    break
                parts.append(_combine(sites, counts))
                if self._differs(parts):
                    break
            else:
                self._rule = rule
                self._parts = parts
                break
        self.is_trying = False
        self._start = start

    def _differs(self, parts: Sequence[Tensor]) -> bool:
        """Return whether the gradients of these `parts` differ from those of the first whole batches."""
        difference, _ = measure_distance(torch.stack(list(parts)), torch.stack(self._wholes[: len(parts)]))
        return self._processes.any(difference > self.sampler.find_limit(self._measure_noise()))

    def _divide_unequally(self) -> list[int]:
        """Return the counts of two sites. They take whole microbatches first, and then cut those if a job would."""
        share = self._share
        has_several = share.unit < share.batch and share.batch % share.unit == 0
        unit = share.unit if has_several and not (self._wholes and share.parts.may_be_apart) else 1
        arrivals = {str(speed): Arrival(0, REGULAR, 1, batch=1, step_seconds=1 / speed) for speed in _SPEEDS}
        return [count for count in divide_batch(share.batch, arrivals, share.least, unit).values() if count]

    def _measure_noise(self) -> float:
        if not self._repeats:
            return 0.0
        return measure_distance(torch.stack(self._repeats), torch.stack(self._wholes[: len(self._repeats)]))[0]

    def _is_noisy(self) -> bool:
        return self._processes.any(self.sampler.is_noisy(self._measure_noise()))

    # The speed.

    def _divide_equally(self, machines: int) -> list[int]:
        share = self._share
        arrivals = {str(number): Arrival(0, REGULAR, 1, parts=share.parts.value) for number in range(machines)}
        counts = plan_division(share.batch, arrivals, share.least, share.unit).counts.values()
        return sorted(filter(None, counts), reverse=True)

    def _time_shares(self) -> Generator[Request, Outcome, None]:
        began = time.monotonic()
        for number in range(_TIMED_ROUNDS.stop):
            if number >= _TIMED_ROUNDS.start and self._processes.any(time.monotonic() - began > _TIMING_SECONDS):
                return
            self._tell(f"timing the steps, round {number + 1}")
            outcomes = {}
            for machines in self._seconds:
                outcomes[machines] = yield from self._take_step(self._divide_equally(machines), 0, is_compared=False)
            for machines, outcome in outcomes.items():  # The loop may end within a round, which then does not count.
                self._seconds[machines].append(outcome.seconds)
            self._start += outcome.batches

    def _make_share(self, machines: int) -> TimedShare:
        counts = self._divide_equally(machines)
        seconds = summarize_share(self._seconds[machines], self._seconds[1], counts[0] / sum(counts))
        return TimedShare(machines, len(counts), seconds)

    # The report.

    @property
    def has_verdict(self) -> bool:
        """Whether any batch has been compared."""
        return bool(self._wholes)

    def _make_report(self) -> CheckReport:
        if not self.has_verdict:
            return TOO_FEW_STEPS
        noise = self._measure_noise()
        comparison = Comparison(None, *measure_distance(torch.stack(self._parts), torch.stack(self._wholes)), noise)
        limit = self.sampler.find_limit(noise)
        verdict: Verdict = "hidden" if noise > _HIDING_NOISE and self.sampler.is_noisy(noise) else "same"
        cause = ""
        remedy = describe_rule(self._rule)
        if comparison.difference > limit:
            verdict = "different"
            cause, remedy = self._explain(comparison)
        shares = [self._make_share(machines) for machines, seconds in self._seconds.items() if seconds]
        return CheckReport(
            verdict,
            cause,
            remedy,
            len(self._wholes),
            comparison.difference,
            noise,
            limit,
            has_dropout(),
            any(map(is_batch_norm, self._module.modules())),
            self.job,
            tuple(shares),
            is_reshuffled=self.is_reshuffled,
            measurements=self.measure(self._rule, verdict == "hidden").text if self.measure else None,
        )

    def _tell(self, text: str) -> None:
        if self._processes.rank == 0:
            write_progress(self._hosted, text)

    def keep_report(self) -> None:
        """Leave the findings so far, in case the loop cannot take another step."""
        if self._processes.rank == 0 and self.has_verdict:
            self._make_report().write(self._hosted)

    def give_up(self, cause: str, remedy: str = "") -> NoReturn:
        """End the check without a comparison."""
        end_check(CheckReport("unchecked", cause, remedy))

    def end(self) -> NoReturn:
        """End the check with the findings so far."""
        end_check(self._make_report())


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


def end_check(report: CheckReport) -> NoReturn:
    """Hand in `report`, and wait for the launcher to kill the command. An exit would let it save, or continue."""
    if get_launcher_rank() == 0:
        hosted = HostedSite.read()
        replace(report, outputs=tuple(process.outputs)).write(hosted)
        hosted.leave_receipt("checked")
    time.sleep(_ENDING_SECONDS)
    os._exit(1)


def end_for_added_batches() -> NoReturn:
    """End the check of a program that has chosen not to split its batches."""
    cause = "The program lets each site add a batch of its own, so no batch is divided."
    end_check(CheckReport("unchecked", cause, "The job then trains on larger batches."))


def _join(outcome: Outcome) -> Tensor:
    return torch.cat([each.sample for each in outcome.gradients])


def _combine(sites: Sequence[Outcome], counts: Sequence[int]) -> Tensor:
    """Return the gradients that an exact step makes of those of the `sites`, which had these `counts` of examples."""
    means = []
    for gradients in zip(*(site.gradients for site in sites), strict=True):
        arrivals = [
            Arrival(0, REGULAR, 1, share=float(x.sample.isfinite().all()), batch=count, items=x.items, terms=x.terms)
            for x, count in zip(gradients, counts, strict=True)
        ]
        means.append(combine_parts([*zip(count_work(arrivals), (x.sample for x in gradients), strict=True)]))
    return torch.cat(means)
