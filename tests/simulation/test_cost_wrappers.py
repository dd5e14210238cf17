"""Objective wrappers that charge virtual time for each step."""

import math

import pytest
import torch

from anabranch.comm import SimulatedCommunicator
from anabranch.models import RBM
from anabranch.objectives import ContrastiveDivergence
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.simulation.cluster import Cluster, Link, Load, Network, Nodes, Speed, Straggling
from anabranch.simulation.cost_wrappers import ChargedObjective, TimingOnlyObjective
from anabranch.simulation.stage import SimulationContext
from anabranch.types import Batch

LOAD = Load("contrastive", parameters=38, flop=300, activations=16)
SPEED = Speed(flop_per_second=100.0, activities_per_second=16.0, parameters_per_second=38.0, updates_per_second=19.0)


def make_context(workers: int = 2, stragglers: tuple[Straggling, ...] = (), **kinds: float) -> SimulationContext:
    nodes, network = Nodes(1, 8), Network(Link(0.0, math.inf))
    cluster = Cluster("test", nodes, network, (SPEED,), stragglers=stragglers)
    return SimulationContext(cluster, workers, None, {"layer": LOAD}, "float32")


def rbm() -> ContrastiveDivergence:
    return ContrastiveDivergence(RBM(4, 6, std=0.1, generator=generator(1)))


def patterns(count: int) -> Batch:
    return Batch(torch.rand(count, 4, generator=generator(2)).round())


def test_training_step_advances_the_simulated_clock_by_its_estimated_duration() -> None:
    """The parameters take 1 s, each example 3 + 1 s, and an unfused update 2 s more."""
    context = make_context()

    def program(comm: SimulatedCommunicator) -> list[float]:
        objective = context.wrap_objective(rbm(), "layer", comm)
        objective.start_epoch(0)
        objective.gradient(patterns(5))
        clocks = [comm.clock()]
        objective.descend(patterns(2), Rule().build(objective.weights))
        clocks.append(comm.clock())
        objective.descend(patterns(2), Rule("adagrad").build(objective.weights))  # no objective fuses Adagrad
        return [*clocks, comm.clock()]

    world = context.make_world()
    assert world.run(program) == [[23, 32, 43]] * 2
    assert world.ledger.accounts()[1].computing == 43


def test_wrapped_objective_computes_the_same_results_as_the_original() -> None:
    context, reference = make_context(1), rbm()

    def program(comm: SimulatedCommunicator) -> None:
        objective = context.wrap_objective(rbm(), "layer", comm)
        optimizer, reference_optimizer = (
            Rule(momentum=0.9).build(objective.weights),
            Rule(momentum=0.9).build(reference.weights),
        )
        for epoch in range(2):
            objective.start_epoch(epoch)
            reference.start_epoch(epoch)
            assert objective.descend(patterns(8), optimizer) == reference.descend(patterns(8), reference_optimizer)
            loss, gradient = objective.gradient(patterns(8))
            expected, expected_gradient = reference.gradient(patterns(8))
            assert loss == expected
            assert torch.equal(gradient, expected_gradient)
        assert torch.equal(objective.weights, reference.weights)
        assert objective.state().keys() == reference.state().keys()
        assert objective.is_finite()
        objective.weights[0] = math.nan
        assert not objective.is_finite()

    context.make_world().run(program)


def test_straggler_delays_depend_only_on_the_epoch_seed() -> None:
    context = make_context(1, (Straggling("log-normal", sigma=0.5),))

    def program(comm: SimulatedCommunicator) -> list[float]:
        objective, times = context.wrap_objective(rbm(), "layer", comm), []
        for seed in (3, 4, 3):
            objective.start_epoch(seed)
            began = comm.clock()
            for _ in range(5):
                objective.gradient(patterns(5))
            times.append(comm.clock() - began)
        return times

    (first, other, again) = context.make_world().run(program)[0]
    assert first == pytest.approx(again)
    assert abs(first - other) > 1e-3


def test_timing_only_objective_advances_the_simulated_clock_without_computing_gradients() -> None:
    context = make_context(1)

    def program(comm: SimulatedCommunicator) -> float:
        objective = context.wrap_objective(TimingOnlyObjective(38, torch.float32), "layer", comm)
        assert isinstance(objective, ChargedObjective)
        objective.start_epoch(0)
        loss, gradient = objective.gradient(patterns(5))
        optimizer = Rule(momentum=0.9).build(objective.weights)
        optimizer.step(gradient)
        assert (loss, gradient.shape, gradient.is_meta, objective.is_finite()) == (0.0, (38,), True, True)
        assert objective.descend(patterns(2), optimizer) == 0.0
        assert objective.state() == {}
        return comm.clock()

    assert context.make_world().run(program) == [32]
