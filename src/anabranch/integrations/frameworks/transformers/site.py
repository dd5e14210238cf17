"""The patches by which the `Trainer` of transformers takes a job's length, skips its steps, and shares its metrics."""

import inspect
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from numbers import Real
from pathlib import Path
from typing import Any

from torch import Tensor
from transformers import EarlyStoppingCallback
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from anabranch.hosted.site import HostedSite
from anabranch.integrations.frameworks.attachment import Attachment
from anabranch.integrations.frameworks.evaluator import Evaluation, Evaluator
from anabranch.integrations.frameworks.joined import JoinedTrainer
from anabranch.integrations.frameworks.transformers.course import TrainerCourse
from anabranch.integrations.frameworks.transformers.patches import TrainingCall
from anabranch.integrations.frameworks.transformers.scale import read_loss_tokens
from anabranch.integrations.frameworks.transformers.split import (
    TrainerSplit,
    ignore_padding,
    pad_step,
    set_loss_divisor,
)
from anabranch.loop.schedule import advance_scheduler
from anabranch.strategies.registry.declaration import capabilities_of
from anabranch.utils.framework_compat import (
    FINALIZE_TRAINING,
    HAS_OWN_SCHEDULER,
    LAST_LOGGED_STEP,
    LOG_SAVE_EVALUATE,
    RUN_EPOCH,
    SAVE_CHECKPOINT,
    get_output_folder,
    scale_total_loss,
)
from anabranch.utils.launch_info import is_hosted

_TIMES = ("_runtime", "_per_second", "_preparation_time")


class TrainerSite:
    """The further patches of a trainer that is a site of a `job`. Construction is collective.

    It keeps its own epochs for its data, but logs, evaluates and saves at the ends of the job's.
    """

    def __init__(
        self,
        attachment: Attachment,
        job: JoinedTrainer,
        evaluator: Evaluator[TrainerCourse],
        call: TrainingCall,
        loader: Any,
        split: TrainerSplit | None = None,
    ) -> None:
        trainer = call.trainer
        self._split = split
        self._attachment = attachment
        self._job = job
        self._call = call
        self._trainer = trainer
        self._loader = loader
        self._first_step = trainer.state.global_step
        self._skipped = 0
        self._has_skipped_in_epoch = False
        self._began = time.time()
        self._last_step: int | None = None
        self._examples: int | None = None  # of an evaluation whose metrics have yet to be shared
        self._is_evaluating = False
        self._has_stopped = False  # whether all sites have agreed to
        self._postponed = set[str]()  # the actions that were due when the trainer could not take them
        self._is_late = False  # whether the other sites have passed the evaluation that is requested
        self._saved: Path | None = None  # the last checkpoint that is complete
        self._epoch_arguments: dict[str, Any] = {}
        self._decides = trainer.args.metric_for_best_model is not None
        self._shufflers = job.make_shufflers([loader], attachment.undo, trainer.args.data_seed or trainer.args.seed)
        if job.steps != job.own.steps:
            self._change_length()
        self._course = evaluator.course
        self._evaluator = evaluator
        ignore_padding(attachment, trainer)
        attachment.intercept(trainer, RUN_EPOCH, self._run_or_skip_epoch)
        attachment.intercept(trainer, "get_batch_samples", self._get_or_skip_batches)
        attachment.intercept(trainer, "evaluation_loop", self._count_examples)
        attachment.intercept(trainer, "log", self._log_means)
        attachment.intercept(trainer, "evaluate", self._evaluate)
        attachment.wrap(trainer, LOG_SAVE_EVALUATE, self._deciding)
        attachment.wrap(trainer, FINALIZE_TRAINING, self._ending)
        attachment.wrap(trainer, SAVE_CHECKPOINT, self._saving)
        saves = trainer.args.save_strategy != "no"
        if is_hosted() and (trainer.args.save_only_model or not saves):
            job.save_on_failure(lambda: int(trainer.state.global_step), self._save_copy, self._end_step)
        elif saves:
            job.save_on_failure(lambda: int(trainer.state.global_step), self._save_checkpoint, self._end_step)

    def _end_step(self) -> None:
        trainer = self._trainer
        if not (trainer.accelerator.optimizer_step_was_skipped or _follows_metric(trainer.lr_scheduler)):
            advance_scheduler(trainer.lr_scheduler, 1)
        trainer.state.global_step += 1

    def _save_copy(self) -> Path:
        """Save a trainer that makes no checkpoints in the launcher's folder."""
        args = self._trainer.args
        changes = {"output_dir": str(HostedSite.read().copies), "save_total_limit": 1}
        with ExitStack() as undo:
            for name, value in (changes | {"save_only_model": False, "push_to_hub": False}).items():
                self._attachment.replace(args, name, value, undo)
            return self._save_checkpoint()

    def _save_checkpoint(self) -> Path:
        trainer = self._trainer
        path = self._locate_checkpoint()
        if self._saved != path:  # A folder with that name may be left of a save that was interrupted.
            getattr(trainer, SAVE_CHECKPOINT)(trainer.model_wrapped, self._call.trial)
        return path

    def _locate_checkpoint(self) -> Path:
        name = f"{PREFIX_CHECKPOINT_DIR}-{self._trainer.state.global_step}"
        return Path(get_output_folder(self._trainer, self._call.trial), name)

    @contextmanager
    def _saving(self) -> Iterator[None]:
        self._saved = None
        yield
        self._saved = self._locate_checkpoint()

    # The length.

    def _change_length(self) -> None:
        trainer = self._trainer
        steps = self._job.steps
        trainer.state.max_steps = steps
        trainer.state.compute_steps(trainer.args, steps)
        if _follows_metric(trainer.lr_scheduler):
            return
        if getattr(trainer, HAS_OWN_SCHEDULER):
            trainer.lr_scheduler = None
            trainer.create_scheduler(num_training_steps=steps)
            advance_scheduler(trainer.lr_scheduler, trainer.state.global_step)
            trainer.callback_handler.lr_scheduler = trainer.lr_scheduler
        else:
            stretched = _StretchedScheduler(trainer.lr_scheduler, self._job, trainer.state.global_step)
            self._attachment.replace(trainer, "lr_scheduler", stretched)

    @contextmanager
    def _ending(self) -> Iterator[None]:
        trainer = self._trainer
        state = trainer.state
        epoch_steps = self._job.own.epoch_steps
        step = -1
        # The trainer has counted its epochs before the sites agreed on their length.
        while epoch_steps and step < self._position < state.max_steps and not trainer.control.should_training_stop:
            step = self._position
            trainer.control = trainer.callback_handler.on_epoch_begin(trainer.args, state, trainer.control)
            getattr(trainer, RUN_EPOCH)(
                model=trainer.model_wrapped,
                epoch=step // epoch_steps,
                train_dataloader=self._loader,
                steps_in_epoch=len(self._loader),
                num_update_steps_per_epoch=epoch_steps,
                trial=self._call.trial,
                ignore_keys_for_eval=self._call.ignored_keys,
                start_time=self._began,
                resume_from_checkpoint=self._call.checkpoint if step == self._first_step else None,
                epochs_trained=step // epoch_steps,
                steps_trained_in_current_epoch=step % epoch_steps * trainer.args.gradient_accumulation_steps,
            )
        if self._split:
            self._split.share_loss()
        if self._course.list_best():
            self._attachment.end_training()
            self._evaluator.share_best()
        self._course.has_ended = True
        steps = state.global_step - self._first_step
        if 0 < self._skipped < steps:  # The trainer divides its loss by all steps.
            scale_total_loss(trainer, steps / (steps - self._skipped))
        yield

    # Epochs that a callback ends early.

    @property
    def _left_out(self) -> int:
        return self._split.start.count_left_out(self._job.epoch_steps) if self._split else 0

    @property
    def _position(self) -> int:
        """The trainer's step, if no epoch had ended early."""
        return int(self._trainer.state.global_step) + self._left_out

    @property
    def _is_in_past(self) -> bool:
        """Whether the trainer has yet to skip to the last epoch that has begun early."""
        return bool(self._split and self._trainer.state.global_step < self._split.start.step)

    def _follow_epochs(self) -> None:
        """Learn of epochs that have ended early at another site, or before the checkpoint. Collective."""
        if self._split and self._split.has_epochs:
            self._split.start.follow(self._attachment.replica.steps)

    def _follow_skipped_step(self) -> None:
        """Find out whether the last skipped step has ended an epoch, in a job whose epochs end early."""
        if not (self._split and self._left_out) or self._is_behind:
            return
        if self._job.is_exact and self._position % self._job.epoch_steps:
            self._split.start.await_end(self._position // self._job.epoch_steps)
        self._follow_epochs()
        self._trainer.control.should_training_stop |= self._position >= self._trainer.state.max_steps

    def _note_early_end(self) -> None:
        """Leave out the rest of the epoch if a callback has asked for that, and end the trainer's with the job's."""
        control = self._trainer.control
        if not (self._split and self._split.has_epochs) or self._is_behind:
            return
        epoch, rest = divmod(self._position, self._job.epoch_steps)
        if rest and control.should_epoch_stop:
            self._split.start.record(epoch + 1, self._trainer.state.global_step)
        control.should_epoch_stop |= bool(self._left_out) and not rest

    # Steps that the job has taken without this site.

    @property
    def _is_behind(self) -> bool:
        return bool(self._trainer.state.global_step < self._attachment.replica.steps)

    def _skip(self, steps: int) -> None:
        trainer = self._trainer
        if not _follows_metric(trainer.lr_scheduler):
            advance_scheduler(trainer.lr_scheduler, steps)
        trainer.state.global_step += steps
        self._skipped += steps
        # The trainer divides its loss by the steps since then.
        setattr(trainer, LAST_LOGGED_STEP, getattr(trainer, LAST_LOGGED_STEP, 0) + steps)
        trainer.control.should_training_stop |= not self._is_in_past and self._position >= trainer.state.max_steps

    def _run_or_skip_epoch(self, run_epoch: Any, *args: Any, **kwargs: Any) -> None:
        arguments = dict(zip(inspect.signature(run_epoch).parameters, args, strict=False)) | kwargs
        self._epoch_arguments = arguments
        trainer = self._trainer
        self._follow_epochs()
        end = (arguments["epoch"] + 1) * arguments["num_update_steps_per_epoch"] - self._left_out
        if self._left_out and end <= trainer.state.global_step:  # The job has ended this epoch early.
            return
        while self._attachment.replica.steps < end and self._job.skip_idle_step():
            pass  # The trainer would take an epoch without any batch for the end of its data.
        reached = self._attachment.replica.steps
        if not (trainer.state.global_step < end <= reached or reached + self._left_out >= trainer.state.max_steps):
            for shuffler in self._shufflers:
                shuffler.shuffle(arguments["epoch"])
            if self._split:
                arguments["train_dataloader"] = self._split.make_unread_loader(arguments["steps_in_epoch"])
            self._has_skipped_in_epoch = False
            try:
                run_epoch(**arguments)
            except BaseException:  # The trainer tells no callback.
                self._attachment.rescue()
                raise
            return
        self._skip(min(end, reached) - trainer.state.global_step)
        if trainer.control.should_training_stop:  # The last evaluation and checkpoint are still due.
            self.request_actions(trainer.state.global_step - 1, ends_epoch=True)
            self._evaluate_and_save()

    def _get_or_skip_batches(self, get_batches: Any, *args: Any, **kwargs: Any) -> Any:
        self._job.begin_batch()
        self._evaluator.follow_job()
        batches: Any = None if self._split else get_batches(*args, **kwargs)
        if not self._is_behind:
            self._job.skip_idle_step()
        if self._is_behind or self._trainer.args.world_size == 1:  # Several processes would wait for each other.
            self._follow_epochs()
        if self._is_behind:
            self._skip(1)
            self._has_skipped_in_epoch = True
            self._follow_skipped_step()
            self._end_skipping()
            return [], None
        if self._trainer.control.should_training_stop:
            return [], None
        entries, tokens = self._split.get_batches(args[1]) if self._split else batches
        if not self._split:
            self._count_tokens(tokens)
            self._equalize_scale()
        if entries and self._has_skipped_in_epoch:  # The trainer's count no longer shows a short last step.
            entries = pad_step(entries, self._trainer.args.gradient_accumulation_steps)
        return entries, tokens

    def _equalize_scale(self) -> None:
        """Keep the accumulation from shrinking a gradient of added batches, if that is averaged with other sites'."""
        replica = self._attachment.replica
        divisor = self._trainer.accelerator.gradient_accumulation_steps
        if divisor != 1 and (capabilities_of(replica.strategy).shares_gradients or self._job.is_exact):
            set_loss_divisor(self._attachment, self._trainer, 1)
            self._job.warn(
                f"This release of transformers divides the gradients twice by the accumulation of {divisor}. The sites "
                "average theirs, so they divide only once, as later releases do."
            )

    def _count_tokens(self, tokens: Any) -> None:
        """Let an exact step of added batches count by the `tokens` by which the trainer divides its loss, if any."""
        args = self._trainer.args
        if self._job.is_exact and (count := read_loss_tokens(self._trainer, tokens)) is not None:
            processes = args.world_size if args.average_tokens_across_devices else 1
            self._job.count_tokens(count / processes)

    def _end_skipping(self) -> None:
        """Once the trainer has caught up, evaluate if that was due. The other sites may wait for its metrics."""
        control = self._trainer.control
        if self._last_step is None or self._is_behind or control.should_training_stop:
            return
        self.request_actions()
        if control.should_save and not (self._decides and control.should_evaluate):  # Only a best model needs it now.
            self._postponed.add("should_save")
            control.should_save = False
        self._evaluate_and_save()

    def _evaluate_and_save(self) -> None:
        """Do what the trainer does after a step. A log has to wait for the loss of the next."""
        control = self._trainer.control
        if control.should_log:
            self._postponed.add("should_log")
        control.should_log = False
        names = ("model", "trial", "epoch", "ignore_keys_for_eval", "start_time")
        getattr(self._trainer, LOG_SAVE_EVALUATE)(None, None, *(self._epoch_arguments[name] for name in names))

    def request_actions(self, earlier: int | None = None, *, ends_epoch: bool = False) -> None:
        """Have the trainer log, evaluate and save if that was due in the job since the step `earlier`.

        Default: since the previous call. `ends_epoch` tells that the trainer has just ended one of its own epochs.
        """
        args = self._trainer.args
        state = self._trainer.state
        control = self._trainer.control
        step = state.global_step
        if earlier is None:
            earlier = step - 1 if self._last_step is None else self._last_step
        self._last_step = step
        is_last = step >= state.max_steps
        has_other_epochs = self._job.epoch_steps != self._job.own.epoch_steps
        if self._split and self._job.epoch_steps and (has_other_epochs or self._skipped):
            state.epoch = self._position / self._job.epoch_steps
        for action, strategy, every in (
            ("should_log", args.logging_strategy, state.logging_steps),
            ("should_evaluate", args.eval_strategy, state.eval_steps),
            ("should_save", args.save_strategy, state.save_steps),
        ):
            period = self._job.epoch_steps if strategy == "epoch" else every
            if strategy not in ("steps", "epoch") or not period:
                continue
            is_due = step > earlier and (step // period > earlier // period or (is_last and action != "should_log"))
            if action == "should_evaluate":
                is_due &= args.eval_delay <= (step / period if strategy == "epoch" else step)
                self._is_late = (is_due or action in self._postponed) and step % period != 0
            if strategy == "epoch" and has_other_epochs:
                setattr(control, action, is_due or (getattr(control, action) and not ends_epoch))
            elif is_due and (strategy == "steps" or ends_epoch):
                setattr(control, action, True)
        while self._postponed:
            setattr(control, self._postponed.pop(), True)

    # The metrics, and what is decided by them.

    @contextmanager
    def _deciding(self) -> Iterator[None]:
        trainer = self._trainer
        self._evaluator.follow_job()
        self._note_early_end()
        self._share_request()
        # With local steps, a slow site is behind after each of its steps, and would never save.
        is_misnamed = self._is_behind and self._evaluator.is_for_all  # The weights are those of a later step.
        if trainer.control.should_save and is_misnamed and not trainer.control.should_training_stop:
            self._postponed.add("should_save")
            trainer.control.should_save = False
        if trainer.control.should_evaluate:
            trainer.control.should_evaluate = self._prepare_evaluation()
        may_stop = self._decides and trainer.control.should_evaluate and not trainer.control.should_training_stop
        yield
        if may_stop:
            trainer.control.should_training_stop = self._job.share_stop(wants_stop=trainer.control.should_training_stop)
            self._has_stopped = trainer.control.should_training_stop
        self._share_request()

    def _share_request(self) -> None:
        """Let a callback's request to stop hold for all sites, and wait until it does."""
        state = self._trainer.state
        control = self._trainer.control
        if not (self._has_stopped or self._position >= state.max_steps):
            self._has_stopped = self._job.decide_stop(wants_stop=control.should_training_stop)
            control.should_training_stop = self._has_stopped

    def _prepare_evaluation(self) -> bool:
        """Return whether the trainer should now make the evaluation that it has requested, and decide by it."""
        trainer = self._trainer
        is_last = trainer.state.global_step >= trainer.state.max_steps
        if self._is_behind and not is_last:  # The weights are already those of the job's step.
            self._postponed.add("should_evaluate")
            return False
        if self._is_late and self._evaluator.is_for_all and not is_last:  # Another site has made it.
            return False
        if self._is_late and self._decides and not is_last:
            self._evaluate_without_deciding()
            return False
        is_new = self._job.prepare_evaluation("eval_steps")
        return not self._decides or is_last or (is_new and not self._is_behind)

    def _evaluate_without_deciding(self) -> None:
        """Log metrics that lack the other sites, and so must neither stop training nor choose the best model."""
        handler = self._trainer.callback_handler
        callbacks = handler.callbacks
        handler.callbacks = [each for each in callbacks if not isinstance(each, EarlyStoppingCallback)]
        try:
            self._job.prepare_late_evaluation()
            self._trainer.evaluate(ignore_keys=self._call.ignored_keys)
        finally:
            handler.callbacks = callbacks

    def _evaluate(self, evaluate: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the trainer's `evaluate`, or take the metrics of the site that evaluates for all."""
        if not self._evaluator.is_for_all:
            with self._averaging():
                return evaluate(*args, **kwargs)
        trainer = self._trainer
        self._evaluator.follow_job()
        if self._is_behind and self._course.metrics:  # That of `eval_on_start` is long past.
            return dict(self._course.metrics)
        results = list[Any]()

        def run() -> Evaluation:
            results.append(evaluate(*args, **kwargs))
            return Evaluation(results[0] or {}, trainer.control.should_training_stop)

        def follow(evaluation: Evaluation) -> None:
            results.append(evaluation.metrics)
            for each in (trainer.model, trainer.optimizer):  # Either may change the weights for an evaluation.
                getattr(each, "eval", lambda: None)()
            trainer.log(evaluation.metrics)
            handler = trainer.callback_handler
            trainer.control = handler.on_evaluate(trainer.args, trainer.state, trainer.control, evaluation.metrics)

        kind = args[2] if len(args) > 2 else kwargs.get("metric_key_prefix", "eval")
        had_stop = trainer.control.should_training_stop
        wants_stop = self._evaluator.share(str(kind), run, follow)
        trainer.control.should_training_stop = had_stop or wants_stop
        return results[0]

    @contextmanager
    def _averaging(self) -> Iterator[None]:
        self._is_evaluating = True
        try:
            yield
        finally:
            self._is_evaluating = False
            self._examples = None

    def _count_examples(self, evaluate: Any, *args: Any, **kwargs: Any) -> Any:
        output = evaluate(*args, **kwargs)
        self._examples = (output.num_samples or 0) if self._is_evaluating else None
        return output

    def _log_means(self, log: Any, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Call `log`. An evaluation's `logs` are first averaged in place, since the trainer goes on to use them."""
        if self._examples is not None:
            numbers = {name: float(x) for name, x in logs.items() if _is_number(x) and not name.endswith(_TIMES)}
            logs.update(self._job.average(numbers, self._examples))
            self._examples = None
        if self._split and "loss" in logs:
            replica = self._attachment.replica
            logs.update(batch_share=replica.batch_share, rate_factor=replica.rate_factor)
        log(logs, *args, **kwargs)


class _StretchedScheduler:
    """A user's `scheduler` for the trainer's own length, spread over that of the `job`, which is at `step`."""

    def __init__(self, scheduler: Any, job: JoinedTrainer, step: int) -> None:
        self._scheduler = scheduler
        self._job = job
        self._step = step

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_scheduler"), name)

    def step(self) -> None:
        self._step += 1
        advance_scheduler(self._scheduler, self._job.count_scheduler_steps(self._step))


def _follows_metric(scheduler: object) -> bool:
    return hasattr(scheduler, "patience")


def _is_number(value: object) -> bool:
    return isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1)
