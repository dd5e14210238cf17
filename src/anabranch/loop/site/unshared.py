"""The detection of what a site does not share: optimizers and parameters unknown to `spread`, and early saves."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from weakref import WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from anabranch.errors import UsageError
from anabranch.hosted.check_report import CheckReport
from anabranch.hosted.site import HostedSite
from anabranch.loop.setup import Setup
from anabranch.utils.launch_info import is_checked, is_hosted
from anabranch.utils.notices import notice
from anabranch.utils.torch_compat import is_dtensor

_MAX_DEPTH = 4


class _Watch:
    """The watch over the loop with that `setup`. A known optimizer's wrapper, or its inner one, is not foreign."""

    def __init__(self, setup: Setup) -> None:
        module = setup.module
        self._setup = setup
        self._module = module
        self._parameters = {id(p): p for p in module.parameters()}
        self._compares_parameters = not any(map(is_dtensor, self._parameters.values()))  # FSDP exchanges its own.
        self._known = setup.optimizers
        self._checked = WeakSet[Optimizer]()
        self._running = WeakSet[Optimizer]()
        self._is_in_known_step = False

    def begin_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._known:
            self._is_in_known_step = True
            self._running.clear()
            if self._compares_parameters:
                self._compares_parameters = False  # A walk over the module is too slow for every step.
                self._report_new_parameter()
        elif optimizer not in self._checked:
            self._checked.add(optimizer)
            is_relevant = any(id(p) in self._parameters for group in optimizer.param_groups for p in group["params"])
            if (is_relevant or self._trains_on_part) and not self._is_in_known_step:
                self._running.add(optimizer)

    @property
    def _trains_on_part(self) -> bool:
        """Whether a hosted loop now has its part of a batch, on which it may train a model of any kind."""
        is_in_batch = bool(self._setup.split and self._setup.open_step.sees_batches)
        return is_in_batch and is_hosted() and not HostedSite.read().allows_other_steps

    def _report(self, finding: str) -> None:
        if is_checked():  # The gradients of the known parameters could be equal, and yet the result would differ.
            from anabranch.check.course import end_check

            end_check(CheckReport("unchecked", refusal=finding))
        if self._setup.split and self._setup.split.share.is_exact:
            raise UsageError(finding)
        notice(finding)

    def _report_new_parameter(self) -> None:
        for name, parameter in self._module.named_parameters():
            if id(parameter) not in self._parameters and parameter.is_leaf and parameter.grad is not None:
                self._report(
                    f"The module has got its parameter {name} after spread was called, so the sites do not share it. "
                    "Build the whole model before you create the optimizer and call spread."
                )
                return

    def end_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._known:
            self._is_in_known_step = False
        elif optimizer in self._running:
            self._running.discard(optimizer)
            is_inside = any(id(p) in self._parameters for group in optimizer.param_groups for p in group["params"])
            outside = (
                " The module must hold their parameters, as a ModuleList of all networks does. If this one does not "
                "train the job's model, pass --allow-other-steps to the launcher."
            )
            self._report(
                f"Another optimizer ({type(optimizer).__name__}) steps parameters that the sites would not share. "
                f"Create all optimizers first, and pass them to spread as a list.{'' if is_inside else outside}"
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
def watching_unshared(setup: Setup) -> Iterator[None]:
    """Report any optimizer that trains beside those of `setup`, and a parameter that is new in its module."""
    _install_hooks()
    _watches.append(watch := _Watch(setup))
    try:
        yield
    finally:
        _watches.remove(watch)


class EarlySaves:
    """The record of the files in which a script has saved `module`."""

    def __init__(self, module: nn.Module) -> None:
        self._shapes = {tuple(p.shape) for p in module.parameters() if p.requires_grad}
        self._step: int | None = None  # of the last save, if that had local weights

    def note(self, content: object, local_step: int | None) -> None:
        """Note that the script saves `content`, at a `local_step` if this site then has weights of its own."""
        if self._shapes <= set(_iter_shapes(content, _MAX_DEPTH)):
            self._step = local_step

    def report(self) -> None:
        """Tell the user if the last such file lacks the last round."""
        if self._step is not None:
            notice(
                f"The script has last saved its model at step {self._step:,}, before the last round of local steps. "
                "That file has only this site's own weights, and not the job's result. Save after replica.finish(), "
                "or inside `with replica.synchronized():`. If spread gets `steps`, the last step has that round."
            )


def _iter_shapes(content: object, depth: int) -> Iterator[tuple[int, ...]]:
    if isinstance(content, Tensor):
        yield tuple(content.shape)
    elif isinstance(content, nn.Module):
        yield from (tuple(p.shape) for p in content.parameters())
    elif depth and isinstance(content, Mapping | list | tuple):
        for each in content.values() if isinstance(content, Mapping) else content:
            yield from _iter_shapes(each, depth - 1)
