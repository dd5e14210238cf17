"""The loader that `Spread.prepare` returns, and the epochs of a loop that uses it."""

import math
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from itertools import chain, islice, repeat
from typing import Any

import torch
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.feed.base import Order, OrderWishes, iter_for_loop
from anabranch.feed.loaders import END_OF_DATA, find_length
from anabranch.loop.loop_batches import LoopBatches
from anabranch.loop.progress import LoopProgress
from anabranch.loop.setup import Setup
from anabranch.models.state import ModuleState
from anabranch.utils.copy_on_write import is_identical
from anabranch.utils.framework_compat import allow_scheduler_step
from anabranch.utils.notices import notice
from anabranch.utils.own_time import iter_as_own
from anabranch.utils.status import announce
from anabranch.utils.torch_compat import to_local

_MAX_SPARE_PASSES = 10_000


@dataclass(eq=False)
class _Source:
    """A user's `loader` with its `order` and its `own_length`. `index` is its place in `Passes.lengths`."""

    loader: Any
    order: Order
    own_length: int
    index: int
    stream: Iterator[Any] | None = None  # A stream continues in the next pass, since it may be endless.
    side_passes: int = 0
    was_skipped: bool = False


class PreparedLoader[T]:
    """A loader that yields one of the job's passes each time. Other attributes are those of the original loader.

    Create it with `Spread.prepare`.
    """

    def __init__(self, epochs: "Epochs", source: _Source) -> None:
        self._epochs = epochs
        self._source = source

    @property
    def was_skipped(self) -> bool:
        """Whether the last pass was empty, because the job had already finished it."""
        return self._source.was_skipped

    def set_epoch(self, epoch: int) -> None:
        """Name the next `epoch`, counted from 0. Only a loop that resumes by itself at a later epoch needs this."""
        self._epochs.set_turn(epoch)
        self._source.order.set_epoch(epoch)

    def __iter__(self) -> Iterator[T]:
        return self._epochs.iter_pass(self._source)

    def __len__(self) -> int:
        if length := self._epochs.count_loader_batches(self._source):
            return length
        raise TypeError("This stream has no length. Pass steps_per_epoch to spread.")

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(getattr(vars(self).get("_source"), "loader", None), name)

    def __setattr__(self, name: str, value: object) -> None:
        is_original = not name.startswith("_") and hasattr(self._source.loader, name)  # such as a switch for mixup
        if is_original and not isinstance(self._source.loader, DataLoader):
            setattr(self._source.loader, name, value)
        else:
            super().__setattr__(name, value)


class Epochs:
    """The passes of a loop over its prepared loaders, until `undo` closes. The methods are collective.

    Args:
        setup: The arguments of `spread`.
        progress: The loop's position.
        batches: What hands each batch to the loop.
        state: The module's buffers and changed frozen parameters.
        undo: The stack that `finish` closes.
    """

    def __init__(
        self, setup: Setup, progress: LoopProgress, batches: LoopBatches, state: ModuleState, undo: ExitStack
    ) -> None:
        self._setup = setup
        self._progress = progress
        self._batches = batches
        self._passes = progress.passes
        self._state = state
        self._sources = list[_Source]()
        self._current: _Source | None = None
        self._is_in_pass = False
        self._has_run_out = False
        self._has_taken_missing = False  # whether the present pass has ended with steps that other sites had in it
        self._is_closed = False
        self._trains_in_training_mode = False
        self._counted_steps = 0  # those that the loop itself had taken before the present pass
        self._preserved_at = -1
        self._spare_passes = 0
        self._said = set[str]()
        undo.callback(self._close)

    def prepare(self, loader: Any, *, keep_order: bool, multiple_of: int) -> PreparedLoader[Any]:
        """Return the prepared form of `loader`."""
        if isinstance(loader, PreparedLoader):
            loader = loader._source.loader
        if not (isinstance(loader, Iterable) or hasattr(loader, "__getitem__")) or isinstance(loader, torch.nn.Module):
            raise UsageError(f"prepare takes only a loader, such as a DataLoader, but got {type(loader).__name__}.")
        progress = self._progress
        progress.begin_passes()
        if source := next((each for each in self._sources if each.loader is loader), None):
            return PreparedLoader(self, source)
        own_length = find_length(loader)
        # A loop may make a new loader for each epoch.
        earlier = next((each for each in self._sources if each.own_length == own_length), None)
        if earlier and getattr(earlier.loader, "dataset", None) is getattr(loader, "dataset", None):
            earlier.order.close()
        index = earlier.index if earlier else len(self._sources)
        with (
            self._setup.guard(is_whole=True) if self._setup.split else nullcontext()
        ):  # Split batches wait for other sites.
            wishes = OrderWishes(keep_order, permutes_batches=True, multiple_of=multiple_of)
            order = progress.feed.open_order(loader, progress.seed, wishes, index)
        order.leave_epochs_to_script()
        if not earlier:
            order.report()
        source = _Source(loader, order, own_length, index)
        self._sources[source.index : source.index + 1] = [source]
        if not earlier:
            self._agree_on_length(source)
        return PreparedLoader(self, source)

    def _agree_on_length(self, source: _Source) -> None:
        workers = self._progress.workers
        own_length = source.order.length
        if source.index == len(self._passes.lengths):
            with self._setup.guard():
                [length] = workers.max(self._setup.steps_per_epoch or own_length)
                answers = workers.gather("pass", self._progress.steps, {"length": length})
            self._passes.lengths.append(int(max(each["length"] for each in answers.values())))
        length = self.count_batches(source)
        if own_length not in (0, length):
            effect = "repeats some of its data" if length > own_length else "needs several passes for its data"
            text = f"A pass of the job has {length:,} batches, and this loader {own_length:,}, so it {effect}."
            self._say_once(announce, text)

    def count_batches(self, source: _Source) -> int:
        """Return the number of batches in a pass over `source`, or 0 if that is not known."""
        if self._is_closed:
            return find_length(source.loader)
        length = self._passes.lengths[source.index]
        if self._setup.steps_per_epoch and source.own_length:
            return math.ceil(source.order.length * length / self._setup.steps_per_epoch)
        return length

    def count_loader_batches(self, source: _Source) -> int:
        """Like `count_batches`, in the batches of the script's own loader. The order's may be whole steps."""
        length = self.count_batches(source)
        return length if self._is_closed else source.order.count_loader_batches(length)

    def set_turn(self, epoch: int) -> None:
        """Let the loop's first pass have the number `epoch`, if the loop has loaded a checkpoint of its own."""
        # Any other loop runs through all epochs, and may count them from 1.
        if self._setup.events.has_loaded_itself and self._current is None:
            self._passes.turn = epoch

    def iter_pass(self, source: _Source) -> Iterator[Any]:
        """Yield the batches of the loop's next pass over `source`."""
        if self._is_closed and not self._progress.has_ended:
            raise UsageError("This loader belongs to a loop that was interrupted. Call spread and prepare again.")
        if self._is_closed:
            yield from source.loader
        elif self._is_beside_training(source):
            yield from self._iter_side_pass(source)
        elif self._progress.feed.is_endless:
            batches = (x for x in source.order.iter_batches(0, 0) if x is not END_OF_DATA)
            checked = self._progress.feed.iter_checked_pass(batches, self.count_batches(source))
            yield from iter_as_own(x for batch in checked for x in self._batches.hand_out(batch))
        else:
            self._begin_pass(source)
            try:
                yield from iter_as_own(self._iter_training_pass(source))
            finally:
                self._is_in_pass = False
                self._progress.on_pass(True)
                self._publish_end()

    def _close(self) -> None:
        self._is_closed = True
        for source in self._sources:
            source.stream = None
            source.order.close()

    # Passes that are no epochs.

    def _is_beside_training(self, source: _Source) -> bool:
        """Return whether `source` is about to be evaluated, or to be read within a pass over another loader."""
        if not torch.is_grad_enabled():
            return True
        if self._current is None or source is self._current:
            return False
        evaluates = self._trains_in_training_mode and not self._setup.module.training
        return self._is_in_pass or (evaluates and source.index != self._current.index)

    def _iter_side_pass(self, source: _Source) -> Iterator[Any]:
        if self._is_in_pass and source is not self._current and torch.is_grad_enabled():
            source.side_passes += 1
            batches = source.order.iter_batches(self._progress.steps + source.side_passes, 0)
            taken = islice((x for x in batches if x is not END_OF_DATA), self.count_batches(source) or None)
            return chain.from_iterable(map(iter_for_loop, taken))
        if source.own_length not in (0, self.count_loader_batches(source)):
            self._say_once(
                notice,
                f"An evaluation reads the {source.own_length:,} batches of a prepared loader, but len() gives the "
                f"job's {self.count_loader_batches(source):,}. Evaluate with the original loader.",
            )
        loader: Iterable[Any] = source.loader
        return iter(loader)

    # Epochs.

    def _estimate_steps(self, source: _Source) -> float:
        length = self._passes.lengths[source.index]
        return length if self._setup.steps_per_epoch else self._passes.estimate_steps(length, self._progress.length)

    def _end_pass(self) -> None:
        """Move on to the next pass, unless the loop has only looked at the batches of the last one."""
        progress = self._progress
        passes = self._passes
        progress.end_open_step(may_alternate=False)
        self._publish_end()
        source = self._current
        self._current = None
        trained = progress.own_steps - self._counted_steps
        if source is None:
            return
        if not (trained or source.was_skipped or (self._has_run_out and progress.steps > passes.start)):
            self._say_once(
                announce,
                "The loop has read its prepared loader without taking a step. After a resume or a late start, such a "
                "pass would be empty. Use the original loader for it, or torch.no_grad().",
            )
            source.order.repeat_pass()
            return
        if trained and passes.turn == passes.number and trained == progress.steps - passes.start:
            passes.count_pass(passes.lengths[source.index], trained)
        place = progress.place
        is_end_known = self._has_taken_missing or (place and place.is_at(passes.turn, progress.steps))
        self._has_taken_missing = False
        passes.turn += 1
        if is_end_known and passes.turn == passes.number + 1 and not progress.has_ended:
            passes.begin(passes.turn, progress.steps)
        if not progress.has_ended:
            passes.advance(self._estimate_steps(source), progress.steps)

    def _begin_pass(self, source: _Source) -> None:
        progress = self._progress
        passes = self._passes
        progress.begin_training()
        progress.begin_passes()
        self._end_pass()
        if not progress.has_ended:
            passes.advance(self._estimate_steps(source), progress.steps)
        elif passes.turn > passes.number:
            self._count_spare_pass(source)
        progress.on_pass(False)
        passes.run_deferred(passes.turn)
        passes.is_behind = False
        self._current = source
        self._is_in_pass = True
        self._has_run_out = False
        self._counted_steps = progress.own_steps
        self._trains_in_training_mode = self._setup.module.training
        source.was_skipped = True
        if find_length(source.loader) != source.own_length:
            text = (
                f"The loader's length has changed, but a pass keeps its {self.count_loader_batches(source):,} batches."
            )
            self._say_once(notice, text)

    def _count_spare_pass(self, source: _Source) -> None:
        passes = self._passes
        steps = self._progress.steps
        if passes.start + (passes.turn - passes.number) * self._estimate_steps(source) < steps:
            return  # The job has taken it without this site.
        self._spare_passes += 1
        text = f"The job has ended after its {steps:,} steps, so further passes over the loader are empty."
        if self._spare_passes > _MAX_SPARE_PASSES:
            raise UsageError(f"{text} End the loop when replica.steps reaches that number, or use replica.batches.")
        self._say_once(notice, f"{text} To train in all epochs, raise steps or remove it.")

    def _iter_training_pass(self, source: _Source) -> Generator[Any]:
        progress = self._progress
        passes = self._passes
        counts_steps = bool(self._setup.steps_per_epoch)
        batches = None
        batch = None
        position = 0
        skipped_steps = None
        while not (progress.has_ended or passes.turn < passes.number):
            has_jumped = skipped_steps != (skipped_steps := progress.steps - progress.own_steps)
            pass_steps = self._estimate_steps(source)
            place = progress.place
            if place and 0 < place.step <= progress.steps and place.job.turn > passes.number:
                passes.begin(place.job.turn, place.step - math.ceil(place.job.position / passes.pace))
                continue
            if has_jumped:  # If the job has gone back, this pass gets longer.
                passes.advance(pass_steps, progress.steps if math.isinf(pass_steps) else math.inf)
            taken = progress.steps - passes.start
            is_partial = taken != progress.own_steps - self._counted_steps
            target = self._batches.find_position(passes.turn, None if has_jumped else position, self._estimate_position)
            is_certain = progress.owes_update or (place and place.is_at(passes.turn, progress.steps))
            if (counts_steps or (is_partial and not is_certain)) and taken >= pass_steps:
                yield from self._take_missing_steps(source)
                break
            length = self.count_batches(source)
            if 0 < length <= target and not (counts_steps and taken):
                # A loop that has begun within the pass cannot tell its last batch from the index.
                if is_partial and taken + 1 == pass_steps and passes.ends_with_short_step(length):
                    yield from self._batches.pass_step(self._open(source, 0) if batch is None else repeat(batch))
                yield from self._take_missing_steps(source)
                break
            if progress.skip_idle_step():
                continue
            if batches is None or (self._setup.split and (has_jumped or target != position)):
                batches = self._open(source, target)
                position = target
            batch = next(islice(batches, max(0, target - position), None), END_OF_DATA)
            if batch is END_OF_DATA:
                passes.lengths[source.index] = target
                yield from self._take_missing_steps(source)
                break
            position = target + 1
            source.was_skipped = False
            with self._batches.standing_at(passes.turn, position, ends_pass=position == length):
                repeated = yield from self._batches.hand_out(batch, ends_pass=position == length)
            if repeated:
                position = max(0, position - repeated)
                batches = None
        self._has_run_out = True
        source.order.end_pass()
        self._leave_pass(source)

    def _estimate_position(self, steps: int) -> int:
        return round((steps - self._passes.start) * self._passes.pace)

    def _take_missing_steps(self, source: _Source) -> Iterator[Any]:
        """At the end of a pass, take the steps that other sites have in it, because this loop has skipped batches."""
        progress = self._progress
        passes = self._passes
        sites = self._setup.elastic_group
        length = self.count_batches(source)
        if not (sites and length and progress.is_in_loop_thread) or self._setup.steps_per_epoch:
            return
        if not (progress.owes_update or passes.may_lack_steps(length, progress.steps - passes.start)):
            return
        # Sites that add their batches may accumulate differently, and so have passes with other steps.
        last_step = math.inf if self._setup.split else passes.start + passes.count_most_steps(length)
        while not progress.has_ended and (steps := progress.steps) < last_step:
            with self._setup.guard(is_whole=True):
                if not sites.membership.board.has_longer_pass(passes.turn, steps):
                    return
            yield from self._batches.pass_step(self._open(source, 0))
            if progress.steps != steps + 1:
                return
            self._has_taken_missing = True
            self._say_once(notice, "This loop has skipped a batch, so a step of that pass lacks this site's examples.")

    def _publish_end(self) -> None:
        """Tell the other sites that the loop is past its present pass, if it has trained in that or skipped it."""
        sites = self._setup.elastic_group
        passes = self._passes
        source = self._current
        if sites and source and (source.was_skipped or self._progress.steps > passes.start or self._has_run_out):
            sites.membership.board.end_pass(passes.turn, 0 if passes.is_behind else self._progress.steps)

    def _leave_pass(self, source: _Source) -> None:
        progress = self._progress
        passes = self._passes
        is_partial = progress.steps - passes.start != progress.own_steps - self._counted_steps
        end = passes.start + (1 + passes.turn - passes.number) * self._estimate_steps(source)
        passes.is_behind = passes.turn < passes.number or (is_partial and progress.steps > end)
        for optimizer in self._setup.optimizers if source.was_skipped else ():
            allow_scheduler_step(optimizer)
        if self._preserved_at == progress.steps:
            return
        self._preserved_at = progress.steps
        if passes.turn < passes.number:
            passes.defer(self._preserve(with_trained=True))
        if progress.has_ended and not progress.own_steps and not self._setup.elastic_group:
            # A finished loop was saved after the code that follows its last epoch.
            passes.defer(self._preserve(with_trained=False), until_end=True)

    def _preserve(self, *, with_trained: bool) -> Callable[[], None]:
        """Copy the module's state and its averages to the host, and return a function that restores their values."""
        setup = self._setup
        steps = self._progress.steps
        with setup.guard():
            trained = {name: p for name, p in setup.module.named_parameters() if with_trained and p.requires_grad}
            tensors = self._state.tensors() | trained | (setup.averages.state_dict() if setup.averages else {})
            saved = {name: to_local(x).detach().to("cpu", copy=True) for name, x in tensors.items()}

        def restore() -> None:
            if self._progress.steps != steps:  # Another state has arrived.
                return
            with setup.guard():
                for name, tensor in (self._state.tensors() | trained).items():
                    x = to_local(tensor)
                    if name in saved and x.shape == saved[name].shape and not is_identical(x, saved[name]):
                        x.copy_(saved[name])
                if setup.averages:
                    setup.averages.load(saved)

        return restore

    def _open(self, source: _Source, skipped: int) -> Iterator[Any]:
        """Return the batches from the place `skipped` in the present pass. They end only if its length is unknown."""
        passes = self._passes
        length = self.count_batches(source)
        if own_length := source.order.length:
            stride = length if length < own_length else math.ceil(length / own_length) * own_length
            batches = source.order.iter_batches(*divmod(passes.turn * stride + skipped, own_length))
        elif length and self._setup.split:  # All sites must be at one place in the stream.
            by_steps = round(self._progress.steps * passes.pace)
            drawn = by_steps if self._setup.steps_per_epoch else passes.turn * length + skipped
            batches = source.order.iter_batches(0, drawn)
        elif length:
            source.stream = source.stream or source.order.iter_batches(0, round(self._progress.steps * passes.pace))
            batches = source.stream
        else:
            source.stream = source.order.iter_batches(passes.turn, skipped)
            return self._iter_longest_stream(source.stream)
        return (batch for batch in batches if batch is not END_OF_DATA)

    def _iter_longest_stream(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Yield `batches` until the streams of all sites have ended once."""
        progress = self._progress
        sites = self._setup.elastic_group
        has_ended = False
        asked_at = None
        for batch in batches:
            if batch is END_OF_DATA:
                has_ended = True
            else:
                yield batch
            if has_ended and asked_at != progress.steps:
                asked_at = progress.steps
                with self._setup.guard():
                    if not sites or len(progress.workers.gather("end", asked_at, {})) >= len(sites.membership.members):
                        return

    def _say_once(self, show: Callable[[str], None], text: str) -> None:
        if text not in self._said and self._progress.workers.process == 0:
            self._said.add(text)
            show(text)
