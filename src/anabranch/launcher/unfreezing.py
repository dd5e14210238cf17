"""The search for a trainer's callback that will unfreeze layers. The sites synchronize only those that train at first.

A check ends long before such an epoch. So as its last act, it calls the hooks for the later epochs and steps. It calls
only those whose class mentions freezing, since others may sample, upload or take minutes.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from types import CodeType
from typing import Any

_SECONDS = 5.0
_MAX_EPOCHS = 1000
_WORDS = ("requires_grad", "freez")

Moment = tuple[str, object, Callable[[], object]]
"""The words for a time in the training, the owner of a hook, and a function that calls that as if it were the time."""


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
