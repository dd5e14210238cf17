"""DiLoCo's family, gossip, signs, compression and federated rounds: identities, and numbers by hand."""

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
WHOLE = {"compress": "none", "outer_learning_rate": 0.7}


def last(strategy, objective=classifier, workers=3, **options):
    """Of the last worker, after 12 steps."""
    return train(strategy, workers, objective, servers=int(hasattr(strategy, "hosting")), **options)[-1]


def targets(workers):
    """What the quadratic pulls each worker to in each step: [steps, workers, features]."""
    shards = [make_shard(rank, workers) for rank in range(workers)]
    return torch.stack([torch.stack([b.x.mean(0) for e in range(3) for b in one.batches(e)]) for one in shards], 1)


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
def test_it_keeps_the_contract(strategy):
    check_strategy(strategy)


@pytest.mark.slow
@pytest.mark.parametrize("check", ["converges", "repeats", "resumes", "diverges"])
def test_so_do_rounds_of_some_workers_which_make_unequally_many_steps(check):
    CHECKS[check](Averaging(every=3, take_part=0.6))


@pytest.mark.parametrize("every", [3, 5])
def test_streaming_with_one_fragment_is_diloco(every):
    assert torch.equal(last(StreamingDiLoCo(RULE, every, 1, 0, **WHOLE)).weights, last(DiLoCo(RULE, every)).weights)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (AsyncLocal(RULE, 4), DiLoCo(RULE, 4)),
        (DecoupledDiLoCo(RULE, 6, 2, 0, 1.0, merge="mean", **WHOLE), StreamingDiLoCo(RULE, 6, 2, 0, **WHOLE)),
        (Allreduce(RULE, compress="powersgd:5"), Allreduce(RULE)),
        (Averaging(every=1, proximal=3.0), Allreduce()),
        (SlowMo(RULE, 5), BMUF(RULE, 5, block_momentum=0.5, nesterov=False)),
    ],
)
def test_the_same_within_rounding(one, other):
    torch.testing.assert_close(last(one).weights, last(other).weights, atol=1e-6, rtol=0)


def test_a_full_quorum_with_a_delay_makes_the_steps_of_streaming():
    decoupled = last(DecoupledDiLoCo(RULE, 4, 2, 2, 1.0, merge="mean", **WHOLE)).losses
    assert decoupled[:12] == pytest.approx(last(StreamingDiLoCo(RULE, 4, 2, 2, 0.0, **WHOLE)).losses, abs=1e-6)


def test_streaming_by_hand():
    w, common = torch.zeros(3, 6), torch.zeros(6)
    leaving, sent = {5: slice(3), 7: slice(3, 6), 10: slice(3), 12: slice(3, 6)}, None
    for step, target in enumerate(targets(3), 1):
        w = w.lerp(target, 0.1)
        if cut := leaving.get(step - 1):
            common[cut] -= 0.7 * sent
            w[:, cut] = 0.25 * w[:, cut] + 0.75 * common[cut]
        if cut := leaving.get(step):
            sent = (common - w.mean(0))[cut]
    found = train(StreamingDiLoCo(Rule(), 5, 2, 1, 0.25, outer_momentum=0.0, **WHOLE), 3)[0].weights
    torch.testing.assert_close(found, common.lerp(w.mean(0), 0.7))


def test_slow_momentum_follows_the_rate():
    x, u = torch.zeros(2, 6)
    for rate, epoch in zip((0.3, 0.2, 0.1), targets(3).mean(1).split(4), strict=True):
        w = x
        for target in epoch:
            w = w.lerp(target, rate)
        u = 0.5 * u + (x - w) / rate
        x = x - rate * u
    torch.testing.assert_close(train(SlowMo(Rule("sgd", 0.3, schedule="linear", epochs=3), 4), 3)[0].weights, x)


@pytest.mark.parametrize("graph", ["ring", "exponential"])
def test_gossip_by_its_matrix(graph):
    w, losses, own = torch.zeros(4, 6), [], [batch.x for e in range(3) for batch in make_shard(0, 4).batches(e)]
    for step, (target, x) in enumerate(zip(targets(4), own, strict=True), 1):
        losses.append(float((w[0] - x).square().sum(1).mean() / 2))
        hops = (0, 1, -1) if graph == "ring" else (0, 2 ** (step % 2))
        w = sum(w.roll(hop, 0) for hop in hops) / len(hops) - 0.1 * (w - target)
    assert train(Gossip(neighbours=graph), 4)[0].losses == pytest.approx(losses, abs=1e-6)


def test_random_gossip_keeps_the_mean():
    torch.testing.assert_close(train(Gossip(neighbours="random"), 6)[0].weights, train(Allreduce(), 6)[0].weights)


def test_a_round_is_the_mean_of_the_drawn_workers_with_their_pull():
    ranks = train(Averaging(take_part=0.5, proximal=2.0), 4, stopping=FixedEpochs(1))
    drawn, w = [rank for rank, one in enumerate(ranks) if one.losses], torch.zeros(4, 6)
    for target in targets(4)[:3]:
        w = w - 0.1 * (w - target + 2 * w)
    assert len(drawn) == 2
    torch.testing.assert_close(ranks[0].weights, w[drawn].mean(0))


def test_the_vote_and_the_radial_mean():
    assert SimulatedWorld(4).run(lambda c: majority(torch.arange(5) > c.rank, c))[0].tolist() == [-1, -1, 0, 1, 1]
    found = merge_updates(torch.tensor([[7.0, 0], [0, 14]]), torch.tensor([3.0, 4]), "radial")
    assert found.tolist() == pytest.approx([11 * 0.6, 11 * 0.8])


def test_demo_sends_the_largest_coefficients_of_each_chunk_and_keeps_the_rest():
    m = torch.randn(8, 12, generator=generator(0))
    before, spectrum = m.clone(), Spectrum(m, 4, 3)
    sent = spectrum.merge_messages(spectrum.extract_message().expand(2, -1)).view(8, 12)
    c = dctn(before[4:, 4:8].numpy(), norm="ortho")
    assert sent[4:, 4:8].numpy() == pytest.approx(
        idctn(c * (abs(c) >= np.sort(abs(c), None)[-3]), norm="ortho"), abs=1e-5
    )
    torch.testing.assert_close(sent + m, before)


def test_powersgd_is_exact_where_its_rank_is_that_of_the_gradient():
    def wide():
        return BackPropagation(mlp([6, 30, 3], activation="tanh", generator=generator(1)))

    whole, two, one = (
        last(Allreduce(compress=name), wide, 2, batch_size=1, n=4).weights
        for name in ("none", "powersgd", "powersgd:1")
    )
    assert (two - whole).abs().max() < 1e-5 < 1e-3 < (one - whole).abs().max()


@pytest.mark.parametrize(("name", "heard"), [("fp4", [8, -2, 0.125, 0, -4]), ("1bit", [3, -3, 3, 3, -3])])
def test_few_bits_by_hand(name, heard):
    x, (error, out), chosen = torch.tensor([8, -2.5, 0.1, 0.05, -4.35]), torch.zeros(2, 5), make_codec(name)
    chosen.encode(x, error, message := allocate_message(chosen, x))
    chosen.decode(message, out)
    assert out.tolist() == pytest.approx(heard)
    torch.testing.assert_close(out + error, x)


@pytest.mark.parametrize(("deal", "least", "most"), [("sorted", 1, 1), ("sorted:2", 1.5, 2), ("dirichlet:0.1", 2, 5)])
def test_a_deal_gives_every_example_once_and_each_worker_few_classes(deal, least, most):
    labels = torch.arange(2000) % 10
    order = order_for_partition(labels, deal, 20, 3)
    assert sorted(order.tolist()) == list(range(2000))
    assert least <= np.mean([len(labels[order][shard(2000, rank, 20, 3)].unique()) for rank in range(20)]) <= most


def fitted(strategy, deal="shuffled", **disturbed):
    cluster = replace(load_cluster("ethernet-25g"), **disturbed)
    options = {"workers": 4, "epochs": 6, "batch_size": 10, "deal": deal, "progress": False}
    return anabranch.fit("mlp:64-30-10", "digits", strategy=strategy, cluster=cluster, **options)


@pytest.mark.slow
def test_in_step_an_absence_costs_its_time_and_what_is_repeated():
    calm = fitted("averaging")
    away = fitted("averaging", failures=(Failure("leave", 2, (at := calm.virtual_seconds / 4), seconds=5.0),))
    assert away.summary["weights_sha256"] == calm.summary["weights_sha256"]
    assert away.virtual_seconds == pytest.approx(calm.virtual_seconds + 5 + at, abs=at / 10)
    assert fitted("averaging", "sorted").errors[0] < calm.errors[0]  # few classes are soon told apart


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["async-local", "decoupled-diloco"])
def test_a_syncer_goes_on_without_a_worker_and_takes_it_in_again(strategy):
    time = fitted(strategy).virtual_seconds
    for disturbed in (
        {"failures": (Failure("leave", 2, time / 4, seconds=time / 2),)},
        {"failures": (Failure("leave", 2, 0.0, seconds=time / 2),)},
        {"failures": (Failure("die", 2, time / 2),), "detection": time / 10},
        {"stragglers": (Straggling("constant", 2.0, ranks=(2,)),)},
    ):
        run = fitted(strategy, **disturbed)
        assert run.virtual_seconds < 1.4 * time
        assert 0.25 < run.workers[1].examples / run.workers[0].examples < 0.8
        assert run.test_error < 0.12


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: StreamingDiLoCo(every=4, fragments=3, delay=2),
        lambda: AsyncLocal(compress="powersgd:2"),
        lambda: Allreduce(compress="powersgd:0"),
        lambda: fitted("averaging", "dirichlet:0"),
        lambda: anabranch.fit("mlp", "digits", strategy="demo", workers=2, split=2, progress=False),
    ],
)
def test_what_cannot_be_is_refused(wrong):
    with pytest.raises(UsageError):
        wrong()
