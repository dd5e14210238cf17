"""The roles that a strategy declares for its saved tensors. The code for sites goes by these, and not by names."""

from collections.abc import Collection, Mapping
from typing import Literal, get_args

import torch
from torch import Tensor

from anabranch.errors import unknown_name

Role = Literal["local weights", "global weights", "outer state", "residual", "pending update", "update status"]
"""What a tensor in a checkpoint means to a strategy.

- "local weights": The objective's own weights.
- "global weights": The weights that all workers had after the last round, or a fragment of them.
- "outer state": Values for each of those, such as a momentum, that no optimizer holds.
- "residual": The part of this worker's messages that compression has left out so far.
- "pending update": An update of a fragment that has been sent, but not applied yet.
- "update status": One of the following constants for a pending update, or 0 if there is none.
"""

UPDATE_ARRIVED = 1
UPDATE_IN_FLIGHT = 2
UPDATE_HALF_APPLIED = 3  # to the global weights, but not yet to the local ones

FRAGMENT_PREFIXES: Mapping[Role, str] = {
    "global weights": "common",
    "residual": "unsent",
    "pending update": "delta",
    "update status": "owed",
}
"""The stored names of a fragment's tensors. A checkpoint holds no roles, so resharding a file has only these."""


def name_fragment(role: Role, number: int) -> str:
    """Return the name under which checkpoints store the tensor with `role` of the fragment `number`."""
    return f"{FRAGMENT_PREFIXES[role]}.{number}"


def list_stored_global_weights(names: Collection[str]) -> list[str]:
    """Return those `names` of a built-in strategy's tensors that make up the global weights, in order."""
    fragments = [name for number in range(len(names)) if (name := name_fragment("global weights", number)) in names]
    return fragments or [name for name in ("common", "centre") if name in names]


def may_have_placeholders(name: str) -> bool:
    """Return whether the stored tensor `name` may be mostly zeros: a pending update, or an unused outer momentum."""
    return name == "momentum" or name.startswith(f"{FRAGMENT_PREFIXES['pending update']}.")


class TensorRoles:
    """The roles of a task's saved tensors. Tensors with the same role are in the order of their fragments."""

    def __init__(self) -> None:
        self._roles: dict[str, Role] = {}

    def declare(self, name: str, role: Role) -> None:
        """Record that the tensor called `name` has `role`."""
        if role not in get_args(Role):
            raise unknown_name("role", role, get_args(Role))
        self._roles[name] = role

    def list_names(self, *roles: Role) -> list[str]:
        """Return the names of the tensors that have one of the `roles`."""
        return [name for name, role in self._roles.items() if role in roles]

    def list_global_weights(self, tensors: Mapping[str, Tensor]) -> list[Tensor]:
        """Return the fragments of the global weights among the `tensors` of a state. Exact steps have only one."""
        return [tensors[name] for name in self.list_names("global weights") or self.list_names("local weights")]

    def join_global_weights(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a copy of the global weights [P] among the `tensors` of a state."""
        return torch.cat(self.list_global_weights(tensors))

    def list_applied_updates(self, tensors: Mapping[str, Tensor]) -> list[str]:
        """Return the names of the updates among `tensors` that have been applied, and so are no longer needed."""
        pairs = zip(self.list_names("pending update"), self.list_names("update status"), strict=True)
        return [update for update, status in pairs if not tensors[status]]
