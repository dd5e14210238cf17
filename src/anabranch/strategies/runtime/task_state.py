"""The state of a training phase: its running loss, its checkpointed tensors and its best weights."""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, Literal, cast, get_args

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import broadcast_tensors
from anabranch.data.wrapped_rows import get_stream
from anabranch.errors import CheckpointError, UsageError, unknown_name
from anabranch.models import extra_state
from anabranch.objectives.base import Objective
from anabranch.objectives.wrapped import Wrapped
from anabranch.optim import FlatOptimizer
from anabranch.strategies.runtime.roles import Role, TensorRoles
from anabranch.strategies.runtime.shard import Shard, find_stream_position
from anabranch.types import Step
from anabranch.utils.copy_on_write import get_writable_address

_READ_INTERVAL = 100  # steps
Diverged = Callable[[str], Exception]
"""A function that builds the exception for a non-finite loss from a description of the problem.

It is a bound method of the task, so do not store it: the reference cycle would keep the task and its restored
checkpoint in memory until the garbage collector runs.
"""


def norm_to_scalar(norm: Tensor | None) -> float | None:
    """Return a gradient norm as a float, or None if it is NaN. A norm on a device stays a tensor, to avoid a wait."""
    if norm is None or not norm.is_cpu:
        return cast(float | None, norm)
    return None if math.isnan(value := norm.item()) else value


class Tally:
    """A running sum of the training losses in an epoch.

    It passes each step to a callback once the step's loss is a Python float.

    Losses on a device are read in bulk, because each read synchronizes with the device.

    Args:
        on_step: Callback for each step, called in order.

    Attributes:
        loss: Sum of the per-example losses that have been read since the epoch began.
        examples: Number of examples in that sum.
        by_labels: Sum of the losses times their label counts, and sum of the counts, until the task resets them. It
            has three axes, since model-parallel checkpoints would mistake a 1-D tensor for weights.
    """

    def __init__(self, on_step: Callable[[Step], None]) -> None:
        self._on_step = on_step
        self._unread: list[tuple[Step, float]] = []
        self.by_labels = torch.zeros(1, 1, 2, dtype=torch.float64, device="cpu")
        self.start()

    def start(self) -> None:
        """Reset the loss sum and example count for a new epoch."""
        self.loss, self.examples = 0.0, 0

    def add(self, step: Step, diverged: Diverged, labels: float = 0.0) -> None:
        """Add the loss of a training step, which is the mean over `labels` if those are counted, to the running sum.

        The loss may still be a tensor on a device (see `objectives.base.number`).
        """
        values: tuple[object, object] = step.loss, step.gradient_norm
        if isinstance(values[0], Tensor) or isinstance(values[1], Tensor):
            self._unread.append((step, labels))
        else:
            self.read(diverged)  # keeps the order
            self._accumulate(step, diverged, labels)
        if len(self._unread) >= _READ_INTERVAL:
            self.read(diverged)

    def read(self, diverged: Diverged) -> None:
        """Add the buffered step losses to the running sum, copying them from the device in one transfer.

        `diverged` builds the exception that is raised for a non-finite loss.
        """
        steps, self._unread = self._unread, []
        if steps:
            values: list[Any] = [value for step, _ in steps for value in (step.loss, step.gradient_norm)]
            read = iter(torch.stack([value for value in values if isinstance(value, Tensor)]).tolist())
            values = [next(read) if isinstance(value, Tensor) else value for value in values]
            for (step, labels), loss, norm in zip(steps, values[::2], values[1::2], strict=True):
                known_norm = None if norm is None or math.isnan(norm) else norm
                self._accumulate(replace(step, loss=loss, gradient_norm=known_norm), diverged, labels)

    def _accumulate(self, step: Step, diverged: Diverged, labels: float) -> None:
        if not math.isfinite(step.loss):
            raise diverged(f"The loss became {step.loss}")
        self.loss += step.loss * step.examples
        self.examples += step.examples
        if labels:
            self.by_labels += self.by_labels.new_tensor([step.loss * labels, labels])
        self._on_step(step)


class Intervals:
    """The progress of a task whose evaluations do not coincide with the ends of its epochs.

    Attributes:
        tensor: The state to save in checkpoints. Model-parallel checkpoints would mistake a 1-D tensor for weights.
    """

    def __init__(self) -> None:
        self.tensor = torch.zeros(1, 1, 3, dtype=torch.float64, device="cpu")
        # Adding the tally of the current epoch to `_carry` gives the loss sum and examples since the last evaluation.
        self._epochs, self._carry = self.tensor[0, 0, 0], self.tensor[0, 0, 1:]

    @property
    def epochs(self) -> int:
        """Number of finished epochs."""
        return int(self._epochs)

    def take(self, tally: Tally) -> tuple[float, int]:
        """Return the loss sum and the number of examples since the previous call."""
        loss, examples = self._carry.tolist()
        self._carry[0], self._carry[1] = -tally.loss, -tally.examples
        return loss + tally.loss, int(examples) + tally.examples

    def end_epoch(self, tally: Tally) -> None:
        """Count an epoch, and move its `tally` into the current interval."""
        self._epochs += 1
        self._carry[0] += tally.loss
        self._carry[1] += tally.examples
        tally.start()


OBJECTIVE = "objective."
"""Prefix of the objective's state among the tensors of a checkpoint."""

CORRECTION = "correction."
"""Prefix of the marker tensors that `Task.uses_correction` adds to a checkpoint."""

MEMBERSHIP = "membership"
"""Name of the tensor that tells which round of a job across sites a checkpoint holds."""

UNFINISHED = "unfinished "
"""Prefix of the tensors that tell what remains to be done of the step within which a checkpoint was written."""

_BEST = "best."
_WITHIN_EPOCH = "within the epoch."
_STATE = "state."
_STREAM = "stream position"
_OPTIMIZER = "optimizer."

Scope = Literal["replicated", "per rank", "sharded"]
"""How a tensor in a checkpoint relates to those of the same name on the other ranks of the strategy's communicator.

- "replicated": It is bitwise equal on all ranks in every checkpoint, also within an epoch or a round.
- "per rank": Each rank has its own values. This is always safe.
- "sharded": Each rank has another part of one tensor.

With model parallelism, those ranks hold the same part of the model in different workers.
"""


def find_lockstep_scope(objective: Objective) -> Scope:
    """Return the scope of the weights and their optimizer state, if all ranks apply the same update in every step.

    They still differ if a layer is known to write to its own weights, as an embedding with `max_norm` does.
    """
    if (writes_weights := getattr(objective, "writes_weights", None)) is not None:
        return "per rank" if writes_weights() else "replicated"
    return find_lockstep_scope(objective.inner) if isinstance(objective, Wrapped) else "replicated"


class CheckpointState:
    """The named tensors that one rank saves in checkpoints and restores from them.

    Args:
        objective: The task's objective. Its state is restored immediately, and saved in every checkpoint.
        restored: The tensors of the checkpoint from which the task resumes; empty for a new task.
        keep_best: Whether to keep a snapshot of the best epoch.

    Attributes:
        registered: Tensors that the strategy has asked to save.
        roles: The roles of those tensors that have one.
        optimizers: Optimizers whose state is saved, in the order of their creation.
        best: The snapshot of the best epoch, if one is kept.
    """

    def __init__(self, objective: Objective, restored: Mapping[str, Tensor], *, keep_best: bool) -> None:
        self._objective, self._restored = objective, restored
        self.registered: dict[str, Tensor] = {}
        self.roles = TensorRoles()
        self.optimizers: list[FlatOptimizer] = []
        self._scopes: dict[str, Scope] = {}  # by a tensor's name or an optimizer's prefix
        if saved := self.restored(OBJECTIVE):
            objective.load_state(saved)
        self.best = Snapshot(objective, self.restored(_BEST)) if keep_best else None

    def restored(self, prefix: str) -> dict[str, Tensor]:
        """Return the tensors from the loaded checkpoint whose names start with `prefix`, with the prefix removed."""
        return {name.removeprefix(prefix): x for name, x in self._restored.items() if name.startswith(prefix)}

    def register(self, name: str, tensor: Tensor, scope: Scope = "per rank", role: Role | None = None) -> None:
        """Save `tensor` in every checkpoint, and fill it with its restored value if there is one."""
        self.add(name, tensor, scope, role)
        if (saved := self._restored.get(name)) is None:
            return
        if saved.numel() != tensor.numel():
            raise CheckpointError(
                f"The tensor '{name}' has {saved.numel():,} elements in the checkpoint, but {tensor.numel():,} in this "
                "run. Use the same model and strategy, with the same parameters frozen, or start a new run."
            )
        tensor.copy_(saved)

    def add(self, name: str, tensor: Tensor, scope: Scope, role: Role | None = None) -> None:
        """Save `tensor` in all future checkpoints, without restoring it."""
        self._set_scope(name, scope)
        self.registered[name] = tensor
        if tensor is self._objective.weights:
            self.roles.declare(name, "local weights")
        elif role:
            self.roles.declare(name, role)

    def register_optimizer(self, optimizer: FlatOptimizer, scope: Scope = "per rank") -> None:
        """Save the state of `optimizer` in every checkpoint, and restore it."""
        prefix = f"{_OPTIMIZER}{len(self.optimizers)}."
        self._set_scope(prefix, scope)
        saved = self.restored(prefix)
        if self._restored and not self.optimizers:  # plain SGD saves nothing, so `restore` cannot notice a change
            optimizer.check_state(saved)
        optimizer.restore(saved)
        self.optimizers.append(optimizer)

    def register_correction(self, name: str) -> bool:
        """Enable the bug fix called `name` unless the resumed checkpoint predates it, and return whether it is enabled.

        If it is, future checkpoints record that.

        It applies to new runs, and to resumed runs whose checkpoint has its marker.
        """
        key = CORRECTION + name
        used = not self._restored or key in self._restored
        if used:
            self.add(key, torch.ones((), device="cpu"), "replicated")
        return used

    def update_best(self) -> None:
        """Make the model's current weights, buffers and state the snapshot of the best epoch."""
        assert self.best
        self.best.update()
        # The first snapshot precedes the strategy's broadcast, so only later ones have the scope of the weights.
        names = self.roles.list_names("local weights")
        self._set_scope(_BEST + "weights", self._get_scope(names[0]) if names else "per rank")

    def get_scopes(self, names: Iterable[str]) -> dict[str, Scope]:
        """Return the scope of each tensor of a checkpoint, by the `names` under which it stores them.

        The objective's buffers, the running loss and the random generators differ within an epoch, so are per rank.
        """
        return {name: self._get_scope(name) for name in names}

    def _get_scope(self, name: str) -> Scope:
        if name.startswith(_OPTIMIZER) and name not in self.registered:
            name = f"{_OPTIMIZER}{name.split('.')[1]}."
        return self._scopes.get(name, "per rank")

    def _set_scope(self, key: str, scope: Scope) -> None:
        if scope not in get_args(Scope):
            raise unknown_name("scope", scope, get_args(Scope))
        self._scopes[key] = scope

    def collect(self) -> dict[str, Tensor]:
        """Return all tensors of a checkpoint at the end of an epoch."""
        tensors = {OBJECTIVE + name: tensor for name, tensor in self._objective.state().items()} | self.registered
        if self.best:
            tensors |= {_BEST + name: tensor for name, tensor in self.best.tensors.items()}
        for number, optimizer in enumerate(self.optimizers):
            tensors |= {f"{_OPTIMIZER}{number}.{name}": tensor for name, tensor in optimizer.state().items()}
        return tensors

    def collect_within_epoch(self, tally: Tally) -> dict[str, Tensor]:
        """Return the extra tensors of a mid-epoch checkpoint: the running loss and the RNG states."""
        sums = torch.tensor([tally.loss, tally.examples], dtype=torch.float64)
        # Model-parallel checkpoints would mistake 1-D tensors for weights and 2-D tensors for activations.
        return {f"{_WITHIN_EPOCH}tally": sums.view(1, 1, -1), **self.collect_noise()}

    def collect_noise(self) -> dict[str, Tensor]:
        """Return the states of the objective's random generators, which `restore_within_epoch` loads."""
        streams = enumerate(self._objective.streams())
        return {f"{_WITHIN_EPOCH}noise.{number}": stream.get_state().view(1, 1, -1) for number, stream in streams}

    def restore_within_epoch(self, tally: Tally) -> None:
        """Restore the running loss and the random generators from a checkpoint that was saved within an epoch."""
        saved = {name: tensor.flatten().clone() for name, tensor in self.restored(_WITHIN_EPOCH).items()}
        if "tally" in saved:  # A site that joins within an epoch has none.
            tally.loss, tally.examples = float(saved["tally"][0]), int(saved["tally"][1])
        for number, stream in enumerate(self._objective.streams()):
            state = saved.get(f"noise.{number}")
            if state is not None and state.shape == stream.get_state().shape:  # another device has another generator
                stream.set_state(state)


class StreamPosition:
    """The place of a rank in its stream of examples, which a checkpoint stores if the stream has a state.

    Args:
        shard: The rank's examples, from a stream or not.
        restored: The tensors of the checkpoint from which the task resumes; empty for a new task.
    """

    def __init__(self, shard: Shard, restored: Mapping[str, Tensor]) -> None:
        self._stream = get_stream(getattr(shard, "source", None))  # A user's own loop has no source.
        if self._stream is not None:
            saved = restored.get(_STREAM)
            self._stream.start_training(None if saved is None else extra_state.decode(saved, torch.device("cpu")))

    def collect(self, shard: Shard, epoch: int, done: int) -> dict[str, Tensor]:
        """Return the tensors for a checkpoint after `done` batches of `epoch`."""
        if self._stream is None or not len(shard):
            return {}
        if (bookmark := self._stream.make_bookmark(find_stream_position(shard, epoch, done))) is None:
            return {}
        try:
            # Model-parallel checkpoints would mistake a 1-D tensor for weights.
            return {_STREAM: extra_state.encode(_STREAM, bookmark).view(1, 1, -1)}
        except UsageError as error:
            self._stream.give_up(f"it holds a {error.__context__}, which would need pickle")
            return {}


class Snapshot:
    """A copy of a model's weights, buffers and training state, used to restore the best epoch.

    Args:
        objective: The objective to copy and restore.
        saved: The `tensors` of a snapshot in a checkpoint. If it is empty, the current values are copied.

    Attributes:
        tensors: The copies. Buffers have their index as a name, unless the objective's state holds them.
    """

    def __init__(self, objective: Objective, saved: Mapping[str, Tensor]) -> None:
        self._objective = objective
        self.tensors = {name: tensor.clone() for name, tensor in saved.items()}
        if not saved:
            self.update()

    def update(self) -> None:
        """Overwrite the snapshot with the model's current weights, buffers and state."""
        state = self._objective.state()
        in_state = {get_writable_address(tensor) for tensor in state.values()}
        tensors = {"weights": self._objective.weights} | {_STATE + name: tensor for name, tensor in state.items()}
        tensors |= {
            str(n): x for n, x in enumerate(self._objective.buffers()) if get_writable_address(x) not in in_state
        }
        self.tensors.clear()  # frees the old copies first
        self.tensors |= {name: tensor.detach().clone() for name, tensor in tensors.items()}

    def restore(self, comm: Communicator) -> None:
        """Load rank 0's snapshot into the model on all ranks.

        This is a collective call.
        """
        self.load()
        broadcast_tensors(comm, [self._objective.weights, *self._objective.buffers()])

    def load(self) -> None:
        """Load this rank's snapshot into its model."""
        objective = self._objective
        objective.load_state({k.removeprefix(_STATE): x for k, x in self.tensors.items() if k.startswith(_STATE)})
        objective.weights.copy_(self.tensors["weights"])
        for index, buffer in enumerate(objective.buffers()):
            if str(index) in self.tensors:
                buffer.copy_(self.tensors[str(index)])
