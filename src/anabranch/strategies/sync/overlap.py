"""The choice of whether to send gradients during the backward pass, if the user has left it open."""

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_virtual_time, has_long_link, is_native
from anabranch.comm.compression import NONE
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.comm.compression.mean import BUCKET
from anabranch.comm.compression.pair_mean import can_average_in_pair
from anabranch.comm.nodes import get_node_id
from anabranch.objectives import Objective, Wrapped
from anabranch.utils.fields import is_unset_switch


def resolve_overlap(
    overlap: bool, objective: Objective, comm: Communicator, compress: str, *, possible: bool = True
) -> bool:
    """Return `overlap` if the user has set it, and otherwise whether overlapping saves time. Collective.

    It does if two ranks exchange a gradient of several buckets over a network. More ranks need two rounds of messages
    per bucket, which can cost more than overlapping saves. The choice never changes the result.

    Args:
        overlap: The strategy's option.
        objective: This rank's objective.
        comm: Communicator of the workers.
        compress: Name of the codec.
        possible: Whether the strategy's other options allow overlapping.
    """
    if not is_unset_switch(overlap):
        return overlap
    return possible and _has_backward_pass(objective) and does_overlap_pay(objective.weights, comm, compress)


def does_overlap_pay(w: Tensor, comm: Communicator, compress: str = NONE) -> bool:
    """Return whether the gradient of the weights `w` [P] is best sent during the backward pass. Collective."""
    return (
        comm.size == 2
        and len(w) > BUCKET
        and (w.is_cpu or w.is_meta)  # each bucket would make the host wait for the GPU
        and w.itemsize >= 4  # buckets would add half precision with other rounding
        and not (parse_powersgd_rank(compress) or is_native(comm) or getattr(comm, "over_parts", None))
        and (not has_long_link(comm) or can_average_in_pair(comm, w))  # all of its receives start at once
        and _count_nodes(comm) == comm.size
    )


def _has_backward_pass(objective: Objective) -> bool:
    """Return whether `objective` reports parts of its gradient while it still computes others."""
    owner = next((c for c in type(objective).__mro__ if {"gradient", "gradient_in_parts"} & vars(c).keys()), Objective)
    if owner is Objective or "gradient_in_parts" not in vars(owner):
        return False  # An inherited `gradient_in_parts` would bypass a subclass's own `gradient`.
    if (declared := getattr(objective, "has_backward_pass", None)) is not None:
        return bool(declared)
    return not isinstance(objective, Wrapped) or _has_backward_pass(objective.inner)


def _count_nodes(comm: Communicator) -> int:
    """Return the number of nodes that the ranks run on. Collective."""
    if (time := get_virtual_time(comm)) is not None:
        return int(getattr(time, "count_nodes", lambda: 1)())
    nodes = torch.empty(comm.size, dtype=torch.int64, device="cpu")
    comm.allgather(torch.tensor([get_node_id()], device="cpu"), nodes)
    return len(set(nodes.tolist()))
