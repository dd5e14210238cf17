"""Split batches in transformers' `Trainer`.

The Trainer finds the end of a step by counting its microbatches. So it still gets as many entries as it asks for. All
but the last are padding, and the last is this process's `StepPart`.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
import transformers
from packaging.version import Version
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.integrations import compat
from anabranch.integrations.feed.cutting import StepPart, weigh_by_tokens
from anabranch.integrations.feed.recipe import LossDivisor, check_one_microbatch, propose_recipe
from anabranch.integrations.feed.source import ExampleSource
from anabranch.integrations.feed.split_feed import SplitFeed
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.joined import JoinedTrainer
from anabranch.integrations.frameworks.transformers.padding import pad_step
from anabranch.utils.notices import notice

STEPS_AT_END_OF_STREAM = Version(transformers.__version__) >= Version("5.27.1")
"""Whether the Trainer ends a step with the last microbatch of a stream, even if it has counted too few."""

_IGNORED_LABEL = -100
_LOSS_BUCKETS = 24  # Their sums and weights fill one poll. A log of at most this many steps is exact.


class TrainerSplit:
    """The batches and losses of a `trainer` with that `loader`. Construction checks that they can be divided."""

    def __init__(self, trainer: Any, loader: Any) -> None:
        args = trainer.args
        self._trainer = trainer
        self._source = ExampleSource(loader, args.world_size)
        # GRPO compares the completions of each prompt, and cuts a batch of its loader into microbatches itself.
        cuts = 1 if self._source.has_own_batches else max(1, self._source.microbatch // args.train_batch_size)
        group = math.lcm(getattr(trainer, "num_generations", 1), cuts)
        if group > 1 and args.world_size > 1:
            raise UsageError(
                f"{type(trainer).__name__} needs equal batches in all its processes, so a site of several cannot take "
                "a share. Start a site for each process, or remove split_batches."
            )
        accumulate = args.gradient_accumulation_steps if group == 1 else 1
        self._own = propose_recipe(self._source, trainer.model, args.world_size, accumulate, group)
        if accumulate > 1 and not self._source.length and not STEPS_AT_END_OF_STREAM and args.process_index == 0:
            notice(
                f"Alone, transformers {transformers.__version__} takes no step on the short last batch of a stream, "
                "and adds its gradient to the next pass. The sites take that step, as transformers 5.27.1 does."
            )
        self._losses = list[tuple[int, Tensor, float]]()  # each step since the last log, its loss and its items

    def take_share(self, attachment: Attachment, job: JoinedTrainer, feed: SplitFeed) -> None:
        """Agree on the job's batch, and patch the trainer for as long as `attachment` lasts. Collective."""
        self._job = job
        self._feed = feed
        divisor = LossDivisor(self._trainer.accelerator.gradient_accumulation_steps, is_settled=False)
        if job.stored_divisor:
            divisor = LossDivisor(job.stored_divisor, is_settled=True)
        self._loader = self._feed.open(self._source, self._own, divisor=divisor)
        set_loss_divisor(attachment, self._trainer, self._feed.loss_divisor)
        attachment.undo.callback(self._loader.close)
        if self._own.group > 1:
            check_one_microbatch(self._own, self._loader.order.recipe)
        attachment.intercept(self._trainer, "training_step", self._train)
        attachment.intercept(self._trainer, "floating_point_ops", _add_over_entry)
        attachment.intercept(self._trainer, compat.COUNT_INPUT_TOKENS, _add_over_entry)
        attachment.wrap(self._trainer, compat.LOG_SAVE_EVALUATE, self._logging)

    def get_batches(self, get_batch_samples: Any, _: object, count: int, *args: Any) -> tuple[list[Any], Any]:
        """Return `count` entries for the trainer's next step, and the tokens that `get_batch_samples` counts."""
        part = self._read_step(count)
        counted = (each.inputs if each.weight else _without_labels(each.inputs) for each in part.microbatches)
        batches, tokens = get_batch_samples(counted, len(part.microbatches), *args)
        pairs = zip(part.microbatches, batches, strict=True)
        part = part.with_inputs([x if each.weight else each.inputs for each, x in pairs])
        if (own_tokens := read_loss_tokens(self._trainer, tokens)) is not None:
            if self._trainer.args.average_tokens_across_devices:
                part = weigh_by_tokens(part, own_tokens, own_tokens)
            else:
                processes = self._feed.processes
                part = weigh_by_tokens(part, own_tokens, processes.sum(own_tokens)[0], processes.size)
        self._feed.count_part(part)
        return pad_step([part], count), tokens

    def _read_step(self, count: int) -> StepPart:
        step = self._trainer.state.global_step
        if self._own.group == 1:
            return self._loader.read(0, step)
        accumulate = self._trainer.args.gradient_accumulation_steps
        length = self._loader.order.length
        turn, index = divmod(step, math.ceil(length / accumulate)) if length else (0, step)
        parts = [self._loader.read(turn, index * accumulate + number) for number in range(count)]
        return replace(parts[-1], microbatches=tuple(each for part in parts for each in part.microbatches))

    def _train(self, training_step: Any, model: Any, part: Any, *args: Any, **kwargs: Any) -> Any:
        if not isinstance(part, StepPart):
            return training_step(model, part, *args, **kwargs)
        trainer = self._trainer
        accelerator = trainer.accelerator
        total = torch.zeros((), device=trainer.args.device)
        trainer.current_gradient_accumulation_steps = len(part.microbatches)
        for microbatch in part.microbatches:
            accelerator.sync_gradients = microbatch is part.microbatches[-1]
            self._feed.begin_microbatch(microbatch)
            with nullcontext() if accelerator.sync_gradients else accelerator.no_sync(model):
                loss = training_step(model, microbatch.inputs, *args, **kwargs)
            if microbatch.weight:
                total += microbatch.weight * loss
        self._losses.append((trainer.state.global_step, total, part.items))
        if part.ends_pass and not self._source.length:
            trainer.control.should_epoch_stop = True
        return total

    @contextmanager
    def _logging(self) -> Iterator[None]:
        if self._trainer.control.should_log:
            self.share_loss()
        yield

    def share_loss(self) -> None:
        """Replace the trainer's losses since its last log with those of the whole batches. Collective."""
        if not self._losses:
            return
        processes = self._feed.processes
        losses = processes.sum(*torch.stack([loss for _, loss, _ in self._losses]).tolist())
        steps = Counter[int]()
        sums: Any = Counter()
        for (step, _, items), loss in zip(self._losses, losses, strict=True):
            steps[bucket := step % _LOSS_BUCKETS] += 1
            if math.isfinite(loss) or not self._trainer.args.logging_nan_inf_filter:
                sums.update({f"loss {bucket}": items * loss / processes.size, f"items {bucket}": items})
        self._losses.clear()
        totals: Any = Counter()
        for answer in self._job.gather("loss", sums, self._trainer.state.global_step).values():
            totals.update(answer)
        if means := [totals[f"loss {x}"] / totals[f"items {x}"] for x in steps.elements() if totals[f"items {x}"]]:
            compat.set_unlogged_loss(self._trainer, sum(means) / len(means) * steps.total())


def read_loss_tokens(trainer: Any, tokens: Any) -> float | None:
    """Return the `tokens` that `trainer` has counted for a step, or None unless it divides its losses by them."""
    if tokens is None or getattr(trainer, "loss_is_scaled_for_ga", None) is False:
        return None
    return float(torch.as_tensor(tokens).flatten()[0])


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


def _without_labels(inputs: Any) -> Any:
    if not isinstance(inputs, Mapping):
        return inputs
    names = [name for name in ("labels", "shift_labels") if isinstance(inputs.get(name), Tensor)]
    return {**inputs, **{name: torch.full_like(inputs[name], _IGNORED_LABEL, dtype=torch.int64) for name in names}}
