"""Saving, validating and converting one runner's entries in `Spread.state_dict`."""

from collections.abc import Mapping

import torch
from torch import Tensor

from anabranch.errors import UsageError
from anabranch.loop.adapters import UserLoopTask
from anabranch.loop.synchronized import copy_to_host
from anabranch.loop.weight_edits import WeightEditDetector
from anabranch.strategies import TaskState
from anabranch.strategies.runtime.task import get_roles
from anabranch.strategies.runtime.task_state import CORRECTION, MEMBERSHIP, UNFINISHED

EDITS = "edits"
"""Name of the entry that holds the state of the `WeightEditDetector`."""
RECIPE = "split recipe"
"""Name of the entry that holds the batch of a job which splits it."""


def collect_state(task: UserLoopTask, edits: WeightEditDetector, *, built_in: bool, copies: bool) -> dict[str, Tensor]:
    """Return the step count, the weights and the distributed strategy's state, as CPU `copies` or as they are.

    `task` holds that state, and `edits` adds its record of weights that the user has overwritten. Unless the strategy
    is `built_in` (one of Anabranch's own), first wait for its pending communication.
    """
    # A built-in strategy's state is enough to resend a message that is in flight, so there is no need to wait.
    tensors = task.state(settle=not built_in).tensors | {EDITS: edits.state()}
    if "choice" in tensors and task.group and task.group.is_exact:
        # torch.distributed.checkpoint loads only the entries that the present state has, so those must never change.
        from anabranch.strategies.sync.carry import describe_idle_merge

        tensors |= describe_idle_merge(task.objective.weights)
    if copies:
        tensors = {name: copy_to_host(x) for name, x in tensors.items()}
    return {"steps": torch.tensor(task.steps, device="cpu")} | tensors


def convert_state(state: Mapping[str, Tensor], task: UserLoopTask) -> TaskState:
    """Convert the checkpoint dictionary `state` to the `TaskState` object from which a strategy resumes training.

    `task` represents the running training loop. It provides the dtype to which half-precision tensors are converted
    and, in fault-tolerant training, the identity of the job.
    """
    steps = int(state["steps"])
    # A stored state may have the outer optimizer of a half-precision module in that precision.
    half = torch.float16, torch.bfloat16
    tensors = {name: x.to(task.objective.weights.dtype) if x.dtype in half else x for name, x in state.items()}
    if task.group:
        tensors[MEMBERSHIP] = task.group.find_position(tensors, steps)
    return TaskState((), steps, tensors)


def drop_codec_state(state: dict[str, Tensor], current: Mapping[str, Tensor]) -> None:
    """Remove what the codec of a fixed number of sites has stored in `state`, and exact steps have no use for."""
    for name in ("unsent", "worth of unsent", "warm start of unsent"):
        if name not in current:
            state.pop(name, None)


def check_state(
    state: Mapping[str, Tensor], current: Mapping[str, Tensor], task: UserLoopTask, *, built_in: bool
) -> None:
    """Raise a `UsageError` unless the saved `state` has the same entries and shapes as the `current` state.

    Extra entries are an error only if the strategy is `built_in`, that is, one of Anabranch's own. Entries of the extra
    optimizers that the strategy has registered in `task` are optional.
    """
    if (RECIPE in state) != (RECIPE in current):
        raise UsageError(
            f"This state is from a job with split_batches={RECIPE in state}, which cannot change. Pass that, or start "
            "a new job from the module's weights."
        )
    optional: tuple[str, ...] = (EDITS, CORRECTION, MEMBERSHIP, UNFINISHED)
    expected = {name: x for name, x in current.items() if not name.startswith((*optional, "optimizer."))}
    mismatched = [name for name, x in expected.items() if name not in state or state[name].shape != x.shape]
    if built_in:  # other strategies may add entries as they run
        optional += tuple(f"optimizer.{number}." for number in range(len(task.outer_optimizers)))
        mismatched += [name for name in state if name not in expected and not name.startswith(optional)]
    if mismatched:
        raise UsageError(
            f"The state dict entry '{mismatched[0]}' is missing, unexpected or of the wrong shape. Load a state "
            "dict that was saved with the same strategy, options and module."
        )


def is_replicated(state: Mapping[str, Tensor], task: UserLoopTask, *, built_in: bool) -> bool:
    """Return whether the saved `state` was equal on all ranks, so that any rank may load it.

    That holds under "allreduce", or right after a synchronization. `task` knows which entries can differ between ranks.
    The result is False unless the strategy is `built_in`, that is, one of Anabranch's own.
    """
    if not built_in:  # a subclass inherits the scopes, but may do more to the weights
        return False
    differing = task.find_rank_specific(name for name in state if not name.startswith(("steps", EDITS, CORRECTION)))
    roles = get_roles(task)
    if [*differing] == roles.list_names("local weights") and roles.list_names("global weights"):
        return torch.equal(state[differing.pop()], roles.join_global_weights(state))
    return not differing
