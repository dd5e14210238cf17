"""One rank's part of a network, and the way through all of it.

Messages pass between the stages, and never while torch differentiates one: simulated ranks take turns where they wait,
which they cannot do inside its engine.

A stage that is computed twice, so that nothing inside it is kept between the way up and the way back.

So GPipe spares memory (Huang et al. 2019, section 2.3). `torch.utils.checkpoint` would compute inside torch's engine,
keep the outputs, and have batch normalisation count every example twice.
"""

import copy
import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError, flag
from anabranch.models.flat import trained_parameters
from anabranch.models.parallel.layers import part_of
from anabranch.models.parallel.layout import UNITS, Box, Exchange, Layout, given_to, lengths, within
from anabranch.models.parallel.pieces import Pieces
from anabranch.models.parallel.plan import SplitPlan, Stage
from anabranch.seeding import global_generators

Worked = Callable[[int, int, bool], None]
"""Hears that this rank has computed a stage, of so many examples, and whether on the way back."""

Scope = Callable[[], AbstractContextManager[object]]
"""Puts a noise and a precision in force while a stage is computed, but not while messages pass: simulated ranks share a
thread, and so torch's state."""


_GeneratorStates = tuple[list[Tensor], dict[str, Any], tuple[Any, ...]]  # of torch, NumPy and Python


class Again:
    """What computes `module` again as it is computed next: with the same noise, buffers and precision.

    Args:
        module: the stage.
        window: what it is given.
    """

    def __init__(self, module: nn.Module, window: Tensor) -> None:
        self._module, self._window, self._version = module, window, window._version
        self._generators = global_generators(window.device)
        self._noise, self._buffers = self._drawn(), self._kept()
        kind = "cpu" if window.is_meta else window.device.type
        self._precision = kind, torch.get_autocast_dtype(kind), torch.is_autocast_enabled(kind)

    def can(self) -> bool:
        """Whether the window is still what it was: a layer may write into it."""
        return self._window._version == self._version

    @contextmanager
    def outputs(self) -> Iterator[Tensor]:
        """The stage's outputs, to be differentiated while this lasts; noise and buffers go on as if it had not been."""
        noise, buffers = self._drawn(), self._kept()
        self._draw_from(self._noise)
        self._keep(self._buffers)
        try:
            with torch.autocast(*self._precision):
                found: Tensor = self._module(self._window)
            self._draw_from(noise)
            yield found
        finally:
            self._keep(buffers)

    def _drawn(self) -> _GeneratorStates:
        states = [generator.get_state() for generator in self._generators]
        return states, np.random.get_state(legacy=False), random.getstate()

    def _draw_from(self, noise: _GeneratorStates) -> None:
        torch_states, numpy_state, python_state = noise
        for generator, state in zip(self._generators, torch_states, strict=True):
            generator.set_state(state)
        np.random.set_state(numpy_state)
        random.setstate(python_state)

    def _kept(self) -> list[Tensor]:
        return [buffer.clone() for buffer in self._module.buffers()]

    def _keep(self, buffers: list[Tensor]) -> None:
        with torch.no_grad():
            for buffer, content in zip(self._module.buffers(), buffers, strict=True):
                buffer.copy_(content)


@dataclass
class Passage:
    """One way up: of each stage the window that it saw, and what it found there, or finds again. None: of others."""

    examples: int
    windows: list[Tensor | None]
    found: list[Tensor | Again | None]
    outputs: Tensor | None


class SplitNetwork(nn.Module):
    """What one rank has of a network that is cut by `plan`. Its methods are collective.

    Args:
        plan: of the whole.
        comm: of the replica's ranks.
        values: the whole's layers in their order, if `plan` is of an outline. Each is gone before the next one comes.
        microbatches: in which a minibatch is trained on.
        recompute: whether stages are computed again on the way back, to spare memory.
        worked: hears of every computation.
    """

    def __init__(
        self,
        plan: SplitPlan,
        comm: Communicator,
        microbatches: int = 1,
        recompute: bool = False,
        worked: Worked | None = None,
        values: Iterable[nn.Module] = (),
    ) -> None:
        super().__init__()
        self.plan, self.comm, self.worked = plan, comm, worked
        self.microbatches, self.recompute = microbatches, recompute
        self.pieces = Pieces.of(plan)
        parts = _parts(plan, comm.rank, values or (cell.module for cell in plan.cells))
        self.data = nn.Sequential(*(cell.module for cell in plan.data))
        self.stages = nn.ModuleList(_own(stage, comm.rank, parts) for stage in plan.stages)
        between = zip(plan.stages[:-1], plan.stages[1:], strict=True)
        self._exchanges = [Exchange(comm, below.held, above.wanted) for below, above in between]
        held = plan.outputs
        everybody = Layout(held.shape, UNITS, given_to(held.shape[0], [True] * plan.ranks))
        looking = Layout(held.shape, UNITS, given_to(held.shape[0], plan.lookers))
        self._looking, self._telling = Exchange(comm, held, looking), Exchange(comm, held, everybody)

    def forward(self, x: Tensor) -> Tensor:
        """All outputs [batch, outputs], on every rank; nothing is differentiated."""
        with torch.no_grad():
            _, found = self._up(x)
            outputs = self._telling.window(found, len(x))
        self.settle()
        return outputs

    def ahead(self, x: Tensor, scope: Scope = nullcontext, *, keep: bool = True) -> Passage:
        """The way up, so that `back` can follow; the outputs are there on the ranks that look at them.

        Without `keep` only windows stay until then, and `back` computes each stage again.
        """
        passage, found = self._up(x, scope, keep=keep)
        outputs = self._looking.window(found, passage.examples)
        if self.plan.lookers[self.comm.rank]:
            passage.outputs = outputs.requires_grad_()
        return passage

    def back(self, passage: Passage, scope: Scope = nullcontext) -> None:
        """Add the gradient to the parameters', once that of the outputs is known."""
        n, rank = passage.examples, self.comm.rank
        gradient = None if passage.outputs is None else passage.outputs.grad
        if gradient is not None:  # every rank that looks has found all of it
            gradient = gradient[within(self.plan.outputs.boxes(n)[rank], _all_of(gradient))]
        for number in reversed(range(len(self.stages))):
            window, found = passage.windows[number], passage.found[number]
            if found is not None and gradient is not None:
                self._differentiate(number, n, found, gradient, scope)
            if number:
                below = None if window is None else window.grad
                if below is None:
                    below = self._nothing(self.plan.stages[number].wanted, n)
                gradient = self._exchanges[number - 1].adjoint(below, n)
            passage.windows[number] = passage.found[number] = None  # their memory is free

    def own_layers(self) -> tuple[int, nn.Module, Callable[..., None]]:
        """Those that this rank has all of, from its inputs on, the number of their stage, and what hears of their work.

        Raises:
            UsageError: the network is not cut by layers.
        """
        own = [(number, module) for number, module in enumerate(self.stages) if not isinstance(module, _Idle)]
        if self.plan.cut != "layers" or len(own) != 1:
            raise UsageError(f"each rank needs layers of its own: use {flag('cut')} layers.")
        number, module = own[0]
        return number, module if number else nn.Sequential(self.data, module), partial(self._tell, number)

    def shared(self) -> list[nn.Parameter]:
        """The parameters that every rank of the replica has, and whose gradients are added up."""
        own = zip(trained_parameters(self), self.pieces.ranks[self.comm.rank], strict=True)
        return [parameter for parameter, piece in own if piece.shared]

    def whole_buffers(self) -> dict[str, Tensor]:
        """Those of the layers that this rank has all of, by their names in the whole network."""
        return {
            f"{cell.name}.{name}": buffer
            for stage, module in zip(self.plan.stages, self.stages, strict=True)
            for cell, layer in zip(stage.cells, module.children(), strict=False)  # an idle one has no layers
            if cell.way is None
            for name, buffer in layer.named_buffers()
        }

    def squares(self, x: Tensor) -> Tensor:
        """The sum of squares of a vector [P] over all parameters, of which every rank has its part `x`."""
        if x.is_meta:  # of an outline there is nothing to add up, but a message
            self.comm.allreduce(torch.zeros(1, dtype=torch.float64))
            return x.new_zeros(())
        own = trained_parameters(self)
        shared = {id(parameter) for parameter in self.shared()}
        found = torch.zeros(1, dtype=torch.float64)
        for parameter, part in zip(own, torch.split(x, [p.numel() for p in own]), strict=True):
            found += part.square().sum(dtype=torch.float64).cpu() / (self.comm.size if id(parameter) in shared else 1)
        self.comm.allreduce(found)
        return found[0]

    def settle(self) -> None:
        """Wait until all that this rank has sent has left."""
        for exchange in (*self._exchanges, self._looking, self._telling):
            exchange.settle()

    def _up(self, x: Tensor, scope: Scope = nullcontext, *, keep: bool = True) -> tuple[Passage, Tensor]:
        """With what this rank has of the outputs, as it travels."""
        n, rank = len(x), self.comm.rank
        with scope():
            given = self.data(x)
        passage = Passage(n, [], [], None)
        found: Tensor | None = None
        for number, (module, stage) in enumerate(zip(self.stages, self.plan.stages, strict=True)):
            if found is None:
                window = given[within(stage.wanted.boxes(n)[rank], _all_of(given))]
            else:
                window = self._exchanges[number - 1].window(found, n)
                window.requires_grad_(torch.is_grad_enabled())
            if isinstance(module, _Idle):
                kept, found = None, self._nothing(stage.held, n)
            else:
                kept, found = self._computed(module, window, scope, keep=keep)
                self._tell(number, n, back=False)
            passage.windows.append(None if kept is None else window)
            passage.found.append(kept)
        assert found is not None
        return passage, found

    def _computed(
        self, module: nn.Module, window: Tensor, scope: Scope, *, keep: bool
    ) -> tuple[Tensor | Again, Tensor]:
        """What stays of a stage for the way back, and what it has found, as that travels."""
        with scope():
            again = None if keep else Again(module, window)
            found: Tensor = module(window)
        spared = again is not None and again.can() and found.requires_grad
        return again if again and spared else found, self._whole(found)

    def _differentiate(self, number: int, examples: int, found: Tensor | Again, gradient: Tensor, scope: Scope) -> None:
        """The stage of this `number`, of which the way up has left `found`."""
        if isinstance(found, Again):
            with scope(), found.outputs() as outputs:
                torch.autograd.backward(outputs, gradient.to(outputs.dtype))
            self._tell(number, examples, back=False)
        elif found.requires_grad:
            with scope():
                torch.autograd.backward(found, gradient.to(found.dtype))
        else:
            return
        self._tell(number, examples, back=True)

    def _whole(self, found: Tensor) -> Tensor:
        """As it travels: in the type of the weights, whatever autocast has made of it."""
        return found.detach().to(next(self.parameters()).dtype)

    def _nothing(self, layout: Layout, examples: int) -> Tensor:
        """This rank's part of an array, of which it has none."""
        like = next(self.parameters())
        return like.detach().new_zeros(lengths(layout.boxes(examples)[self.comm.rank]))

    def _tell(self, number: int, examples: int, *, back: bool) -> None:
        if self.worked:
            self.worked(number, examples, back)


class _Idle(nn.Module):
    """Others compute this stage."""


def _parts(plan: SplitPlan, rank: int, layers: Iterable[nn.Module]) -> dict[str, nn.Module]:
    """What `rank` has of each layer, by its name."""
    found = {}
    for cell, layer in zip(plan.cells, layers, strict=True):
        if cell.intervals and cell.is_of(rank):
            way = cell.way
            found[cell.name] = copy.deepcopy(layer) if way is None else part_of(layer, way, cell.intervals[rank])
    return found


def _own(stage: Stage, rank: int, parts: dict[str, nn.Module]) -> nn.Module:
    if not stage.cells[-1].is_of(rank):
        return _Idle()
    return nn.Sequential(*(parts[cell.name] for cell in stage.cells))


def _all_of(x: Tensor) -> Box:
    return tuple((0, length) for length in x.shape)
