"""Decoupled DiLoCo: a server (the syncer) merges each weight fragment from a quorum of workers (the learners).

Douillard et al. 2026, "Decoupled DiLoCo for resilient distributed pre-training". Algorithm 1, the learner, is in
`parameter_server/syncer.py`. This module has Algorithm 2, the syncer. For fragment p:

    9       wait for K learners, and then for a grace window
    12      pull the fragment from the others
    15      w_m = examples² / steps, since learner m got the fragment
    18      Δ = Merge(Θ_p - θ_m,p, w_m)          the mean length times the mean direction (RDA)
    21      Θ_p ← OuterOpt(Θ_p, Δ)
    24      send Θ_p, which overwrites the learner's

Deviations: a learner pushes as soon as it has finished its steps, which saves a round trip, and applies the reply τ
steps later. It waits for a late reply when its next push is due, or immediately with a full quorum or a single
fragment; in the paper it never waits. The grace window is a fraction of the time that the quorum took. Fragments are
those of `streaming_diloco.py`, and each is merged as one vector. A learner that fell behind gets the updates that it
missed from the syncer, not from a peer.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

import torch
from torch import Tensor
from torch.nn import functional as F

from anabranch.comm.base import Communicator
from anabranch.errors import unknown_name
from anabranch.optim import DEFAULT_RULE, FlatOptimizer, Rule
from anabranch.strategies.parameter_server import Hosting
from anabranch.strategies.parameter_server.syncer import (
    SYNCER,
    Push,
    Syncer,
    check_syncer,
    create_syncer_role,
    grace_option,
)
from anabranch.strategies.registry.declaration import Exchange, declared
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.fragments import Fragments, delay_option, fragments_option
from anabranch.strategies.sync.outer import make_outer_rule, momentum_option, rate_option
from anabranch.strategies.sync.sending import compress_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option

Merge = Literal["radial", "mean"]


@declared("decoupled-diloco", "Streaming DiLoCo that skips slow or failed workers", steps="in rounds", gain=7)
@dataclass(frozen=True)
class DecoupledDiLoCo:
    """Streaming DiLoCo with a server that merges the updates of a quorum of workers (Douillard et al. 2026)."""

    rule: Rule = option(DEFAULT_RULE, "inner optimizer of each worker", flag=None, paper="InnerOpt")
    every: int = option(24, "local steps between synchronizations", least=1, paper="H")
    fragments: int | None = fragments_option()
    delay: int | None = delay_option()
    quorum: float | None = option(
        None,
        "fraction of the workers that a merge waits for",
        default_text="one worker",
        above=0,
        most=1,
        paper="K / M",
    )
    grace: float = grace_option(1.0)
    merge: Merge = option(
        "radial",
        "how to merge updates (radial: average their norms and directions separately; mean: average them directly)",
        metavar="radial|mean",
    )
    outer_learning_rate: float = rate_option(0.4)
    outer_momentum: float = momentum_option(0.9)
    compress: str = compress_option()
    hosting: Hosting = option(SYNCER, "placement of the server", flag=None)

    def __post_init__(self) -> None:
        check_ranges(self)
        check_syncer(self.hosting, self.compress)
        Fragments.create(self.every, self.fragments, self.delay)
        if self.merge not in get_args(Merge):
            raise unknown_name("merge", self.merge, get_args(Merge))

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=self.every).with_codec(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Merge updates on rank 0, and train on the other ranks."""
        plan = Fragments.create(self.every, self.fragments, self.delay)
        role = create_syncer_role(task, comm, plan.slices(len(task.objective.weights)), self.rule, self.compress)
        if isinstance(role, Syncer):
            return self._sync(task, role, plan)
        # A late answer for the only fragment would overwrite the whole round just before it is pushed.
        return role.train(self.every, plan.delay, waits=self.quorum == 1 or plan.count == 1)

    def _sync(self, task: Task, syncer: Syncer, plan: Fragments) -> Iterator[Step]:
        slices, n_late = plan.slices(len(task.objective.weights)), 0
        outer = [task.optimizer(make_outer_rule(self), task.objective.weights[fragment]) for fragment in slices]
        shortens = task.uses_correction("last round")

        def stride(_: Push) -> int:
            steps = plan.send_step(syncer.turn) - plan.send_step(syncer.turn - 1)
            return min(steps, syncer.steps_left()) if shortens else steps

        while syncer.learner_turns:
            pushes, called, start, deadline = dict[int, Push](), set[int](), syncer.clock(), None
            while awaited := syncer.learner_turns.keys() - pushes.keys():
                if len(pushes) >= max(1, math.ceil((self.quorum or 0) * len(syncer.learner_turns) - 1e-9)):  # 9
                    deadline = deadline or syncer.get_deadline(self.grace * (syncer.clock() - start))
                    if not (awaited := {rank for rank in awaited if syncer.learner_turns[rank] == syncer.turn}):
                        break  # the remaining learners already missed an earlier turn
                    if awaited - called:  # 12; the request may reveal that a learner has failed
                        syncer.request_push(rank := min(awaited - called))
                        called.add(rank)
                        continue
                if (push := syncer.receive(deadline)) and push.turn == syncer.turn:
                    pushes[push.rank] = push
                elif push:
                    n_late += 1
                    yield from syncer.answer([push], stride)
                elif deadline and syncer.clock() >= deadline:
                    break
            present, p = [pushes[rank] for rank in sorted(pushes)], syncer.turn % plan.count
            self._step(outer[p], [(push.delta, *push.counts[p]) for push in present])
            syncer.turn += 1
            task.log_metrics({"late pushes, dropped so far": n_late} if n_late else {})
            yield from syncer.answer(present, stride)  # 24
        for p, fragment in enumerate(slices):
            self._step(outer[p], [(push.delta[fragment], *push.counts[p]) for push in syncer.final_pushes])
        yield from syncer.end()

    def _step(self, outer: FlatOptimizer, updates: Sequence[tuple[Tensor, float, float]]) -> None:
        weighted = [(delta, examples**2 / steps) for delta, steps, examples in updates if steps]  # 15
        if weighted and not weighted[0][0].is_meta:
            deltas = torch.stack([delta for delta, _ in weighted])
            outer.step(
                merge_updates(deltas, deltas.new_tensor([weight for _, weight in weighted]), self.merge)
            )  # 18, 21


def merge_updates(deltas: Tensor, weights: Tensor, how: Merge) -> Tensor:
    """Merge the workers' updates `deltas` into one update by a weighted average.

    `deltas` has shape [learners, n], `weights` has shape [learners], and the result has shape [n].
    """
    shares = weights / weights.sum()
    if how == "mean":
        return shares @ deltas
    length: Tensor = shares @ torch.linalg.vector_norm(deltas, dim=1)
    return length * F.normalize(shares @ F.normalize(deltas, dim=1), dim=0)
