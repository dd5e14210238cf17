"""Split batches in transformers' `Trainer`.

The Trainer finds the end of a step by counting its microbatches. So it still gets as many entries as it asks for. All
but the last are padding, and the last is this process's `StepPart`. Before transformers 5.27.1, only that count ends a
step, so a site that has skipped steps pads its short ones too.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import torch
import transformers
from packaging.version import Version
from torch import Tensor
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.feed.cutting import StepPart
from anabranch.feed.recipe import FirstSite, check_one_microbatch, describe_unsplit, propose_recipe
from anabranch.feed.rows import open_source
from anabranch.feed.split_feed import SplitFeed
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.epochs import EpochStart
from anabranch.integrations.frameworks.joined import JoinedTrainer
from anabranch.integrations.frameworks.transformers.losses import TrainerLosses
from anabranch.utils import framework_compat as compat
from anabranch.utils.notices import notice

STEPS_AT_END_OF_STREAM = Version(transformers.__version__) >= Version("5.27.1")
"""Whether the Trainer ends a step with the last microbatch of a stream, even if it has counted too few."""

T = TypeVar("T")

_PADDING = object()
_LOSS_BUCKETS = 24  # Their sums and weights fill one poll. A log of at most this many steps is exact.


class TrainerSplit:
    """The batches and losses of a `trainer` with that `loader`. Construction checks that they can be divided.

    Attributes:
        start: The last epoch that has begun early, because a callback has ended the one before.
    """

    def __init__(self, trainer: Any, loader: Any) -> None:
        args = trainer.args
        self._trainer = trainer
        self._source = open_source(loader, args.world_size, args.gradient_accumulation_steps)
        # GRPO compares the completions of each prompt, and cuts a batch of its loader into microbatches itself.
        cuts = 1 if self._source.has_own_batches else max(1, self._source.microbatch // args.train_batch_size)
        group = math.lcm(getattr(trainer, "num_generations", 1), cuts)
        if group > 1 and args.world_size > 1:
            raise UsageError(
                f"{type(trainer).__name__} needs equal batches in all its processes, so a site of several cannot take "
                f"a share. Start a site for each process, or {describe_unsplit()}."
            )
        accumulate = args.gradient_accumulation_steps if group == 1 else 1
        self._own = propose_recipe(self._source, args.world_size, accumulate, group)
        if accumulate > 1 and not self._source.length and not STEPS_AT_END_OF_STREAM and args.process_index == 0:
            notice(
                f"Alone, transformers {transformers.__version__} takes no step on the short last batch of a stream, "
                "and adds its gradient to the next pass. The sites take that step, as transformers 5.27.1 does."
            )
        self._logged = list[tuple[int, Tensor, float]]()  # each step since the last log, its loss and its items

    def take_share(self, attachment: Attachment, job: JoinedTrainer, feed: SplitFeed) -> None:
        """Agree on the job's batch, and patch the trainer for as long as `attachment` lasts. Collective."""
        self._job = job
        self._feed = feed
        self._replica = attachment.replica
        self.start = EpochStart(feed.notes)
        args = self._trainer.args
        this_site = FirstSite(
            self._trainer.accelerator.gradient_accumulation_steps, args.world_size, max(1, args.n_gpu)
        )
        self._loader = feed.open(self._source, self._own, own=this_site, stored=job.stored_first)
        self._whole_loader = self._loader.for_whole_batches()
        attachment.undo.callback(self._loader.close)
        attachment.undo.callback(self._whole_loader.close)
        first = feed.first
        assert first is not None
        self._is_like_first = this_site[1:] == first[1:]
        set_loss_divisor(attachment, self._trainer, first.divisor)
        self._losses = TrainerLosses(attachment, self._trainer, feed.processes, first, feed.measured)
        self._losses.reads_prepared_count = self._own.group > 1
        if self._own.group > 1:
            check_one_microbatch(self._own, self._loader.order.recipe)
        else:
            feed.check_parts(self._losses)
        if self._own.batch != self._loader.order.recipe.batch:
            job.keep_stored_epochs()
        attachment.intercept(self._trainer, "training_step", self._train)
        attachment.intercept(self._trainer, "floating_point_ops", _add_over_entry)
        attachment.intercept(self._trainer, compat.COUNT_INPUT_TOKENS, _add_over_entry)
        attachment.wrap(self._trainer, compat.LOG_SAVE_EVALUATE, self._logging)

    def make_unread_loader(self, length: int) -> DataLoader[Any]:
        """Return a loader of that `length` for the trainer, which must not read or reseed its own."""
        unread: Any = range(length)
        # It draws a seed as the trainer's own would. A check would take that for noise of the last step.
        is_drawn = self._loader.order.is_own or self._feed.is_endless
        return DataLoader(unread, generator=torch.Generator() if is_drawn else None)

    @property
    def has_epochs(self) -> bool:
        """Whether the trainer's epochs have a known length, of which a callback may leave out the rest."""
        return bool(self._source.length and self._job.epoch_steps) and not self._feed.is_endless

    def get_batches(self, count: int) -> tuple[list[Any], Any]:
        """Return `count` entries for the trainer's next step, and the tokens that it passes to their losses."""
        prepare = partial(self._prepare_part, count)
        part, tokens = self._run_within_memory(prepare, prepare)
        return pad_step([part], count), tokens

    def _run_within_memory(self, work: Callable[[], T], restart: Callable[[], T]) -> T:
        if self._trainer.args.auto_find_batch_size:  # The trainer starts again by itself.
            return work()
        return self._feed.run_within_memory(self._loader, work, restart)

    def _prepare_part(self, count: int) -> tuple[StepPart, Any]:
        part, tokens = self._losses.load(self._read_step(count))
        feed = self._feed
        is_alone = feed.share.fraction == 1 and self._is_like_first and not (part.is_cut or feed.may_compare(part))
        if is_alone or self._own.group > 1:  # It trains just as the first site would, so it needs no weights.
            self._scale = self._losses.scales.assume(tokens)
        else:
            self._scale = self._losses.scales.find(part.microbatches[0].inputs, tokens)
        feed.prepare_part(part, self._loader)
        part, tokens = self._losses.weigh(part, tokens, self._scale, self._load_whole)
        self._feed.count_part(part)
        return part, tokens

    @property
    def _position(self) -> int:
        """The number of the trainer's next step, if no epoch had ended early."""
        step = max(int(self._trainer.state.global_step), self._replica.steps)  # It may have rejoined within a step.
        return step + self.start.count_left_out(self._job.epoch_steps)

    def _load_whole(self) -> list[Any]:
        return [each.inputs for each in self._whole_loader.read(0, self._position).microbatches]

    def _read_step(self, count: int) -> StepPart:
        step = self._position
        if self._own.group == 1:
            return self._loader.read(0, step)
        accumulate = self._trainer.args.gradient_accumulation_steps
        length = self._loader.order.length
        turn, index = divmod(step, math.ceil(length / accumulate)) if length else (0, step)
        parts = [self._loader.read(turn, index * accumulate + number) for number in range(count)]
        microbatches = tuple(each for part in parts for each in part.microbatches)
        return replace(parts[-1], microbatches=microbatches, is_cut=False)  # Its groups are compared only within.

    def _train(self, training_step: Any, model: Any, part: Any, *args: Any, **kwargs: Any) -> Any:
        if not isinstance(part, StepPart):
            return training_step(model, part, *args, **kwargs)
        trainer = self._trainer
        tokens = args[0] if args else kwargs.get("num_items_in_batch")

        def train(part: StepPart, tokens: Any) -> Tensor:
            return self._losses.train(model, part, tokens, self._scale, self._feed.weights)

        def restart() -> Tensor:
            return train(*self._prepare_part(1))

        def repeat() -> None:
            self._logged.pop()
            self._note_loss(self._run_within_memory(restart, restart))

        total = self._run_within_memory(partial(train, part, tokens), restart)
        self._note_loss(total)
        if self._own.group == 1:  # GRPO keeps its completions for several steps.
            self._feed.restart = repeat
        if part.ends_pass and not self._source.length:
            trainer.control.should_epoch_stop = True
        return total

    def _note_loss(self, loss: Tensor) -> None:
        count = self._feed.weights.count()
        items = count.items if count.terms is None else count.terms
        is_spare = self._feed.share.is_spare or not self._feed.share.positions
        self._logged.append((self._trainer.state.global_step, loss, 0.0 if is_spare else items))

    @contextmanager
    def _logging(self) -> Iterator[None]:
        if self._trainer.control.should_log:
            self.share_loss()
        yield

    def share_loss(self) -> None:
        """Replace the trainer's losses since its last log with those of the whole batches. Collective."""
        if not self._logged:
            return
        processes = self._feed.processes
        losses = processes.sum(*torch.stack([loss for _, loss, _ in self._logged]).tolist())
        steps = Counter[int]()
        sums: Any = Counter()
        for (step, _, items), loss in zip(self._logged, losses, strict=True):
            steps[bucket := step % _LOSS_BUCKETS] += 1
            if math.isfinite(loss) or not self._trainer.args.logging_nan_inf_filter:
                sums.update({f"loss {bucket}": items * loss / processes.size, f"items {bucket}": items})
        self._logged.clear()
        totals: Any = Counter()
        for answer in self._job.gather("loss", sums, self._trainer.state.global_step).values():
            totals.update(answer)
        if means := [totals[f"loss {x}"] / totals[f"items {x}"] for x in steps.elements() if totals[f"items {x}"]]:
            compat.set_unlogged_loss(self._trainer, sum(means) / len(means) * steps.total())


def pad_step(entries: list[Any], count: int) -> list[Any]:
    """Return the `entries` of a step, after as much padding as makes them `count`."""
    return [_PADDING] * (count - len(entries)) + entries


def ignore_padding(attachment: Attachment, trainer: Any) -> None:
    """Keep the padding from the methods of `trainer`, for as long as `attachment` lasts."""

    def train(training_step: Any, model: Any, entry: Any, *args: Any, **kwargs: Any) -> Any:
        if entry is not _PADDING:
            return training_step(model, entry, *args, **kwargs)
        trainer.current_gradient_accumulation_steps -= 1  # The trainer divides its losses by this.
        return torch.zeros((), device=trainer.args.device)

    attachment.intercept(trainer, "training_step", train)
    for name in ("floating_point_ops", compat.COUNT_INPUT_TOKENS):
        attachment.intercept(trainer, name, lambda count, entry: 0 if entry is _PADDING else count(entry))


def set_loss_divisor(attachment: Attachment, trainer: Any, divisor: int) -> None:
    """Let Accelerate divide each loss of `trainer` by `divisor`, for as long as `attachment` lasts.

    The trainer has by then divided by its accumulation. Up to transformers 5.5.0, it lets Accelerate do so again.
    """
    accelerator = trainer.accelerator
    attachment.undo.callback(
        setattr, accelerator, "gradient_accumulation_steps", accelerator.gradient_accumulation_steps
    )
    accelerator.gradient_accumulation_steps = divisor


def _add_over_entry(count: Any, entry: Any) -> Any:
    return sum(count(each.inputs) or 0 for each in entry.microbatches) if isinstance(entry, StepPart) else count(entry)
