"""The patches with which an unedited trainer of transformers or Lightning gets a `SpreadCallback`, and resumes.

They use `functools.wraps`, because some tools read a trainer's source or signature.
"""

import inspect
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

from anabranch.hosted.interrupts import PatientHandler
from anabranch.hosted.site import HostedSite, process
from anabranch.launcher import unfreezing
from anabranch.utils.status import announce

Refuse = Callable[[str], NoReturn]

_SEARCH = "{} trains several times with other settings, which sites cannot share. Run it alone, and host the best."


class _Terminated(KeyboardInterrupt):
    """SIGTERM, in the form after which a site saves a checkpoint."""


def patch_trainer(module: ModuleType, hosted: HostedSite, refuse: Refuse) -> None:
    """Let the `Trainer` in this `module` of transformers join the job when it trains."""
    import transformers

    from anabranch.utils.framework_compat import LOG_SAVE_EVALUATE, RUN_EPOCH

    if not hasattr(module.Trainer, RUN_EPOCH):
        refuse(
            f"A Trainer that is a site needs transformers 5.3 or newer, but {transformers.__version__} is installed. "
            'Run: pip install "transformers>=5.3"'
        )
    train = module.Trainer.train

    @wraps(train)
    def train_as_site(self: Any, resume_from_checkpoint: Any = None, trial: Any = None, *args: Any, **rest: Any) -> Any:
        from anabranch.integrations.frameworks.transformers.patches import get_state_path
        from anabranch.integrations.transformers import SpreadCallback

        if process.is_site:  # The script has called `spread`.
            return train(self, resume_from_checkpoint, trial, *args, **rest)
        if trial is not None:
            refuse(_SEARCH.format("A hyperparameter search"))
        if not any(isinstance(each, SpreadCallback) for each in self.callback_handler.callbacks):
            self.add_callback(SpreadCallback(strict=not resume_from_checkpoint))
        if hosted.check:
            self.args.output_dir = hosted.move_output(self.args.output_dir)
            self.args.eval_on_start = False
            moments = partial(unfreezing.iter_trainer_moments, self)
            process.end_check = partial(_refuse_unfreezing, refuse, self.model, lambda: [self.optimizer], moments)
            setattr(self, LOG_SAVE_EVALUATE, lambda *_, **__: None)
            return train(self, None, trial, *args, **rest)
        checkpoint = resume_from_checkpoint or _find_checkpoint(
            hosted,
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
        if hosted.check:
            self.report_to = []
            self.push_to_hub = False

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
                refuse(unfreezing.describe_unfreezing(each, f"in epoch {epoch}"))
        call = signature.bind(self, *args, **keywords)
        own_checkpoint = call.arguments.get("ckpt_path")
        if not any(isinstance(each, SpreadCallback) for each in self.callbacks):
            self.callbacks.insert(0, SpreadCallback(strict=not own_checkpoint))
        processes = self.num_devices * self.num_nodes
        if hosted.check:
            _silence_lightning(self, package, hosted)
            call.arguments["ckpt_path"] = None
            moments = partial(unfreezing.iter_lightning_moments, self, self.max_epochs)
            module = call.arguments["model"]
            process.end_check = partial(_refuse_unfreezing, refuse, module, lambda: self.optimizers, moments)
        else:
            call.arguments["ckpt_path"] = own_checkpoint or _find_checkpoint(hosted, processes, Path.is_file)
        return fit(*call.args, **call.kwargs)

    package.Trainer.fit = fit_as_site
    if hosted.output_name or hosted.check:
        _move_argument(package.Trainer, "default_root_dir", hosted, default=".")
        _move_argument(package.callbacks.ModelCheckpoint, "dirpath", hosted)
        _move_argument(package.loggers.CSVLogger, "save_dir", hosted)
        _move_argument(package.loggers.TensorBoardLogger, "save_dir", hosted)


def _refuse_unfreezing(
    refuse: Refuse, module: Any, optimizers: Callable[[], Any], iter_moments: Callable[[int], Any], steps: int
) -> None:
    if problem := unfreezing.find_unfreezing(module, optimizers, iter_moments(steps)):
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
