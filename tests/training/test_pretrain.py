import dataclasses
from typing import Any

import pytest
import torch

from anabranch.comm.base import Communicator
from anabranch.comm.simulated import SimulatedWorld
from anabranch.data import Examples
from anabranch.errors import UsageError
from anabranch.models import DBN
from anabranch.objectives import DenoisingAutoencoder
from anabranch.optim import Rule
from anabranch.seeding import derive_seed, generator
from anabranch.strategies import Averaging, Convergence, EpochReport, FixedEpochs, NullJournal, Stopping
from anabranch.testing.tasks import FEATURES, examples, make_shard
from anabranch.training.config.phase import Draw
from anabranch.training.pretrain import Pretraining, layer_name, layer_seed, pretrain, propagate

SIZES = [FEATURES, 8, 4, 5]


def network() -> DBN:
    return DBN(SIZES, std=0.1, generator=generator(3))


def plan(stopping: Stopping, **options: Any) -> Pretraining:
    return Pretraining(Averaging(Rule("sgd", 0.1, 0.5)), stopping, seed=2, **options)


class Reports(NullJournal):
    def __init__(self) -> None:
        self.reports: list[EpochReport] = []

    def on_epoch(self, report: EpochReport) -> None:
        self.reports.append(report)


def pretrained(
    workers: int, stopping: Stopping, *, mapped: bool = False, **options: Any
) -> list[tuple[DBN, list[EpochReport]]]:
    def program(comm: Communicator) -> tuple[DBN, list[EpochReport]]:
        dbn, journal = network(), Reports()
        shard = make_shard(comm.rank, comm.size)
        shard = dataclasses.replace(shard, source=dataclasses.replace(examples(), mapped=mapped))
        pretrain(dbn, shard, plan(stopping, **options), comm, journal)
        return dbn, journal.reports

    return SimulatedWorld(workers).run(program)


def test_invalid_gibbs_steps_or_corruption_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="at least one Gibbs step, but got 0"):
        Pretraining(Averaging(), FixedEpochs(1), k=0)
    with pytest.raises(UsageError, match=r"--corruption must be a probability .* 1\.5"):
        Pretraining(Averaging(), FixedEpochs(1), corruption=1.5)


def test_each_rank_propagates_its_own_data_shard_through_a_pretrained_rbm() -> None:
    rbm = network().layers[0]
    for rank in range(3):
        shard = make_shard(rank, 3)
        above = propagate(shard, rbm)
        assert (above.rank, above.size, above.total, len(above)) == (rank, 3, 60, 20)
        (below_rows,), (above_rows,) = shard.in_order(20), above.in_order(20)
        torch.testing.assert_close(above_rows.x, rbm(below_rows.x))
        assert above_rows.y is None
        assert [len(batch) for batch in above.batches(0)] == [5, 5, 5, 5]


def test_layers_are_trained_one_after_another_on_all_ranks() -> None:
    results = pretrained(3, FixedEpochs(2))
    names = [layer_name(number, rbm) for number, rbm in enumerate(network().layers)]
    assert names == ["layer 1 (6-8)", "layer 2 (8-4)", "layer 3 (4-5)"]
    for dbn, reports in results:
        assert [(r.task, r.epoch, r.last) for r in reports] == [(n, e, e == 1) for n in names for e in (0, 1)]
        assert {r.examples for r in reports} == {60}
        for parameter, first in zip(dbn.parameters(), results[0][0].parameters(), strict=True):
            assert torch.equal(parameter, first)
        for parameter, initial in zip(dbn.parameters(), network().parameters(), strict=True):
            assert not torch.equal(parameter, initial)


def test_all_ranks_stop_pretraining_a_converged_layer_in_the_same_epoch() -> None:
    results = pretrained(4, Convergence(tolerance=0.02, limit=60))
    epochs = [[r.epoch for r in reports if r.last] for _, reports in results]
    assert all(each == epochs[0] for each in epochs)
    assert len(epochs[0]) == 3
    assert min(epochs[0]) >= 3
    assert max(epochs[0]) < 59


def test_sampled_layer_outputs_are_binary_and_independent_of_sharding() -> None:
    """The samples of two stacked layers agree on one and three ranks, whether stored or computed on read."""
    lower, upper = network().layers[:2]
    states_by_case = {}
    for workers in (1, 3):
        for mapped in (False, True):
            states = torch.zeros(60, upper.hidden)
            for rank in range(workers):
                shard = make_shard(rank, workers)
                shard = dataclasses.replace(shard, source=dataclasses.replace(examples(), mapped=mapped))
                rows = shard.members
                above = propagate(propagate(shard, lower, rows, seed=5), upper, rows, seed=6)
                states[rows] = torch.cat([batch.x for batch in above.in_order(7)])
            states_by_case[workers, mapped] = states
    first = states_by_case[1, False]
    assert set(first.unique().tolist()) == {0.0, 1.0}
    assert all(torch.equal(first, other) for other in states_by_case.values())
    (batch,) = propagate(make_shard(0, 1), lower, seed=5).in_order(60)
    (other,) = propagate(make_shard(0, 1), lower, seed=6).in_order(60)
    assert not torch.equal(batch.x, other.x)


def test_sampling_binary_states_instead_of_probabilities_changes_the_pretrained_weights() -> None:
    plain, outputs, both = (
        pretrained(2, FixedEpochs(1), draw=draw)[0][0].layers
        for draw in (Draw(), Draw(outputs=True), Draw(reconstruction=True, outputs=True))
    )
    assert torch.equal(plain[0].weight, outputs[0].weight)  # the first layer's input is unchanged
    assert not torch.equal(plain[1].weight, outputs[1].weight)
    assert not torch.equal(outputs[0].weight, both[0].weight)


def test_denoising_pretraining_on_one_worker_matches_a_serial_loop() -> None:
    """Each layer trains on the previous layer's outputs for uncorrupted examples."""
    ((dbn, reports),) = pretrained(1, FixedEpochs(2), corruption=0.3, weight_cost=0.01)
    assert {report.quantity for report in reports} == {"reconstruction loss"}
    shard, settings = make_shard(0, 1), plan(FixedEpochs(2))
    for number, (rbm, trained) in enumerate(zip(network().layers, dbn.layers, strict=True)):
        objective = DenoisingAutoencoder(rbm, corruption=0.3, weight_cost=0.01)
        optimizer = Rule("sgd", 0.1, 0.5).build(objective.weights)
        for epoch in range(2):
            objective.start_epoch(derive_seed(layer_seed(settings, number, 0), epoch))
            for batch in shard.batches(epoch):
                objective.descend(batch, optimizer)
        assert torch.equal(rbm.weight, trained.weight)
        shard = propagate(shard, rbm)


@pytest.mark.parametrize("workers", [1, 3])
def test_memory_mapped_data_trains_the_same_network_as_in_memory_data(workers: int) -> None:
    stored, mapped = (pretrained(workers, FixedEpochs(2), mapped=m)[0][0] for m in (False, True))
    for a, b in zip(stored.parameters(), mapped.parameters(), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-5, atol=1e-7)  # matmuls of other shapes round differently


def test_rbm_activations_are_computed_lazily_for_memory_mapped_data() -> None:
    rbm = network().layers[0]
    shard = dataclasses.replace(make_shard(0, 2), source=dataclasses.replace(examples(), mapped=True))
    above = propagate(shard, rbm)
    before = next(above.batches(0)).x.clone()
    rbm.weight.add_(1.0)
    assert not torch.equal(next(above.batches(0)).x, before)
    assert len(above.source) == 60
    assert sum(len(batch) for batch in above.source.chunks(7, torch.float32)) == 60
    twice = propagate(above, network().layers[1])
    assert not isinstance(twice.source, Examples)
    assert next(twice.batches(0)).x.shape == (5, 4)
