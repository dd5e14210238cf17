"""Allreduce overlaps communication with the backward pass by default where that saves time."""

import dataclasses
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import anabranch
from anabranch.objectives import Accumulated, BackPropagation
from anabranch.simulation.cluster import Cluster, Link, Network, Nodes, Speed
from anabranch.strategies.sync.overlap import _has_backward_pass
from anabranch.training.config.arguments import Arguments, parse
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import apply_tables, to_toml_tables
from anabranch.types import Batch

CLUSTER = Cluster("test", Nodes(3, 1), Network(Link(1e-6, 5e9), Link(3e-5, 1e8)), (Speed(1e9),))


def train(workers, cores, **options):
    torch.manual_seed(0)
    module, x = nn.Sequential(nn.Linear(8, 800), nn.ReLU(), nn.Linear(800, 800)), torch.randn(60, 8)
    result = anabranch.fit(
        module,
        (x, torch.arange(60) % 2),
        strategy=anabranch.Allreduce(**options),
        workers=workers,
        cluster=dataclasses.replace(CLUSTER, nodes=Nodes(3, cores)),
        epochs=1,
        batch_size=8,
        progress=False,
    )
    return result.virtual_seconds, nn.utils.parameters_to_vector(module.parameters())


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "cores", "overlaps"), [(2, 1, True), (2, 2, False), (3, 1, False), (3, 2, False)])
def test_default_overlaps_only_between_two_nodes_with_one_worker_each(workers, cores, overlaps):
    run = partial(train, workers, cores)
    (default, weights), (on, _), (off, expected) = run(), run(overlap=True), run(overlap=False)
    assert on != off
    assert default == (on if overlaps else off)
    assert on < off or not overlaps
    assert torch.equal(weights, expected)


@pytest.mark.parametrize(("flags", "expected"), [([], None), (["--overlap"], True), (["--no-overlap"], False)])
def test_flags_reach_the_strategy_and_survive_in_the_stored_config(flags, expected):
    config = parse(["--strategy", "allreduce", *flags], "train", "", Arguments)
    for each in config, apply_tables(Config(), to_toml_tables(config), "test"):
        assert each.strategy_options("allreduce").get("overlap") is expected


def test_subclass_with_its_own_gradient_is_not_overlapped_by_default():
    class Noisy(BackPropagation):
        def gradient(self, batch):
            loss, gradient = super().gradient(batch)
            return loss, gradient.add_(1)

    assert _has_backward_pass(Accumulated(BackPropagation(nn.Linear(2, 2)), 2))
    assert not _has_backward_pass(Accumulated(Noisy(nn.Linear(2, 2)), 2))


class Repeated(nn.Module):
    def __init__(self, reentrant):
        super().__init__()
        self.first, self.shared, self.reentrant = nn.Linear(3, 3), nn.Linear(3, 3), reentrant

    def forward(self, x):
        return self.shared(checkpoint(self.shared, self.first(x), use_reentrant=self.reentrant))


@pytest.mark.parametrize("minibatches", [1, 3])
@pytest.mark.parametrize("reentrant", [False, True])
def test_slices_are_final_when_they_are_reported(reentrant, minibatches):
    module, batch = Repeated(reentrant), Batch(torch.randn(6, 3), torch.arange(6) % 3)
    objective = Accumulated(BackPropagation(module), minibatches)
    expected = objective.gradient(batch)[1].clone()
    seen, is_early = torch.zeros_like(expected), []

    def ready(gradient, start, stop):
        seen[start:stop] += gradient[start:stop]
        is_early.append(module.first.weight.grad is None)

    for _ in range(2):  # the first call only observes the backward pass
        seen.zero_()
        objective.gradient_in_parts(batch, ready)
        assert torch.equal(seen, expected)
    assert any(is_early) != reentrant
