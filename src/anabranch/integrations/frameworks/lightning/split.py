"""Split batches in Lightning's `Trainer`.

Lightning finds the end of a step by the index of its batch. So the microbatches of this process take the last indices
of each step, and the earlier ones are only counted. If a lack of memory has made more microbatches than indices, the
further ones follow a backward pass.
"""

import copy
import inspect
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from anabranch.errors import UsageError
from anabranch.feed.cutting import Microbatch, StepPart
from anabranch.feed.loaders import find_length
from anabranch.feed.pass_state import PassState
from anabranch.feed.recipe import FirstSite, describe_unsplit, propose_recipe
from anabranch.feed.rows import open_source
from anabranch.feed.source import ExampleSource
from anabranch.feed.split_feed import SplitFeed
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.epochs import EpochStart
from anabranch.integrations.frameworks.joined import JoinedTrainer, count_steps
from anabranch.integrations.frameworks.lightning.losses import LightningLosses, get_loss
from anabranch.integrations.frameworks.lightning.packages import find_classes
from anabranch.utils import framework_compat as compat


class FirstPass:
    """The random state with which `trainer` begins a pass over its loader, which it does before it tells a callback.

    Attributes:
        undo: Function that restores that state.
        is_reload: Whether the trainer would have begun this pass also without a resume, to reload for a new epoch.
    """

    def __init__(self, trainer: Any) -> None:
        loop = trainer.fit_loop
        load = getattr(loop, compat.BEFORE_FIRST_PASS)
        self.undo: Callable[[], None] = lambda: None
        self.is_reload = False

        def load_and_note() -> None:
            delattr(loop, compat.BEFORE_FIRST_PASS)
            load()
            state = PassState(compat.get_loaders(loop).flattened, is_plain=False)
            self.undo = partial(state.adopt, state.describe())
            epochs = loop.epoch_progress.current
            period = trainer.reload_dataloaders_every_n_epochs
            self.is_reload = bool(period and 0 < epochs.ready == epochs.processed and not epochs.ready % period)

        setattr(loop, compat.BEFORE_FIRST_PASS, load_and_note)


class LightningSplit:
    """The fetcher of the microbatches of `trainer`. Construction checks that its batches can be divided.

    Attributes:
        done: Whether the batch that was last fetched or counted ends its epoch. Lightning reads this.
        step_examples: The examples of the whole site in the present step.
        epoch_examples: Their sum since the caller has last reset it.
        start: The last epoch that has begun at an unusual step, or with a new loader.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._accumulate = trainer.accumulate_grad_batches
        self._source = _find_source(trainer, self._accumulate)
        self._own = propose_recipe(self._source, trainer.world_size, self._accumulate)
        self._step = -1
        self._part = StepPart((), 0)
        self._queue = deque[Microbatch]()  # those of the part that have yet to be computed
        self._index = 0  # that of the running batch
        self._later_indices = 0  # those of its step that follow it
        self.done = False
        self.step_examples = 0.0
        self.epoch_examples = 0.0

    def take_share(self, attachment: Attachment, job: JoinedTrainer, feed: SplitFeed) -> None:
        """Agree on the job's batch, for as long as `attachment` lasts. Collective."""
        trainer = self._trainer
        self._attachment = attachment
        self._feed = feed
        self.start = EpochStart(feed.notes)
        self.start.follow(attachment.replica.steps)
        this_site = FirstSite(processes=trainer.world_size)
        limit = self._find_limit()
        self._loader = feed.open(self._source, self._own, limit, this_site, job.stored_first, reloads=job.is_open)
        attachment.undo.callback(lambda: self._loader.close())
        self._losses = LightningLosses(attachment, trainer, feed.weights)
        feed.check_parts(self._losses)
        self._training_step = trainer.strategy.training_step
        attachment.intercept(trainer.strategy, "training_step", self._run_forward)
        attachment.intercept(trainer.strategy, "backward", self._run_backward)
        recipe = self._loader.order.recipe
        if self._own.batch != recipe.batch:
            job.keep_stored_epochs()
        self._origins = math.ceil(recipe.batch / recipe.microbatch)
        if self._source.has_own_batches:
            self._origins = max(1, round(recipe.batch / self._source.microbatch))
        needed = math.ceil(self._loader.count_pieces() / trainer.world_size)
        if needed > self._accumulate:  # This site may come to take the whole batch.
            attachment.replace(trainer, "accumulate_grad_batches", needed)
            self._stretch_validation()

    @property
    def draws_order(self) -> bool:
        """Whether the job itself draws what the trainer's loader would at the start of an epoch."""
        return self._loader.order.is_own

    def count_own_steps(self) -> int:
        """Return the steps that the trainer alone would take on its present loader, or 0 if that is not known."""
        return count_steps(self._trainer.num_training_batches, self._accumulate)

    def end_epoch_early(self) -> None:
        """Leave out the rest of the present epoch, and any step that has begun."""
        self._step = -1
        if not self._feed.is_endless:
            self.start.record(self._trainer.current_epoch + 1, self._trainer.global_step)

    def is_asked_to_end(self) -> bool:
        """Return whether the module ends its epoch at the trainer's next index, at which this process is idle."""
        module = self._trainer.lightning_module
        hook = type(module).on_train_batch_start
        if any(hook is getattr(kind, "on_train_batch_start", None) for kind in find_classes("LightningModule")):
            return False
        batch = copy.deepcopy(self._queue[0].inputs)  # The hook may change it.
        batch = self._trainer.strategy.batch_to_device(compat.prepare_transfer(module, batch))
        return bool(module.on_train_batch_start(batch, self._locate()[0]) == -1)

    def reload(self) -> None:
        """Take the batches from the loader that the trainer has just reloaded."""
        self._loader.close()
        self._source = _find_source(self._trainer, self._accumulate)
        self._loader = self._feed.open_further(self._source, limit=self._find_limit())
        self._stretch_validation()

    def _find_limit(self) -> int | None:
        batches = self._trainer.num_training_batches
        is_limited = batches < (find_length(self._trainer.train_dataloader) or math.inf)
        return batches * self._trainer.world_size if is_limited else None

    def _stretch_validation(self) -> None:
        trainer = self._trainer
        if isinstance(trainer.val_check_interval, int) and trainer.val_check_batch:
            batches = trainer.val_check_interval * trainer.accumulate_grad_batches // self._accumulate
            self._attachment.replace(trainer, "val_check_batch", batches)

    def fits_epoch(self, steps: int) -> bool:
        """Return whether the trainer's own epoch of that many `steps` has an index for every microbatch."""
        order = self._loader.order
        names = ("batch", "microbatch", "multiple")
        has_own_batch = all(getattr(order.recipe, name) == getattr(self._own, name) for name in names)
        has_own_batch &= self._feed.first == FirstSite(processes=self._trainer.world_size)
        return has_own_batch and order.length == steps and not self._source.has_own_batches

    def _locate(self) -> tuple[int, range]:
        """Return the index of the trainer's next batch, and the indices of its step."""
        trainer = self._trainer
        index = trainer.fit_loop.epoch_loop.batch_idx + 1
        start = index - index % trainer.accumulate_grad_batches
        return index, range(start, min(start + trainer.accumulate_grad_batches, trainer.num_training_batches))

    def has_microbatch(self) -> bool:
        """Return whether this process trains at the trainer's next index."""
        trainer = self._trainer
        index, indices = self._locate()
        if self._step != trainer.global_step:
            self._step = trainer.global_step
            part = self._feed.run_within_memory(self._loader, self._read_part, self._read_part)
            self.step_examples = part.items
            self.epoch_examples += self.step_examples
            if len(part.microbatches) < len(indices):  # Lightning does this only at the first index.
                trainer.lightning_module.on_before_zero_grad(trainer.optimizers[0])
                trainer.lightning_module.optimizer_zero_grad(trainer.current_epoch, index, trainer.optimizers[0])
        return index >= indices.stop - len(self._queue)

    def _read_part(self) -> StepPart:
        step = max(self._step, self._attachment.replica.steps)  # The site may have rejoined within a step.
        part = self._loader.read(*self.start.locate(step))
        self._feed.prepare_part(part, self._loader)
        self._feed.count_part(part)
        self._part = part
        self._queue = deque(part.microbatches)
        return part

    def ends_epoch(self) -> bool:
        """Return whether the trainer's next index is the last of its epoch."""
        index, indices = self._locate()
        if index + 1 >= self._trainer.num_training_batches:
            return True
        if self._source.length or index + 1 < indices.stop:
            return False
        self._loader.order.seek(*self.start.locate(self._trainer.global_step))
        return self._loader.order.ends_pass

    def __next__(self) -> tuple[Any, int, int]:
        index, indices = self._locate()
        self._index = index
        self._later_indices = indices.stop - index - 1
        self.done = self.ends_epoch()
        return self._begin_microbatch(), index, 0

    def _begin_microbatch(self) -> Any:
        """Give the following gradients the weight of the next microbatch, and return its inputs."""
        part = self._part
        microbatch = self._queue.popleft()
        # Lightning divides each loss by its accumulation, even in a short step.
        scale = self._trainer.accumulate_grad_batches * part.origins / (len(part.microbatches) * self._origins)
        self._feed.begin_microbatch(microbatch, scale)
        return microbatch.inputs

    def _compute_next(self) -> Any:
        arguments = self._losses.list_arguments(self._begin_microbatch(), self._index)
        return compat.call_training_step(self._trainer.lightning_module, partial(self._training_step, *arguments))

    def _run_forward(self, training_step: Any, *args: Any, **kwargs: Any) -> Any:
        def restart() -> Any:
            self._read_part()
            return self._compute_next()

        return self._feed.run_within_memory(self._loader, partial(training_step, *args, **kwargs), restart)

    def _run_backward(self, backward: Any, loss: Any, *args: Any, **kwargs: Any) -> Any:
        def compute_surplus() -> None:
            while len(self._queue) > self._later_indices:
                if (further := get_loss(self._compute_next())) is not None:
                    backward(further / self._trainer.accumulate_grad_batches, *args, **kwargs)

        def run() -> Any:
            result = backward(loss, *args, **kwargs)
            compute_surplus()
            return result

        def restart() -> Any:
            self._read_part()
            compute_surplus()
            return loss

        self._feed.restart = partial(self._feed.run_within_memory, self._loader, restart, restart)
        return self._feed.run_within_memory(self._loader, run, restart)


def _find_source(trainer: Any, accumulate: int) -> ExampleSource:
    loaders = compat.get_loaders(trainer.fit_loop)
    if loaders.iterables is not loaders.flattened[0]:
        problem = "the trainer has a collection of loaders. Pass one DataLoader"
    elif "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        problem = "training_step reads them itself. Let it take a batch"
    elif any(isinstance(x, find_classes("callbacks.GradientAccumulationScheduler")) for x in trainer.callbacks):
        problem = "a GradientAccumulationScheduler changes their size. Use accumulate_grad_batches"
    elif not hasattr(trainer, "val_check_interval"):
        problem = "each would validate by its own clock. Give val_check_interval as a number"
    else:
        return open_source(loaders.iterables, trainer.world_size, accumulate)
    raise UsageError(f"The sites cannot divide the batches, because {problem}, or {describe_unsplit()}.")
