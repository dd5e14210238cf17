"""The detection of an optimizer that steps a site's parameters, although `spread` does not know it."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from anabranch.utils.notices import notice


class _Watch:
    """The watch over `parameters`. An optimizer that calls one of the `known`, or is called by one, is not foreign."""

    def __init__(self, parameters: Sequence[nn.Parameter], known: Sequence[Optimizer]) -> None:
        self._parameters = {id(p) for p in parameters}
        self._known = known
        self._checked = WeakSet[Optimizer]()
        self._running = WeakSet[Optimizer]()
        self._is_in_known_step = False

    def begin_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._known:
            self._is_in_known_step = True
            self._running.clear()
        elif optimizer not in self._checked:
            self._checked.add(optimizer)
            is_relevant = any(id(p) in self._parameters for group in optimizer.param_groups for p in group["params"])
            if is_relevant and not self._is_in_known_step:
                self._running.add(optimizer)

    def end_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._known:
            self._is_in_known_step = False
        elif optimizer in self._running:
            self._running.discard(optimizer)
            notice(
                f"Another optimizer ({type(optimizer).__name__}) steps the module's parameters. The sites neither "
                "count its steps nor exchange after them. Create all optimizers first, and pass them to spread as a "
                "list."
            )


_watches = list[_Watch]()


@cache
def _install_hooks() -> None:
    """Add hooks to all optimizers, for good. Removing one would break a step that runs in another thread."""

    def begin_step(optimizer: Optimizer, *_: object) -> None:
        for watch in _watches.copy():
            watch.begin_step(optimizer)

    def end_step(optimizer: Optimizer, *_: object) -> None:
        for watch in _watches.copy():
            watch.end_step(optimizer)

    register_optimizer_step_pre_hook(begin_step)
    register_optimizer_step_post_hook(end_step)


@contextmanager
def watching_other_optimizers(parameters: Sequence[nn.Parameter], known: Sequence[Optimizer]) -> Iterator[None]:
    """Give a notice for each optimizer, other than the `known`, that steps any of the `parameters`."""
    _install_hooks()
    _watches.append(watch := _Watch(parameters, known))
    try:
        yield
    finally:
        _watches.remove(watch)
