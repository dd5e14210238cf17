"""The status flags that the ranks of `spread` exchange before the strategy communicates.

The flags are a few integers. They tell whether all ranks are at the same step, and whether the user's code has loaded
weights, frozen parameters or changed buffers on any rank. One allreduce takes the maximum of each flag.
"""

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from anabranch.comm.base import Request, post_flags
from anabranch.errors import UsageError
from anabranch.loop.adapters import UserLoop
from anabranch.loop.ranks.connection import Replicas
from anabranch.loop.setup import Setup
from anabranch.loop.weight_edits import WeightEditDetector
from anabranch.models.flat import FlatParameters

if TYPE_CHECKING:
    from anabranch.loop.ranks.early_mean import EarlyMean

_LOADING = -1  # in place of the position of a rank that loads a checkpoint
_MAX_POSITION = 2**30  # so that the flags fit in 32 bits
_CHECK_EVERY = 1024  # steps between two comparisons of the ranks' weights; they are also compared at powers of two


def is_check_step(step: int) -> bool:
    """Return whether the ranks compare their weights and buffers at `step`, to find a mismatch early."""
    return step.bit_count() == 1 or step % _CHECK_EVERY == 0


@dataclass(frozen=True)
class GroupStatus:
    """A summary over all ranks of whether the user's code has replaced weights, changed buffers or frozen parameters.

    Attributes:
        any_loaded: Whether the user's code has overwritten the weights on any rank, by any means.
        all_loaded: Whether every rank has replaced its weights or called `load_state_dict`.
        announced: Whether any rank has overwritten its weights by calling the module's `load_state_dict`.
        buffers_changed: Whether any rank has changed a buffer that must be broadcast.
        frozen: Indices of the parameters that are frozen on all ranks.
    """

    any_loaded: bool = False
    all_loaded: bool = False
    announced: bool = False
    buffers_changed: bool = False
    frozen: set[int] = field(default_factory=set)


class StatusMessage(NamedTuple):
    """One rank's report of its current step and of what the user's code has done to the module.

    The ranks combine their reports with an allreduce, after which each Boolean is true if it was true on any rank.

    Attributes:
        positions: The lowest and the highest position in training: twice the step, plus 1 once training has ended.
        optimizers: The lowest and the highest index of the optimizer that is stepping.
        loaded: Whether the user's code has overwritten the weights.
        announced: Whether `load_state_dict` was called.
        unloaded: Whether both `loaded` and `announced` are false.
        overflow: Whether a `GradScaler` has found a gradient that is not finite.
        buffers_changed: Whether a buffer must be broadcast.
        sent_early: Whether gradients were sent during the backward pass.
        stale: Whether the gradients that were sent early are outdated and must be discarded.
        used: Whether each parameter has a gradient.
        trained: Whether each parameter is not frozen.
    """

    positions: tuple[int, int]
    optimizers: tuple[int, int]
    loaded: bool
    announced: bool
    unloaded: bool
    overflow: bool
    buffers_changed: bool
    sent_early: bool
    stale: bool
    used: list[bool]
    trained: list[bool]

    @property
    def frozen(self) -> set[int]:
        """The indices of the frozen parameters."""
        return {index for index, is_trained in enumerate(self.trained) if not is_trained}

    def pack(self, parameters: int) -> Tensor:
        """Return the message as an integer tensor for an allreduce that takes the maximum.

        The tensor is padded to the length that it would have if the number of model parameters were `parameters`.
        """
        (first, last), (lowest, highest), *flags, used, trained = self
        padding = [False] * 2 * (parameters - len(used))
        # The maximum of a negated number gives its minimum.
        numbers = [last, -first, highest, -lowest, *flags, *used, *trained, *padding]
        return torch.tensor(numbers, dtype=torch.int32, device="cpu")

    @classmethod
    def unpack(cls, packed: Tensor, parameters: int) -> "StatusMessage":
        """Rebuild a message from the tensor that `pack` returned.

        `parameters` is the number of model parameters that the message describes, without the padding.
        """
        last, negated_first, highest, negated_lowest, *rest = packed.tolist()
        loaded, announced, unloaded, overflow, buffers_changed, sent_early, stale, *masks = map(bool, rest)
        return cls(
            positions=(-negated_first, last),
            optimizers=(-negated_lowest, highest),
            loaded=loaded,
            announced=announced,
            unloaded=unloaded,
            overflow=overflow,
            buffers_changed=buffers_changed,
            sent_early=sent_early,
            stale=stale,
            used=masks[:parameters],
            trained=masks[parameters : 2 * parameters],
        )


class StatusExchange:
    """An allreduce of a few flags, by which the ranks check their step and learn of the user's changes to the module.

    `flat` holds the parameters of the optimizer with index `number`. On a high-latency link, a rank that has no change
    to report sends its flags without waiting for the result. That is safe, because a change takes effect only if all
    ranks report it. Ranks that do wait raise a `UsageError` if the flags show a mismatch.

    Attributes:
        result: The status of the current step, or None if it has not been exchanged yet.
        shared_frozen: Indices of the frozen parameters that are known to be equal on all ranks.
        may_skip_wait: Whether a rank with nothing to report continues without waiting for the allreduce.
    """

    def __init__(
        self,
        setup: Setup,
        number: int,
        flat: FlatParameters,
        replicas: Replicas,
        loop: UserLoop,
        early: "EarlyMean | None",
    ) -> None:
        self._buffers = setup.buffers
        self._padded_count = len(list(setup.module.parameters()))  # equal for all runners, in case ranks mix them up
        self._number = number
        self._flat = flat
        self._replicas = replicas
        self._loop = loop
        self._early = early
        self._unread: tuple[Tensor, Request] | None = None  # flags whose exchange this rank has not waited for
        self.result: GroupStatus | None = None
        self.shared_frozen: set[int] = set()
        self.may_skip_wait = False

    def reset(self) -> None:
        """Discard the cached status of the ranks, so that the next call of `sync` communicates again."""
        self.result = None

    def sync(
        self, edits: WeightEditDetector, steps: int, *, loading: bool = False, for_gradient: bool = False
    ) -> GroupStatus:
        """Check that all ranks are at the same step, and return what the user's code has changed on them.

        The call is collective. Its result is cached until `reset` is called.

        Args:
            edits: The detector that knows whether the user's code has overwritten this rank's weights.
            steps: Number of steps so far, which must be equal on all ranks.
            loading: Whether this rank is about to load a checkpoint, which all ranks must do together.
            for_gradient: Whether the strategy is about to read the gradients.
        """
        if self.result:
            return self.result
        count = len(self._flat.parameters)
        if self._unread:
            earlier, transfer = self._unread
            self._unread = None
            transfer.wait()
            self.shared_frozen &= StatusMessage.unpack(earlier, count).frozen
        message = self._describe_replica(edits, steps, loading=loading, for_gradient=for_gradient)
        packed = message.pack(self._padded_count)
        transfer = post_flags(self._replicas.comm, packed, "max")
        if (
            self.may_skip_wait
            and not self._loop.finishing
            and message.unloaded
            and message.frozen == self.shared_frozen
        ):
            self._unread = packed, transfer
            self.result = GroupStatus(frozen=set(self.shared_frozen))
        else:
            transfer.wait()
            self.result = self._apply(StatusMessage.unpack(packed, count))
        return self.result

    def _describe_replica(
        self, edits: WeightEditDetector, steps: int, *, loading: bool, for_gradient: bool
    ) -> StatusMessage:
        """Return this rank's report of its step and of the changes that the user's code has made to the module.

        Ranks that hold shards of the same module merge their reports, so that all of them return the same one. The
        arguments are those of `sync`.
        """
        count = len(self._flat.parameters)
        position = _LOADING if loading else 2 * (steps % _MAX_POSITION) + self._loop.finishing
        buffers_changed = self._buffers.has_changes(steps + 1, compares_values=is_check_step(steps + 1))
        sent_early, stale = self._early.close(is_step=for_gradient) if self._early else (False, False)
        message = StatusMessage(
            positions=(position, position),
            optimizers=(self._number, self._number),
            loaded=edits.loaded,
            announced=edits.announced,
            unloaded=False,
            overflow=self._loop.overflow,
            buffers_changed=buffers_changed,
            sent_early=sent_early,
            stale=stale,
            used=self._loop.used,
            trained=[index not in self._flat.frozen for index in range(count)],
        )
        if shard_group := self._replicas.shard_group:
            packed = message.pack(self._padded_count)
            shard_group.allreduce(packed, "max")
            message = StatusMessage.unpack(packed, count)
            edits.loaded = message.loaded
            edits.announced = message.announced
        unloaded = not (edits.loaded or edits.announced)
        return message._replace(announced=edits.loaded and edits.announced, unloaded=unloaded)

    def _apply(self, combined: StatusMessage) -> GroupStatus:
        """Check `combined`, the allreduced status flags of all ranks, and return their summary as a `GroupStatus`.

        Raise a `UsageError` if the ranks are at different steps. Otherwise also record which parameters have a gradient
        on any rank and whether any gradient has overflowed, and accept or discard gradients that were sent during the
        backward pass.
        """
        first, last = combined.positions
        lowest, highest = combined.optimizers
        if first == _LOADING != last:
            raise UsageError(
                "Only some ranks have called load_state_dict on the result of spread. Every rank must load its own "
                "state, so check that all of them can read their checkpoint."
            )
        if first != last or lowest != highest:
            raise UsageError(
                f"The ranks are out of sync: one rank is at step {first // 2:,}, while another is further ahead or "
                "stepping another optimizer. Give all ranks the same number of batches, as DistributedSampler does, "
                "and step the same optimizers in the same order. Call synchronized() on all ranks, or on none."
            )
        if not self._loop.updating:
            self._loop.used = combined.used
            self._loop.overflow = combined.overflow
        if self._early:
            self._early.resolve(any_sent=combined.sent_early, is_valid=not (combined.stale or combined.overflow))
        return GroupStatus(
            any_loaded=combined.loaded,
            all_loaded=not combined.unloaded,
            announced=combined.announced,
            buffers_changed=combined.buffers_changed,
            frozen=combined.frozen,
        )
