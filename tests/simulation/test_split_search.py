"""Choosing the fastest model-parallel plan, and explaining the choice."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Straggling, load_cluster
from anabranch.simulation.replica import build_meta_network
from anabranch.simulation.split_search import (
    MARGIN,
    PlanningProblem,
    choose_plan,
    describe_choice,
    estimate_plan_cost,
    generate_plan_candidates,
)
from anabranch.training.config.schema import ModelOptions

SMALL_CNN = "cnn:1x12x12-conv4@3-max2-conv8@3-200-10"


def make_problem(model: str, cluster: str, processes: int = 4, batch: int = 40) -> PlanningProblem:
    network, width = build_meta_network(ModelOptions(model=model))
    return PlanningProblem(
        network, width, batch, processes, load_cluster(cluster), processes if cluster == "laptop" else 1
    )


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("cluster", ["laptop", "ethernet-1g"])
@pytest.mark.parametrize("model", ["mlp:64-30-10", "mlp:64-1000-1000-10", SMALL_CNN])
def test_chosen_parallelism_plan_is_nearly_as_fast_as_the_fastest(model: str, cluster: str) -> None:
    problem = make_problem(model, cluster, processes=2 if model == SMALL_CNN else 4)
    seconds_by_plan = {
        candidate.plan: estimate_plan_cost(problem, candidate).seconds
        for candidate in generate_plan_candidates(problem)
    }
    best = choose_plan(problem).best
    assert best.seconds == seconds_by_plan[best.plan]
    assert best.seconds <= (1 + MARGIN) * min(seconds_by_plan.values())


@pytest.mark.slow
def test_plan_cost_is_at_least_its_lower_bound() -> None:
    problem = make_problem(SMALL_CNN, "ethernet-1g")
    candidates = list(generate_plan_candidates(problem))
    assert {candidate.plan.layout.parallelism for candidate in candidates} == {"tensor", "pipeline", "hybrid"}
    for candidate in candidates:
        assert estimate_plan_cost(problem, candidate).seconds >= candidate.min_seconds * (1 - 1e-9), candidate.plan


@pytest.mark.slow
def test_planner_chooses_model_parallelism_only_for_the_large_model_on_the_slow_network() -> None:
    assert choose_plan(make_problem("mlp:64-2000-2000-10", "ethernet-1g")).best.plan.layout.ranks > 1
    assert choose_plan(make_problem("cnn:1x28x28-conv16@5-max2-10", "infiniband-hdr")).best.plan.layout.ranks == 1


def test_every_candidate_plan_uses_all_processes() -> None:
    for processes in (1, 6, 7):
        plans = [
            candidate.plan
            for candidate in generate_plan_candidates(make_problem("mlp:64-30-30-10", "laptop", processes))
        ]
        assert plans
        assert all(plan.replicas * plan.layout.ranks == processes for plan in plans)


def test_slow_node_increases_compute_time_but_not_communication_time() -> None:
    problem = make_problem("mlp:64-30-10", "ethernet-1g")
    slow = replace(problem.cluster, stragglers=(Straggling("slow-node", factor=3.0, nodes=(2,)),))
    baseline, slowed = (
        next(iter(generate_plan_candidates(candidate))) for candidate in (problem, replace(problem, cluster=slow))
    )
    assert slowed.step == pytest.approx(3 * baseline.step)
    assert slowed.exchange == baseline.exchange


def test_allreduces_of_model_shards_on_one_node_share_its_nic() -> None:
    """With two replicas on two nodes, all weights pass through each NIC, whether in one allreduce or four."""
    problem = replace(make_problem("mlp:64-2000-2000-10", "ethernet-1g", 8), per_node=4)
    shared = {
        candidate.plan.layout.ranks: candidate
        for candidate in generate_plan_candidates(problem)
        if candidate.plan.layout.parallelism == "tensor"
    }
    one_per_node = replace(problem, per_node=1)
    dedicated = {
        candidate.plan.layout.ranks: candidate
        for candidate in generate_plan_candidates(one_per_node)
        if candidate.plan.layout.parallelism == "tensor"
    }
    assert shared[4].exchange == pytest.approx(4 * dedicated[4].exchange, rel=0.02)


def test_replicas_that_straddle_nodes_share_nic_bandwidth() -> None:
    """With 4 ranks per node, the second replica of 3 ranks spans two nodes. Replicas of 2 or 4 ranks never do."""
    problem = replace(make_problem("mlp:64-2000-10", "ethernet-1g", 12), per_node=4)
    between = problem.cluster.network.between
    assert between is not None
    for ranks, sharing, per_node in ((2, 1, 4), (4, 1, 4), (3, 2, 2), (6, 2, 3), (12, 1, 4)):
        cluster, ranks_per_node = problem.get_replica_cluster(ranks)
        assert cluster.network.between == replace(between, bandwidth=between.bandwidth / sharing)
        assert ranks_per_node == per_node


def test_plans_that_exceed_the_memory_limit_are_excluded() -> None:
    problem = make_problem("mlp:64-2000-2000-10", "infiniband-hdr")
    unsharded = next(candidate for candidate in generate_plan_candidates(problem) if candidate.cut is None)
    tight = replace(problem, memory=problem.estimate_memory(unsharded) - 1)
    choice = choose_plan(tight)
    assert choice.best.plan.layout.ranks > 1
    assert "the full network would need 49.8 MB per process" in describe_choice(choice)
    with pytest.raises(UsageError, match=r"No parallelism plan fits into 1 MB .* 1 replica of 4 ranks .* more memory"):
        choose_plan(replace(problem, memory=1e6))


def test_tensor_parallelism_on_two_ranks_halves_the_memory_estimate() -> None:
    """A rank stores weights, gradients and momentum for the full model, or for half of each layer."""
    problem = make_problem("mlp:64-30-10", "laptop", 2)
    needed = {
        candidate.plan.layout.parallelism if candidate.cut else "": problem.estimate_memory(candidate)
        for candidate in generate_plan_candidates(problem)
    }
    assert needed[""] == 4 * 3 * (64 * 30 + 30 + 30 * 10 + 10)
    assert needed["tensor"] == 4 * 3 * (64 * 15 + 15 + 30 * 5 + 5)


class CustomModule(nn.Module):
    """Module that is not an `nn.Sequential`."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.inner(x)  # type: ignore[no-any-return]


def test_non_sequential_module_stays_unsharded_and_the_reason_is_reported() -> None:
    with torch.device("meta"):
        problem = PlanningProblem(CustomModule(), 8, 10, 2, load_cluster("laptop"))
    choice = choose_plan(problem)
    assert choice.best.plan.layout.ranks == 1
    assert "Cannot partition CustomModule, because it is not a plain sequence" in describe_choice(choice)
    with pytest.raises(
        UsageError,
        match=r"2 processes are too many for a global batch size of 1\..* CustomModule.* not a plain sequence",
    ):
        choose_plan(replace(problem, batch=1))


@pytest.mark.slow
def test_planner_report_compares_the_best_plan_with_data_parallelism() -> None:
    choice = choose_plan(make_problem("mlp:64-2000-2000-10", "ethernet-1g"))
    unsharded = next(cost for cost in choice.costs if cost.plan.layout.ranks == 1)
    assert str(choice.best.plan) in describe_choice(choice)
    assert f"4 replicas of 1 rank: {1e3 * unsharded.seconds:.0f} ms per step" in describe_choice(choice)
    assert "to average 4.15 million weights" in describe_choice(choice)
