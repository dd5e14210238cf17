"""The state that a member sends to a newcomer, and the one from which that newcomer starts its task again."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from anabranch.job.site_loop import SiteLoop
from anabranch.job.site_state import SiteState
from anabranch.models import extra_state
from anabranch.optim.stored import PER_WEIGHT
from anabranch.sites import Layout, Membership, State
from anabranch.strategies.runtime.roles import TensorRoles, list_stored_global_weights
from anabranch.strategies.runtime.task_state import MEMBERSHIP

SHARED_OPTIMIZER = "shared optimizer."
"""The prefix of the optimizer's tensors, which a newcomer to exact steps finds among those of its restored task."""

_MODULE = "module state."
_COURSE = "course."
_LOOP = "loop state"


class Handover(NamedTuple):
    """The parts of a site that have its state.

    Attributes:
        membership: The site's membership.
        task: Its present task.
        roles: Those of the task's tensors.
        state: The module's state beside the trained weights.
        loop: The loop around the task.
        layout: The part of the weights that this process holds, or None if it can meet only equal sites.
        spans: The range of each fragment of the global weights.
    """

    membership: Membership
    task: Any
    roles: TensorRoles
    state: SiteState
    loop: SiteLoop
    layout: Layout | None
    spans: Sequence[range]

    def export(self, optimizer: Mapping[str, Tensor]) -> State:
        """Return the state for a newcomer, with the tensors of a shared `optimizer`. Collective."""
        state = self.task.state()
        replicated = {name: x for name, x in state.tensors.items() if state.scopes[name] == "replicated"}
        for name in self.roles.list_applied_updates(state.tensors):
            replicated.pop(name, None)
        for name in self.roles.list_names("outer state"):  # A newcomer's own begins at zero.
            if not self.membership.processes.any(bool(replicated[name].any())):
                del replicated[name]
        replicated |= optimizer
        others = {_MODULE + name: x for name, x in self.state.export().items()}
        others |= {_COURSE + name: x for name, x in self.loop.export_course().items()}
        if loop := self.loop.describe():
            others[_LOOP] = extra_state.encode(_LOOP, loop)
        tensors = {**replicated, **others, **self.loop.place.context}
        return State(self.loop.place.offset + state.steps, tensors, self._find_spans(replicated))

    def merge(self, received: dict[str, Tensor]) -> dict[str, Tensor]:
        """Load what the task does not hold of the `received` tensors. Return the rest, with this site's own."""
        self.state.adopt(_take_part(received, _MODULE))
        self.loop.receive_course(_take_part(received, _COURSE))
        if _LOOP in received:
            self.loop.receive(extra_state.decode(received.pop(_LOOP), torch.device("cpu")))
        state = self.task.state(settle=False)
        local = {name: x for name, x in state.tensors.items() if state.scopes[name] != "replicated"}
        # What this site's codec has not yet sent belongs to weights that it no longer has.
        for name in self.roles.list_names("residual", "pending update", "update status"):
            local.pop(name, None)
        # The site may have had exact steps while the job changed to local ones, and then knows no global weights.
        common = self.roles.list_names("global weights") or list_stored_global_weights(received)
        missing = [name for name in self.roles.list_names("local weights") if name not in received]
        weights = {name: torch.cat([received[each] for each in common]) for name in missing}
        position = torch.tensor(self.membership.position, device="cpu").view(1, 1, -1)
        return local | received | weights | {MEMBERSHIP: position}

    def _find_spans(self, tensors: Mapping[str, Tensor]) -> dict[str, range]:
        """Return the range of the flat weights for each of the `tensors` that has a value per weight."""
        if self.layout is None:
            return {}
        of_optimizer = [name for name in tensors if name.startswith(SHARED_OPTIMIZER + PER_WEIGHT)]
        spans = dict.fromkeys([*of_optimizer, *self.roles.list_names("local weights")], self.layout.whole)
        for role in ("global weights", "outer state", "pending update"):
            spans |= dict(zip(self.roles.list_names(role), self.spans, strict=False))
        first = len(self.task.optimizers) - len(self.spans)  # The outer optimizers follow any inner one.
        for number, span in enumerate(self.spans):
            spans[f"optimizer.{first + number}.momentum_buffer"] = span
        return {name: span for name, span in spans.items() if name in tensors}


def _take_part(tensors: dict[str, Tensor], prefix: str) -> dict[str, Tensor]:
    """Remove the `tensors` whose names have that `prefix`, and return them without it."""
    return {name.removeprefix(prefix): tensors.pop(name) for name in list(tensors) if name.startswith(prefix)}
