"""The cheapest way to share work out: whether it is, and what it says for itself."""

from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn

from anabranch.errors import UsageError
from anabranch.simulation.cluster import Straggling, load_cluster
from anabranch.simulation.planner import (
    MARGIN,
    PlanningProblem,
    choose_plan,
    describe_choice,
    estimate_plan_cost,
    generate_plan_candidates,
)
from anabranch.simulation.replica import build_meta_network
from anabranch.training.config.schema import ModelOptions

SMALL_CNN = "cnn:1x12x12-conv4@3-max2-conv8@3-200-10"


def job(model: str, cluster: str, processes: int = 4, batch: int = 40) -> PlanningProblem:
    network, width = build_meta_network(ModelOptions(model=model))
    return PlanningProblem(
        network, width, batch, processes, load_cluster(cluster), processes if cluster == "laptop" else 1
    )


@pytest.mark.slow
@pytest.mark.parametrize("cluster", ["laptop", "ethernet-1g"])
@pytest.mark.parametrize("model", ["mlp:64-30-10", "mlp:64-1000-1000-10", SMALL_CNN])
def test_no_way_is_much_cheaper_than_the_chosen_one(model: str, cluster: str) -> None:
    task = job(model, cluster, processes=2 if model == SMALL_CNN else 4)
    every = {each.plan: estimate_plan_cost(task, each).seconds for each in generate_plan_candidates(task)}
    found = choose_plan(task).best
    assert found.seconds == every[found.plan]
    assert found.seconds <= (1 + MARGIN) * min(every.values())


@pytest.mark.slow
def test_a_way_takes_no_less_than_its_lower_bound() -> None:
    task = job(SMALL_CNN, "ethernet-1g")
    found = list(generate_plan_candidates(task))
    assert {each.plan.layout.cut for each in found} == {"units", "layers", "examples"}
    for each in found:
        assert estimate_plan_cost(task, each).seconds >= each.min_seconds * (1 - 1e-9), each.plan


def test_a_slow_network_is_worth_a_shared_replica_and_a_fast_one_with_few_weights_is_not() -> None:
    assert choose_plan(job("mlp:64-2000-2000-10", "ethernet-1g")).best.plan.layout.ranks > 1
    assert choose_plan(job("cnn:1x28x28-conv16@5-max2-10", "infiniband-hdr")).best.plan.layout.ranks == 1


def test_all_processes_take_part_in_every_way() -> None:
    for processes in (1, 6, 7):
        ways = [each.plan for each in generate_plan_candidates(job("mlp:64-30-30-10", "laptop", processes))]
        assert ways
        assert all(way.replicas * way.layout.ranks == processes for way in ways)


def test_everybody_waits_for_the_slowest() -> None:
    task = job("mlp:64-30-10", "ethernet-1g")
    slow = replace(task.cluster, stragglers=(Straggling("slow-node", factor=3.0, nodes=(2,)),))
    usual, slowed = (next(iter(generate_plan_candidates(each))) for each in (task, replace(task, cluster=slow)))
    assert slowed.step == pytest.approx(3 * usual.step)
    assert slowed.exchange == usual.exchange


def test_averages_of_different_parts_share_the_card_of_their_node() -> None:
    """Two replicas on two nodes: all weights pass through each card, whether in one average or in four."""
    task = replace(job("mlp:64-2000-2000-10", "ethernet-1g", 8), per_node=4)
    found = {each.plan.layout.ranks: each for each in generate_plan_candidates(task) if each.plan.layout.cut == "units"}
    alone = replace(task, per_node=1)
    apart = {
        each.plan.layout.ranks: each for each in generate_plan_candidates(alone) if each.plan.layout.cut == "units"
    }
    assert found[4].exchange == pytest.approx(4 * apart[4].exchange, rel=0.02)


def test_replicas_that_meet_on_a_node_share_its_card() -> None:
    """Of 3 ranks, 4 to a node, the second lies on two nodes; of 4 and of 2 none does."""
    task = replace(job("mlp:64-2000-10", "ethernet-1g", 12), per_node=4)
    between = task.cluster.network.between
    assert between is not None
    for ranks, sharing, per_node in ((2, 1, 4), (4, 1, 4), (3, 2, 2), (6, 2, 3), (12, 1, 4)):
        seen, found = task.get_replica_cluster(ranks)
        assert seen.network.between == replace(between, bandwidth=between.bandwidth / sharing)
        assert found == per_node


def test_ways_without_memory_are_left_out() -> None:
    task = job("mlp:64-2000-2000-10", "infiniband-hdr")
    whole = next(each for each in generate_plan_candidates(task) if each.cut is None)
    tight = replace(task, memory=task.estimate_memory(whole) - 1)
    found = choose_plan(tight)
    assert found.best.plan.layout.ranks > 1
    assert "all of the network would take 49.8 MB in a process" in describe_choice(found)
    with pytest.raises(UsageError, match=r"no way fits into 1 MB a process: 1 replica of 4 ranks .* give each process"):
        choose_plan(replace(task, memory=1e6))


def test_memory_by_hand() -> None:
    """Weights, gradient and momentum: of all, or of half of each layer."""
    task = job("mlp:64-30-10", "laptop", 2)
    needed = {
        each.plan.layout.cut if each.cut else "": task.estimate_memory(each) for each in generate_plan_candidates(task)
    }
    assert needed[""] == 4 * 3 * (64 * 30 + 30 + 30 * 10 + 10)
    assert needed["units"] == 4 * 3 * (64 * 15 + 15 + 30 * 5 + 5)


class Own(nn.Module):
    """No sequence of layers."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.inner(x)  # type: ignore[no-any-return]


def test_what_cannot_be_cut_stays_whole_and_says_why() -> None:
    with torch.device("meta"):
        task = PlanningProblem(Own(), 8, 10, 2, load_cluster("laptop"))
    found = choose_plan(task)
    assert found.best.plan.layout.ranks == 1
    assert "it cannot be shared out: Own is no sequence of layers" in describe_choice(found)
    with pytest.raises(UsageError, match=r"2 processes are too many for 1 examples an update, .* Own is no sequence"):
        choose_plan(replace(task, batch=1))


def test_the_sentence_has_the_figures_of_both_sides() -> None:
    found = choose_plan(job("mlp:64-2000-2000-10", "ethernet-1g"))
    whole = next(cost for cost in found.costs if cost.plan.layout.ranks == 1)
    assert str(found.best.plan) in describe_choice(found)
    assert f"4 replicas of 1 rank: {1e3 * whole.seconds:.0f} ms a step" in describe_choice(found)
    assert "to average 4.15 million weights" in describe_choice(found)
