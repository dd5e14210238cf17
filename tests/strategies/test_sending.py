"""What strategies declare about their messages, checked against what they do."""

from dataclasses import dataclass
from functools import partial

import pytest
import torch

import anabranch
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import UsageError
from anabranch.objectives import Objective
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.strategies import Allreduce, FixedEpochs, Gossip, Task
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import Exchange, capabilities_of, declares_exchange, exchange_of
from anabranch.strategies.sync.native_allreduce import explain_strategy
from anabranch.testing.tasks import make_shard, train

RULE = Rule("sgd", 0.05, 0.5)
ROWS, COLUMNS = 16, 6
STEPS = 20  # in an epoch of three workers


class Matrix(Objective):
    """A loss that is a sum over the elements of a matrix, restricted to some `rows`."""

    def __init__(self, rows=slice(None)):
        self._scale = torch.randn(ROWS, COLUMNS, generator=generator(2))[rows]
        self._weights, self.given = torch.zeros(self._scale.numel()), []

    @property
    def weights(self):
        return self._weights

    def shapes(self):
        return [self._scale.shape]

    def gradient(self, batch):
        difference = self._weights - (self._scale * 9 * batch.x.mean(0)).sin().flatten()
        self.given.append(difference.clone())
        return float(difference.square().sum()), difference

    def start_epoch(self, seed):
        pass


def build(name, **options):
    if "every" in catalogue.find(name).takes:
        options.setdefault("every", 4)
    return catalogue.find(name).kind(RULE, **options)


class Recorder:
    """A communicator that lists the methods with which each step of `task` sends more than a few numbers."""

    def __init__(self, comm, task):
        self._comm, self._task, self.sent = comm, task, []

    def __getattr__(self, name):
        method = getattr(self._comm, name)

        def record(x, *args, **kwargs):
            if x.numel() > 4:
                self.sent.append((len(self._task.objective.given), name, x.clone()))
            return method(x, *args, **kwargs)

        return record if name in ("allreduce", "allgather", "isend") else method


PLAIN = {"streaming-diloco": {"fragments": 1, "delay": 0, "compress": "none"}, "post-local": {"local_after": 0}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"),
    [*((name, PLAIN.get(name, {})) for name in catalogue.SELF_CONTAINED), ("bmuf", {"every": None})],
)
def test_the_declared_round_and_content_are_those_of_the_messages(name, options):
    strategy = build(name, **options)

    def program(comm):
        task = Task(Matrix(), make_shard(comm.rank, comm.size, 1), FixedEpochs(2))
        recorder = Recorder(comm, task)
        weights = [task.objective.weights.clone() for _ in strategy.run(task, recorder)]
        return recorder.sent, task.objective.given, torch.stack(weights)

    (sent, gradients, weights), (_, _, other_weights), _ = SimulatedWorld(3).run(program)
    capabilities = capabilities_of(strategy)
    exchange, sent = capabilities.exchange, [message for message in sent if message[0] < 2 * STEPS]
    length = STEPS if exchange.round_length == "epoch" else exchange.round_length
    steps = sorted({step for step, _, _ in sent})
    assert steps == list(range(steps[0], 2 * STEPS, length))
    assert steps[0] <= length
    assert capabilities.shares_gradients == torch.equal(weights, other_weights)
    assert capabilities.averages_gradients == all(torch.equal(x, gradients[step - 1]) for step, _, x in sent)
    if name != "streaming-diloco":  # it builds its allreduce from messages that travel during the next steps
        assert exchange.by_allreduce == all(method == "allreduce" for _, method, _ in sent)


def muon(parameters):
    return torch.optim.Muon(parameters, lr=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options", "needs_full_model"),
    [
        *((name, {}, "demo" if name == "demo" else "") for name in catalogue.SELF_CONTAINED),
        ("allreduce", {"compress": "bf16"}, ""),
        ("allreduce", {"compress": "topk:0.2"}, ""),
        ("allreduce", {"compress": "powersgd:1"}, "powersgd:1"),
        ("averaging", {"client_fraction": 0.5, "proximal": 0.1}, ""),
        ("diloco", {"compress": "int8"}, ""),
        ("diloco", {"compress": "1bit"}, ""),
        ("diloco", {"outer_optimizer": muon}, "outer_optimizer"),
    ],
)
def test_two_halves_equal_the_whole_exactly_if_a_strategy_is_elementwise(name, options, needs_full_model):
    strategy = build(name, **options)
    whole, *halves = (
        train(strategy, 3, partial(Matrix, rows))[0].weights
        for rows in (slice(None), slice(ROWS // 2), slice(ROWS // 2, None))
    )
    exchange = exchange_of(strategy)
    assert exchange.elementwise == torch.equal(whole, torch.cat(halves))
    assert exchange.needs_full_model == needs_full_model


@pytest.mark.parametrize("name", catalogue.CATALOGUE)
def test_every_built_in_strategy_declares_its_exchange(name):
    strategy = catalogue.find(name).kind()
    assert declares_exchange(strategy)
    assert exchange_of(strategy).content
    assert exchange_of(strategy).round_length


def test_a_cycle_of_downpour_holds_whole_rounds_of_fetches_and_pushes():
    exchange = exchange_of(anabranch.Downpour(n_fetch=4, n_push=6))
    assert (exchange.round_length, exchange.cycle) == (6, 12)


def test_the_intervals_of_an_undeclared_strategy_are_guessed_from_its_fields():
    @dataclass(frozen=True)
    class Undeclared:
        every: int | None = 4
        reset_every: int = 6

    assert (exchange_of(Undeclared()).round_length, exchange_of(Undeclared()).cycle) == (4, 12)
    assert exchange_of(Undeclared(None)).round_length == "epoch"
    assert exchange_of(object()) == Exchange()


def test_a_subclass_inherits_the_content_but_no_promise_about_its_own_code():
    class Clipped(Allreduce):
        pass

    class Summing(Gossip):
        pass

    assert capabilities_of(Clipped()).averages_gradients
    assert not exchange_of(Clipped()).elementwise
    assert explain_strategy(Gossip())
    assert explain_strategy(Summing()) is None


@pytest.mark.slow
def test_a_users_strategy_that_needs_the_full_model_rejects_model_parallelism():
    class Normalized(Allreduce):
        def describe_exchange(self):
            return Exchange(needs_full_model="Normalized")

    with pytest.raises(UsageError, match="Normalized, which needs the full model"):
        anabranch.fit("mlp:64-32-10", "digits", strategy=Normalized(), workers=2, model_parallel=2, epochs=1)
