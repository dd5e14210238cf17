"""`anabranch.spread`: a strategy in a training loop that the user writes."""

import copy
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from anabranch.api.module import share_module
from anabranch.api.spread.runner import Runner, Setup
from anabranch.api.spread.wrappers import (
    BufferBroadcast,
    LoadHook,
    NoSyncHook,
    check_module,
    check_same_weights,
    unwrap_optimizers,
)
from anabranch.comm.base import Communicator
from anabranch.comm.processes import joined
from anabranch.comm.tensors import share_text
from anabranch.errors import UsageError, speaking_python
from anabranch.models import extra_state
from anabranch.models.flat import trained_parameters
from anabranch.models.state import ModuleState
from anabranch.objectives.sharing import share_state
from anabranch.optim import DEFAULT_RULE
from anabranch.strategies import Allreduce, PostLocal, Strategy, catalogue
from anabranch.strategies.declaration import SIGNED_RULE, capabilities_of, rule_of
from anabranch.training.config.schema import World
from anabranch.training.world import check_started, found_ranks, joins_nobody
from anabranch.utils.fields import to_stored_options
from anabranch.utils.launch_info import on_its_own
from anabranch.utils.option_names import to_standard_name
from anabranch.utils.torch_modes import default_modes, with_default_modes

STATE_FORMAT = 2
"""The format of `Spread.state_dict`. Format 1 had no header, no module state and only one optimizer."""

_HEADER, _MODULE = "header", "module."
_Unsynchronised = NoSyncHook  # deprecated: the name in modules that were pickled inside `spread`


@with_default_modes
def spread(
    module: nn.Module,
    optimizer: Optimizer | Sequence[Optimizer],
    strategy: str | Strategy = "allreduce",
    *,
    steps_per_epoch: int | None = None,
    backend: World | None = None,
    broadcast_buffers: bool = True,
    world: World = "auto",
    **options: Any,
) -> "Spread":
    """Make every `optimizer.step()` follow `strategy`, together with the other ranks, each of which calls this.

    All ranks start from rank 0's module and must make equally many steps, each on its own examples. Use the result in
    a `with` statement, or call its `finish`. After that all ranks have the same module, or all get an error that names
    the cause. A `DistributedDataParallel` around the module stops averaging gradients meanwhile.

    Args:
        module: The module, on one device. It may mix dtypes: sums and the strategy's state are kept in float32.
        optimizer: A torch optimizer, perhaps in the wrapper of Lightning or Accelerate. Or a list of optimizers with
            separate parameters, each of which runs the strategy on its own parameters.
        strategy: The name of a synchronous strategy, such as allreduce, diloco or gossip, or a strategy object without
            an update rule.
        steps_per_epoch: The length of an epoch, for post-local and for strategies that are given no `every`.
        backend: As in `anabranch.fit`. Without other ranks there is one worker.
        broadcast_buffers: Whether `allreduce` gives all ranks rank 0's buffers after each step, as DDP does.
        world: Deprecated name of `backend`.
        options: Options of a named strategy, as in `anabranch train`: `every=100`, `compress="int8"`.

    Raises:
        UsageError: The strategy, the module or an optimizer is not supported, or the ranks do not fit together.
    """
    with speaking_python():
        options = to_stored_options({"backend": backend, "world": world, **options}, {"world": "auto"})
        world = options.pop("world")
        chosen, optimizers = _chosen(strategy, options, steps_per_epoch), unwrap_optimizers(optimizer)
        check_module(module)
        sizes = [len(group) for group in _group_parameters(module, optimizers)]
        check_started(world, 1)
        with on_its_own(joins_nobody(world)), ExitStack() as undo:
            found, ranks = found_ranks(world)
            comm = undo.enter_context(joined(found if ranks else "torch"))
            name = chosen if catalogue.name_of(chosen) else type(chosen).__name__
            settings = f"{name}, {steps_per_epoch=}, {sizes} trained parameters"
            if (first := share_text(comm, settings)) != settings:
                raise UsageError(f"this rank has {settings}, but rank 0 has {first}: give all ranks the same.")
            share_module(comm, module)
            return Spread(module, optimizers, chosen, comm, steps_per_epoch, undo, broadcast_buffers=broadcast_buffers)


def _group_parameters(module: nn.Module, optimizers: Sequence[Optimizer]) -> list[dict[str, nn.Parameter]]:
    """Return the trained parameters of each optimizer by name. The first also gets those that no optimizer has."""
    names = {id(p): name for name, p in module.named_parameters()}
    owners: dict[int, int] = {}
    for number, optimizer in enumerate(optimizers):
        for parameter in (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad):
            if id(parameter) not in names:
                raise UsageError(
                    "the optimizer has parameters that the module has not: give a module that holds them all."
                )
            if owners.setdefault(id(parameter), number) != number:
                raise UsageError(f"{names[id(parameter)]} belongs to two optimizers. Give each parameter to only one.")
    groups: list[dict[str, nn.Parameter]] = [{} for _ in optimizers]
    for parameter in trained_parameters(module):
        groups[owners.get(id(parameter), 0)][names[id(parameter)]] = parameter
    if not all(groups):
        raise UsageError(f"optimizer {groups.index({})} has no parameter that requires a gradient. Remove it.")
    return groups


def _chosen(strategy: str | Strategy, options: Mapping[str, Any], steps_per_epoch: int | None) -> Strategy:
    if isinstance(strategy, str):
        takes = catalogue.find(strategy).takes
        if unknown := sorted(options.keys() - takes.keys()):
            raise UsageError(
                f"{strategy} has no option {unknown[0]}: it has {', '.join(map(to_standard_name, takes))}."
            )
        strategy = catalogue.strategy(strategy, DEFAULT_RULE, options)
    elif options or isinstance(strategy, type) or rule_of(strategy) not in (None, DEFAULT_RULE, SIGNED_RULE):
        raise UsageError("give a strategy object its options, but no rule, which is your optimizer: DiLoCo(every=100).")
    capabilities = capabilities_of(strategy)
    if capabilities.controls_steps or not capabilities.self_contained:
        raise UsageError(
            f"this strategy needs the loop of anabranch.fit: here use one of {', '.join(catalogue.SELF_CONTAINED)}, "
            "without balance, overlap, push or take_part."
        )
    if steps_per_epoch is not None and steps_per_epoch < 1:
        raise UsageError(f"steps_per_epoch is {steps_per_epoch}: it must be 1 or more.")
    if isinstance(strategy, PostLocal) and None in (steps_per_epoch, strategy.local_after):
        raise UsageError("post-local changes after some epochs: give local_after and steps_per_epoch.")
    if steps_per_epoch is None and getattr(strategy, "every", 1) is None:
        raise UsageError(
            "this strategy averages once an epoch, whose end it cannot see: give every, or steps_per_epoch."
        )
    return strategy


class Spread:
    """A strategy that follows the steps of the user's optimizers. `anabranch.spread` returns it.

    Attributes:
        rank: The rank of this process.
        size: The number of ranks.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        strategy: Strategy,
        comm: Communicator,
        steps_per_epoch: int | None,
        undo: ExitStack,
        *,
        broadcast_buffers: bool = True,
    ) -> None:
        self.rank, self.size = comm.rank, comm.size
        self._name, self._finished = catalogue.name_of(strategy) or type(strategy).__name__, False
        buffers = BufferBroadcast(
            module, enabled=broadcast_buffers and isinstance(strategy, Allreduce) and comm.size > 1
        )
        self._setup = setup = Setup(module, unwrap_optimizers(optimizer), comm, steps_per_epoch, buffers, self._guard)
        with torch.no_grad():
            self._runners = [
                Runner(setup, number, parameters, copy.deepcopy(strategy) if number else strategy)
                for number, parameters in enumerate(_group_parameters(module, setup.optimizers))
            ]
        self._state = ModuleState(module, [runner.flat for runner in self._runners])
        self._undo = undo.pop_all()
        self._undo.callback(setattr, self, "_finished", True)
        for runner in self._runners:
            self._undo.callback(runner.flat.release)
            self._undo.enter_context(runner.hooked())
        self._undo.enter_context(module.register_forward_pre_hook(NoSyncHook(module, self._undo, buffers)))
        hook = LoadHook(self._announce_load)
        for part in module.modules():
            if not isinstance(part, torch.jit.ScriptModule):
                self._undo.enter_context(part.register_load_state_dict_post_hook(hook))  # type: ignore[no-untyped-call]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: Any) -> None:
        if failure[0] is None:
            self.finish()
        else:
            with default_modes():
                self._undo.__exit__(*failure)

    def finish(self) -> None:
        """End the last round, give all ranks rank 0's buffers, compare their weights and remove the hooks. Collective.

        Raises:
            UsageError: The ranks have not made equally many steps, or hold different weights.
            DivergedError: The weights are not finite.
        """
        if self._finished:
            return
        setup = self._setup
        with self._guard(), self._undo:
            loaded = [runner.finish() for runner in self._runners]
            share_state(setup.comm, self._state)
            steps = min(runner.steps for runner in self._runners)
            parameters = dict(setup.module.named_parameters())
            check_same_weights(setup.comm, parameters, setup.optimizers, steps, loaded=any(loaded))

    @with_default_modes
    def state_dict(self) -> dict[str, Tensor]:
        """Return a copy of this rank's weights, its buffers and the state of its strategy, without communicating.

        To resume exactly, each rank saves its own, with the state of its optimizers, after the same step.
        """
        header = {"format": STATE_FORMAT, "strategy": self._name, "optimizers": len(self._runners)}
        state = {_HEADER: extra_state.encode(_HEADER, header)}
        with torch.no_grad():
            for number, runner in enumerate(self._runners):
                state |= {_prefix(number) + name: tensor for name, tensor in runner.state().items()}
            return state | {_MODULE + name: tensor.clone() for name, tensor in self._state.tensors().items()}

    @with_default_modes
    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Resume from what `state_dict` has returned on this rank. Collective.

        Raises:
            UsageError: The state belongs to another strategy or module.
        """
        self._check_header(state)
        prefixes = [_prefix(number) for number in range(1, len(self._runners))]
        first = {name: x for name, x in state.items() if not name.startswith((_HEADER, _MODULE, *prefixes))}
        parts = [first, *(_entries(state, prefix) for prefix in prefixes)]
        with torch.no_grad():
            for runner, part in zip(self._runners, parts, strict=True):
                runner.check_state(part)
        with self._guard():
            if _HEADER in state:
                self._state.load(_entries(state, _MODULE))
            for runner, part in zip(self._runners, parts, strict=True):
                runner.load(part)

    def _check_header(self, state: Mapping[str, Tensor]) -> None:
        if _HEADER not in state:
            return
        header = extra_state.decode(state[_HEADER], torch.device("cpu"))
        if header["format"] > STATE_FORMAT:
            raise UsageError(f"the state has format {header['format']}, which needs a newer version of Anabranch.")
        if (header["strategy"], header["optimizers"]) != (self._name, len(self._runners)):
            raise UsageError(
                f"the state was saved with strategy {header['strategy']} and {header['optimizers']} optimizer(s), but "
                f"this loop has {self._name} and {len(self._runners)}. Resume with the same, or load only the module."
            )

    def _announce_load(self) -> None:
        for runner in self._runners:
            runner.edits.announced = True

    @contextmanager
    def _guard(self) -> Iterator[None]:
        with default_modes(), torch.no_grad():
            try:
                yield
            except BaseException:
                with self._undo:  # reports the error to the other ranks, or raises the one that they have reported
                    raise


def _prefix(number: int) -> str:
    """Return the prefix of the entries that belong to optimizer `number`."""
    return f"{number}/" if number else ""


def _entries(state: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    return {name.removeprefix(prefix): tensor for name, tensor in state.items() if name.startswith(prefix)}
