"""The patches by which Lightning's trainer takes a job's length, skips its steps, and shares its metrics.

Lightning has no hooks for these, so they use the private names of its loops that `compat.py` has. An epoch has the
same number of steps at all sites, which keeps their validations, checkpoints and schedules together.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from typing import Any
from warnings import catch_warnings

from anabranch.feed.loaders import find_length
from anabranch.feed.shuffler import Shuffler
from anabranch.hosted.site import HostedSite
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.evaluator import Evaluation, Evaluator
from anabranch.integrations.frameworks.joined import JoinedTrainer, count_steps
from anabranch.integrations.frameworks.lightning.course import LightningCourse
from anabranch.integrations.frameworks.lightning.split import LightningSplit
from anabranch.optim.factories import switches_weights
from anabranch.utils import framework_compat as compat
from anabranch.utils.launch_info import is_hosted


class _Repeated:
    """A `loader` whose first `limit` batches are repeated up to a `length`."""

    def __init__(self, loader: Any, limit: int, length: int) -> None:
        self._loader = loader
        self._limit = limit
        self._length = length

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_loader"), name)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        for start in range(0, self._length, self._limit):
            yield from islice(self._loader, min(self._limit, self._length - start))


class LightningSite:
    """The patches of `trainer`, which last as long as `attachment`. Construction is collective."""

    def __init__(
        self,
        attachment: Attachment,
        job: JoinedTrainer,
        evaluator: Evaluator[LightningCourse],
        trainer: Any,
        split: LightningSplit | None = None,
    ) -> None:
        self._split = split
        self._attachment = attachment
        self._job = job
        self._trainer = trainer
        self._fit = trainer.fit_loop
        self._epoch = trainer.fit_loop.epoch_loop
        self._loaders: Any = None
        self._shufflers = list[Shuffler]()
        self._is_new = True
        self._wants_stop = False
        self._has_stopped = False  # whether all sites have agreed to
        self._shared_names: set[str] | None = None  # of the metrics that are means, while an epoch ends
        self._owes_validation = False  # whether one was due in the steps that are being skipped
        self._is_late = False  # whether the other sites have passed the running validation
        self._epoch_steps = job.epoch_steps
        if job.steps != job.own.steps and not job.is_open:
            attachment.replace(self._epoch, "max_steps", job.steps)
            attachment.replace(self._fit, "max_epochs", count_steps(job.steps, job.epoch_steps))
        self._course = evaluator.course
        self._evaluator = evaluator
        self._is_averaged = False  # whether the running validation is one of several
        attachment.after_last_round = self._evaluator.share_best
        self._adapt_loaders()
        attachment.wrap(self._fit, "on_advance_start", self._beginning_epoch)
        attachment.intercept(self._fit, "on_advance_end", self._end_epoch)
        attachment.intercept(self._epoch, "advance", self._advance)
        attachment.intercept(self._epoch, "on_advance_end", self._end_batch)
        attachment.intercept(self._epoch, compat.IS_VALIDATION_DUE, lambda check, x: check(x) or self._is_late)
        attachment.intercept(self._epoch, "update_lr_schedulers", self._update_schedulers)
        attachment.intercept(self._epoch.val_loop, "run", self._validate)
        attachment.wrap(self._epoch.val_loop, compat.END_VALIDATION, self._sharing_metrics)
        if split:
            attachment.wrap(compat.get_logger_connector(trainer), "on_batch_end", self._sharing_step_metrics)
        # These are the first to read what the module has logged in `on_train_epoch_end`.
        attachment.wrap(compat.get_logger_connector(trainer), "on_epoch_end", self._reading_epoch_metrics)
        for callback in (*trainer.early_stopping_callbacks, *trainer.checkpoint_callbacks):
            attachment.wrap(callback, "on_train_epoch_end", self._reading_epoch_metrics)
        for callback in trainer.early_stopping_callbacks:
            attachment.intercept(callback, compat.SKIPS_STOPPING_CHECK, lambda check, x: check(x) or not self._is_new)
        for callback in trainer.checkpoint_callbacks:
            if getattr(callback, "monitor", None) and hasattr(callback, compat.SKIPS_SAVING):
                attachment.intercept(callback, compat.SKIPS_SAVING, lambda check, x: check(x) or self._is_late)
        folder = getattr(trainer.checkpoint_callback, "dirpath", None)
        if folder := folder or (str(HostedSite.read().copies) if is_hosted() else None):
            job.save_on_failure(lambda: int(trainer.global_step), lambda: self._save_checkpoint(folder), self._end_step)

    def _end_step(self) -> None:
        epoch = self._epoch
        epoch.automatic_optimization.optim_progress.optimizer.step.increment_completed()
        with catch_warnings(action="ignore"):  # torch has not yet seen the end of the optimizer's step
            for interval in ("step", "epoch") if epoch.batch_progress.is_last_batch else ("step",):
                epoch.update_lr_schedulers(interval, update_plateau_schedulers=False)
        epoch.batch_progress.increment_processed()

    def _save_checkpoint(self, folder: str) -> str:
        path = f"{folder}/interrupted.ckpt"
        progress = self._epoch.batch_progress
        if progress.current.processed < progress.current.ready:
            progress.is_last_batch = False  # Otherwise Lightning would resume after the unfinished batch.
        self._trainer.save_checkpoint(path)
        return path

    @property
    def _is_behind(self) -> bool:
        return bool(self._trainer.global_step < self._attachment.replica.steps)

    def _adapt_loaders(self) -> None:
        """Give the trainer's loaders, which it may have just reloaded, this epoch's order and the job's length."""
        trainer = self._trainer
        loaders = compat.get_loaders(self._fit)
        is_fresh = loaders is not self._loaders
        if self._split and is_fresh and self._loaders is not None:
            self._split.reload()
        self._loaders = loaders
        if is_fresh:
            self._shufflers = self._job.make_shufflers(loaders.flattened, self._attachment.undo)
        for shuffler in self._shufflers:
            shuffler.shuffle(trainer.global_step)
        if not is_fresh:
            return
        job = self._job
        if self._split and job.is_open:  # A site with more or less data than the first keeps that ratio.
            self._epoch_steps = round(self._split.count_own_steps() * job.epoch_steps / job.own.epoch_steps) or 1
        own_steps = count_steps(trainer.num_training_batches, trainer.accumulate_grad_batches)
        is_resized = own_steps not in (0, self._epoch_steps)
        length = self._epoch_steps * trainer.accumulate_grad_batches
        if self._split and own_steps:
            if not is_resized and self._split.fits_epoch(own_steps):
                length = trainer.num_training_batches
            is_resized = True  # Nothing reads the new loader, so the workers of the user's own do not start.
        if is_resized:
            self._attachment.undo.callback(setattr, loaders, "flattened", loaders.flattened)
            self._attachment.undo.callback(setattr, loaders, "limits", loaders.limits)
            pairs = zip(loaders.flattened, loaders.limits, strict=True)
            loaders.flattened = [_Repeated(loader, min(limit, length), length) for loader, limit in pairs]
            loaders.limits = length
            self._attachment.replace(self._fit, "max_batches", length)
            if isinstance(getattr(trainer, "val_check_interval", None), float):
                self._attachment.replace(trainer, "val_check_batch", max(1, int(length * trainer.val_check_interval)))
        # Lightning has already begun a pass. A loader that has restored its own position must keep that.
        has_position = self._fit.restarting and any(hasattr(each, "load_state_dict") for each in loaders.flattened)
        if is_resized or (any(each.can_shuffle for each in self._shufflers) and not has_position):
            compat.restart_loaders(self._fit)

    @contextmanager
    def _beginning_epoch(self) -> Iterator[None]:
        yield
        self._adapt_loaders()

    def _advance(self, advance: Any, fetcher: Any) -> None:
        """Train on a batch, or only count one if the job is past it or other sites take it."""
        split = self._split
        if compat.has_read_all_batches(self._epoch):
            fetcher.done |= split is not None
            advance(fetcher)
            return
        if split:
            self._follow_epochs(split)
        self._job.begin_batch()
        self._evaluator.follow_job()
        if not self._is_behind:
            self._job.skip_idle_step()
        if not self._is_behind and split is None:
            advance(fetcher)
            return
        if not self._is_behind and split and self._train_if_due(advance, split):
            return
        fetcher.fetched += 1
        fetcher.done = split.ends_epoch() if split else fetcher.fetched >= self._trainer.num_training_batches
        self._epoch.batch_progress.increment_by(1, is_last_batch=fetcher.done)
        if not compat.is_accumulating(self._epoch):
            self._epoch.automatic_optimization.optim_progress.optimizer.step.increment_by(1)
        with catch_warnings(action="ignore"):  # torch expects a step of the optimizer in between
            for interval in ("step", "epoch") if fetcher.done else ("step",):
                self._epoch.update_lr_schedulers(interval, update_plateau_schedulers=False)

    def _follow_epochs(self, split: LightningSplit) -> None:
        """End this epoch if the job has, and otherwise note where it begins and when training will end."""
        trainer = self._trainer
        if self._is_behind:
            split.start.follow(self._attachment.replica.steps)
        if trainer.current_epoch < split.start.epoch and trainer.global_step >= split.start.step:
            self._end_epoch_early()
        if not self._job.is_open:
            return
        taken = (self._epoch.batch_idx + 1) // trainer.accumulate_grad_batches
        first_step = trainer.global_step - taken
        if split.start.epoch or self._epoch_steps != self._job.epoch_steps:
            split.start.record(trainer.current_epoch, first_step)
        epochs = trainer.max_epochs - trainer.current_epoch if (trainer.max_epochs or 0) > 0 else 0
        ends = [first_step + epochs * self._epoch_steps if epochs else 0, max(0, trainer.max_steps)]
        self._job.expect_end(min(filter(None, ends), default=0) if epochs == 1 or not self._is_behind else 0)

    def _train_if_due(self, advance: Any, split: LightningSplit) -> bool:
        """Train if this process has a microbatch at the next index, and return whether it had."""
        try:
            if split.has_microbatch():
                advance(split)
                return True
            if split.is_asked_to_end():
                self._end_epoch_early()
        except StopIteration:  # The module's `on_train_batch_start` has returned -1.
            split.end_epoch_early()
            raise
        return False

    def _end_epoch_early(self) -> None:
        """Do what Lightning does if a module's `on_train_batch_start` returns -1."""
        self._epoch.batch_progress.increment_by(1, is_last_batch=True)
        with catch_warnings(action="ignore"):
            for interval in ("step", "epoch"):
                self._epoch.update_lr_schedulers(interval, update_plateau_schedulers=False)
        raise StopIteration

    def _end_batch(self, end: Any, fetcher: Any) -> None:
        self._evaluator.follow_job()
        is_due = getattr(self._epoch, compat.IS_VALIDATION_DUE)
        if self._is_behind:
            self._owes_validation |= bool(is_due(fetcher))
            if not compat.is_accumulating(self._epoch):
                compat.count_logged_step(self._epoch)
            return
        self._is_late = self._owes_validation and not is_due(fetcher)
        self._owes_validation = False
        self._share_request()  # A stop would make this site validate.
        try:
            end(fetcher)
        finally:
            self._is_late = False
        self._share_request()

    def _end_epoch(self, end: Any) -> None:
        if not self._is_behind:
            self._shared_names = set()
            self._share_epoch_metrics()
            try:
                end()
            finally:
                self._shared_names = None
            if self._split:
                self._split.epoch_examples = 0
            self._share_stop()
            self._share_request(ends_epoch=True)
            return
        # The hooks would look for the metrics of a validation that was skipped.
        compat.discard_epoch_metrics(self._trainer)
        self._fit.epoch_progress.increment_processed()
        self._fit.epoch_progress.increment_completed()

    def _share_epoch_metrics(self) -> None:
        """At the end of an epoch, average those of its metrics that have been logged since the last call."""
        if not self._split or self._shared_names is None:
            return
        metrics = {
            name: x for name, x in compat.get_epoch_metrics(self._trainer).items() if name not in self._shared_names
        }
        if metrics or not self._shared_names:
            self._average(metrics, self._split.epoch_examples, "epoch")
        self._shared_names |= {"", *metrics}

    @contextmanager
    def _reading_epoch_metrics(self) -> Iterator[None]:
        self._share_epoch_metrics()
        yield

    def _update_schedulers(self, update: Any, interval: str, update_plateau_schedulers: bool) -> None:
        """Stretch a schedule in steps, which the module has made for the trainer's own length, over the job's."""
        step = self._trainer.global_step
        count = 1
        if interval == "step" and not update_plateau_schedulers:
            count = self._job.count_scheduler_steps(step)
        for _ in range(count):
            update(interval, update_plateau_schedulers)

    def _validate(self, run: Any) -> Any:
        """Call the validation loop's `run`, or take the metrics of the site that validates for all."""
        trainer = self._trainer
        self._is_averaged = not self._evaluator.is_for_all
        if self._is_late:  # It lacks the other sites, so it neither stops training nor chooses a model.
            self._is_new = False
            self._job.prepare_late_evaluation()
            return run() if self._is_averaged else []
        self._is_new = self._job.prepare_evaluation("val_check_interval")
        outputs = list[Any]()

        def validate() -> Evaluation:
            with self._noting_switches() as modes:
                outputs.extend(run())
            return Evaluation(trainer.callback_metrics, bool(trainer.should_stop), *modes[-1:])

        if self._is_averaged:
            validate()
        else:
            trainer.should_stop |= self._evaluator.share("validation", validate, self._follow_validation)
        self._share_stop()
        return outputs

    @contextmanager
    def _noting_switches(self) -> Iterator[list[str]]:
        """Yield a list that gets "eval" or "train" whenever a hook switches a schedule-free optimizer."""
        modes = list[str]()

        @contextmanager
        def noting(mode: str) -> Iterator[None]:
            yield
            modes.append(mode)

        with ExitStack() as undo:  # The module's `optimizers()` are objects of a subclass.
            for kind in set(map(type, filter(switches_weights, self._trainer.optimizers))):
                for mode in ("eval", "train"):
                    self._attachment.wrap(kind, mode, partial(noting, mode), undo)
            yield modes

    def _follow_validation(self, evaluation: Evaluation) -> None:
        """Save what is due after another site's validation. The other hooks would look for its batches."""
        trainer = self._trainer
        switched = list(filter(switches_weights, trainer.optimizers)) if evaluation.mode else []
        with compat.in_validation_mode(self._epoch.val_loop):
            for optimizer in switched:
                optimizer.eval()
            self._course.show_metrics()
            for callback in trainer.checkpoint_callbacks:
                callback.on_validation_end(trainer, trainer.lightning_module)
        for optimizer in switched if evaluation.mode == "train" else ():
            optimizer.train()

    @contextmanager
    def _sharing_metrics(self) -> Iterator[None]:
        yield
        if not self._is_averaged:
            return
        trainer = self._trainer
        loaders = compat.get_loaders(self._epoch.val_loop).flattened
        examples = sum(find_length(getattr(loader, "dataset", loader)) or 1 for loader in loaders)
        self._average(compat.get_epoch_metrics(trainer), examples, "mean")

    @contextmanager
    def _sharing_step_metrics(self) -> Iterator[None]:
        is_due = compat.get_logger_connector(self._trainer).should_update_logs and self._trainer.training
        if self._split and is_due and not (self._is_behind or compat.is_accumulating(self._epoch)):
            self._average(compat.get_step_metrics(self._trainer), self._split.step_examples, "loss")
        yield

    def _average(self, metrics: dict[str, Any], examples: float, kind: str) -> None:
        """Replace the `metrics` in place with their means over the sites, from a poll of that `kind`."""
        metrics = {name: x for name, x in metrics.items() if x.is_floating_point() and x.numel() == 1}
        numbers = {name: float(x) for name, x in metrics.items()}
        for name, mean in self._job.average(numbers, examples, kind).items():
            metrics[name].fill_(mean)

    def _share_stop(self) -> None:
        if self._trainer.early_stopping_callbacks:
            self._trainer.should_stop = self._job.share_stop(wants_stop=bool(self._trainer.should_stop))
            self._has_stopped |= bool(self._trainer.should_stop)

    def _share_request(self, *, ends_epoch: bool = False) -> None:
        """Let any other request to stop hold for all sites, and wait until it does. Several first end their step."""
        self._wants_stop |= bool(self._trainer.should_stop)
        is_in_step = not ends_epoch and compat.is_accumulating(self._epoch) and self._attachment.replica.size > 1
        if not (self._has_stopped or is_in_step):
            self._has_stopped = self._job.decide_stop(wants_stop=self._wants_stop)
        self._trainer.should_stop = self._has_stopped
