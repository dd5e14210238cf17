"""The patches with which an unedited trainer of transformers or Lightning gets a `SpreadCallback`, and resumes.

They use `functools.wraps`, because some tools read a trainer's source or signature.

The sites synchronize only the layers that train at first, and a check ends long before a callback unfreezes others. So
as its last act, it calls the hooks for the later epochs and steps. It calls only those whose class mentions freezing,
since others may sample, upload or take minutes.
"""

import inspect
import os
import signal
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, NoReturn

from anabranch.hosted.interrupts import PatientHandler
from anabranch.hosted.site import HostedSite, process
from anabranch.utils.status import announce

Refuse = Callable[[str], NoReturn]

_SEARCH = "{} trains several times with other settings, which sites cannot share. Run it alone, and host the best."
_SECONDS = 5.0
_MAX_EPOCHS = 1000
_WORDS = ("requires_grad", "freez")

Moment = tuple[str, object, Callable[[], object]]
"""The words for a time in the training, the owner of a hook, and a function that calls that as if it were the time."""


class _Terminated(KeyboardInterrupt):
    """SIGTERM, in the form after which a site saves a checkpoint."""


def patch_trainer(module: ModuleType, hosted: HostedSite, refuse: Refuse) -> None:
    """Let the `Trainer` in this `module` of transformers join the job when it trains."""
    train = module.Trainer.train

    @wraps(train)
    def train_as_site(self: Any, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **rest: Any) -> Any:
        import transformers

        from anabranch.utils.framework_compat import LOG_SAVE_EVALUATE, RUN_EPOCH

        if process.is_site:  # The script has called `spread`.
            return train(self, resume_from_checkpoint, trial, *args, **rest)
        if not hasattr(module.Trainer, RUN_EPOCH):
            refuse(
                f"A Trainer that is a site needs transformers 5.3 or newer, but {transformers.__version__} is "
                'installed. Run: pip install "transformers>=5.3"'
            )
        from anabranch.integrations.frameworks.transformers.patches import get_state_path
        from anabranch.integrations.transformers import SpreadCallback

        if trial is not None:
            refuse(_SEARCH.format("A hyperparameter search"))
        if not any(isinstance(each, SpreadCallback) for each in self.callback_handler.callbacks):
            self.add_callback(SpreadCallback(strict=not resume_from_checkpoint))
        if hosted.check:
            self.args.output_dir = hosted.move_output(self.args.output_dir)
            self.args.eval_on_start = False
            moments = partial(iter_trainer_moments, self)
            process.end_check = partial(_refuse_unfreezing, refuse, self.model, lambda: [self.optimizer], moments)
            setattr(self, LOG_SAVE_EVALUATE, lambda *_, **__: None)
            return train(self, None, trial, *args, **rest)
        checkpoint = _choose_checkpoint(
            hosted,
            resume_from_checkpoint,
            self.args.world_size,
            lambda path: get_state_path(path, 0).is_file() and (path / "trainer_state.json").is_file(),
        )
        with _saving_on_sigterm():
            return train(self, checkpoint, trial, *args, **rest)

    module.Trainer.train = train_as_site


def patch_training_arguments(module: ModuleType, hosted: HostedSite) -> None:
    """Give a check, or a site that shares its machine, an `output_dir` of its own, before the tool looks into that."""
    if not (hosted.output_name or hosted.check):
        return
    complete = module.TrainingArguments.__post_init__

    @wraps(complete)
    def complete_and_move(self: Any) -> None:
        complete(self)
        self.output_dir = hosted.move_output(self.output_dir)

    module.TrainingArguments.__post_init__ = complete_and_move


def patch_lightning(package: ModuleType, hosted: HostedSite, refuse: Refuse) -> None:
    """Let the `Trainer` of this `package` of Lightning join the job when it fits a module."""
    fit = package.Trainer.fit
    signature = inspect.signature(fit)

    @wraps(fit)
    def fit_as_site(self: Any, *args: Any, **keywords: Any) -> Any:
        from anabranch.integrations.lightning import SpreadCallback

        if process.is_site:
            return fit(self, *args, **keywords)
        finders = (package.callbacks.LearningRateFinder, package.callbacks.BatchSizeFinder)
        if any(isinstance(each, finders) for each in self.callbacks):
            refuse(_SEARCH.format("Lightning's Tuner"))
        for each in self.callbacks:
            epoch = each.unfreeze_backbone_at_epoch if isinstance(each, package.callbacks.BackboneFinetuning) else -1
            if 0 <= epoch < (self.max_epochs or 0):
                refuse(describe_unfreezing(each, f"in epoch {epoch}"))
        call = signature.bind(self, *args, **keywords)
        own_checkpoint = call.arguments.get("ckpt_path")
        if not any(isinstance(each, SpreadCallback) for each in self.callbacks):
            self.callbacks.insert(0, SpreadCallback(strict=not own_checkpoint))
        processes = self.num_devices * self.num_nodes
        if hosted.check:
            _silence_lightning(self, package, hosted)
            call.arguments["ckpt_path"] = None
            moments = partial(iter_lightning_moments, self, self.max_epochs)
            module = call.arguments["model"]
            process.end_check = partial(_refuse_unfreezing, refuse, module, lambda: self.optimizers, moments)
        else:
            call.arguments["ckpt_path"] = _choose_checkpoint(hosted, own_checkpoint, processes, Path.is_file)
        number = process.job_number
        result = fit(*call.args, **call.kwargs)
        if process.job_number == number and not process.open_sites and self.global_step:
            process.end_training()  # Lightning calls no hook if its checkpoint has all steps.
        return result

    package.Trainer.fit = fit_as_site
    if hosted.output_name or hosted.check:
        _move_argument(package.Trainer, "default_root_dir", hosted, default=".")
        _move_argument(package.callbacks.ModelCheckpoint, "dirpath", hosted)
        _move_argument(package.loggers.CSVLogger, "save_dir", hosted)


def _refuse_unfreezing(
    refuse: Refuse, module: Any, optimizers: Callable[[], Any], iter_moments: Callable[[int], Any], steps: int
) -> None:
    if problem := find_unfreezing(module, optimizers, iter_moments(steps)):
        refuse(problem)


def _silence_lightning(trainer: Any, package: ModuleType, hosted: HostedSite) -> None:
    """Keep a checked `trainer` from validating, logging and saving, and its `batch_idx` within an epoch."""
    from anabranch.feed.loaders import find_length

    class Logger(package.loggers.logger.DummyLogger):  # type: ignore[name-defined,misc]
        save_dir = hosted.move_output("logs")
        root_dir = save_dir
        log_dir = save_dir

    Path(Logger.log_dir).mkdir(parents=True, exist_ok=True)
    training_step = trainer.strategy.training_step

    def step_within_epoch(batch: Any, *indices: int) -> Any:
        length = find_length(trainer.train_dataloader)  # The check takes all its steps in the first epoch.
        return training_step(batch, *(index % length if length else index for index in indices))

    trainer.strategy.training_step = step_within_epoch
    trainer.loggers = [Logger() for _ in trainer.loggers]
    trainer.limit_val_batches = 0
    trainer.save_checkpoint = lambda *_, **__: None


def _move_argument(kind: Any, name: str, hosted: HostedSite, default: str | None = None) -> None:
    """Let the class `kind` get the site's own counterpart of the folder in its argument `name`."""
    initialize = kind.__init__
    signature = inspect.signature(initialize)

    @wraps(initialize)
    def initialize_moved(*args: Any, **keywords: Any) -> None:
        call = signature.bind(*args, **keywords)
        if folder := call.arguments.get(name) or default:
            call.arguments[name] = hosted.move_output(folder)
        initialize(*call.args, **call.kwargs)

    kind.__init__ = initialize_moved


def _choose_checkpoint(hosted: HostedSite, named: Any, processes: int, is_complete: Callable[[Path], bool]) -> Any:
    """Return the checkpoint from which the site resumes, given the one that the script has `named`, if any.

    That one only begins a job, at its first host. Afterwards it counts only if the script comes to name another.
    """
    if hosted.get_final_path().exists():
        return None
    is_first_host = hosted.is_first and not hosted.read_lineage()
    if not (named and is_first_host):
        return _find_checkpoint(hosted, processes, is_complete)
    first = hosted.read_note("named checkpoint")
    if first is None:
        hosted.write_note("named checkpoint", str(named))
    return (first == str(named) and _find_checkpoint(hosted, processes, is_complete)) or named


def _find_checkpoint(hosted: HostedSite, processes: int, is_complete: Callable[[Path], bool]) -> str | None:
    """Return the newest complete checkpoint that this site, now of that many `processes`, has saved in its job."""
    earlier = hosted.read_note("processes") or processes
    # Without its checkpoint, the first site could start the job again. So it gets the callback's error.
    is_unusable = earlier != processes and not hosted.is_first
    if is_unusable:
        hosted.write_note("checkpoints", [])
        announce("This site's checkpoints are for another number of processes, so it takes the job's state instead.")
    hosted.write_note("processes", processes)
    if is_unusable:
        return None
    for path in filter(is_complete, hosted.list_checkpoints()):
        announce(f"This site resumes from {path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path}.")
        return str(path)
    return None


@contextmanager
def _saving_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, unless the program handles it. Otherwise it would end the process at once."""
    if threading.current_thread() is not threading.main_thread() or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        yield
        return
    owner = os.getpid()

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A tool's own launcher may pass on a second one.
        if os.getpid() != owner:  # A loader has forked this worker.
            os._exit(128 + signal.SIGTERM)
        raise _Terminated

    patient = PatientHandler(interrupt)
    signal.signal(signal.SIGTERM, lambda *x: (patient if os.getpid() == owner else interrupt)(*x))
    try:
        yield
    except _Terminated:
        raise SystemExit(128 + signal.SIGTERM) from None
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def describe_unfreezing(owner: object, when: str) -> str:
    """Return the refusal of a job in which `owner` unfreezes layers at the time `when`."""
    return (
        f"{type(owner).__name__} would unfreeze layers {when}, but the sites synchronize only those that train from "
        "the start. Let those layers train from the start, with a rate of 0 until then. Or give each phase a trainer "
        "of its own."
    )


def find_unfreezing(module: Any, optimizers: Callable[[], Sequence[Any]], moments: Iterable[Moment]) -> str:
    """Go through the `moments`, and return a refusal if the `optimizers` then train more of `module`, or else ""."""

    def list_trained() -> set[int]:
        groups = [group for optimizer in optimizers() for group in optimizer.param_groups]
        return {id(p) for group in groups for p in group["params"] if p.requires_grad}

    trained = list_trained()
    deadline = time.monotonic() + _SECONDS
    for when, owner, call in moments if {id(p) for p in module.parameters()} - trained else ():
        with suppress(Exception):  # It may need a metric or a batch.
            call()
        if list_trained() - trained:
            return describe_unfreezing(owner, when)
        if time.monotonic() > deadline:
            break
    return ""


def iter_lightning_moments(trainer: Any, epochs: int | None, steps: int) -> Iterator[Moment]:
    """Yield the `epochs` of Lightning's `trainer`, if it has a limit on those, and then its `steps`."""
    module = trainer.lightning_module
    owners: list[tuple[Any, Any]] = [(x, (trainer, module)) for x in trainer.callbacks] + [(module, ())]
    owners = [(owner, arguments) for owner, arguments in owners if _mentions_freezing(owner)]
    progress = trainer.fit_loop.epoch_progress.current
    for epoch in range(epochs if epochs and epochs > 0 else min(steps, _MAX_EPOCHS)) if owners else ():
        progress.processed = epoch
        progress.completed = epoch
        for owner, arguments in owners:
            for hook in (owner.on_train_epoch_start, owner.on_train_epoch_end):
                yield f"in epoch {epoch}", owner, partial(hook, *arguments)
    for step in range(steps) if owners else ():
        trainer.fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.completed = step
        for owner, arguments in owners:
            yield f"at step {step:,}", owner, partial(owner.on_train_batch_start, *arguments, None, step)
            yield f"at step {step:,}", owner, partial(owner.on_train_batch_end, *arguments, None, None, step)


def iter_trainer_moments(trainer: Any, steps: int) -> Iterator[Moment]:
    """Yield the later epochs of transformers' `trainer`, and then its `steps`."""
    state = trainer.state
    state.max_steps = steps
    owners = list(filter(_mentions_freezing, trainer.callback_handler.callbacks))
    objects = {"model": trainer.model, "optimizer": trainer.optimizer, "lr_scheduler": trainer.lr_scheduler}

    def iter_calls(when: str, *names: str) -> Iterator[Moment]:
        for owner in owners:
            for name in names:
                yield when, owner, partial(getattr(owner, name), trainer.args, state, trainer.control, **objects)

    for epoch in range(min(state.num_train_epochs, _MAX_EPOCHS)) if owners else ():
        state.epoch = float(epoch)
        yield from iter_calls(f"in epoch {epoch}", "on_epoch_begin", "on_epoch_end")
    for step in range(steps) if owners else ():
        state.global_step = step
        yield from iter_calls(f"at step {step:,}", "on_step_begin", "on_step_end")


def _mentions_freezing(owner: object) -> bool:
    """Return whether the code of the class of `owner` does, apart from the bases that all modules have."""
    kinds = [kind for kind in type(owner).__mro__ if not kind.__module__.startswith("torch.")]
    kinds = [kind for kind in kinds if kind.__name__ != "LightningModule"]
    codes = [getattr(value, "__code__", None) for kind in kinds for value in vars(kind).values()]
    names = [name for code in codes if isinstance(code, CodeType) for name in code.co_names]
    return any(word in name.lower() for name in names for word in _WORDS)
