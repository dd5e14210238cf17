"""Zero gradients, weight decay of sign methods, short rounds, unequal classes and random costs."""

from dataclasses import replace

import pytest
import torch

import anabranch
from anabranch.comm.compression.mean import LowRankMean
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Examples
from anabranch.data.sharding import order_for_partition, shard
from anabranch.errors import UsageError
from anabranch.models import mlp
from anabranch.objectives import BackPropagation
from anabranch.optim import Rule
from anabranch.seeding import generator
from anabranch.simulation.cluster import Failure, Straggling, load_cluster
from anabranch.strategies import (
    AsyncLocal,
    DecoupledDiLoCo,
    DeMo,
    DiLoCo,
    FixedEpochs,
    Hosting,
    Sandblaster,
    SignSGD,
    StreamingDiLoCo,
    TaskState,
)
from anabranch.strategies.sync.fragments import Fragments
from anabranch.testing.tasks import CLASSES, FEATURES, Quadratic, classifier, make_shard, train, train_on
from anabranch.training.config.schema import Config
from anabranch.training.config.tables import read_toml
from anabranch.types import Batch

RULE = Rule("sgd", 0.1)


class ConstantGradient(Quadratic):
    def __init__(self, gradient):
        self._weights, self._gradient = torch.zeros_like(gradient), gradient

    def gradient(self, batch):
        return 0.0, self._gradient.clone()


@pytest.mark.parametrize("workers", [1, 2, 3, 4, 5, 8])
def test_signsgd_ignores_zero_gradients_in_majority_vote(workers):
    """Worker i alone has a gradient for weight i, and no worker has one for the last weight."""
    objectives = (ConstantGradient(-row) for row in torch.eye(workers, workers + 1))
    steps = 2 * workers
    strategy = SignSGD(Rule("sgd", 1.0))
    weights = train(strategy, workers, objectives.__next__, stopping=FixedEpochs(steps), n=5 * workers)[0].weights
    assert weights.tolist() == [workers + workers % 2] * workers + [0]


@pytest.mark.parametrize("strategy", [SignSGD(RULE, 0.0, weight_decay=0.3), DeMo(RULE, weight_decay=0.3)])
def test_sign_methods_apply_decoupled_weight_decay(strategy):
    """Without momentum, and with all six frequencies sent, both take the sign of the gradient."""
    expected = torch.zeros(FEATURES)
    for batch in (batch for epoch in range(3) for batch in make_shard(0, 1).batches(epoch)):
        expected = expected * (1 - 0.1 * 0.3) - 0.1 * (expected - batch.x.mean(0)).sign()
    torch.testing.assert_close(train(strategy, 1)[0].weights, expected)


def low_rank_means(gradients, rank, resume_at=None):
    """Return PowerSGD's output for each of `gradients` [steps, rows, columns]."""

    def program(comm):
        def build():
            return LowRankMean(comm, gradients[0].flatten(), [gradients[0].shape], rank, lambda _: None)

        mean, outputs = build(), gradients.clone()
        for step, output in enumerate(outputs):
            if step == resume_at:
                saved, mean = mean, build()
                mean.warm.copy_(saved.warm)
                mean.error.copy_(saved.error)
            mean(output.view(-1))
        return outputs

    return SimulatedWorld(2).run(program)[0]


@pytest.mark.parametrize("rank", [1, 2])
@pytest.mark.parametrize("zero_step", [0, 3])
def test_powersgd_recovers_from_a_zero_gradient(rank, zero_step):
    gradients = torch.zeros(6, 12, 10)
    gradients[:zero_step, 0, 0] = 1
    gradients[zero_step + 1 :, 2:, 1:] = torch.outer(torch.arange(10.0), torch.arange(9.0))
    outputs = low_rank_means(gradients, rank)
    torch.testing.assert_close(outputs, gradients, atol=1e-4, rtol=1e-5)
    assert torch.equal(low_rank_means(gradients, rank, resume_at=zero_step + 1), outputs)


def test_powersgd_transmits_gradient_entries_that_become_nonzero_later():
    gradients = torch.zeros(40, 12, 10)
    gradients[:, :4, :4] = 1
    gradients[2:, 4:, 4:] = 1
    assert low_rank_means(gradients, 1).sum(0)[4:, 4:].min() > 30


@pytest.mark.parametrize(("every", "count", "delay"), [(1, None, 0), (2, 1, 1), (3, 1, 2), (2, None, 1), (24, None, 2)])
def test_default_streaming_diloco_delay_is_shorter_than_the_sync_interval(every, count, delay):
    assert Fragments.create(every, count, None).delay == delay


@pytest.mark.parametrize("kind", [StreamingDiLoCo, DecoupledDiLoCo])
def test_delay_as_long_as_the_sync_interval_is_rejected(kind):
    with pytest.raises(UsageError, match="must be less than"):
        kind(every=8, delay=8)


def fit_digits(strategy, cluster):
    options = {"workers": 3, "epochs": 3, "batch_size": 10, "progress": False}
    return anabranch.fit("mlp:64-30-10", "digits", strategy=strategy, cluster=cluster, **options)


@pytest.mark.slow
def test_decoupled_diloco_converges_when_latency_exceeds_the_sync_interval():
    assert fit_digits(DecoupledDiLoCo(RULE, 8, 1), "distant-1g").test_error < 0.2


@pytest.mark.parametrize("every", [5, 7, 11, 50])
def test_asynchronous_local_sgd_matches_diloco_even_with_an_incomplete_last_round(every):
    expected = train(DiLoCo(RULE, every), 3, classifier)[-1]
    actual = train(AsyncLocal(RULE, every), 3, classifier, servers=1)[-1]
    assert len(actual.losses) == 12
    torch.testing.assert_close(actual.weights, expected.weights, atol=1e-6, rtol=0)


@pytest.mark.slow
def test_asynchronous_local_sgd_completes_all_epochs_despite_a_slow_or_failed_worker():
    strategy, cluster = AsyncLocal(RULE, 100), load_cluster("ethernet-25g")
    healthy = fit_digits(strategy, cluster)
    examples, seconds = sum(worker.examples for worker in healthy.workers), healthy.virtual_seconds
    for changes in (
        {"stragglers": (Straggling("constant", 2.0, ranks=(2,)),)},
        {"failures": (Failure("die", 2, 0.9 * seconds),), "detection": seconds},
    ):
        run = fit_digits(strategy, replace(cluster, **changes))
        assert len(run.errors) == 3
        assert sum(worker.examples for worker in run.workers) == pytest.approx(examples, rel=0.01)


@pytest.mark.parametrize(("every", "fragments", "delay"), [(10, 1, 0), (10, 2, 0), (10, 1, 1)])
def test_decoupled_diloco_takes_one_extra_step_per_step_of_communication_delay(every, fragments, delay):
    ranks = train(DecoupledDiLoCo(RULE, every, fragments, delay), 3, classifier, servers=1)
    assert [len(rank.losses) for rank in ranks[1:]] == [12 + delay] * 3


def test_large_dirichlet_concentration_gives_every_worker_the_global_class_distribution():
    frequencies = torch.tensor([0.7, 0.0, 0.25, 0.05])
    labels = torch.repeat_interleave((20_000 * frequencies).round().long())
    order = order_for_partition(labels, "dirichlet:10000", 5, 0)
    assert sorted(order.tolist()) == list(range(20_000))
    for rank in range(5):
        shares = labels[order][shard(20_000, rank, 5, 0)].bincount(minlength=4) / 4000
        torch.testing.assert_close(shares, frequencies, atol=0.04, rtol=0)


def test_choice_of_dirichlet_prior_has_no_effect_when_classes_are_balanced():
    labels = torch.arange(600) % 6
    assert torch.equal(
        *(order_for_partition(labels, "dirichlet:0.3", 4, 1, uniform_prior=uniform) for uniform in (False, True))
    )


class Shifted:
    """Examples that are shifted by the epoch number, as a stand-in for augmentation."""

    is_stream = False

    def __init__(self, examples: Examples, shift, epoch=0):
        self._examples, self._shift, self._epoch = examples, shift, epoch

    def in_epoch(self, epoch):
        return Shifted(self._examples, self._shift, epoch)

    def take(self, index, dtype):
        batch = self._examples.take(index, dtype)
        return Batch(batch.x + self._shift * self._epoch, batch.y)


def run_sandblaster(workers, servers=1, dropout=0.0, shift=0.0):
    """Return the final weights and the number of different noise seeds of the single portion."""
    seeds = set()

    class Recording(BackPropagation):
        def start_epoch(self, seed):
            seeds.add(seed)
            super().start_epoch(seed)

    def program(comm):
        part = make_shard(comm.rank - servers, workers)
        return train_on(
            comm,
            Sandblaster(hosting=Hosting("ranks", servers), warm_start=0, portion=60),
            lambda: Recording(mlp([FEATURES, 5, CLASSES], dropout=dropout, generator=generator(1))),
            stopping=FixedEpochs(30),
            part=replace(part, source=Shifted(part.source, shift)),
        )

    return SimulatedWorld(servers + workers).run(program)[0].weights, len(seeds)


@pytest.mark.slow
@pytest.mark.parametrize("randomness", [{"dropout": 0.3}, {"shift": 0.01}])
def test_sandblaster_resamples_dropout_masks_and_augmentation_during_training(randomness):
    weights, draws = run_sandblaster(1, **randomness)
    assert draws > 3
    assert torch.equal(run_sandblaster(3, servers=2, **randomness)[0], weights)


@pytest.mark.slow
def test_sandblaster_does_not_reseed_an_objective_that_has_no_randomness():
    assert run_sandblaster(2)[1] == 1


def test_stored_config_without_dirichlet_prior_defaults_to_uniform(tmp_path):
    anabranch.fit("mlp:64-10", "digits", partition="dirichlet:0.3", workers=2, epochs=1, out=tmp_path, progress=False)
    path = tmp_path / "config.toml"
    assert read_toml(path, Config()).parallel.dirichlet_prior == "frequencies"
    path.write_text(path.read_text().replace('dirichlet_prior = "frequencies"', "").replace("format = 1", ""))
    assert read_toml(path, Config()).parallel.dirichlet_prior == "uniform"


def test_run_resumed_from_an_old_checkpoint_does_not_apply_later_bug_fixes():
    def resumed(state):
        return anabranch.Task(BackPropagation(mlp((2, 2))), None, FixedEpochs(1), restored=state)

    new, old = resumed(None), resumed(TaskState(tensors={"weights": torch.zeros(6)}))
    assert [task.uses_correction("example") for task in (new, old)] == [True, False]
    old.keep("weights", old.objective.weights)
    assert [resumed(task.state()).uses_correction("example") for task in (new, old)] == [True, False]
