"""The feed of a checked loop. It hands out the batches of the `Course`, and sees what reaches the optimizers.

A step of the course lasts until the loop draws a batch after a step of its own, so it may accumulate as it likes.
Its passes keep their length. One that ends a step early only makes the feed ask for that step again.
"""

import copy
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any, NamedTuple, NoReturn, TypeVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.check.buffers import sample_state
from anabranch.check.course import Course, end_for_counted_batches
from anabranch.check.findings import explain_loop, explain_microbatches, explain_trainer
from anabranch.check.noise import NoiseAligner
from anabranch.check.patches import stop_schedulers, watch_losses, watch_saving, without_dropout
from anabranch.check.requests import Gradient, Outcome, Request, Steps
from anabranch.check.shift import WeightShift
from anabranch.check.sketches import describe_data
from anabranch.check.sums import SumFinder
from anabranch.feed.cutting import Microbatch, StepPart, WholeBatch
from anabranch.feed.loop_reading import UNREAD, is_doubt
from anabranch.feed.part_check import RULES
from anabranch.feed.part_loader import PartLoader
from anabranch.feed.recipe import Recipe
from anabranch.feed.source import ExampleSource
from anabranch.feed.split_feed import SplitFeed
from anabranch.hosted.check_report import TOO_FEW_STEPS, CheckedJob
from anabranch.hosted.measurements import Measurements
from anabranch.models.batch_statistics import uses_batch_statistics
from anabranch.models.state import preserving
from anabranch.models.trial import without_compiling
from anabranch.objectives.comparison import Comparison
from anabranch.optim.scaling import describe_scalings
from anabranch.sites import NO_ITEMS, SiteProcesses
from anabranch.utils.memory import is_out_of_memory
from anabranch.utils.own_time import read_script_time
from anabranch.utils.shares import Parts
from anabranch.utils.torch_compat import to_local

T = TypeVar("T")

_MAX_STEPS_PER_BATCH = 200
_MAX_BATCHES_PER_STEP = 4096
_MAX_RETAKES = 3
# The check must draw all earlier batches to reach one, and those of a stream must also be loaded.
_REACHED_BATCHES = 20_000
_REACHED_STREAM_BATCHES = 64
_COLLATING = 0
_TRAINING = 1


class _Moment(NamedTuple):
    """The `seconds` on a clock, and on one that runs only in our own code."""

    seconds: float
    own_seconds: float


class CheckedFeed(SplitFeed):
    """The feed of a loop that trains `module` with these `optimizers`, and whose `job` that is.

    The other arguments are those of `SplitFeed`.

    Attributes:
        course: The steps to take.
        has_scaler: Whether a `GradScaler` has stepped one of the optimizers.
        measure_overlap: Function that returns the `Outcome.overlap_seconds` of the backward pass that has just ended.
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
        self._sums = SumFinder()
        self.course.find_sums = self._sums.classify
        self._doubts = set[str]()
        self.course.stops_job = lambda text: job.keeps_result and text in self._doubts and not is_doubt(text)
        self._state = list[dict[str, Tensor]]()  # of the present request
        self._uses_batch_statistics = False
        self._standing_still = ExitStack()  # of the weights in a step that samples the state
        self.has_scaler = False
        self.measure_overlap: Callable[[], float] = float
        self._trained = [p for p in module.parameters() if p.requires_grad]
        self._shift = WeightShift(self._trained)
        self._aligner = NoiseAligner(self.course.sampler.device)
        self.weights.on_microbatch = partial(self._begin_piece, _TRAINING)
        self._scalings = describe_scalings(optimizers)
        self._has_reviewed = False
        self._compiles = False  # whether compared steps do
        self._requests: Steps[NoReturn] | None = None
        self._request = Request(0)
        self._preserving = ExitStack()  # of the weights in a compared step
        self._altering: ExitStack | None = None  # of the way in which that computes
        self._silencing = ExitStack()  # the part of that which changes the module
        self._drawn = Counter[object]()  # the batches of the present request, by their loader
        self._number = 0  # of the last of those in the epoch
        self._usual_batches = 0  # those of the last request
        self._is_at_edge = False  # whether the present one has met the start or the end of a pass
        self._retakes = 0
        self._is_waiting = False  # whether the first request has yet to begin
        self._loss: float | None = None
        self._gradients = list[Gradient]()
        self._steps = 0  # of the present request
        self._count = (0.0, 0.0)
        self._overlap_seconds = 0.0
        self._began: _Moment | None = self._read_clock()
        self._ended: _Moment | None = None  # the time at which a pass has ended after the present request's step
        self._steps_left = job.steps
        self._clips_last: bool | None = None  # until the loop has clipped
        for optimizer in optimizers if len(optimizers) > 1 else ():  # The next gradient must not see this update.
            optimizer.register_step_post_hook(lambda *_: self._restore_weights())

    def _create_loader(self, *arguments: Any) -> PartLoader:
        loader = _CheckedLoader(self._draw, self._collate, *arguments)
        if self._requests is None:
            order = loader.order
            reach = _REACHED_STREAM_BATCHES if order.source.is_stream else _REACHED_BATCHES
            self.course.length = min(loader.full_batches or reach, reach)
            self.course.has_augmentation = order.hash_data() != order.hash_data(seed=1)
            self.course.fingerprint = describe_data(order)
            self.course.job = replace(self.course.job, microbatch=order.recipe.microbatch)
            self.course.divisor = self.first.divisor if self.first else 1
            self._requests = self.course.run()
            self._request = next(self._requests)
            self._is_waiting = True
            watch_losses(self._note_loss)
            stop_schedulers()
            watch_saving(self._end_before_saving)
        return loader

    def _keeps_order(self, source: ExampleSource, recipe: Recipe) -> bool:  # noqa: ARG002
        return False  # Other sites must repeat the fingerprint, whatever their generators have drawn so far.

    def _find_known_parts(self) -> Parts:
        return Parts.EVEN  # The comparisons show whether that holds.

    def _report_fault(self, fault: str) -> None:
        if self._microbatches and not self._microbatches.is_proven:
            end_for_counted_batches()
        super()._report_fault(fault)

    def note_clipping(self, *, is_early: bool, needs_scaler: bool) -> None:
        super().note_clipping(is_early=is_early, needs_scaler=needs_scaler)
        self._clips_last = self._clips_last is not False and not (is_early or needs_scaler)

    def _end_before_saving(self) -> None:
        if self.course.has_verdict and not self.course.comparer.is_trying:
            self.course.end()

    def end_with_loop(self, error: BaseException | None) -> None:
        """End the check if its loop has ended without an `error`, because the program is about to save its model."""
        if error is None:
            if self._steps:
                self._follow_course()
            self.course.end()

    @contextmanager
    def handing_out(self, batch: object, *, is_in_loop: bool) -> Iterator[None]:
        request = self._request
        is_watched = request.is_compared and request.is_silenced and not request.nudge
        with (
            super().handing_out(batch, is_in_loop=is_in_loop),
            self._sums.watching() if is_watched and is_in_loop else nullcontext(),
        ):
            yield

    def iter_checked_pass(self, batches: Iterator[Any], length: int) -> Iterator[Any]:
        if not any(p.grad is not None for p in self._trained) and not self._steps:
            self._drawn.clear()  # The loop has only looked at those.
        for number, batch in enumerate(islice(batches, length or None)):
            self._is_at_edge |= number == 0
            yield batch
        self._is_at_edge = True
        self._ended = self._read_clock() if self._steps else None
        self._stop_altering()  # The loop may now evaluate its model.
        self.course.note_pause("between two epochs")

    # The requests.

    def _draw(self, loader: PartLoader) -> tuple[int, bool]:
        """Return the number of the batch that `loader` is about to yield, and whether it is compared."""
        if threading.current_thread() is not self._thread:
            self.course.give_up("The loop reads its batches in another thread.", "Check it without that prefetching.")
        self.course.is_reshuffled |= loader.order.source.is_disturbed
        self._aligner.end_piece()
        if self._steps:
            self._follow_course()
        if self._is_waiting:
            self._is_waiting = False
            self._restore_weights()
        self._alter()
        self._drawn[loader] += 1
        if self._drawn[loader] > _MAX_BATCHES_PER_STEP and any(p.grad is not None for p in self._trained):
            self.course.give_up("The loop computes gradients, but takes no step.", TOO_FEW_STEPS.remedy)
        if loader.order.source.options["num_workers"]:  # In training, they load while the loop computes.
            self._began = None if self._drawn.total() == 1 else self._began
        offset = self._drawn[loader] - 1
        if self._is_at_edge and self._usual_batches:  # A loop that reads ahead keeps the surplus for its next step.
            offset %= self._usual_batches
        self._number = self._request.start + offset
        return self._number, self._request.is_compared

    def _follow_course(self) -> None:
        """End the present request, and begin the next."""
        assert self._requests is not None
        ended = self._ended or self._read_clock()
        began = self._began or ended
        seconds = ended.seconds - began.seconds
        batches = max([1, *self._drawn.values()])
        self._stop_altering()
        self._sample_state()
        self._undo_step()
        draws = self._aligner.take_draws()
        is_irregular = self._is_at_edge and self._usual_batches not in (0, batches)
        self._retakes = self._retakes + 1 if is_irregular and self._retakes < _MAX_RETAKES else 0
        if not self._retakes:
            self._usual_batches = batches
            self._review_losses()
            self._sums.end_step(self._request, self.share.positions)
            outcome = Outcome(
                self._gradients, seconds, batches, self._overlap_seconds, draws, self.has_scaler, self._loss
            )
            outcome = outcome._replace(own_seconds=ended.own_seconds - began.own_seconds)
            self._advance(outcome._replace(state=self._state, has_batch_statistics=self._uses_batch_statistics))
        self._sums.discard_step()
        self._state = []
        self._is_at_edge = False
        self._drawn.clear()
        self._gradients = []
        self._loss = None
        self._steps = 0
        if self._request.is_compared:
            self._module.zero_grad(set_to_none=True)
        self._restore_weights()
        self._alter()
        self._began = self._read_clock()
        self._ended = None

    def _sample_state(self) -> None:
        if self._request.samples_state:
            self._state.append(sample_state(self._module))

    def _stand_still(self) -> None:
        """Keep this step from moving the weights. A buffer that follows those would seem to follow the examples."""
        for group in (group for each in self._optimizers for group in each.param_groups if group.get("lr") is not None):
            self._standing_still.callback(group.update, lr=group["lr"])
            group["lr"] = group["lr"] * 0

    def _advance(self, outcome: Outcome) -> None:
        assert self._requests is not None
        start = self._request.start
        self._request = self._requests.send(outcome)
        if self._request.start != start:
            self._aligner.forget()
        if self._losses:
            self._losses.reader.rule = self._request.rule
            self._losses.reader.ruled = self._losses.reader.seen
        if self.course.job.steps and self._steps_left <= 1:
            self.course.note_pause("taking more steps than the program has")

    def _review_losses(self) -> None:
        """After the first part of a user's own loop, prepare to compare its losses as a job would see them."""
        if not self._losses or self._has_reviewed or self.share.fraction == 1:
            return
        self._has_reviewed = True
        self._losses.counted_as.clear()  # That part may have been too small to show a division.
        reader = self._losses.reader
        reader.is_blind = reader.seen == {UNREAD}  # Compiling may hide a graph that the compared steps would show.
        is_divided = any(kind.startswith("scaled") for kind in reader.seen)
        rules = RULES[self._declared][1:]
        self.course.comparer.other_rules = [x for x in rules if is_divided or x is not Parts.DIVIDED]

    def _undo_step(self) -> None:
        """Restore the module, except for the modes that the loop has set.

        A pretrained model arrives in evaluation mode, which a trainer turns off only within its first step.
        """
        is_silenced = self._request.is_compared and self._request.is_silenced
        modes = [] if is_silenced else [(part, part.training) for part in self._module.modules()]
        self._preserving.close()
        for part, is_training in modes:
            part.training = is_training

    def _restore_weights(self) -> None:
        """Give a compared step the weights that it has asked for, whatever has happened to them since."""
        if not (self._request.is_compared or self._request.is_undone):
            return
        self._undo_step()
        self._preserving.enter_context(preserving(self._module, on_host=True))
        self._shift.apply(self._request.distance, self._request.nudge)
        if self._altering:  # Restoring the module has turned its dropout on.
            self._silencing.close()
            self._silence()

    def _alter(self) -> None:
        """Let a compared step compute as it has asked for, unless it already does."""
        if self._altering or not self._request.is_compared:
            return
        self._altering = ExitStack()
        self._altering.enter_context(self._aligner.aligning(self._request.noise))
        self._altering.enter_context(self._silencing)
        if not self._compiles:
            self._altering.enter_context(without_compiling())
        self._silence()

    def _silence(self) -> None:
        self._silencing.enter_context(self.course.sampler.watching_precision())
        if self._request.is_silenced:
            self._silencing.enter_context(without_dropout(self._module))

    def _stop_altering(self) -> None:
        if self._altering:
            self._altering.close()
        self._altering = None

    def _begin_piece(self, stage: int, piece: Microbatch) -> None:
        self._aligner.begin_piece((stage, self._number, piece.origin), piece.rows, piece.origin_size)

    def _collate(self, collate: Callable[[list[Any]], Any], piece: Microbatch) -> Any:
        """Return the inputs of a compared `piece`. A collator may draw random masks, and change its examples."""
        self._begin_piece(_COLLATING, piece)
        inputs = collate(copy.deepcopy(piece.inputs))
        self._aligner.end_piece()
        return inputs

    def run_within_memory(self, loader: PartLoader, work: Callable[[], T], restart: Callable[[], T]) -> T:
        def begin_again() -> T:
            self._drawn.clear()
            self._loss = None
            self.course.has_shrunk = True
            return restart()

        def compile_if_needed() -> T:
            try:
                return work()
            except (MemoryError, RuntimeError) as error:
                may_compile = self._request.is_compared and self.processes.size == 1 and not self._compiles
                if not (is_out_of_memory(error) and may_compile):
                    raise
            self._compiles = True
            self._discard_gradients()
            self._stop_altering()
            self._restore_weights()
            self._alter()
            return begin_again()

        return super().run_within_memory(loader, compile_if_needed, begin_again)

    def _read_clock(self) -> _Moment:
        if self.course.sampler.device.type == "cpu":
            now = time.perf_counter()
            return _Moment(now, now - read_script_time())
        torch.accelerator.synchronize(self.course.sampler.device)
        return _Moment(time.perf_counter(), 0.0)  # Our code also waits for the program's kernels.

    # The steps.

    def count_part(self, part: StepPart) -> None:
        self._began = self._began or self._read_clock()
        super().count_part(part)

    def _note_loss(self, loss: Tensor) -> None:
        if self._request.is_compared:
            self._loss = (self._loss or 0.0) + self.weights.factor * float(to_local(loss.detach()).real.sum())

    def count_items(self, items: float, *, is_total: bool = False) -> None:
        """Do what `JobSteps.count_items` does."""
        self._count = (max(NO_ITEMS, items if is_total else items + self._count[0]), self._count[1])

    def count_terms(self, terms: float | None) -> None:
        """Do what `JobSteps.count_terms` does."""
        self._count = (self._count[0], terms or 0.0)

    def begin_step(self, *, overflow: bool) -> None:
        self._read_clock()
        self._overlap_seconds = self.measure_overlap()
        super().begin_step(overflow=overflow)
        if self._steps and self._gradients and not self._is_at_edge and len(self._optimizers) > 1:
            self.course.job = replace(self.course.job, alternates=True)
        if self._request.samples_state and not self._steps:
            self._sample_state()  # With several optimizers, each update restores the module.
            self._uses_batch_statistics = uses_batch_statistics(self._module)
            self._stand_still()
        self._steps += 1
        self._steps_left -= 1
        if self._steps > _MAX_STEPS_PER_BATCH:
            self.course.give_up("The loop keeps stepping without a new batch from its prepared loader.")
        if self._request.is_compared and len(self._gradients) < len(self._optimizers):
            count = (NO_ITEMS, NO_ITEMS) if self.share.is_spare else self._count
            self._gradients.append(Gradient(self.course.sampler.sample_all(), *count))
            if self._request.sets_direction:
                self._shift.aim([p.grad for p in self._trained])

    def end_step(self) -> None:
        super().end_step()
        self._standing_still.close()
        self._count = (0.0, 0.0)

    def _doubt(self, text: str) -> None:
        self._doubts.add(text)
        self._warn(text)

    def _warn(self, text: str) -> None:
        self.course.warnings[self._request.rule].append(text)

    def _measure(self, rule: Parts, has_doubt: bool) -> Measurements:
        known = replace(self.measured.known, is_checked=True, parts=self.share.parts, optimizers=self._scalings)
        known = replace(known, clips_last=bool(self._clips_last), has_batch_statistics=self.course.has_batch_statistics)
        if self._microbatches and has_doubt:
            return replace(known, parts=Parts.DIFFERENT)
        if not self._losses:
            return known
        if rule is Parts.UNKNOWN:  # Another site's part might be read otherwise.
            rule = next(iter(self._losses.counted_as)) if len(self._losses.counted_as) == 1 else Parts.EVEN
        return replace(known, parts=rule, losses=tuple(sorted(self._losses.reader.seen)))

    def _explain(self, comparison: Comparison) -> tuple[str, str]:
        if self._microbatches:
            return explain_microbatches(self.course.warnings[self.course.comparer.rule])
        if self.first:
            return explain_trainer(comparison, is_cut=self.course.is_cut)
        return explain_loop(comparison, self.course.warnings[self.course.comparer.rule], self._declared)


class _CheckedLoader(PartLoader):
    """A loader that reads the batch which `draw` names, wherever the loop believes itself to be.

    `collate` applies the loader's own function to a piece of a compared batch.
    """

    def __init__(
        self, draw: Callable[[PartLoader], tuple[int, bool]], collate: Callable[[Any, Microbatch], Any], *arguments: Any
    ) -> None:
        super().__init__(*arguments)
        self._draw = draw
        self._collate = collate
        self._last = (0, False)
        self._examples = dict[int, WholeBatch]()  # All parts must have the same augmentation.

    @property
    def full_batches(self) -> int:
        """The number of batches in a pass without a short last one, or 0 for a stream of unknown length."""
        order = self.order
        if not order.source.length:
            return 0
        return max(1, order.length - 1) if order.may_end_short else order.length

    def read(self, turn: int, index: int) -> StepPart:  # noqa: ARG002
        order = self.order
        self._last = self._draw(self)
        number, is_compared = self._last
        if self.full_batches:
            number %= self.full_batches
        if not is_compared:
            self._examples.clear()
            return replace(super().read(0, number), ends_pass=False)
        if number not in self._examples:
            batch = order.seek(0, number)
            examples = iter(order.source.fetch([item for items in batch for item in items]))
            self._examples[number] = [list(islice(examples, len(items))) for items in batch]
        part = self._cut(self._examples[number], self._share)
        return part.with_inputs([self._collate(order.source.collate, each) for each in part.microbatches])

    def _create_sibling(self, *arguments: Any) -> PartLoader:
        loader = _CheckedLoader(lambda _: self._last, self._collate, *arguments)
        loader._examples = self._examples
        return loader
