"""`anabranch.spread`: a strategy in a training loop that somebody else runs.

A strategy is a loop itself. It runs in a greenlet, which waits where it wants a minibatch, and where it would update
the weights; the hooks before and after the optimizer's step let it go on. So its code is that which `fit` runs.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Self, cast

import torch
from greenlet import greenlet
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.comm.processes import joined
from anabranch.comm.staging import reaching
from anabranch.comm.tensors import share_tensors, share_text
from anabranch.errors import DivergedError, UsageError, speaking_python
from anabranch.fitting.module import share_module
from anabranch.fitting.own_loop import InStep, OwnLoop, OwnTask
from anabranch.optim import DEFAULT_RULE
from anabranch.options.config import World
from anabranch.strategies import PostLocal, Strategy, TaskState, catalogue
from anabranch.strategies.declaration import SIGNED_RULE
from anabranch.system.started import on_its_own
from anabranch.training.world import check_started, found_ranks, joins_nobody


def spread(
    module: nn.Module,
    optimizer: Optimizer,
    strategy: str | Strategy = "allreduce",
    *,
    steps_per_epoch: int | None = None,
    world: World = "auto",
    **options: Any,
) -> "Spread":
    """Have every `optimizer.step()` follow `strategy`, together with the other ranks, each of which calls this.

    All begin with rank 0's module, and must make equally many steps, each on examples of its own. Use the result in a
    `with` statement, or call its `finish`: then all have the same module. A `DistributedDataParallel` around the
    module stops averaging gradients meanwhile.

    Args:
        module: on its device, and of its dtype. Its parameters become views of one flat tensor.
        optimizer: any of torch's, also in the wrapper of Lightning or Accelerate.
        strategy: one whose workers go in step, such as allreduce, diloco or gossip; or an object, without an update
            rule.
        steps_per_epoch: for strategies that count in epochs: post-local, and those that are given no `every`.
        world: as for `anabranch.fit`; without other ranks there is one worker.
        options: of a named strategy, as of `anabranch train`: `every=100`, `compress="int8"`.

    Raises:
        UsageError: the strategy cannot work in another's loop, or the ranks do not fit together.
    """
    while hasattr(optimizer, "optimizer"):
        optimizer = optimizer.optimizer
    with speaking_python():
        chosen = _chosen(strategy, options, steps_per_epoch)
        own = set(module.parameters())
        if any(p.requires_grad and p not in own for group in optimizer.param_groups for p in group["params"]):
            raise UsageError("the optimizer has parameters that the module has not: give a module that holds them all.")
        check_started(world, 1)
        with on_its_own(joins_nobody(world)), ExitStack() as undo:
            found, ranks = found_ranks(world)
            comm = undo.enter_context(joined(found if ranks else "torch"))
            mine = f"{chosen if catalogue.name_of(chosen) else type(chosen).__name__}, {steps_per_epoch=}"
            if (first := share_text(comm, mine)) != mine:
                raise UsageError(f"this rank has {mine}, but rank 0 has {first}: give all ranks the same.")
            share_module(comm, module)
            return Spread(module, optimizer, chosen, comm, steps_per_epoch, undo)


def _chosen(strategy: str | Strategy, options: Mapping[str, Any], steps_per_epoch: int | None) -> Strategy:
    if isinstance(strategy, str):
        takes = catalogue.find(strategy).takes
        if unknown := sorted(options.keys() - takes.keys()):
            raise UsageError(f"{strategy} has no option {unknown[0]}: it has {', '.join(takes)}.")
        strategy = catalogue.strategy(strategy, DEFAULT_RULE, options)
    elif (
        options
        or isinstance(strategy, type)
        or getattr(strategy, "rule", DEFAULT_RULE) not in (DEFAULT_RULE, SIGNED_RULE)
    ):
        raise UsageError("give a strategy object its options, but no rule, which is your optimizer: DiLoCo(every=100).")
    within = getattr(strategy, "overlap", False) or getattr(strategy, "push", "gradients") != "gradients"
    if within or getattr(strategy, "take_part", 1) < 1 or not catalogue.is_self_contained(strategy):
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
    """A strategy at work on an optimizer: what `anabranch.spread` returns.

    Attributes:
        rank: of this process.
        size: how many there are.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        strategy: Strategy,
        comm: Communicator,
        steps_per_epoch: int | None,
        undo: ExitStack,
    ) -> None:
        self.rank, self.size = comm.rank, comm.size
        self._module, self._strategy, self._steps_per_epoch = module, strategy, steps_per_epoch
        self._loop = OwnLoop(module, optimizer)
        self._comm = reaching(comm, self._loop.weights.device)
        self._begin(TaskState())
        self._undo = undo.pop_all()
        self._undo.enter_context(optimizer.register_step_pre_hook(self._before_step))
        self._undo.enter_context(optimizer.register_step_post_hook(self._after_step))
        # Trainers hand out the module within: its wrapper shows itself only while it calls that.
        self._undo.enter_context(module.register_forward_pre_hook(_Unsynchronised(module, self._undo)))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *failure: Any) -> None:
        if failure[0] is None:
            self.finish()
        else:
            self._undo.__exit__(*failure)

    def finish(self) -> None:
        """End the round that is under way, give all ranks rank 0's buffers, and take the hooks away. Collective.

        Raises:
            UsageError: the ranks have not made equally many steps.
            DivergedError: the weights are not finite.
        """
        with self._undo:
            if not self._program.dead:
                self._task.finishing = True
                self._task.check_in_step(self._comm)
                self._go_on()
                share_tensors(self._comm, self._module.buffers())
                if not self._loop.is_finite():
                    raise DivergedError(f"the weights became infinite or NaN: {DivergedError.remedy}.")
                self._loop.release()

    def state_dict(self) -> dict[str, Tensor]:
        """A copy of this rank's weights and of what its strategy keeps; each rank saves it, with its optimizer's."""
        tensors = self._task.state().tensors
        return {"steps": torch.tensor(self._task.steps)} | {name: one.clone() for name, one in tensors.items()}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Go on from what `state_dict` gave on this rank. Collective.

        Raises:
            UsageError: it is of another strategy or module.
        """
        for name, tensor in self.state_dict().items():
            if not name.startswith("optimizer.") and (name not in state or state[name].shape != tensor.shape):
                raise UsageError(f"'{name}' is missing, or of another size: load a state of this strategy and module.")
        self._begin(TaskState((), int(state["steps"]), dict(state)))

    def _begin(self, state: TaskState) -> None:
        self._task = task = OwnTask(self._loop, self._steps_per_epoch, state)
        comm = cast(Communicator, InStep(self._comm, task)) if catalogue.name_of(self._strategy) else self._comm

        def program() -> None:
            for _ in self._strategy.run(task, comm):
                pass

        self._program = greenlet(program)
        with torch.no_grad():
            self._program.switch()

    def _before_step(self, _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            return self._gradients_ready()

        def evaluated() -> Any:  # as Lightning has it: there are no gradients before
            loss = closure()
            self._gradients_ready()
            return loss

        return args[:1], kwargs | {"closure": evaluated}

    def _gradients_ready(self) -> None:
        if not self._loop.updating:
            self._go_on()
        elif self._loop.averaged:
            raise UsageError(
                "this optimizer computes several gradients in a step: use a strategy that averages weights."
            )

    def _after_step(self, *_: object) -> None:
        if self._loop.updating:  # a derived optimizer's step may call its base's, and both have the hooks
            self._go_on()

    def _go_on(self) -> None:
        try:
            self._loop.check_in_place()
            with torch.no_grad():
                self._program.switch()
        except BaseException:
            with self._undo:  # tells the other ranks, or raises what one of them has told
                raise


class _Unsynchronised:
    """A hook that keeps DistributedDataParallel from averaging the gradients of `module`, until `undo` closes."""

    def __init__(self, module: nn.Module, undo: ExitStack) -> None:
        self._undo = undo
        for part in module.modules():
            self._silence(part)

    def __call__(self, *_: object) -> None:
        self._silence(DistributedDataParallel._active_ddp_module)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the module, such as a moving average, gets a hook without the ranks' connections."""
        return type(self), (nn.Module(), ExitStack())

    def _silence(self, wrapper: nn.Module | None) -> None:
        if isinstance(wrapper, DistributedDataParallel) and wrapper.require_backward_grad_sync:
            self._undo.enter_context(wrapper.no_sync())
