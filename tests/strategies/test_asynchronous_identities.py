"""Tests that compare asynchronous strategies with simpler algorithms and with hand-computed values."""

from collections.abc import Callable, Iterator
from functools import partial

import pytest
import torch
from torch import Tensor

from anabranch.comm import SimulatedWorld
from anabranch.comm.base import Communicator
from anabranch.comm.costs import Costs, Transfer, ZeroCosts
from anabranch.comm.simulated import SimulatedCommunicator
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.seeding import derive_seed
from anabranch.strategies import (
    Allreduce,
    Downpour,
    Elastic,
    ElasticSync,
    FetchAdd,
    FetchPut,
    FixedEpochs,
    Hogwild,
    Hosting,
    ProjectAdam,
    Strategy,
    Task,
)
from anabranch.strategies.elastic import apply_elastic_force
from anabranch.strategies.parameter_server.plan import Plan
from anabranch.strategies.parameter_server.replica import Replica
from anabranch.strategies.parameter_server.run import asynchronous
from anabranch.strategies.parameter_server.update import Add, Put
from anabranch.testing.tasks import (
    Quadratic,
    StoppingJournal,
    TrafficJournal,
    classifier,
    make_shard,
    pcd,
    quadratic,
    rbm,
    train,
)
from anabranch.types import Batch, Step

RANKS = Hosting("ranks", 1)
OBJECTIVES = [quadratic, rbm, pcd, classifier]
ADAGRAD, PLAIN = Rule("adagrad", 0.1), Rule("sgd", 0.1)


def train_serially(objective: Objective, make: Callable[[Tensor], torch.optim.Optimizer], epochs: int = 3) -> Tensor:
    """Train in one process with a torch optimizer, using only Anabranch's gradient and data order."""
    part, w = make_shard(0, 1), objective.weights
    optimizer = make(w)
    for epoch in range(epochs):
        objective.start_epoch(derive_seed(derive_seed(4, 0), epoch))
        for batch in part.batches(epoch):
            _, w.grad = objective.gradient(batch)
            optimizer.step()
    return w


def adagrad(w: Tensor) -> torch.optim.Optimizer:
    return torch.optim.Adagrad([w], lr=0.1, fused=True)


def sgd(w: Tensor) -> torch.optim.Optimizer:
    return torch.optim.SGD([w], lr=0.1, fused=True)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize(("rule", "optimizer"), [(ADAGRAD, adagrad), (PLAIN, sgd)], ids=["adagrad", "sgd"])
@pytest.mark.parametrize("hosting", [RANKS, Hosting("ranks", 2), Hosting("ranks", 3, "hashed")], ids=str)
def test_one_worker_downpour_with_servers_equals_torch_optimizer_bitwise(
    objective: Callable[[], Objective],
    rule: Rule,
    optimizer: Callable[[Tensor], torch.optim.Optimizer],
    hosting: Hosting,
) -> None:
    outcomes = train(Downpour(rule, hosting=hosting), 1, objective, servers=hosting.servers)
    for outcome in outcomes:
        assert torch.equal(outcome.weights, train_serially(objective(), optimizer))


@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("strategy", [Downpour(PLAIN), Hogwild(PLAIN)], ids=["downpour", "hogwild"])
def test_one_worker_with_one_sided_mpi_is_bitwise_identical_to_serial_sgd(
    objective: Callable[[], Objective], strategy: Strategy
) -> None:
    """A window adds -η g, which is rounded before the addition. Torch's fused optimizer may round only once."""
    reference, part = objective(), make_shard(0, 1)
    for epoch in range(3):
        reference.start_epoch(derive_seed(derive_seed(4, 0), epoch))
        for batch in part.batches(epoch):
            _, g = reference.gradient(batch)
            step = g * -0.1
            reference.weights.add_(step)
    (outcome,) = train(strategy, 1, objective)
    assert torch.equal(outcome.weights, reference.weights)


@pytest.mark.parametrize("objective", OBJECTIVES)
def test_one_worker_with_one_sided_mpi_is_bitwise_identical_to_serial_adagrad(
    objective: Callable[[], Objective],
) -> None:
    reference, part = objective(), make_shard(0, 1)
    sums = torch.zeros_like(reference.weights)
    for epoch in range(3):
        reference.start_epoch(derive_seed(derive_seed(4, 0), epoch))
        for batch in part.batches(epoch):
            _, g = reference.gradient(batch)
            squares = g * g
            sums = sums + squares
            step = (g * -0.1) / (sums.sqrt() + 1e-10)
            reference.weights.add_(step)
    (outcome,) = train(Downpour(ADAGRAD), 1, objective)
    assert torch.equal(outcome.weights, reference.weights)
    torch.testing.assert_close(outcome.weights, train_serially(objective(), adagrad), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("hosting", [Hosting(), RANKS], ids=str)
@pytest.mark.parametrize("objective", OBJECTIVES)
def test_one_worker_pushing_weights_or_deltas_matches_serial_training(
    objective: Callable[[], Objective], hosting: Hosting
) -> None:
    rule = Rule("sgd", 0.1, momentum=0.9)
    reference, part = objective(), make_shard(0, 1)
    optimizer = rule.build(reference.weights)
    for epoch in range(3):
        reference.start_epoch(derive_seed(derive_seed(4, 0), epoch))
        for batch in part.batches(epoch):
            reference.descend(batch, optimizer)
    put = train(FetchPut(rule, hosting), 1, objective, servers=hosting.servers)
    assert torch.equal(put[-1].weights, reference.weights)
    added = train(FetchAdd(rule, hosting), 1, objective, servers=hosting.servers)
    torch.testing.assert_close(added[-1].weights, reference.weights, rtol=1e-4, atol=1e-5)  # W + (W' - W) is rounded


class Constant(Objective):
    """Objective whose loss and gradient are always 1. It records the first weight at each gradient."""

    def __init__(self, seconds: float = 0.0, comm: SimulatedCommunicator | None = None) -> None:
        self._weights, self.seen = torch.zeros(4), list[float]()
        self._seconds, self._comm = seconds, comm

    @property
    def weights(self) -> Tensor:
        return self._weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self.seen.append(float(self._weights[0]))
        if self._comm is not None:
            self._comm.elapse(self._seconds)
        return 1.0, torch.ones(4)

    def start_epoch(self, seed: int) -> None:
        """Do nothing: this objective is deterministic."""

    def state(self) -> dict[str, Tensor]:
        return {}


class Timed(Quadratic):
    """Quadratic objective whose gradient takes one simulated second."""

    def __init__(self, comm: SimulatedCommunicator) -> None:
        super().__init__()
        self._comm = comm

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self._comm.elapse(1.0)
        return super().gradient(batch)


def run_constant(
    strategy: Strategy, workers: int, seconds: float = 1.0, servers: int = 0, epochs: int = 1
) -> tuple[list[Constant], dict[str, object]]:
    """Train on `Constant` with steps of `seconds`, and return each rank's objective and the traffic report."""
    journal = TrafficJournal()

    def program(comm: SimulatedCommunicator) -> Constant:
        objective = Constant(seconds, comm)
        shard = make_shard(comm.rank - servers, workers)
        monitor = journal if comm.rank == 0 else None
        task = Task(objective, shard, FixedEpochs(epochs), monitor=monitor)
        for _ in strategy.run(task, comm):
            pass
        return objective

    return SimulatedWorld(servers + workers).run(program), journal.traffic


def test_downpour_pushes_after_the_first_batch_and_then_at_the_push_interval() -> None:
    """With n_fetch = n_push = 4, 12 batches and η = 0.5, pushes follow batches 1, 5, 9 and 12.

    Between fetches, a replica sees its local steps of 0.5. A fetch replaces them with the server's weights. The pushes
    hold one, four, four and three gradients.
    """
    ((objective,), traffic) = run_constant(Downpour(Rule("sgd", 0.5), n_fetch=4, n_push=4), 1)
    seen = [0.0, -0.5, -1.0, -1.5, -0.5, -1.0, -1.5, -2.0, -2.5, -3.0, -3.5, -4.0]
    assert objective.seen == seen
    assert objective.weights.tolist() == [-6.0] * 4
    assert (traffic["fetches"], traffic["pushes"]) == (3, 4)


def test_downpour_fetch_and_push_intervals_are_independent() -> None:
    ((objective,), traffic) = run_constant(Downpour(Rule("sgd", 0.5), n_fetch=3, n_push=2), 1)
    assert (traffic["fetches"], traffic["pushes"]) == (4, 7)  # after batches 1, 3, 5, 7, 9, 11, and one at the end
    assert objective.seen[:4] == [0.0, -0.5, -1.0, -1.5]
    assert objective.weights.tolist() == [-6.0] * 4


def test_downpour_keeps_its_latest_local_update_when_a_background_fetch_completes() -> None:
    """Weights fetched during a step lack that step's push, so the replica applies its local step on top of them."""
    ((objective,), traffic) = run_constant(Downpour(Rule("sgd", 0.5), overlap=True), 1)
    assert objective.seen == [-0.5 * step for step in range(12)]
    assert objective.weights.tolist() == [-6.0] * 4
    assert traffic["staleness"] == {"0": 1, "1": 11}


class SlowMessages(ZeroCosts):
    """Cost model in which a message takes 1.5 times as long as a step."""

    def transfer(self, operation: str, size: int, source: int, to: int, now: float) -> Transfer:
        return Transfer(now, now + 1.5)


@pytest.mark.parametrize("costs", [None, SlowMessages()], ids=["fast", "slow"])
@pytest.mark.parametrize(
    "make", [ProjectAdam, partial(Downpour, overlap=True, hosting=RANKS)], ids=["project-adam", "downpour"]
)
@pytest.mark.parametrize(
    "rule",
    [PLAIN, Rule("sgd", 0.1, 0.9), Rule("sgd", 0.1, 0.9, early_epochs=1), ADAGRAD, Rule("adam", 0.01)],
    ids=["plain", "momentum", "late-momentum", "adagrad", "adam"],
)
def test_single_worker_with_overlapped_communication_matches_serial_training(
    make: Callable[[Rule], Strategy], rule: Rule, costs: Costs | None
) -> None:
    def program(comm: SimulatedCommunicator) -> Tensor:
        objective = Timed(comm)
        task = Task(objective, make_shard(comm.rank - comm.size + 1, 1), FixedEpochs(3))
        for _ in (Allreduce(rule) if comm.size == 1 else make(rule)).run(task, comm):
            pass
        return objective.weights

    (expected,) = SimulatedWorld(1).run(program)
    _, actual = SimulatedWorld(2, costs).run(program)
    torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("hosting", [RANKS, Hosting("ranks", 2, copies=2)], ids=["single", "replicated"])
def test_mean_staleness_with_overlapped_communication_is_below_twice_the_worker_count(
    workers: int, hosting: Hosting
) -> None:
    """With n equal workers, a push is stale by one round of n pushes plus the earlier pushes of its own round."""
    journal = TrafficJournal()
    journals = [journal, *(TrafficJournal() for _ in range(hosting.servers - 1 + workers))]
    train(Downpour(PLAIN, overlap=True, hosting=hosting), workers, servers=hosting.servers, journals=journals)
    staleness_counts = journal.traffic["staleness"]
    assert sum(int(staleness) * times for staleness, times in staleness_counts.items()) < 2 * workers * sum(
        staleness_counts.values()
    )


@pytest.mark.parametrize("workers", [2, 3, 4])
@pytest.mark.parametrize("hosting", [Hosting(), RANKS], ids=str)
def test_overwriting_pushes_lose_concurrent_updates_but_additive_pushes_keep_them(
    workers: int, hosting: Hosting
) -> None:
    """Workers of equal speed fetch and put at the same time, so one of the n puts of each round survives."""
    rule, servers = Rule("sgd", 1.0), hosting.servers
    put, _ = run_constant(FetchPut(rule, hosting), workers, servers=servers)
    steps = sum(len(objective.seen) for objective in put)
    assert steps >= 12
    assert -float(put[0].weights[0]) == pytest.approx(steps / workers, abs=1)
    added, _ = run_constant(FetchAdd(rule, hosting), workers, servers=servers)
    assert -float(added[0].weights[0]) == sum(len(objective.seen) for objective in added)


def test_only_first_worker_trains_during_warm_start() -> None:
    """Half an epoch of 60 examples in batches of 5 is six steps, which the first worker takes alone."""
    objectives, _ = run_constant(Downpour(PLAIN, warm_start=0.5), 3, epochs=2)
    assert objectives[0].seen[:6] == pytest.approx([-0.1 * n for n in range(6)])
    assert min(objectives[1].seen[0], objectives[2].seen[0]) <= -0.6 + 1e-6
    assert max(objectives[1].seen[0], objectives[2].seen[0]) <= -0.6 + 1e-6


def test_slow_worker_takes_fewer_steps_without_delaying_others() -> None:
    class Uneven(Constant):
        def __init__(self, comm: SimulatedCommunicator) -> None:
            super().__init__(4.0 if comm.rank == 1 else 1.0, comm)

    def program(comm: SimulatedCommunicator) -> tuple[int, float]:
        objective = Uneven(comm)
        task = Task(objective, make_shard(comm.rank, comm.size), FixedEpochs(13))
        for _ in Downpour(PLAIN).run(task, comm):
            pass
        return len(objective.seen), comm.clock()

    ends = SimulatedWorld(4).run(program)
    steps = [count for count, _ in ends]
    assert sum(steps) in range(156, 161)
    assert steps[1] == pytest.approx(steps[0] / 4, abs=1)
    assert ends[0][1] <= 156 / 3.25 + 5  # the sum of the speeds is 3.25 steps a second


def test_easgd_elastic_force_pulls_worker_and_center_toward_each_other() -> None:
    """Two workers, α = 0.45: from w₁ = 3, w₂ = 7, c = 1 in turn: e₁ = 0.9, c = 1.9; e₂ = 2.295, c = 4.195."""
    first, second, center = (torch.tensor([value], dtype=torch.float64) for value in (3.0, 7.0, 1.0))
    e = torch.empty(1, dtype=torch.float64)
    center += apply_elastic_force(first, first, center, 0.45, out=e)
    assert (float(e), float(first), float(center)) == pytest.approx((0.9, 2.1, 1.9))
    center += apply_elastic_force(second, second, center, 0.45, out=e)
    assert (float(e), float(second), float(center)) == pytest.approx((2.295, 4.705, 4.195))


def test_asynchronous_easgd_with_one_worker_follows_the_elastic_update_rule() -> None:
    """τ = 2, β = 0.5, η = 1, gradient 1: after 2 steps w = -2, e = -1, so w = c = -1; then w = -3, e = -1, …"""
    ((objective,), _) = run_constant(Elastic(Rule("sgd", 1.0), every=2, elasticity=0.5), 1)
    assert objective.seen[:6] == [0.0, -1.0, -1.0, -2.0, -2.0, -3.0]
    w, c = 0.0, 0.0
    for _ in range(6):
        w -= 2.0
        e = 0.5 * (w - c)
        w, c = w - e, c + e
    assert objective.weights.tolist() == pytest.approx([c] * 4)


@pytest.mark.parametrize("every", [3, 4, 1000])
def test_synchronous_easgd_matches_paper_equations(every: int) -> None:
    """Equations 5 and 6 for two workers with separate quadratics. The workers also synchronize at the end."""
    rule, beta = Rule("sgd", 0.1), 0.9
    outcomes = train(ElasticSync(rule, every, beta), 2)
    objectives, parts = [quadratic(), quadratic()], [make_shard(rank, 2) for rank in range(2)]
    center = torch.zeros(6)
    steps, last = 0, 3 * sum(1 for _ in parts[0].batches(0))
    for epoch in range(3):
        for batches in zip(*(part.batches(epoch) for part in parts), strict=True):
            for objective, batch in zip(objectives, batches, strict=True):
                objective.weights.sub_(objective.gradient(batch)[1], alpha=0.1)
            steps += 1
            if steps % every == 0 or steps == last:
                pulls = [beta / 2 * (objective.weights - center) for objective in objectives]
                for objective, pull in zip(objectives, pulls, strict=True):
                    objective.weights.sub_(pull)
                center = center + (pulls[0] + pulls[1])
    for outcome in outcomes:
        torch.testing.assert_close(outcome.weights, center, rtol=1e-6, atol=1e-7)


class Slope(Quadratic):
    """Objective whose gradient is the mean of the batch, whatever the weights are."""

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return 1.0, batch.x.mean(0)


@pytest.mark.parametrize("every", [1, 5, 1000])
def test_synchronous_easgd_with_nesterov_matches_eamsgd_paper(every: int) -> None:
    """The paper applies the elastic force before the step, which is equivalent for weight-independent gradients."""
    eta, delta, alpha = 0.1, 0.9, 0.9 / 3
    outcomes = train(ElasticSync(Rule("sgd", eta, delta, nesterov=True), every), 3, Slope)
    parts = [make_shard(rank, 3) for rank in range(3)]
    gradients = [[batch.x.mean(0) for epoch in range(3) for batch in part.batches(epoch)] for part in parts]
    x, v, center = torch.zeros(3, 6), torch.zeros(3, 6), torch.zeros(6)
    for t, g in enumerate(zip(*gradients, strict=True)):
        pull = alpha * (x - center) * (t % every == 0)
        v = delta * v - eta * torch.stack(g)
        x = x + v - pull
        center = center + pull.sum(0)
    center = center + alpha * (x - center).sum(0)  # final synchronization
    for outcome in outcomes:
        torch.testing.assert_close(outcome.weights, center, rtol=1e-5, atol=1e-6)


class Bowl(Constant):
    """The objective ½ |w - 1|². It records the first weight at each gradient."""

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        loss, _ = super().gradient(batch)
        return loss, self.weights - 1


@pytest.mark.parametrize("hosting", [Hosting(), RANKS], ids=str)
def test_asynchronous_easgd_with_nesterov_matches_reference_at_every_step(hosting: Hosting) -> None:
    """Two workers of unequal speed with τ = 3, in the paper's variables x and v. Gradients are taken at x + δ v."""
    eta, delta, every, alpha = 0.1, 0.5, 3, 0.9 / 2
    strategy, seconds = Elastic(Rule("sgd", eta, delta, nesterov=True), every, hosting=hosting), (1.0, 1.37)

    def program(comm: SimulatedCommunicator) -> Constant:
        number = comm.rank - hosting.servers
        objective = Bowl(seconds[number], comm)
        for _ in strategy.run(Task(objective, make_shard(number, 2), FixedEpochs(2)), comm):
            pass
        return objective

    objectives = SimulatedWorld(2 + hosting.servers).run(program)
    actual = [objective.seen for objective in objectives[hosting.servers :]]
    assert min(map(len, actual)) > 2 * every
    turns = sorted((step * seconds[i], i, step) for i in range(2) for step in range(1, len(actual[i]) + 1))
    x, v, center, seen = [0.0, 0.0], [0.0, 0.0], 0.0, list[list[float]]([[], []])
    for _, i, step in turns:
        ahead = x[i] + delta * v[i]
        seen[i].append(ahead)
        v[i] = delta * v[i] - eta * (ahead - 1)
        x[i] += v[i]
        if step % every == 0 or step == len(actual[i]):
            e = alpha * (x[i] - center)
            x[i], center = x[i] - e, center + e
    assert actual[0] == pytest.approx(seen[0], abs=1e-6)
    assert actual[1] == pytest.approx(seen[1], abs=1e-6)
    assert objectives[0].weights.tolist() == pytest.approx([center] * 4, abs=1e-6)


@pytest.mark.parametrize("hosting", [Hosting(), RANKS], ids=str)
def test_one_worker_synchronous_and_asynchronous_easgd_agree(hosting: Hosting) -> None:
    """The elastic update coincides with the end of an epoch, where learning rate and momentum change."""
    early = Rule("sgd", 0.1, 0.9, early_momentum=0.5, early_epochs=1, schedule="linear", epochs=4, nesterov=True)
    ((sync_result,), async_results) = (
        train(ElasticSync(early, every=12), 1),
        train(Elastic(early, every=12, hosting=hosting), 1, servers=hosting.servers),
    )
    torch.testing.assert_close(async_results[-1].weights, sync_result.weights, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("stopped", [1, 2, 3])
def test_eamsgd_resumes_bitwise_identically(stopped: int) -> None:
    """This includes the last epoch's checkpoint, after which the workers synchronize once more."""
    rule = Rule("sgd", 0.1, 0.9, early_momentum=0.0, early_epochs=1, schedule="cosine", epochs=4, nesterov=True)
    strategy, journals = ElasticSync(rule, every=7), [StoppingJournal(0) for _ in range(3)]
    uninterrupted = train(strategy, 3)
    train(strategy, 3, stopping=FixedEpochs(stopped), journals=journals)
    resumed = train(strategy, 3, restored=[journal.saved for journal in journals])
    assert all(torch.equal(after.weights, before.weights) for after, before in zip(resumed, uninterrupted, strict=True))


@pytest.mark.parametrize("hosting", [Hosting(), RANKS, Hosting("shared")], ids=str)
def test_concurrent_additive_pushes_sum_exactly(hosting: Hosting) -> None:
    """Four workers push ones 30 times each. Simulated shared memory has no races."""
    outcomes = push_ones(hosting, 4, 30)
    assert all(outcome.tolist() == [120.0] * 4 for outcome in outcomes)


def push_ones(hosting: Hosting, workers: int, times: int) -> list[Tensor]:
    def work(task: Task, replica: Replica) -> Iterator[Step]:
        x = torch.ones(4)
        for _ in range(times):
            x = replica.push(x.fill_(1.0))
        return iter(())

    def program(comm: Communicator) -> Tensor:
        shard = make_shard(comm.rank - hosting.servers, workers)
        task = Task(Constant(), shard, FixedEpochs(1))
        for _ in asynchronous(task, comm, Plan(hosting, Add(), PLAIN), work):
            pass
        return task.objective.weights

    return SimulatedWorld(workers + hosting.servers).run(program)


def test_writing_back_stale_weights_overwrites_the_update_of_another_worker() -> None:
    """Rank 1 fetches before rank 0 puts, and puts after it. Rank 0's update is lost, and the staleness is reported."""

    def work(task: Task, replica: Replica) -> Iterator[Step]:
        comm = communicators[task.shard.rank]
        comm.elapse(1.0 if task.shard.rank else 0.0)
        replica.fetch()  # at 0 and 1
        comm.elapse(2.0)
        replica.push(replica.weights + (1.0 if task.shard.rank == 0 else 10.0))  # at 2 and 3
        return iter(())

    communicators: dict[int, SimulatedCommunicator] = {}
    journal = TrafficJournal()

    def program(comm: SimulatedCommunicator) -> Tensor:
        communicators[comm.rank] = comm
        monitor = journal if comm.rank == 0 else None
        task = Task(Constant(), make_shard(comm.rank, 2), FixedEpochs(1), monitor=monitor)
        for _ in asynchronous(task, comm, Plan(Hosting(), Put(), PLAIN), work):
            pass
        return task.objective.weights

    first, second = SimulatedWorld(2).run(program)
    assert first.tolist() == second.tolist() == [10.0] * 4
    assert journal.traffic["staleness"] == {"0": 2, "1": 2}  # two shards each


def test_staleness_is_below_the_worker_count_when_all_workers_are_equally_fast() -> None:
    """All workers fetch together and then push in turn, so the mean staleness of five workers is 2."""
    _, traffic = run_constant(Downpour(PLAIN), 5, epochs=20)
    assert traffic["mean_staleness"] == pytest.approx(2.0, abs=0.01)  # the last round is incomplete
    histogram = traffic["staleness"]
    assert isinstance(histogram, dict)
    assert set(histogram) == {"0", "1", "2", "3", "4"}
