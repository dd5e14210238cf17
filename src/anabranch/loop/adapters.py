"""Adapters that connect a distributed strategy to the user's own training loop, optimizer and `GradScaler`."""

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

import torch
from greenlet import GreenletExit, getcurrent, greenlet
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from anabranch.comm.base import Communicator, Op
from anabranch.loop.gradients import FlatGradients, get_local_gradient
from anabranch.models.flat import FlatParameters
from anabranch.objectives import Objective
from anabranch.optim import FlatOptimizer, Rule
from anabranch.strategies import FixedEpochs, Shard, Task, TaskState
from anabranch.strategies.runtime.evaluation_weights import store_evaluation_weights
from anabranch.strategies.runtime.task_state import Scope
from anabranch.types import Batch
from anabranch.utils.torch_compat import is_dtensor

if TYPE_CHECKING:
    from anabranch.job.elastic_group import ElasticGroup

_PLACEHOLDER = Batch(torch.empty(1, 0, device="cpu"), None)  # the loop draws the real batches
_NESTED_CALLS = 32


def make_resumable(run: Callable[[], None]) -> Callable[[], None]:
    """Wrap `run` in a greenlet, and return a function that resumes it until it next pauses.

    The returned function re-raises any error from `run`, because greenlet can lose an error during a garbage
    collection.
    """
    errors: list[BaseException] = []

    def keep_error() -> None:
        try:
            run()
        except GreenletExit:
            pass
        except BaseException as error:
            errors.append(error)

    body = greenlet(lambda: _call_nested(keep_error, _NESTED_CALLS))

    def resume() -> None:
        body.switch()
        if errors:
            raise errors.pop()

    return resume


def _call_nested(function: Callable[[], None], calls: int) -> None:
    """Call `function` below that many `calls` through C, each of which adds at least two frames to the native stack.

    For each of its errors, such as a lack of memory, torch walks up 64 native frames. Those above a greenlet's first
    belong to calls that have long returned, and reading them can crash the process.
    """
    if calls:
        list(map(_call_nested, [function], [calls - 1]))
    else:
        function()


def _wait_for_loop() -> None:
    cast(Any, getcurrent().parent).switch()


class UserLoop(Objective):
    """An adapter that lets a strategy take gradients from the user's training loop and step the user's optimizer.

    A strategy is a distributed training algorithm, such as DiLoCo. It normally computes gradients and steps an
    optimizer itself. This class offers both interfaces, but pauses the strategy while the user's code does the work.

    Args:
        flat: Flattened parameters.
        optimizer: The user's optimizer.
        sparse: Indices of the parameters whose gradients are expected to be sparse.
        sync_status: Function that makes the ranks agree on the attributes `used` and `overflow`. None if the strategy
            does not share gradients.
        in_place: Whether the strategy may overwrite the user's gradients, and does not read them after the step.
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

    normalizes_steps = False  # `RaisedRates` applies the factor of split batches to the user's optimizers.

    def __init__(
        self,
        flat: FlatParameters,
        optimizer: Optimizer,
        sparse: set[int],
        sync_status: Callable[[], object] | None,
        *,
        in_place: bool = False,
    ) -> None:
        self._flat = flat
        self._optimizer = optimizer
        self._sparse = sparse
        self._sync_status = sync_status
        self.gradients = FlatGradients(flat)
        self.in_place = in_place
        self.used = [False] * len(flat.parameters)
        self.average: Callable[[Tensor], None] | None = None
        self.overflow = False
        self.updating = False
        self.replaced = False
        self.finishing = False

    @property
    def weights(self) -> Tensor:
        """The trained parameters as one flat vector, which the distributed strategy reads and updates."""
        return self._flat.weights

    @property
    def step_scale(self) -> float:
        return self.learning_rate if isinstance(self._optimizer, SGD) else 1.0

    @property
    def learning_rate(self) -> float:
        """The learning rate of the first parameter group."""
        return float(self._optimizer.param_groups[0]["lr"])

    def advance_step(self) -> None:
        """Do nothing in a step that is skipped, since the user's loop sets the learning rate."""

    def shapes(self) -> list[torch.Size]:
        """Return the shapes of the parameters, or of their local shards."""
        return [part.shape for part in self._flat.parts]

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:  # noqa: ARG002
        """Return the gradients from the user's backward pass as one flat vector, with zeros for unused parameters.

        The result is a pair (loss, gradient). The loss is always 0 and `batch` is ignored, because the user's training
        loop runs the forward pass.
        """
        while self._sync_status:
            self._sync_status()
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
        """Pause until the user's optimizer has stepped with this rank's own gradients, and return 0 as a dummy loss.

        The arguments are ignored, because the user's training loop has already run the backward pass.
        """
        self.wait_for_update(replaced=False)
        return 0.0

    def record_norm(self, gradient: Tensor) -> None:
        """Ignore the gradient's norm, because the user's training loop does its own logging."""

    def step(self, gradient: Tensor, skip: Sequence[int] = ()) -> None:  # noqa: ARG002 - `used` makes `skip` redundant
        """Write the flat `gradient` into the parameters' `.grad`, and pause until the user's optimizer has stepped.

        `skip`, the indices of the parameters to leave unchanged, is ignored. A parameter that has no gradient on any
        rank is not given one here, so the optimizer skips it anyway.
        """
        self.set_gradients(gradient)
        self.wait_for_update(replaced=True)

    def set_gradients(self, gradient: Tensor) -> None:
        """Write the flat `gradient` into the `.grad` of the parameters that are `used`."""
        for index, part in enumerate(self.gradients.split(gradient)):
            if self.used[index] and not self.overflow and part is not self._flat.parameters[index].grad:
                self._set_gradient(index, part)

    def without_look_ahead(self) -> Tensor:
        """Return the current flat weights, unchanged.

        Anabranch's own optimizers use this method to return the weights without the extra step that Nesterov momentum
        takes along the momentum direction. This class wraps the user's optimizer, and makes no such correction.
        """
        return self.weights

    def start_epoch(self, seed: int) -> None:
        """Ignore the epoch's `seed`, because the user's training loop manages its own random number generators."""

    def _set_gradient(self, index: int, values: Tensor) -> None:
        parameter = self._flat.parameters[index]
        local = parameter.grad
        if is_dtensor(parameter):
            get_local_gradient(parameter).copy_(values)
        elif local is not None and local.is_sparse:
            parameter.grad = values.to(parameter).to_sparse(local.sparse_dim())
        elif local is None and index in self._sparse:
            parameter.grad = values.to(parameter).to_sparse(1)
        elif (values.dtype, values.device, values.stride()) == (parameter.dtype, parameter.device, parameter.stride()):
            parameter.grad = values
        else:  # fused optimizers assume that a gradient has its parameter's memory format
            parameter.grad = torch.empty_like(parameter).copy_(values)

    def wait_for_update(self, *, replaced: bool) -> None:
        """Pause until the user's optimizer has stepped, with gradients that the strategy has `replaced` or not."""
        self.updating = True
        self.replaced = replaced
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
    share: object = None

    def __len__(self) -> int:
        return self.examples


class UserLoopTask(Task):
    """An adapter that presents the user's training loop as a `Task`, the model and data that a strategy trains on.

    The distributed strategy iterates over it and gets one dummy batch per optimizer step, because the user's code loads
    the real batches.

    Attributes:
        has_entered: Whether a site has entered its job with this task.
    """

    def __init__(
        self,
        loop: UserLoop,
        steps_per_epoch: int | None,
        examples: int | None,
        restored: TaskState,
        get_total: Callable[[], int] = int,
        share: object = None,
    ) -> None:
        self._get_total = get_total
        is_sized = examples is not None or share is not None  # The feed of split batches names the size of its data.
        shard = _SizedShard(examples or 1, share=share) if is_sized else SimpleNamespace(seed=0, share=None)
        super().__init__(loop, cast(Shard, shard), FixedEpochs(sys.maxsize), restored=restored)
        self.eval_every = 1  # the loop may evaluate after any step
        self._loop = loop
        self._length = steps_per_epoch or sys.maxsize
        self.has_entered = False

    @property
    def group(self) -> "ElasticGroup | None":
        """The `sites`, of which a loop needs more than a strategy does."""
        return cast("ElasticGroup | None", self.sites)

    @property
    def epoch(self) -> int:
        """The number of finished epochs. Once training has ended, a partial last epoch counts as finished."""
        return -(-self.steps // self._length) if self._loop.finishing else self.steps // self._length

    @property
    def total_steps(self) -> int:
        return self._get_total()

    @property
    def outer_optimizers(self) -> Sequence[FlatOptimizer]:
        """The extra optimizers that the strategy created, such as DiLoCo's outer optimizer."""
        return self._state.optimizers

    def close(self) -> None:
        """Drop the callbacks that the strategy has registered, to break reference cycles and free its tensors."""
        self._get_evaluation_weights = None
        self._settle = lambda: None

    def state(self, *, settle: bool = True) -> TaskState:
        """Return the distributed strategy's state for a checkpoint, with the same tensor names and shapes at any step.

        If `settle` is true, first wait for any communication that is still in flight. All ranks must then call this.
        """
        state = super().state(settle=settle)
        tensors = {
            f"optimizer.{number}.{name}": x
            for number, optimizer in enumerate(self._state.optimizers)
            for name, x in optimizer.preallocated_state().items()
        }
        return replace(state, tensors=state.tensors | tensors, scopes=state.scopes | self._state.get_scopes(tensors))

    def find_rank_specific(self, names: Iterable[str]) -> set[str]:
        """Return the subset of the state tensors' `names` whose values may differ between ranks.

        A tensor may differ unless the strategy has declared it as replicated.
        """
        return {name for name, scope in self._state.get_scopes(names).items() if scope != "replicated"}

    @property
    def has_final_weights(self) -> bool:
        """Whether the strategy can compute the weights that all ranks would have if training stopped now."""
        return self._get_evaluation_weights is not None

    def load_final_weights(self, comm: Communicator) -> None:
        """Overwrite the module's weights with those that all ranks would have if training stopped now. Collective."""
        assert self._get_evaluation_weights is not None
        if not self.sites:  # They evaluate the weights of the last round, for which nobody waits.
            self.settle()
        self.is_mid_epoch = self.steps % self._length != 0
        store_evaluation_weights(self._get_evaluation_weights, comm, self._loop.weights)
        self.is_mid_epoch = False

    def optimizer(self, rule: Rule, weights: Tensor, *, scope: Scope = "per rank") -> FlatOptimizer:
        """Return the optimizer with which the distributed strategy updates the flat tensor `weights`.

        For the model's own weights, this is an adapter for the user's optimizer. For any other tensor, it is a new
        optimizer with the hyperparameters `rule`, and `scope` says whether its state differs between ranks.
        """
        if weights is self._loop.weights:
            return cast(FlatOptimizer, self._loop)
        return super().optimizer(rule, weights, scope=scope)

    def epochs(self, comm: Communicator, *, stepwise: bool = False) -> Iterator[Iterator[Batch]]:  # noqa: ARG002
        self.enter()
        if self.steps % self._length or (self.group and self.group.interruption.must_repeat):
            yield self._rest_of_epoch()
        while self._has_next_step():
            yield chain([_PLACEHOLDER], self._rest_of_epoch())
        if self.sites:
            self.sites.end()

    def enter(self) -> None:
        """Let a site enter its job, unless exact steps have already done so with this task."""
        if self.group and not self.has_entered:
            self.has_entered = True
            self.group.enter(may_load=True)

    def prepare_step(self) -> None:
        """Wait until a site may take its next step, unless the loop has ended."""
        if self.group and not self._loop.finishing:
            self.group.confirm_entry()
            self.group.catch_up()

    def _rest_of_epoch(self) -> Iterator[Batch]:
        while self.steps % self._length and self._has_next_step():
            yield _PLACEHOLDER

    def _has_next_step(self) -> bool:
        self.prepare_step()
        if not (self._loop.finishing or (self.sites and self.sites.steps.is_skipped(self.steps))):
            _wait_for_loop()
        return not self._loop.finishing


class CheckedCommunicator:
    """A wrapper around the communicator `comm` that calls `check()` before it communicates.

    `check` runs before `allreduce`, and before each method whose name is in `exchanges`.

    Attributes:
        equal: A tensor that is known to be equal on all ranks, so that the next broadcast or mean need not send it.
    """

    def __init__(self, comm: Communicator, exchanges: Sequence[str], check: Callable[[], object]) -> None:
        self._comm = comm
        self._exchanges = exchanges
        self._check = check
        self.equal: Tensor | None = None

    def broadcast(self, x: Tensor, root: int) -> None:
        """Overwrite `x` with its value on rank `root`. Nothing is sent if `x` is known to be equal on all ranks."""
        is_equal = x is self.equal
        self.equal = None
        if not is_equal:
            self._comm.broadcast(x, root)

    def allreduce(self, x: Tensor, op: Op = "sum") -> None:
        """Reduce `x` over all ranks in place."""
        is_equal = x is self.equal
        self.equal = None
        if not (is_equal and op == "mean"):
            self._check()
            self._comm.allreduce(x, op)

    def __getattr__(self, name: str) -> Any:
        if name in self._exchanges:
            self._check()
        return getattr(self._comm, name)
