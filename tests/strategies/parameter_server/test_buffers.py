"""Tests of module buffers with server ranks. The first server evaluates and saves the model, but sees no data."""

from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn

import anabranch
from anabranch.comm import SimulatedCommunicator, SimulatedWorld
from anabranch.comm.costs import ScheduledFailure
from anabranch.objectives import BackPropagation
from anabranch.objectives.wrapped import Penalised
from anabranch.optim import Rule
from anabranch.simulation.cluster import Load
from anabranch.simulation.cluster.toml import load_cluster
from anabranch.simulation.stage import SimulationContext
from anabranch.strategies import Downpour, FixedEpochs, Hosting, Task
from anabranch.strategies.parameter_server.messages import pack_buffers, unpack_buffers
from anabranch.testing.tasks import Quadratic, make_shard
from anabranch.training.checkpoint.manager import load_newest
from anabranch.types import Batch

DTYPES = [torch.float32, torch.float64, torch.int64, torch.uint8, torch.bool, torch.bfloat16]
DIGITS: dict[str, Any] = {"batch_size": 20, "epochs": 2, "threads": 1, "progress": False}


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(DTYPES), st.lists(st.integers(0, 4), max_size=2)), min_size=1, max_size=6))
def test_pack_and_unpack_buffers_round_trip(kinds: list[tuple[torch.dtype, list[int]]]) -> None:
    """Buffers have any dtype and shape, and start at any byte offset."""
    rng = torch.Generator().manual_seed(len(kinds))
    buffers = [(torch.rand(shape, generator=rng) * 9).to(dtype) for dtype, shape in kinds]
    out = [torch.zeros_like(buffer) for buffer in buffers]
    memory = pack_buffers(buffers)
    assert memory.nbytes == sum(buffer.nbytes for buffer in buffers)
    unpack_buffers(memory, out)
    assert all(torch.equal(one, other) for one, other in zip(buffers, out, strict=True))


class Counting(Quadratic):
    """Objective that counts its examples in a buffer. Each gradient takes one simulated second."""

    def __init__(self, comm: SimulatedCommunicator) -> None:
        super().__init__()
        self._comm, self.seen = comm, torch.tensor([comm.rank, 0])

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        self._comm.elapse(1)
        self.seen[1] += len(batch)
        return super().gradient(batch)

    def buffers(self) -> list[Tensor]:
        return [self.seen]


def collect_buffers(
    servers: int, failures: dict[int, ScheduledFailure], *, overlap: bool = False
) -> list[list[int] | None]:
    """Return each rank's buffer (rank, example count) after an epoch of 60 examples with three workers."""

    def program(comm: SimulatedCommunicator) -> list[int]:
        objective = Counting(comm)
        task = Task(objective, make_shard(comm.rank - servers, 3), FixedEpochs(1))
        for _ in Downpour(overlap=overlap, hosting=Hosting("ranks", servers)).run(task, comm):
            pass
        return objective.seen.tolist()

    return [*SimulatedWorld(servers + 3, failures=failures).run(program)]


@pytest.mark.parametrize("servers", [1, 2])
@pytest.mark.parametrize("overlap", [False, True])
def test_first_server_receives_module_buffers_of_first_worker(servers: int, overlap: bool) -> None:
    rank_buffers = collect_buffers(servers, {}, overlap=overlap)
    first = rank_buffers[servers]
    assert first is not None
    assert first[0] == servers
    assert first[1] >= 15
    assert rank_buffers[0] == first
    assert [seen and seen[0] for seen in rank_buffers[1:]] == [*range(1, servers + 3)]


@pytest.mark.parametrize("servers", [1, 2])
def test_buffers_come_from_next_worker_when_first_has_failed(servers: int) -> None:
    rank_buffers = collect_buffers(servers, {servers: ScheduledFailure(1.5, 1.6)})
    assert rank_buffers[servers] is None
    assert rank_buffers[0] == rank_buffers[servers + 1]


def network() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 12), nn.BatchNorm1d(12), nn.ReLU(), nn.Linear(12, 10))


@pytest.mark.slow
@pytest.mark.parametrize("hosting", [Hosting("ranks", 1), Hosting("ranks", 2), Hosting()], ids=str)
def test_evaluation_and_checkpoints_use_trained_batch_norm_buffers(hosting: Hosting, tmp_path: Path) -> None:
    """With one worker, no update follows the push that ends the last epoch."""
    strategy = Downpour(Rule("sgd", 0.05), hosting=hosting)
    fitted = anabranch.fit(
        network(), "digits", strategy=strategy, workers=1, out=tmp_path / "run", test_each_epoch=True, **DIGITS
    )
    assert fitted.epochs[-1].test_error == fitted.test_error
    checkpoint = load_newest(tmp_path / "run" / "checkpoints", 0)
    assert checkpoint is not None
    assert checkpoint.model["1.num_batches_tracked"] > 0
    for name, trained in fitted.model.state_dict().items():
        assert torch.equal(checkpoint.model[name], trained), name


def test_wrapped_objective_exposes_buffers_of_inner_module() -> None:
    module = network()
    penalised = Penalised(BackPropagation(module), module, 0.1)
    load = Load("autograd", parameters=922, flop=5000, activations=22)
    context = SimulationContext(load_cluster("laptop"), 1, None, {"training": load}, "float32")

    def program(comm: SimulatedCommunicator) -> list[int]:
        return [id(buffer) for buffer in context.wrap_objective(penalised, "training", comm).buffers()]

    assert SimulatedWorld(1).run(program) == [[id(buffer) for buffer in module.buffers()]]
