"""Asynchronous local SGD: DiLoCo with delayed Nesterov momentum (DN) and dynamic local updates (DyLU).

Liu et al. 2024, "Asynchronous local-SGD training for language modeling", Algorithms 2 and 3, with c = 0. With N
workers, the server handles each outer gradient g as it arrives:

    S ← S + g;  θ ← θ - ε g / N
    every N-th time:  m ← β m + S / N;  θ ← θ - ε β m;  S ← 0
    workers that arrive within a grace period continue from the same θ, for ⌊H · speed / the highest speed⌋ steps

Deviations: a worker keeps its shard, and the learning rate schedule follows the examples of all workers. The grace
period is a fraction of the fastest worker's round. Speeds are measured in each worker's last round. The last rounds
are shortened to the steps that are left in the run.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from anabranch.comm.base import Communicator
from anabranch.optim import DEFAULT_RULE, Rule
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
from anabranch.strategies.sync.outer import momentum_option, rate_option
from anabranch.strategies.sync.sending import compress_option
from anabranch.types import Step
from anabranch.utils.fields import check_ranges, option


@declared("async-local", "asynchronous DiLoCo in which slow workers take fewer local steps", steps="in rounds", gain=7)
@dataclass(frozen=True)
class AsyncLocal:
    """Asynchronous local SGD with a server that applies delayed Nesterov momentum (Liu et al. 2024)."""

    rule: Rule = option(DEFAULT_RULE, "inner optimizer of each worker", flag=None)
    every: int = option(50, "local steps between synchronizations", least=1, paper="H")
    grace: float = grace_option(0.1)
    outer_learning_rate: float = rate_option(0.7, "ε")
    outer_momentum: float = momentum_option(0.9, "β")
    compress: str = compress_option()
    hosting: Hosting = option(SYNCER, "placement of the server", flag=None)

    def __post_init__(self) -> None:
        check_ranges(self)
        check_syncer(self.hosting, self.compress)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange, and how often."""
        return Exchange(content="weights", round_length=self.every).with_codec(self.compress)

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Run the server on rank 0, and train on the other ranks."""
        role = create_syncer_role(task, comm, [slice(None)], self.rule, self.compress)
        return self._serve(task, role) if isinstance(role, Syncer) else role.train(self.every, delay=0)

    def _serve(self, task: Task, syncer: Syncer) -> Iterator[Step]:
        w, n, rate, beta = task.objective.weights, task.shard.size, self.outer_learning_rate, self.outer_momentum
        task.keep("sum", total := torch.zeros_like(w))
        task.keep("momentum", m := torch.zeros_like(w))
        task.keep("arrivals", arrivals := torch.zeros(1, dtype=torch.int64))
        paces: dict[int, float] = {}
        arrived: dict[int, Push] = {}
        steps_left = task.shard.steps * (
            task.stopping.limit - task.epoch
        )  # steps of all workers that are not yet pushed
        assigned = dict.fromkeys(
            syncer.learner_turns, min(self.every, steps_left // n)
        )  # steps of each worker's current round
        while syncer.learner_turns:
            deadline = None
            while syncer.learner_turns.keys() - arrived.keys():
                if push := syncer.receive(deadline):
                    arrived[push.rank], paces[push.rank] = push, push.pace
                    deadline = deadline or syncer.get_deadline(self.grace * self.every * min(paces.values()))
                    steps_left -= int(push.counts[0][0])
                    total += push.delta
                    w.sub_(push.delta, alpha=rate / n)
                    if not arrivals.add_(1) % n:
                        w.sub_(m.mul_(beta).add_(total, alpha=1 / n), alpha=rate * beta)
                        total.zero_()
                elif deadline and syncer.clock() >= deadline:
                    break
            running = sum(assigned[rank] for rank in syncer.learner_turns.keys() - arrived.keys())
            if running and running >= steps_left:
                continue  # the others finish the run; keep these workers waiting in case one of the others dies
            alive = {rank: pace for rank, pace in paces.items() if rank in syncer.learner_turns}
            assigned.update(self._round_lengths(alive, arrived.keys() & alive.keys(), steps_left - running))
            syncer.turn += 1
            yield from syncer.answer(list(arrived.values()), lambda push: assigned[push.rank])
            arrived.clear()
        yield from syncer.end()

    def _round_lengths(self, paces: dict[int, float], ranks: set[int], budget: int) -> dict[int, int]:
        """Return how many local steps each worker in `ranks` takes in the next round, with fewer for slower workers.

        Steps are inversely proportional to `paces` (seconds per step), and scaled down to about `budget` in total.
        """
        fastest = min(paces.values(), default=0.0)
        full = {r: max(1, int(self.every * fastest / paces[r] + 1e-6)) if paces[r] else self.every for r in ranks}
        total = sum(full.values())
        return {rank: max(1, min(steps, -(-steps * budget // total))) for rank, steps in full.items()}
