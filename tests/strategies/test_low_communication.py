"""Tests of the DiLoCo family, gossip, sign methods, compression and FedAvg against reference computations."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.fft import dctn, idctn

import anabranch
from anabranch.comm.compression import allocate_message, make_codec
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data.sharding import order_for_partition, shard
from anabranch.errors import UsageError
from anabranch.models import mlp
from anabranch.objectives import BackPropagation
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.simulation.cluster import Failure, Straggling, load_cluster
from anabranch.strategies import (
    BMUF,
    Allreduce,
    AsyncLocal,
    Averaging,
    DecoupledDiLoCo,
    DiLoCo,
    FixedEpochs,
    Gossip,
    SlowMo,
    StreamingDiLoCo,
)
from anabranch.strategies.decoupled_diloco import merge_updates
from anabranch.strategies.demo import Spectrum
from anabranch.strategies.signsgd import majority
from anabranch.testing import check_strategy
from anabranch.testing.synchronous import CHECKS
from anabranch.testing.tasks import classifier, make_shard, train

RULE = Rule("sgd", 0.1, 0.5)
UNCOMPRESSED = {"compress": "none", "outer_learning_rate": 0.7}


def train_last_worker(strategy, objective=classifier, workers=3, **options):
    """Train and return the last worker's result. The defaults give 12 steps."""
    return train(strategy, workers, objective, servers=int(hasattr(strategy, "hosting")), **options)[-1]


def targets(workers):
    """Return the minimum of each worker's quadratic in each step, with shape [steps, workers, features]."""
    shards = [make_shard(rank, workers) for rank in range(workers)]
    return torch.stack([torch.stack([b.x.mean(0) for e in range(3) for b in one.batches(e)]) for one in shards], 1)


@pytest.mark.core
@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        AsyncLocal(every=5),
        DecoupledDiLoCo(every=6),
        Averaging(every=3, proximal=0.1),
        Allreduce(compress="powersgd:1"),
    ],
)
def test_low_communication_strategy_converges_resumes_and_is_reproducible(strategy):
    check_strategy(strategy)


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "repeats", "resumes", "diverges"])
def test_averaging_over_a_fraction_of_clients_converges_resumes_and_is_reproducible(check):
    CHECKS[check](Averaging(every=3, client_fraction=0.6))


@pytest.mark.parametrize("every", [3, 5])
def test_streaming_diloco_with_one_fragment_equals_diloco(every):
    assert torch.equal(
        train_last_worker(StreamingDiLoCo(RULE, every, 1, 0, **UNCOMPRESSED)).weights,
        train_last_worker(DiLoCo(RULE, every)).weights,
    )


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (AsyncLocal(RULE, 4), DiLoCo(RULE, 4)),
        (
            DecoupledDiLoCo(RULE, 6, 2, 0, 1.0, merge="mean", **UNCOMPRESSED),
            StreamingDiLoCo(RULE, 6, 2, 0, **UNCOMPRESSED),
        ),
        (Allreduce(RULE, compress="powersgd:5"), Allreduce(RULE)),
        (Averaging(every=1, proximal=3.0), Allreduce()),
        (SlowMo(RULE, 5), BMUF(RULE, 5, block_momentum=0.5, nesterov=False)),
    ],
)
def test_special_case_of_a_strategy_matches_the_equivalent_simpler_strategy(one, other):
    torch.testing.assert_close(train_last_worker(one).weights, train_last_worker(other).weights, atol=1e-6, rtol=0)


def test_decoupled_diloco_with_full_quorum_matches_streaming_diloco():
    decoupled = train_last_worker(DecoupledDiLoCo(RULE, 4, 2, 2, 1.0, merge="mean", **UNCOMPRESSED)).losses
    assert decoupled[:12] == pytest.approx(
        train_last_worker(StreamingDiLoCo(RULE, 4, 2, 2, 0.0, **UNCOMPRESSED)).losses, abs=1e-6
    )


def test_streaming_diloco_matches_reference_computation():
    w, common = torch.zeros(3, 6), torch.zeros(6)
    leaving, sent = {5: slice(3), 7: slice(3, 6), 10: slice(3), 12: slice(3, 6)}, None
    for step, target in enumerate(targets(3), 1):
        w = w.lerp(target, 0.1)
        if fragment := leaving.get(step - 1):
            common[fragment] -= 0.7 * sent
            w[:, fragment] = 0.25 * w[:, fragment] + 0.75 * common[fragment]
        if fragment := leaving.get(step):
            sent = (common - w.mean(0))[fragment]
    actual = train(StreamingDiLoCo(Rule(), 5, 2, 1, 0.25, outer_momentum=0.0, **UNCOMPRESSED), 3)[0].weights
    torch.testing.assert_close(actual, common.lerp(w.mean(0), 0.7))


def test_slowmo_matches_reference_with_decaying_learning_rate():
    x, u = torch.zeros(2, 6)
    for rate, epoch in zip((0.3, 0.2, 0.1), targets(3).mean(1).split(4), strict=True):
        w = x
        for target in epoch:
            w = w.lerp(target, rate)
        u = 0.5 * u + (x - w) / rate
        x = x - rate * u
    torch.testing.assert_close(train(SlowMo(Rule("sgd", 0.3, schedule="linear", epochs=3), 4), 3)[0].weights, x)


@pytest.mark.parametrize("graph", ["ring", "exponential"])
def test_gossip_matches_mixing_matrix_of_its_graph(graph):
    w, losses, inputs = torch.zeros(4, 6), [], [batch.x for e in range(3) for batch in make_shard(0, 4).batches(e)]
    for step, (target, x) in enumerate(zip(targets(4), inputs, strict=True), 1):
        losses.append(float((w[0] - x).square().sum(1).mean() / 2))
        hops = (0, 1, -1) if graph == "ring" else (0, 2 ** (step % 2))
        w = sum(w.roll(hop, 0) for hop in hops) / len(hops) - 0.1 * (w - target)
    assert train(Gossip(neighbours=graph), 4)[0].losses == pytest.approx(losses, abs=1e-6)


def test_random_gossip_preserves_mean_of_weights():
    torch.testing.assert_close(train(Gossip(neighbours="random"), 6)[0].weights, train(Allreduce(), 6)[0].weights)


def test_fedprox_round_averages_only_selected_workers():
    ranks = train(Averaging(client_fraction=0.5, proximal=2.0), 4, stopping=FixedEpochs(1))
    selected, w = [rank for rank, one in enumerate(ranks) if one.losses], torch.zeros(4, 6)
    for target in targets(4)[:3]:
        w = w - 0.1 * (w - target + 2 * w)
    assert len(selected) == 2
    torch.testing.assert_close(ranks[0].weights, w[selected].mean(0))


def test_sign_majority_vote_and_radial_averaging_combine_updates_correctly():
    assert SimulatedWorld(4).run(lambda c: majority(torch.arange(5) > c.rank, c))[0].tolist() == [-1, -1, 0, 1, 1]
    actual = merge_updates(torch.tensor([[7.0, 0], [0, 14]]), torch.tensor([3.0, 4]), "radial")
    assert actual.tolist() == pytest.approx([11 * 0.6, 11 * 0.8])


def test_demo_optimizer_sends_largest_dct_coefficients_and_keeps_residual():
    m = torch.randn(8, 12, generator=generator(0))
    before, spectrum = m.clone(), Spectrum(m, 4, 3)
    sent = spectrum.merge_messages(spectrum.extract_message().expand(2, -1)).view(8, 12)
    c = dctn(before[4:, 4:8].numpy(), norm="ortho")
    assert sent[4:, 4:8].numpy() == pytest.approx(
        idctn(c * (abs(c) >= np.sort(abs(c), None)[-3]), norm="ortho"), abs=1e-5
    )
    torch.testing.assert_close(sent + m, before)


def test_powersgd_is_lossless_when_the_approximation_rank_is_high_enough():
    def wide():
        return BackPropagation(mlp([6, 30, 3], activation="tanh", generator=generator(1)))

    exact, two, one = (
        train_last_worker(Allreduce(compress=name), wide, 2, batch_size=1, n=4).weights
        for name in ("none", "powersgd", "powersgd:1")
    )
    assert (two - exact).abs().max() < 1e-5 < 1e-3 < (one - exact).abs().max()


@pytest.mark.parametrize(("name", "decoded"), [("fp4", [8, -2, 0.125, 0, -4]), ("1bit", [3, -3, 3, 3, -3])])
def test_fp4_and_1bit_codecs_quantize_values_and_keep_the_rounding_error(name, decoded):
    x, (error, out), codec = torch.tensor([8, -2.5, 0.1, 0.05, -4.35]), torch.zeros(2, 5), make_codec(name)
    codec.encode(x, error, message := allocate_message(codec, x))
    codec.decode(message, out)
    assert out.tolist() == pytest.approx(decoded)
    torch.testing.assert_close(out + error, x)


@pytest.mark.parametrize(
    ("partition", "least", "most"), [("sorted", 1, 1), ("sorted:2", 1.5, 2), ("dirichlet:0.1", 2, 5)]
)
def test_non_iid_partition_uses_every_example_once_with_few_classes_per_worker(partition, least, most):
    labels = torch.arange(2000) % 10
    order = order_for_partition(labels, partition, 20, 3)
    assert sorted(order.tolist()) == list(range(2000))
    assert least <= np.mean([len(labels[order][shard(2000, rank, 20, 3)].unique()) for rank in range(20)]) <= most


def fit_digits(strategy, partition="shuffled", **faults):
    cluster = replace(load_cluster("ethernet-25g"), **faults)
    options = {"workers": 4, "epochs": 6, "batch_size": 10, "partition": partition, "progress": False}
    return anabranch.fit("mlp:64-30-10", "digits", strategy=strategy, cluster=cluster, **options)


@pytest.mark.slow
def test_temporarily_absent_worker_delays_synchronous_training_without_changing_the_weights():
    healthy = fit_digits("averaging")
    absent = fit_digits("averaging", failures=(Failure("leave", 2, (at := healthy.virtual_seconds / 4), seconds=5.0),))
    assert absent.summary["weights_sha256"] == healthy.summary["weights_sha256"]
    assert absent.virtual_seconds == pytest.approx(healthy.virtual_seconds + 5 + at, abs=at / 10)
    assert fit_digits("averaging", "sorted").errors[0] < healthy.errors[0]  # a few classes per worker are easy to fit


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["async-local", "decoupled-diloco"])
def test_server_based_strategies_tolerate_an_absent_failed_or_slow_worker(strategy):
    time = fit_digits(strategy).virtual_seconds
    for faults in (
        {"failures": (Failure("leave", 2, time / 4, seconds=time / 2),)},
        {"failures": (Failure("leave", 2, 0.0, seconds=time / 2),)},
        {"failures": (Failure("die", 2, time / 2),), "detection": time / 10},
        {"stragglers": (Straggling("constant", 2.0, ranks=(2,)),)},
    ):
        run = fit_digits(strategy, **faults)
        assert run.virtual_seconds < 1.4 * time
        assert 0.25 < run.workers[1].examples / run.workers[0].examples < 0.8
        assert run.test_error < 0.12


@pytest.mark.parametrize(
    "make",
    [
        lambda: StreamingDiLoCo(every=4, fragments=3, delay=2),
        lambda: AsyncLocal(compress="powersgd:2"),
        lambda: Allreduce(compress="powersgd:0"),
        lambda: fit_digits("averaging", "dirichlet:0"),
        lambda: anabranch.fit("mlp", "digits", strategy="demo", workers=2, model_parallel=2, progress=False),
    ],
)
def test_invalid_low_communication_options_raise_usage_error(make):
    with pytest.raises(UsageError):
        make()
