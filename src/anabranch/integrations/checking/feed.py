"""The feed of a checked loop. It hands out the batches of the `Course`, and sees what reaches the optimizers.

A step of the course lasts until the loop draws a batch after a step of its own, so it may accumulate as it likes.
"""

import copy
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import islice
from typing import Any, NoReturn, TypeVar

import torch
from torch import nn
from torch.optim import Optimizer

from anabranch.integrations.checking.course import Course, Gradient, Outcome, Request
from anabranch.integrations.checking.findings import explain_loop, explain_trainer
from anabranch.integrations.checking.patches import replace_saving, stop_schedulers, without_dropout
from anabranch.integrations.feed.cutting import StepPart, WholeBatch
from anabranch.integrations.feed.loop_reading import UNREAD
from anabranch.integrations.feed.part_check import RULES
from anabranch.integrations.feed.part_loader import PartLoader
from anabranch.integrations.feed.split_feed import SplitFeed
from anabranch.models.state import preserving
from anabranch.models.trial import without_compiling
from anabranch.objectives.comparison import Comparison
from anabranch.optim.scaling import describe_scalings
from anabranch.sites import NO_ITEMS, SiteProcesses
from anabranch.utils.check_report import CheckedJob
from anabranch.utils.measurements import Measurements
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.shares import Parts

T = TypeVar("T")

_MAX_STEPS_PER_BATCH = 200


class CheckedFeed(SplitFeed):
    """The feed of a loop that trains `module` with these `optimizers`, and whose `job` that is.

    The other arguments are those of `SplitFeed`.
    """

    is_endless = True

    def __init__(
        self,
        processes: SiteProcesses,
        module: nn.Module,
        declared: str | None,
        optimizers: Sequence[Optimizer],
        job: CheckedJob,
    ) -> None:
        super().__init__(None, processes, module, optimizers, declared)
        self._counter = self
        self._thread = threading.current_thread()
        self.course = Course(module, self.share, processes, job, self._explain)
        self.course.measure = self._measure
        self._scalings = describe_scalings(optimizers)
        self._has_reviewed = False
        self._compiles = False  # whether compared steps do
        self._requests: Generator[Request, Outcome, NoReturn] | None = None
        self._request = Request(0)
        self._comparing = ExitStack()
        self._drawn = Counter[object]()  # the batches of the present request, by their loader
        self._gradients = list[Gradient]()
        self._steps = 0  # of the present request
        self._count = (0.0, 0.0)
        self._began = time.perf_counter()
        self._batches_left = 0  # until the loop has had those of a whole pass
        self._steps_left = job.steps
        self._causes = list[str]()
        for optimizer in optimizers if len(optimizers) > 1 else ():  # The next gradient must not see this update.
            optimizer.register_step_post_hook(lambda *_: self._restore_module())

    def _create_loader(self, *arguments: Any) -> PartLoader:
        loader = _CheckedLoader(self._draw, *arguments)
        if self._requests is None:
            self._requests = self.course.run()
            self._request = next(self._requests)
            self._batches_left = loader.order.length
            stop_schedulers()
            replace_saving(self._end_if_known)
        return loader

    def _end_if_known(self) -> None:
        if self.course.has_verdict and not self.course.is_trying:
            self.course.end()

    def end_with_loop(self, error: BaseException | None) -> None:
        """End the check if its loop has ended without an `error`, because the program is about to save its model."""
        if error is None:
            self.course.end()

    def iter_endlessly(self, batches: Iterator[Any], length: int) -> Iterator[Any]:
        """Yield a pass over `batches` that outlasts the check. One without any step ends after `length`, as usual."""
        if not any(p.grad is not None for p in self._module.parameters()) and not self._steps:
            self._drawn.clear()  # The loop has only looked at those.
        steps = self._steps_left
        yield from islice(batches, length or None)
        if self._steps_left != steps:
            yield from batches

    # The requests.

    def _draw(self, loader: PartLoader) -> tuple[int, bool]:
        """Return the number of the batch that `loader` is about to yield, and whether it is compared."""
        if threading.current_thread() is not self._thread:
            self.course.give_up("The loop reads its batches in another thread.", "Check it without that prefetching.")
        self.course.is_reshuffled |= loader.order.is_reshuffled
        if self._steps:
            self._follow_course()
        self._batches_left -= 1
        self._drawn[loader] += 1
        if loader.order.source.options["num_workers"]:  # In training, they load while the loop computes.
            self._began = 0.0 if self._drawn.total() == 1 else self._began
        return self._request.start + self._drawn[loader] - 1, self._request.is_compared

    def _follow_course(self) -> None:
        assert self._requests is not None
        outcome = Outcome(self._gradients, self._read_clock() - self._began, max(1, *self._drawn.values()))
        self._comparing.close()
        self._review_losses()
        self._request = self._requests.send(outcome)
        if self._losses:
            self._losses.reader.rule = self._request.rule
            self._losses.reader.ruled = self._losses.reader.seen
        if (self._steps_left if self.course.job.steps else self._batches_left) <= outcome.batches:
            self.course.keep_report()
        self._drawn.clear()
        self._gradients = []
        self._steps = 0
        if self._request.is_compared:
            self._module.zero_grad(set_to_none=True)
            self._restore_module()
        self._began = self._read_clock()

    def _review_losses(self) -> None:
        """After the first step of a user's own loop, prepare to compare its losses as a job would see them."""
        if not self._losses or self._has_reviewed:
            return
        self._has_reviewed = True
        self._losses.counted_as.clear()  # That part may have been too small to show a division.
        reader = self._losses.reader
        reader.is_blind = reader.seen == {UNREAD}  # Compiling may hide a graph that the compared steps would show.
        is_divided = any(kind.startswith("scaled") for kind in reader.seen)
        self.course.other_rules = [x for x in RULES[self._declared][1:] if is_divided or x is not Parts.DIVIDED]

    def _restore_module(self) -> None:
        self._comparing.close()
        if self._request.is_compared:
            self._comparing.enter_context(preserving(self._module, on_host=True))
            self._comparing.enter_context(without_dropout(self._module))
            self._comparing.enter_context(self.course.sampler.watching_precision())
            if not self._compiles:
                self._comparing.enter_context(without_compiling())

    def run_within_memory(self, loader: PartLoader, work: Callable[[], T], restart: Callable[[], T]) -> T:
        def begin_again() -> T:
            self._drawn.clear()
            return restart()

        def compile_if_needed() -> T:
            try:
                return work()
            except (MemoryError, RuntimeError) as error:
                may_compile = self._request.is_compared and self.processes.size == 1 and not self._compiles
                if not (is_out_of_memory(error) and may_compile):
                    raise
            self._compiles = True
            self._discard_step()
            self._restore_module()
            return begin_again()

        return super().run_within_memory(loader, compile_if_needed, begin_again)

    def _read_clock(self) -> float:
        if self.course.sampler.device.type != "cpu":
            torch.accelerator.synchronize(self.course.sampler.device)
        return time.perf_counter()

    # The steps.

    def count_part(self, part: StepPart) -> None:
        self._began = self._began or self._read_clock()
        super().count_part(part)

    def count_items(self, items: float, *, is_total: bool = False) -> None:
        """Do what `JobSteps.count_items` does."""
        self._count = (max(NO_ITEMS, items if is_total else items + self._count[0]), self._count[1])

    def count_terms(self, terms: float | None) -> None:
        """Do what `JobSteps.count_terms` does."""
        self._count = (self._count[0], terms or 0.0)

    def begin_step(self, *, overflow: bool) -> None:
        super().begin_step(overflow=overflow)
        self._steps += 1
        self._steps_left -= 1
        if self._steps > _MAX_STEPS_PER_BATCH:
            self.course.give_up("The loop keeps stepping without a new batch from its prepared loader.")
        if self._request.is_compared and len(self._gradients) < len(self._optimizers):
            count = (NO_ITEMS, NO_ITEMS) if self.share.is_spare else self._count
            self._gradients.append(Gradient(self.course.sampler.sample_all(), *count))

    def end_step(self) -> None:
        super().end_step()
        self._count = (0.0, 0.0)

    def _warn(self, text: str) -> None:
        if self._request.rule is Parts.UNKNOWN:
            self._causes.append(text)

    def _measure(self, rule: Parts, has_doubt: bool) -> Measurements:
        known = replace(self.measured.known, is_checked=True, parts=self.share.parts, optimizers=self._scalings)
        if not self._losses or (has_doubt and rule is Parts.UNKNOWN):
            return known
        if rule is Parts.UNKNOWN:  # Another site's part might be read otherwise.
            rule = next(iter(self._losses.counted_as)) if len(self._losses.counted_as) == 1 else Parts.EVEN
        return replace(known, parts=rule, losses=tuple(sorted(self._losses.reader.seen)))

    def _explain(self, comparison: Comparison) -> tuple[str, str]:
        if self.first:
            return explain_trainer(comparison, is_cut=self.course.is_cut)
        return explain_loop(comparison, self._causes)


class _CheckedLoader(PartLoader):
    """A loader that reads the batch which `draw` names, wherever the loop believes itself to be."""

    def __init__(self, draw: Callable[[PartLoader], tuple[int, bool]], *arguments: Any) -> None:
        super().__init__(*arguments)
        self._draw = draw
        self._last = (0, False)
        self._examples = dict[int, WholeBatch]()  # All parts must have the same augmentation.

    def read(self, turn: int, index: int) -> StepPart:  # noqa: ARG002
        order = self.order
        self._last = self._draw(self)
        number, is_compared = self._last
        if order.source.length:
            number %= max(1, order.length - 1)  # The last batch may be short.
        if not is_compared:
            self._examples.clear()
            return replace(super().read(0, number), ends_pass=False)
        batch = order.seek(0, number)
        if number not in self._examples:
            examples = iter(order.source.fetch([item for items in batch for item in items]))
            self._examples[number] = [list(islice(examples, len(items))) for items in batch]
        part = self._cut(self._examples[number], self._share)
        return part.with_inputs([order.source.collate(copy.deepcopy(each.inputs)) for each in part.microbatches])

    def _create_sibling(self, *arguments: Any) -> PartLoader:
        loader = _CheckedLoader(lambda _: self._last, *arguments)
        loader._examples = self._examples
        return loader
