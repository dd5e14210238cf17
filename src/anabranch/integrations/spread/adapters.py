"""Adapters that connect a distributed strategy to the user's own training loop, optimizer and `GradScaler`."""

import math
import sys
import traceback
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from types import SimpleNamespace
from typing import Any, cast

import torch
from greenlet import GreenletExit, getcurrent, greenlet
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler, OptState
from torch.optim import SGD, Optimizer

from anabranch.comm.base import Communicator, Op
from anabranch.integrations.spread.gradients import FlatGradients, get_local_gradient
from anabranch.models.flat import FlatParameters, is_dtensor, to_local
from anabranch.objectives import Objective
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies import FixedEpochs, Shard, Task, TaskState
from anabranch.strategies.runtime.evaluation_weights import store_evaluation_weights
from anabranch.strategies.runtime.task_state import Scope
from anabranch.types import Batch

_PLACEHOLDER = Batch(torch.empty(1, 0, device="cpu"), None)  # the loop draws the real batches


def make_resumable(run: Callable[[], None]) -> Callable[[], None]:
    """Return a function that continues `run` in a greenlet until it waits for the user's loop, and raises its errors.

    greenlet loses the error of a greenlet that ends while it disposes of one that another thread has collected.
    """
    errors: list[BaseException] = []

    def keep_error() -> None:
        try:
            run()
        except GreenletExit:
            pass
        except BaseException as error:
            errors.append(error)

    body = greenlet(keep_error)

    def resume() -> None:
        body.switch()
        if errors:
            raise errors.pop()

    return resume


def _wait_for_loop() -> None:
    cast(Any, getcurrent().parent).switch()


class UserLoop(Objective):
    """An adapter that lets a strategy take gradients from the user's training loop and step the user's optimizer.

    The strategy uses it as both its objective and its optimizer.

    Args:
        flat: Flattened parameters.
        optimizer: The user's optimizer.
        sparse: Indices of the parameters whose gradients are expected to be sparse.
        agree: Function that synchronizes `used` and `overflow` across ranks. None if gradients are not shared.
        in_place: Whether the strategy may overwrite the loop's gradients, and does not read them after the step.
            Otherwise it gets a copy.

    Attributes:
        gradients: The flat storage of the gradients.
        used: Whether each parameter has a gradient in this step.
        overflow: Whether a `GradScaler` has found a non-finite gradient in this step and will skip the update.
        updating: Whether the strategy is waiting for the user's optimizer to finish its step.
        average: Function that replaces the flat gradient by its mean over the ranks before the strategy sees it.
        replaced: Whether the strategy has replaced the gradients of the current step.
        finishing: Whether the user's loop has ended.
    """

    def __init__(
        self,
        flat: FlatParameters,
        optimizer: Optimizer,
        sparse: set[int],
        agree: Callable[[], object] | None,
        *,
        in_place: bool = False,
    ) -> None:
        self._flat, self._optimizer, self._sparse, self._agree = flat, optimizer, sparse, agree
        self.gradients, self.in_place = FlatGradients(flat), in_place
        self.used = [False] * len(flat.parameters)
        self.average: Callable[[Tensor], None] | None = None
        self.overflow = self.updating = self.replaced = self.finishing = False

    @property
    def weights(self) -> Tensor:
        """All P model weights as one flat vector, in at least float32 precision."""
        return self._flat.weights

    @property
    def step_scale(self) -> float:
        return self.learning_rate if isinstance(self._optimizer, SGD) else 1.0

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group."""
        return float(self._optimizer.param_groups[0]["lr"])

    def shapes(self) -> list[torch.Size]:
        """Return the shapes of the parameters, or of their local shards."""
        return [part.shape for part in self._flat.parts]

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:  # noqa: ARG002
        """Return the flat gradient of shape [P] from the user's backward pass, with zeros for unused parameters."""
        while self._agree:
            self._agree()
            if not self.overflow:
                break
            _wait_for_loop()  # all ranks skip this step, and the strategy never sees it
            if self.finishing:
                raise GreenletExit
        gradient = self.gradients.gather() if self.in_place else self.gradients.copy()
        if self.average:
            self.average(gradient)
        return 0.0, gradient.zero_() if self.overflow else gradient

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Let the user's optimizer take a step with this rank's own gradients.

        The arguments are ignored, because the user's loop has already run the backward pass.
        """
        self._update(replaced=False)
        return 0.0

    def record_norm(self, gradient: Tensor) -> None:
        """Do nothing, because the user's loop keeps its own log."""

    def step(self, gradient: Tensor, skip: Sequence[int] = ()) -> None:  # noqa: ARG002 - `used` makes `skip` redundant
        """Step the user's optimizer with the flat `gradient` that the strategy computed.

        Parameters that no rank used get no gradient, so `skip` is ignored.
        """
        for index, part in enumerate(self.gradients.split(gradient)):
            if self.used[index] and not self.overflow:
                self._set_gradient(index, part)
        self._update(replaced=True)

    def without_look_ahead(self) -> Tensor:
        """Return the weights unchanged, because Nesterov look-ahead cannot be undone in the user's optimizer."""
        return self.weights

    def start_epoch(self, seed: int) -> None:
        """Do nothing, because the user's loop manages its own RNG."""

    def _set_gradient(self, index: int, values: Tensor) -> None:
        parameter = self._flat.parameters[index]
        local = parameter.grad
        if is_dtensor(parameter):
            get_local_gradient(parameter).copy_(values)
        elif local is not None and local.is_sparse:
            parameter.grad = values.to(parameter.dtype).to_sparse(local.sparse_dim())
        elif local is None and index in self._sparse:
            parameter.grad = values.to(parameter.dtype).to_sparse(1)
        elif (values.dtype, values.stride()) == (parameter.dtype, parameter.stride()):
            parameter.grad = values
        else:  # fused optimizers assume that a gradient has its parameter's memory format
            parameter.grad = torch.empty_like(parameter).copy_(values)

    def _update(self, *, replaced: bool) -> None:
        self.updating, self.replaced = True, replaced
        _wait_for_loop()
        self.updating = False


def find_sparse_parameters(module: nn.Module, parameters: Sequence[nn.Parameter]) -> set[int]:
    """Return the indices of the `parameters` that are weights of sparse embeddings in `module`."""
    kinds = nn.Embedding | nn.EmbeddingBag
    sparse = {id(part.weight) for part in module.modules() if isinstance(part, kinds) and part.sparse}
    return {index for index, parameter in enumerate(parameters) if id(parameter) in sparse}


def find_cudnn_parameters(module: nn.Module, parameters: Sequence[nn.Parameter]) -> set[int]:
    """Return the indices of the `parameters` of recurrent layers on a GPU, which cuDNN keeps in a buffer of its own."""
    recurrent = {id(p) for part in module.modules() if isinstance(part, nn.RNNBase) for p in part.parameters()}
    return {index for index, parameter in enumerate(parameters) if parameter.is_cuda and id(parameter) in recurrent}


@dataclass(frozen=True)
class _SizedShard:
    examples: int
    seed: int = 0

    def __len__(self) -> int:
        return self.examples


class UserLoopTask(Task):
    """An adapter that makes the user's training loop look like the `Task` (model and data) that a strategy expects.

    It yields one dummy batch per step.
    """

    def __init__(self, loop: UserLoop, steps_per_epoch: int | None, examples: int | None, restored: TaskState) -> None:
        shard = SimpleNamespace(seed=0) if examples is None else _SizedShard(examples)
        super().__init__(loop, cast(Shard, shard), FixedEpochs(sys.maxsize), restored=restored)
        self.eval_every = 1  # the loop may evaluate after any step
        self._loop, self._length = loop, steps_per_epoch or sys.maxsize

    @property
    def epoch(self) -> int:
        """The number of finished epochs. The end of the user's loop finishes a partial epoch."""
        return -(-self.steps // self._length) if self._loop.finishing else self.steps // self._length

    @property
    def outer_optimizers(self) -> Sequence[FlatOptimizer]:
        """The extra optimizers that the strategy created, such as DiLoCo's outer optimizer."""
        return self._state.optimizers

    def close(self) -> None:
        """Drop the strategy's callbacks, whose reference cycles would keep its tensors until a garbage collection."""
        self._get_evaluation_weights, self._settle = None, lambda: None

    def state(self, *, settle: bool = True) -> TaskState:
        """Return the strategy's state, with the same names and shapes at every step."""
        state = super().state(settle=settle)
        tensors = {
            f"optimizer.{number}.{name}": x
            for number, optimizer in enumerate(self._state.optimizers)
            for name, x in optimizer.preallocated_state().items()
        }
        return replace(state, tensors=state.tensors | tensors, scopes=state.scopes | self._state.get_scopes(tensors))

    def find_rank_specific(self, names: Iterable[str]) -> set[str]:
        """Return those `names` of tensors in a checkpoint that the strategy has not declared as replicated."""
        return {name for name, scope in self._state.get_scopes(names).items() if scope != "replicated"}

    @property
    def has_final_weights(self) -> bool:
        """Whether the strategy has said which weights all ranks would have if training stopped now."""
        return self._get_evaluation_weights is not None

    def load_final_weights(self, comm: Communicator) -> None:
        """Overwrite the objective's weights with those. Collective."""
        assert self._get_evaluation_weights is not None
        if not self.sites:  # They evaluate the weights of the last round, for which nobody waits.
            self.settle()
        self.is_mid_epoch = self.steps % self._length != 0
        store_evaluation_weights(self._get_evaluation_weights, comm, self._loop.weights)
        self.is_mid_epoch = False

    def optimizer(self, rule: Rule, weights: Tensor, *, scope: Scope = "per rank") -> FlatOptimizer:
        """Return the user's optimizer if `weights` are the model's weights, and otherwise create an optimizer.

        A new optimizer is built from the settings `rule`.
        """
        if weights is self._loop.weights:
            return cast(FlatOptimizer, self._loop)
        return super().optimizer(rule, weights, scope=scope)

    def epochs(self, comm: Communicator, *, stepwise: bool = False) -> Iterator[Iterator[Batch]]:  # noqa: ARG002
        if self.sites:
            self.sites.enter()
        if self.steps % self._length:
            yield self._rest_of_epoch()
        while self._has_next_step():
            yield chain([_PLACEHOLDER], self._rest_of_epoch())
        if self.sites:
            self.sites.end()

    def _rest_of_epoch(self) -> Iterator[Batch]:
        while self.steps % self._length and self._has_next_step():
            yield _PLACEHOLDER

    def _has_next_step(self) -> bool:
        if not self._loop.finishing:
            _wait_for_loop()
        return not self._loop.finishing


class CheckedCommunicator:
    """A communicator wrapper that runs the callback `check` before selected communication methods.

    `exchanges` lists the names of the methods other than `allreduce` that trigger the check.

    Attributes:
        equal: A tensor that is known to be equal on all ranks, so that the next broadcast or mean need not send it.
    """

    def __init__(self, comm: Communicator, exchanges: Sequence[str], check: Callable[[], object]) -> None:
        self._comm, self._exchanges, self._check = comm, exchanges, check
        self.equal: Tensor | None = None

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` with that of rank `root`."""
        is_equal, self.equal = x is self.equal, None
        if not is_equal:
            self._comm.broadcast(x, root)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in place."""
        is_equal, self.equal = x is self.equal, None
        if not (is_equal and op == "mean"):
            self._check()
            self._comm.allreduce(x, op)

    def __getattr__(self, name: str) -> Any:
        if name in self._exchanges:
            self._check()
        return getattr(self._comm, name)


_ATTRIBUTE = "_step_supports_amp_scaling"


@dataclass(frozen=True)
class ScalerStep:
    """An intercepted call of `GradScaler.step(optimizer)`, before the scaler has inspected the gradients.

    Attributes:
        fused: Whether the scaler calls `optimizer.step()` even after an overflow, and leaves skipping to the optimizer.
    """

    scaler: Any
    optimizer: Optimizer
    fused: bool

    def unscale(self) -> bool:
        """Unscale the gradients, unless the loop has done so. Return whether any is infinite or NaN."""
        state, scale = self._state, self.scaler._scale
        if state["stage"] is OptState.READY:  # `unscale_` would reject float16 gradients, which fused optimizers take
            inverse, flag = scale.double().reciprocal().float(), torch.zeros_like(scale)
            state["found_inf_per_device"] = self.scaler._unscale_grads_(self.optimizer, inverse, flag, self.fused)
            state["stage"] = OptState.UNSCALED
        return any(flag.item() for flag in state["found_inf_per_device"].values())

    def report_overflow(self) -> None:
        """Make the scaler skip this step and lower its scale."""
        self._state["found_inf_per_device"][self.scaler._scale.device] = torch.ones_like(self.scaler._scale)

    @property
    def _state(self) -> dict[str, Any]:
        state: dict[str, Any] = self.scaler._per_optimizer_states[id(self.optimizer)]
        return state


def is_creating_state(optimizer: Optimizer) -> bool:
    """Return whether `torch.distributed.checkpoint` is calling `optimizer.step()`, only to create the state.

    A warm-up also starts at a learning rate of 0, so only the call stack tells the two apart.
    """
    if optimizer.state or optimizer.param_groups[0].get("lr"):
        return False
    return any(frame.f_code.co_name == "_init_optim_state" for frame, _ in traceback.walk_stack(None))


def is_fused(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` unscales the gradients and skips steps by itself, in place of a `GradScaler`."""
    return bool(getattr(optimizer, _ATTRIBUTE, False))


@contextmanager
def watching_scaler(optimizer: Optimizer, hook: Callable[[ScalerStep], None]) -> Iterator[None]:
    """Call `hook` whenever a `GradScaler` is about to step `optimizer`.

    A scaler that finds an overflow does not call `optimizer.step()`, so no step hook runs on that rank while the other
    ranks wait for it. The only thing that `GradScaler.step` always does with an optimizer is to test its attribute
    `_step_supports_amp_scaling`. This context turns that test into a hook, without changing its result.
    """
    previous = {name: value for name, value in vars(optimizer).items() if name == _ATTRIBUTE}
    earlier = flag.hooks if isinstance(flag := previous.get(_ATTRIBUTE), _HookedFlag) else ()
    setattr(optimizer, _ATTRIBUTE, _HookedFlag((*earlier, hook), value=is_fused(optimizer)))
    try:
        yield
    finally:
        delattr(optimizer, _ATTRIBUTE)
        vars(optimizer).update(previous)


class _HookedFlag:
    def __init__(self, hooks: Sequence[Callable[[ScalerStep], None]], *, value: bool) -> None:
        self.hooks, self._value = hooks, value

    def __bool__(self) -> bool:
        caller = sys._getframe(1)
        if caller.f_code.co_name == "step" and isinstance(scaler := caller.f_locals.get("self"), GradScaler):
            for hook in self.hooks:
                hook(ScalerStep(scaler, caller.f_locals["optimizer"], self._value))
        return self._value

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, (self._value,)


_SAMPLES_PER_PARAMETER = 16  # elements watched per parameter
_JUMP_FACTOR = (
    10  # in multiples of an optimizer step; smaller edits, such as weight clipping, count as part of the update
)


class WeightEditDetector:
    """A detector for weights that the user loads or overwrites between two optimizer steps.

    A strategy would mistake loaded weights for a huge update, and its outer optimizer would overshoot them. A full copy
    to compare with would double the memory of the weights, so only a few elements of each parameter are watched.

    Args:
        flat: Flattened parameters to watch.
        optimized: The `id` of each parameter that the optimizer updates.

    Attributes:
        announced: Whether `load_state_dict` has been called since the last `clear`.
    """

    def __init__(self, flat: FlatParameters, optimized: Container[int]) -> None:
        self._flat, device = flat, flat.parameters[0].device
        starts = accumulate((part.numel() for part in flat.parts), initial=0)
        samples = [
            (start + offset, id(p) in optimized)
            for start, p, part in zip(starts, flat.parameters, flat.parts, strict=False)
            for offset in _select_samples(part)
        ]
        self._indices = torch.tensor([index for index, _ in samples], dtype=torch.int64, device=device)
        self._optimized = torch.tensor([is_optimized for _, is_optimized in samples], dtype=torch.bool, device=device)
        self._addresses: list[int] = []  # of the shards that `_views` look into
        self._views: list[Tensor] = []
        self._threshold = torch.zeros((), device=device)
        self._loaded: bool | Tensor = False
        self.announced = False
        self.record_baseline()

    @property
    def loaded(self) -> bool:
        """Whether weights have been replaced since the last `clear`. Only reading this waits for the device."""
        self._loaded = bool(self._loaded)
        return self._loaded

    @loaded.setter
    def loaded(self, value: bool) -> None:
        self._loaded = value

    def record_baseline(self) -> None:
        """Save a sample of the current weights, against which later edits by the user are detected."""
        self._sample = self._read_sample()

    def record_step(self) -> None:
        """Calibrate edit detection: a weight change far above this optimizer step's will count as a user edit."""
        self._threshold = _JUMP_FACTOR * self._find_largest_change()

    def record_exchange(self) -> None:
        """Record the weights after a synchronization, so that its changes are not mistaken for user edits.

        The detection threshold is raised to cover the change.

        The user's weight clipping may undo that update, which must not count as loading weights.
        """
        self._threshold = self._threshold.maximum(2 * self._find_largest_change())
        self.record_baseline()

    def inspect(self, *, any_size: bool = False) -> None:
        """Set `self.loaded` if the user has overwritten the weights since the last check.

        Only changes above the detection threshold count, unless `any_size` is true.
        """
        if self.announced:
            self._loaded = self._change().any() | self._loaded
        else:
            self._loaded = (self._find_largest_change() > (0 if any_size else self._threshold)) | self._loaded
        self.record_baseline()

    def clear(self) -> None:
        """Forget any detected weight edit or `load_state_dict` call."""
        self.announced = self.loaded = False

    def state(self) -> Tensor:
        """Return a tensor for checkpoints that holds any detected weight edit and the detection threshold."""
        return torch.tensor([self.announced, self.loaded, float(self._threshold)], dtype=torch.float64, device="cpu")

    def restore(self, state: Tensor | None) -> None:
        """Restore weight edit detection from a checkpoint's `state`, or reset it if `state` is None.

        The current weights become the baseline for detecting changes.
        """
        announced, loaded, threshold = (0, 0, math.inf) if state is None else state.tolist()
        self.announced, self.loaded = bool(announced), bool(loaded)
        self._threshold = self._sample.real.new_tensor(threshold)
        self.record_baseline()

    def _change(self) -> Tensor:
        return (self._read_sample() - self._sample).abs()

    def _find_largest_change(self) -> Tensor:
        change = self._change() * self._optimized
        return change.max() if len(change) else change.new_zeros(())

    def _read_sample(self) -> Tensor:
        if not self._flat.is_separate:
            return self._flat.weights[self._indices]
        shards = [to_local(p) for p in self._flat.parameters]  # between exchanges, the flat weights are out of date
        if (addresses := [x.data_ptr() for x in shards]) != self._addresses:
            pairs = [(x.detach(), _select_samples(x)) for x in shards]
            self._addresses, self._views = addresses, [x.as_strided((len(at),), (at.step,)) for x, at in pairs]
        return torch.cat(self._views).to(self._flat.weights.dtype)


def _select_samples(tensor: Tensor) -> range:
    return range(0, tensor.numel(), tensor.numel() // _SAMPLES_PER_PARAMETER + 1)
