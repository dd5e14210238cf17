"""signSGD with majority vote: each worker sends one bit per weight.

Bernstein, Zhao, Azizzadenesheli & Anandkumar 2019, "signSGD with majority vote is communication efficient and fault
tolerant", Algorithm 1 (Signum; β = 0 is signSGD):

    v_m ← β v_m + (1 - β) g_m
    V = Σ sign(v_m)
    x ← x - η (sign(V) + λ x)               sign(0) = 0

Deviations: there is no server, so every worker gets all votes. One bit cannot encode 0, so workers with a zero cast
votes that cancel: see `zero_votes_positive`.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression.torch_codecs import pack_bits, unpack_bits
from anabranch.optim import Rule
from anabranch.strategies.registry.declaration import SIGNED_RULE, Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.runtime.task_state import find_lockstep_scope
from anabranch.strategies.sync.signs import sign_update, weight_decay_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option
from anabranch.utils.pieces import iter_slices


@declared(
    "signsgd",
    "workers send one bit per weight, and the majority sign is the update",
    plain=True,
    steps="together",
    signed=True,
    self_contained=True,
)
@dataclass(frozen=True)
class SignSGD:
    """signSGD with majority vote: each weight moves a fixed step in the majority direction (Bernstein et al. 2019)."""

    rule: Rule = option(SIGNED_RULE, "optimizer, which receives the signs as its gradient", flag=None)
    local_momentum: float = option(0.9, "momentum of each worker's local gradients", least=0, below=1, paper="β")
    weight_decay: float = weight_decay_option()

    def __post_init__(self) -> None:
        check_ranges(self)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="gradients", round_length=1, elementwise=True)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train synchronously, with the majority sign of the workers' momenta as the update."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        scope = find_lockstep_scope(task.objective)
        task.keep("weights", w, scope=scope)
        task.keep("momentum", v := torch.zeros_like(w))
        optimizer = task.optimizer(self.rule, w, scope=scope)
        rotates = task.uses_correction("zero votes")
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                loss, g = task.objective.gradient(batch)
                optimizer.record_norm(g)
                v.lerp_(g, 1 - self.local_momentum)
                positive = zero_votes_positive(task.steps, comm.rank, comm.size) if rotates else task.steps % 2
                votes = v >= 0 if positive else v > 0
                update = sign_update(majority(votes, comm, out=g), v, w, self.weight_decay)
                optimizer.step(update, task.unused(comm))
                task.objective.applied(len(w) * (4 + comm.size // 2))
                yield task.step(loss, batch)


def zero_votes_positive(step: int, rank: int, size: int) -> bool:
    """Return whether this worker votes +1 rather than -1 in `step` for a weight whose momentum is exactly 0.

    `rank` is the worker's index among `size` workers.

    Half of the workers do, so their votes cancel, and every second step inverts the choice, so a weight without any
    gradient does not drift. The halves rotate: with an odd `size`, a worker that always belonged to the smaller half
    could never outvote the zeros of the others.
    """
    return ((rank + step // 2) % size + step) % 2 == 1


def majority(votes: Tensor, comm: Communicator, out: Tensor | None = None) -> Tensor:
    """Return the elementwise majority of all ranks' boolean `votes`: 1 for true, -1 for false, 0 for a tie.

    `votes` has shape [P]. The result is stored in `out`, if it is given. This is a collective call.
    """
    out = torch.empty_like(votes, dtype=torch.int32) if out is None else out
    if not (votes.is_cpu or votes.is_meta):
        return _count_on_device(votes, comm, out)
    ballots = torch.empty(comm.size, -(-len(votes) // 8), dtype=torch.uint8, device="meta" if votes.is_meta else "cpu")
    comm.allgather(ballots[0] if votes.is_meta else torch.from_numpy(np.packbits(votes.numpy())), ballots)
    for piece in () if votes.is_meta else iter_slices(votes):
        positive_counts = np.zeros(piece.stop - piece.start, np.int32)
        for ballot in ballots.numpy():
            positive_counts += np.unpackbits(ballot[piece.start // 8 :], count=len(positive_counts))
        out[piece].copy_(torch.from_numpy(2 * positive_counts - comm.size).sign_())
    return out


def _count_on_device(votes: Tensor, comm: Communicator, out: Tensor) -> Tensor:
    ballot = pack_bits(votes.view(torch.uint8), 1)
    comm.allgather(ballot, ballots := ballot.new_empty(comm.size, len(ballot)))
    for piece in iter_slices(votes):
        counts = out[piece].zero_()
        for row in ballots:
            counts += unpack_bits(row[piece.start // 8 :], 1, len(counts))
        counts.mul_(2).sub_(comm.size).sign_()
    return out
