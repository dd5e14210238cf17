"""The patches by which a trainer of transformers or Lightning reports nothing at a site other than the host.

Its loggers may lack their packages and logins there, so even their constructors do not run.
`boot/anabranch_publishing.py` has the patches of the hub and of the trackers themselves.
"""

import copy
import inspect
from collections.abc import Callable
from functools import wraps
from types import FunctionType, ModuleType
from typing import Any

from anabranch.launcher.boot.anabranch_publishing import Silent

_TELLS_RANK = "init_training_references"


def silence_trainer(module: ModuleType) -> None:
    """Patch a `module` that has just been imported, if it is one through which a trainer reports."""
    if module.__name__ == "transformers.training_args":
        _follow(module.TrainingArguments, "__post_init__", lambda x: vars(x).update(report_to=[], push_to_hub=False))
    elif module.__name__ == "transformers.integrations.integration_utils":
        for kind in module.INTEGRATION_TO_CALLBACK.values():
            _replace_instances(kind, type(kind.__name__, (module.TrainerCallback,), {}), ())
    elif module.__name__ == "transformers.trainer" and hasattr(getattr(module, "TrainerState", 0), _TELLS_RANK):
        _hide_from_callbacks(module)
    elif module.__name__ in ("lightning.pytorch", "pytorch_lightning"):
        _silence_loggers(module)


def _hide_from_callbacks(module: ModuleType) -> None:
    """Tell a Trainer's callbacks what a rank other than 0 would. Only its progress bar stays."""

    def show_anyway(hook: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(hook)
        def show(self: Any, args: Any, state: Any, *rest: Any, **objects: Any) -> Any:
            state = copy.copy(state)
            state.is_world_process_zero = args.process_index == 0
            return hook(self, args, state, *rest, **objects)

        return show

    _follow(module.TrainerState, _TELLS_RANK, lambda state: vars(state).update(is_world_process_zero=False))
    for name, hook in list(vars(module.ProgressCallback).items()):
        if name.startswith("on_") and isinstance(hook, FunctionType):
            setattr(module.ProgressCallback, name, show_anyway(hook))


def _silence_loggers(package: ModuleType) -> None:
    """Let every logger but a plain `CSVLogger` only name the folder for the checkpoints."""
    loggers = package.loggers

    class SilentLogger(loggers.CSVLogger):  # type: ignore[name-defined,misc]
        experiment = Silent()

        def __init__(self, save_dir: Any = None, name: Any = None, version: Any = None) -> None:
            super().__init__(save_dir or ".", name or "lightning_logs", version)

        def log_metrics(self, *_: Any, **__: Any) -> None:
            pass

        log_hyperparams = save = finalize = log_metrics

        def __getattr__(self, name: str) -> Any:
            if name.startswith("_"):
                raise AttributeError(name)
            return Silent()

    # Pickle looks for it there, as when Lightning spawns its ranks.
    SilentLogger.__module__ = loggers.__name__
    SilentLogger.__qualname__ = SilentLogger.__name__
    vars(loggers)[SilentLogger.__name__] = SilentLogger

    def replace_others(trainer: Any) -> None:
        root = trainer.default_root_dir
        trainer.loggers = [
            x if type(x) in (loggers.CSVLogger, SilentLogger) else SilentLogger(root) for x in trainer.loggers
        ]

    for name in set(loggers.__all__) - {"Logger", "CSVLogger"}:
        _replace_instances(getattr(loggers, name), SilentLogger, ("save_dir", "name", "version"))
    _follow(package.Trainer, "__init__", replace_others)


def _replace_instances(kind: Any, replacement: type, kept: tuple[str, ...]) -> None:
    """Let each new instance of `kind` become one of `replacement`, with the arguments that are `kept`."""
    signature = inspect.signature(kind.__init__)

    @wraps(kind.__init__)
    def initialize(self: Any, *args: Any, **keywords: Any) -> None:
        arguments = signature.bind(self, *args, **keywords).arguments
        self.__class__ = replacement
        self.__init__(**{name: arguments[name] for name in kept if name in arguments})

    kind.__init__ = initialize


def _follow(kind: Any, name: str, change: Callable[[Any], None]) -> None:
    """Pass each instance of `kind` to `change` after a call of its method `name`."""
    method = getattr(kind, name)

    @wraps(method)
    def call_and_change(self: Any, *args: Any, **keywords: Any) -> None:
        method(self, *args, **keywords)
        change(self)

    setattr(kind, name, call_and_change)
