"""The mean of the gradients of a user's loop, started during the backward pass.

Until the optimizer steps, the gradients belong to the user, who may accumulate, clip or replace them. So this module
guesses that a step will be like the previous ones, and sends a copy of each gradient after as many backward passes as
it had then. At the step, checksums show whether the copies were right. If any rank's were wrong, the gradients are
sent again. The result is therefore always that of a mean at the step.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression.pair_mean import make_overlapped_mean
from anabranch.comm.tensors import compute_checksum, hash_on_device
from anabranch.loop.gradients import copy_gradient
from anabranch.loop.site.pass_guess import PassGuess
from anabranch.models.flat import FlatParameters, split_into_views
from anabranch.utils.framework_compat import get_inverse_scale

_PAUSE = 16  # steps without a guess after a wrong one


class EarlyMean:
    """An average of the gradients over the ranks of `comm`, whose communication starts during the backward pass.

    `flat` holds the parameters. `guard` returns a context manager that reports an error in a hook to the other ranks.
    In each step, call `close`, combine its results over the ranks, and pass them to `resolve`. Then `average` yields
    the mean. Construction is collective.

    Attributes:
        scaler: The user's `GradScaler`, which will unscale the gradients before the step.
    """

    def __init__(
        self, flat: FlatParameters, comm: Communicator, guard: Callable[[], AbstractContextManager[None]]
    ) -> None:
        # Ranks may start their buckets before or after they exchange flags, so the two need separate communicators.
        own_comm = comm.split(0)
        assert own_comm is not None
        self._parameters = flat.parameters
        self._guard = guard
        self._copy = torch.empty_like(flat.weights)
        self._mean = make_overlapped_mean(own_comm, self._copy)
        self._parts = split_into_views(self._copy, flat.parameters)
        self._spans = [slice(*ends) for ends in pairwise(accumulate((x.numel() for x in self._parts), initial=0))]
        self._guess = PassGuess(len(self._parts), _PAUSE)
        self._checksums: dict[int, Tensor] = {}  # of the copies that have been sent early in this step
        self._unsent = set(range(len(self._parts)))
        self._is_in_flight = False
        self.scaler: Any = None

    @contextmanager
    def hooked(self) -> Iterator[None]:
        """Install hooks that send each gradient as soon as it is computed, for the duration of the context."""
        with ExitStack() as stack:
            for index, parameter in enumerate(self._parameters):
                if parameter.requires_grad:
                    hook = partial(self._on_gradient, index)
                    stack.enter_context(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
            yield

    def close(self, *, is_step: bool) -> tuple[bool, bool]:
        """Return whether this rank has sent gradients during the backward pass, and whether they are now outdated.

        They are outdated if the user's code has changed them since, or if no optimizer step follows (`is_step` is
        false). If some gradients were sent, this method also starts sending the rest.
        """
        is_stale = not is_step
        if self._checksums:
            self._send_rest()  # They travel while this rank checks the others.
            is_stale = is_stale or self._has_changed()
        if is_step:
            self._guess.end_step()
        return bool(self._checksums), is_stale

    def resolve(self, *, any_sent: bool, is_valid: bool) -> None:
        """Accept or discard the gradient average that was started during the backward pass.

        `any_sent` tells whether any rank has started to send gradients, and `is_valid` whether the sent values are
        still correct on all ranks. Both must be the same on all ranks.
        """
        if not any_sent:
            return
        self._send_rest()
        self._checksums = {}
        self._unsent = set(range(len(self._parts)))
        self._is_in_flight = is_valid
        self._guess.note_result(is_right=is_valid)
        if not is_valid:
            self._mean.finish()

    def average(self, gradient: Tensor) -> None:
        """Replace the flat `gradient` [P] by its mean over the ranks. Collective."""
        if not self._is_in_flight:
            self._mean(gradient)
            return
        self._is_in_flight = False
        for span in self._mean.iter_finished():
            gradient[span] = self._copy[span]

    def _on_gradient(self, index: int, _: Tensor) -> None:
        if not self._guess.count(index) or self._guess.is_paused:
            return
        with self._guard():
            unused = [] if self._checksums else self._guess.list_unused()
            for each in (*unused, index):
                self._send(each, is_early=True)

    def _send_rest(self) -> None:
        for index in sorted(self._unsent, reverse=True):
            self._send(index, is_early=False)

    def _send(self, index: int, *, is_early: bool) -> None:
        span = self._spans[index]
        part = self._parts[index]
        copy_gradient(self._parameters[index], part)
        if is_early and self.scaler is not None:
            part.mul_(get_inverse_scale(self.scaler))
        if is_early:
            self._checksums[index] = _compute_checksum(part)
        self._unsent.remove(index)
        self._mean.mark_ready(self._copy, span.start, span.stop)

    def _has_changed(self) -> bool:
        """Return whether any gradient has changed since it was sent during the backward pass. This syncs the device."""
        current = [_compute_checksum(self._read_gradient(index)) for index in self._checksums]
        return not torch.equal(torch.stack(current), torch.stack([*self._checksums.values()]))

    def _read_gradient(self, index: int) -> Tensor:
        part = self._parts[index]
        gradient = self._parameters[index].grad
        return torch.zeros_like(part) if gradient is None else gradient.to_dense().to(part.dtype)


def _compute_checksum(x: Tensor) -> Tensor:
    """Return a checksum of `x` on its device. Version counters would miss changes that are made through `.data`."""
    return torch.tensor(compute_checksum(x), device="cpu") if x.is_cpu else hash_on_device(x)
