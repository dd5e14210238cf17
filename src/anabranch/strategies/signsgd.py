"""signSGD with a majority vote: one bit a weight from each worker.

Bernstein, Zhao, Azizzadenesheli & Anandkumar 2019, "signSGD with majority vote is communication efficient and fault
tolerant", Algorithm 1 (Signum; β = 0 is signSGD):

    v_m ← β v_m + (1 - β) g_m
    V = Σ sign(v_m)
    x ← x - η sign(V)                       a tie moves nothing

Deviations: there is no server, so every worker gets all votes. A bit cannot say 0: that counts as + and - by turns,
or the weights of blank inputs would drift.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.fields import check_ranges, option
from anabranch.optim import Rule
from anabranch.strategies.declaration import SIGNED_RULE, declared
from anabranch.strategies.task import Task
from anabranch.types import Step


@declared("signsgd", "workers vote on the sign of each weight's step", plain=True, steps="together", signed=True)
@dataclass(frozen=True)
class SignSGD:
    """Steps of one length, in the direction of the majority."""

    rule: Rule = option(SIGNED_RULE, "the update rule, which takes the signs for a gradient", flag=None)
    local_momentum: float = option(0.9, "momentum of a worker's own gradients", least=0, below=1, paper="β")

    def __post_init__(self) -> None:
        check_ranges(self)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train in lockstep."""
        w = task.objective.weights  # [P]
        comm.broadcast(w, root=0)
        task.keep("weights", w)
        task.keep("momentum", v := torch.zeros_like(w))
        optimizer = task.optimizer(self.rule, w)
        for batches in task.epochs(comm, stepwise=True):
            for batch in batches:
                loss, g = task.objective.gradient(batch)
                v.lerp_(g, 1 - self.local_momentum)
                optimizer.step(g.copy_(majority(v >= 0 if task.steps % 2 else v > 0, comm)))
                task.objective.applied(len(w) * (4 + comm.size // 2))
                yield task.step(loss, batch)


def majority(votes: Tensor, comm: Communicator) -> Tensor:
    """1, 0 or -1 for each of the `votes` [P], which travel as bits. Collective."""
    ballots = torch.empty(comm.size, -(-len(votes) // 8), dtype=torch.uint8, device="meta" if votes.is_meta else "cpu")
    comm.allgather(ballots[0] if votes.is_meta else torch.from_numpy(np.packbits(votes.cpu().numpy())), ballots)
    if votes.is_meta:
        return votes
    ayes = np.zeros(len(votes), np.int32)
    for ballot in ballots.numpy():
        ayes += np.unpackbits(ballot, count=len(votes))
    return torch.from_numpy(2 * ayes - comm.size).sign_()
