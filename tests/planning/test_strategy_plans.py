"""Tests of `anabranch.plan`: the extrapolation from a few rounds, the traffic, the memory and the bandwidth search."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import pytest
import torch

import anabranch
from anabranch import Allreduce, Averaging, Communicator, DiLoCo, Plan, Step, Strategy, StreamingDiLoCo, Task
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression.chunks import BLOCK
from anabranch.comm.costs import Account
from anabranch.comm.simulated import SimulatedWorld
from anabranch.errors import UsageError
from anabranch.planning.model_sources import profile_model
from anabranch.planning.rounds import RoundSimulator
from anabranch.planning.topology import Topology
from anabranch.planning.workers import divide_cluster
from anabranch.simulation.cluster import NetworkCosts, Placement, Straggling, customize_cluster, load_cluster
from anabranch.simulation.parallelism.worker import ModeledWorker

pytestmark = pytest.mark.slow

MODEL = "transformer:layers=8,hidden=2048"


def make_plan(strategies: Any, **options: Any) -> Plan:
    defaults = {"steps": 1000, "sites": 4, "curves": False, "coordinator": "hub:29400"}
    return anabranch.plan(MODEL, "h100-sites", strategies=strategies, **(defaults | options))


def average(length: int, ranks: int, codec: str, device: str) -> list[Account]:
    cluster = customize_cluster("ethernet-1g", nodes=ranks)
    world = SimulatedWorld(ranks, NetworkCosts(cluster, Placement(cluster.nodes, ranks, 1)))
    x = torch.zeros(length, device=device)
    world.run(lambda comm: BucketedMean(comm, x, make_codec(codec))(x.clone()))
    return world.ledger.accounts()


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_buckets_of_meta_tensors_cost_the_same_as_real_ones(codec: str) -> None:
    assert average(17 * BLOCK + 1001, 3, codec, "meta") == average(17 * BLOCK + 1001, 3, codec, "cpu")


def test_bundled_messages_of_many_ranks_cost_as_much_as_a_ring_allreduce() -> None:
    account, link = average(2**29, 20, "none", "meta")[0], load_cluster("ethernet-1g").network.between
    assert link is not None
    assert account.sent == pytest.approx(2 * 19 / 20 * 4 * 2**29, rel=1e-4)
    assert account.clock == pytest.approx(account.sent / link.bandwidth, rel=0.05)


@pytest.mark.parametrize(
    ("strategy", "steps"),
    [
        (Allreduce(overlap=True), 12),
        (DiLoCo(every=10), 60),
        (StreamingDiLoCo(every=8), 48),
        (StreamingDiLoCo(every=30, fragments=6, delay=5), 180),
    ],
)
def test_few_rounds_predict_a_longer_simulation(strategy: Strategy, steps: int) -> None:
    profile, cluster = profile_model(MODEL), customize_cluster("h100-sites", nodes=4)
    topology, batch, step = divide_cluster(profile, cluster, None, None, {})
    simulator = RoundSimulator(strategy, profile, topology, ModeledWorker(cluster, step.layout, batch // 4))
    start, full, predicted = simulator.simulate(steps // 6), simulator.simulate(steps), simulator.measure_step()
    assert predicted.seconds > step.seconds
    assert start.seconds + predicted.seconds * (steps - steps // 6) == pytest.approx(full.seconds, rel=0.01)


@pytest.mark.parametrize("workers", [1, 3, 16])
@pytest.mark.parametrize("strategy", [Allreduce(overlap=False), Allreduce(overlap=True), Averaging(every=4)])
def test_plan_agrees_with_training_on_simulated_gpus(strategy, workers):
    def build():
        return torch.nn.Sequential(torch.nn.Linear(16, 2048), torch.nn.Tanh(), torch.nn.Linear(2048, 2))

    def train(steps):
        x = torch.randn(8 * steps * workers, 16)
        data = x, (x[:, 0] > 0).long()
        run = {"workers": workers, "batch_size": 8, "epochs": 1, "progress": False}
        return anabranch.fit(build(), data, test=data, strategy=strategy, cluster=cluster, **run).virtual_seconds

    cluster = customize_cluster("a100", nodes=workers, bandwidth="10Gbit/s")
    cluster = replace(cluster, nodes=replace(cluster.nodes, accelerators=1), network=replace(cluster.network, nics=1))
    layout = {"dtype": "float32", "global_batch": 8 * workers, "workers": workers, "microbatch": 8}
    (row,) = anabranch.plan(
        build(), cluster, example=(8, 16), steps=1, strategies=[strategy], curves=False, **layout
    ).rows
    # Buckets that reach a NIC at the same time queue in an order that rounding decides.
    assert row.step_seconds == pytest.approx((train(8) - train(4)) / 4, rel=0.03)


def test_plan_agrees_with_training_on_a_simulated_cpu():
    nn, x = torch.nn, torch.randn(160, 1, 8, 8)
    model = nn.Sequential(nn.Conv2d(1, 16, 3), nn.ReLU(), nn.Conv2d(16, 16, 3), nn.Flatten(), nn.Linear(256, 2))
    data, run = (x, torch.arange(160) % 2), {"cluster": "ethernet-1g", "workers": 1}
    plan = anabranch.plan(model, example=x[:16], steps=10, global_batch=16, strategies="allreduce", **run)
    trained = anabranch.fit(model, data, test=data, strategy="allreduce", batch_size=16, epochs=1, **run)
    assert plan.rows[0].total_seconds == pytest.approx(trained.virtual_seconds, rel=0.01)


def test_traffic_time_and_memory_follow_from_the_algorithms() -> None:
    plan = make_plan(["allreduce", "diloco --every 50"], bandwidth="1Gbit/s", latency=0, dtype="bf16")
    allreduce, diloco = plan.rows
    values = 2 * (4 - 1) * plan.parameters * plan.steps
    assert allreduce.bytes_between_sites == pytest.approx(2 * values, rel=1e-4)  # gradients in bfloat16
    assert diloco.bytes_between_sites == pytest.approx(4 * values / 50, rel=1e-4)
    assert diloco.total_seconds == pytest.approx(1000 * plan.compute_seconds + values / 50 / 125e6, rel=0.05)
    assert diloco.speedup == pytest.approx(4 * plan.compute_seconds / (diloco.step_seconds or 0))
    assert allreduce.strategy_bytes == 0
    assert diloco.strategy_bytes == 2 * 4 * plan.parameters / 8  # global weights and momentum, on 8 GPUs


def test_workers_in_one_site_send_only_a_part_of_their_bytes_between_sites() -> None:
    (row,) = make_plan("diloco --every 5", sites=2, workers=4).rows
    assert row.bytes_between_sites == pytest.approx((row.bytes_between_workers or 0) / 3)


def test_overlap_hides_communication() -> None:
    hidden, exposed = make_plan(["allreduce --overlap", "allreduce"], bandwidth="200Gbit/s", latency=1e-5).rows
    assert (hidden.step_seconds or 0) < (exposed.step_seconds or 0)


@pytest.mark.parametrize("strategy", ["diloco --every 20", "streaming-diloco --every 8"])
def test_required_bandwidth_gives_the_target_utilization(strategy: str) -> None:
    (row,) = make_plan(strategy, curves=True, latency="1ms").rows
    (check,) = make_plan(strategy, bandwidth=row.required_bandwidth, latency="1ms").rows
    assert check.utilization == pytest.approx(0.9, abs=0.005)
    assert list(row.curve) == sorted(row.curve)
    assert row.curve[0][1] < 0.5 < 0.9 < row.curve[-1][1] <= 1


def test_latency_can_rule_out_the_target_utilization() -> None:
    (row,) = make_plan("allreduce --no-overlap", curves=True, latency="1s").rows
    assert (row.required_bandwidth, row.limit) == (None, "latency")


@dataclass(frozen=True)
class ReadsValues:
    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        for batches in task.epochs(comm):
            for batch in batches:
                yield task.step(float(task.objective.gradient(batch)[1].sum()), batch)


def test_strategy_that_cannot_be_planned_gets_a_reason() -> None:
    plan = make_plan(["sandblaster", "hogwild", ReadsValues(), "averaging"])
    for row, word in zip(plan.rows, ("line search", "one node", "is_meta"), strict=False):
        assert word in (row.reason or "")
    assert plan.rows[-1].step_seconds


@pytest.mark.parametrize("workers", [1, 3, 16])
def test_cpu_clusters_can_be_planned(workers: int) -> None:
    options: dict[str, Any] = {"steps": 10, "workers": workers, "strategies": "allreduce", "curves": False}
    plan = anabranch.plan("transformer:layers=2,hidden=128,vocabulary=256", load_cluster("ethernet-1g"), **options)
    (row,) = plan.rows
    assert row.bytes_between_workers == pytest.approx(10 * 2 * (workers - 1) * 4 * plan.parameters, rel=1e-3)


def test_default_worker_grows_until_the_model_fits() -> None:
    options: dict[str, Any] = {"gpus": 64, "tokens": "20B", "strategies": "diloco --every 2", "curves": False}
    small, large = (anabranch.plan(model, "h100", **options) for model in ("1B", "70B"))
    assert small.workers == 8 > large.workers
    assert large.rows[0].fits


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tokens": 1e9}, "one budget"),
        ({"workers": 2}, "span several sites"),
        ({"global_batch": 30}, "cannot be divided"),
        ({"strategies": "diloco --epochs 3"}, "only its own options"),
    ],
)
def test_invalid_arguments_are_rejected(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        make_plan(**{"strategies": "diloco"} | options)


def plan_with_stragglers(laws: list[Straggling]) -> Plan:
    """Plan for two workers of four nodes each, with so fast a link between them that only computing takes time."""
    cluster = replace(load_cluster("h100"), stragglers=tuple(laws))
    options = {"nodes": 8, "workers": 2, "steps": 100, "global_batch": 4096, "curves": False}
    return anabranch.plan(MODEL, cluster, strategies=["diloco --every 4"], **options)


@pytest.mark.parametrize(
    ("factors", "slowdown"),
    [({1: 2.0}, 2), ({7: 2.0}, 2), ({4: 2.0, 5: 3.0}, 3), ({0: 2.0, 7: 3.0}, 3), ({2: 0.5, 6: 0.5}, 1)],
)
def test_a_worker_is_as_slow_as_its_slowest_node(factors: dict[int, float], slowdown: float) -> None:
    laws = [Straggling("slow-node", factor, nodes=(node,)) for node, factor in factors.items()]
    slow, plain = (plan_with_stragglers(each).rows[0].step_seconds for each in (laws, []))
    assert slow / plain == pytest.approx(slowdown, rel=0.02)


@pytest.mark.parametrize("servers", [0, 1])
def test_straggler_nodes_become_the_ranks_of_their_workers(servers: int) -> None:
    laws = Straggling("log-normal", sigma=0.1, nodes=(4, 5)), Straggling("slow-node", 2.0, nodes=(3,))
    merged = Topology(replace(load_cluster("h100"), stragglers=laws), 2, 32).merge_workers(servers=servers)
    assert merged.stragglers == (
        Straggling("log-normal", sigma=0.1, ranks=(servers + 1,)),
        Straggling("constant", 2.0, ranks=(servers,)),
    )


def test_plan_reports_a_straggler_on_a_node_that_no_worker_uses() -> None:
    cluster = replace(load_cluster("ethernet-10g"), stragglers=(Straggling("slow-node", 2.0, nodes=(40,)),))
    plan = anabranch.plan(MODEL, cluster, strategies=["allreduce"], workers=3, steps=10, curves=False)
    assert plan.rows[0].reason is None
    assert "'slow-node' affects none of the workers" in " ".join(str(plan).split())
