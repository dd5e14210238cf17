"""Bounds on the memory that outer steps and codecs allocate, and tests of the work that they do in pieces."""

import gc
import weakref
from collections.abc import Callable

import pytest
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from anabranch.comm import Communicator, SimulatedWorld
from anabranch.comm.compression import BucketedMean, make_codec
from anabranch.comm.compression.mean import LowRankMean
from anabranch.comm.torch.communicator import TorchCommunicator
from anabranch.optim import Rule
from anabranch.strategies import (
    Averaging,
    DeMo,
    DiLoCo,
    FixedEpochs,
    SignSGD,
    SlowMo,
    Strategy,
    StreamingDiLoCo,
    Task,
    streaming_diloco,
)
from anabranch.strategies.signsgd import majority
from anabranch.strategies.sync.outer import preview_outer_step
from anabranch.testing.tasks import Quadratic, make_shard
from anabranch.types import Batch
from anabranch.utils import pieces
from anabranch.utils.offload import OffloadFile

SHAPES = [torch.Size([256, 256])] * 32
LENGTH, RULE = sum(shape.numel() for shape in SHAPES), Rule("sgd", 0.1)


class Allocations(TorchDispatchMode):
    """A meter of the peak size of the tensors that are created while it is active, in model sizes."""

    def __init__(self) -> None:
        super().__init__()
        self.peak, self._live = 0.0, dict[int, int]()

    def __enter__(self):
        gc.freeze()  # makes the collections below cheap
        return super().__enter__()

    def __exit__(self, *failure):
        gc.unfreeze()
        return super().__exit__(*failure)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        inputs = {x.untyped_storage().data_ptr() for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)}
        for storage in (x.untyped_storage() for x in tree_leaves(result) if isinstance(x, Tensor)):
            if storage.data_ptr() not in inputs:
                self._live[storage.data_ptr()] = storage.nbytes()
                weakref.finalize(storage, self._live.pop, storage.data_ptr(), None)
        if sum(self._live.values()) > self.peak * 4 * LENGTH:
            gc.collect()  # the simulator keeps delivered messages in reference cycles
        self.peak = max(self.peak, sum(self._live.values()) / (4 * LENGTH))
        return result


class Wide(Quadratic):
    """An objective with many weights that allocates nothing in a step."""

    def __init__(self) -> None:
        self._weights, self._gradient = torch.zeros(LENGTH), torch.empty(LENGTH)

    def shapes(self) -> list[torch.Size]:
        return SHAPES

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        return 1.0, self._gradient.fill_(1.0)


def measure_per_rank(ranks: int, program: Callable[[Communicator], object]) -> float:
    with Allocations() as allocations:
        if ranks == 1:  # a simulated collective would allocate its result
            program(TorchCommunicator.single())
        else:
            SimulatedWorld(ranks).run(program)
    return allocations.peak / ranks


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "ranks", "state", "scratch"),
    [
        (DiLoCo(RULE, every=4), 1, 2, 0.1),  # the common weights and their momentum
        (SlowMo(RULE, every=4), 1, 2, 0.1),
        (Averaging(RULE, every=4, proximal=0.1), 1, 1, 0.2),
        (StreamingDiLoCo(RULE, every=8), 2, 3, 0.75),  # also the residual; two copies of a fragment, and messages
        (StreamingDiLoCo(RULE, every=8, compress="none"), 2, 2, 0.9),
        (SignSGD(RULE), 1, 1, 0.7),  # the votes take one byte per weight
        (DeMo(RULE), 1, 1, 0.5),
    ],
    ids=["diloco", "slowmo", "fedprox", "streaming", "streaming uncompressed", "signsgd", "demo"],
)
def test_strategy_allocates_its_state_and_no_whole_model_temporary(
    strategy: Strategy, ranks: int, state: int, scratch: float
) -> None:
    steps = 2 * getattr(strategy, "every", 0) + 1
    tasks = [Task(Wide(), make_shard(rank, ranks, 1, steps * ranks), FixedEpochs(1)) for rank in range(ranks)]
    assert state <= measure_per_rank(ranks, lambda comm: list(strategy.run(tasks[comm.rank], comm))) <= state + scratch


@pytest.mark.parametrize(("name", "most"), [("none", 0.55), ("bf16", 0.7), ("fp4", 0.3), ("powersgd:2", 0.1)])
def test_codec_call_allocates_little_more_than_the_messages_in_flight(name: str, most: float) -> None:
    inputs, means = torch.ones(2, LENGTH), {}

    def program(comm: Communicator) -> None:
        x = inputs[comm.rank]
        is_low_rank = name.startswith("powersgd")
        means[comm.rank] = (
            LowRankMean(comm, x, SHAPES, 2, int) if is_low_rank else BucketedMean(comm, x, make_codec(name))
        )
        means[comm.rank](x)

    residual = name != "none"
    assert residual <= measure_per_rank(2, program) <= residual + most


@pytest.mark.parametrize("nesterov", [False, True])
def test_preview_in_pieces_has_the_bits_of_the_outer_step(nesterov: bool) -> None:
    common, *gradients = torch.randn(3, 2 * pieces.PIECE + 13, generator=torch.Generator().manual_seed(0))
    rule = Rule("sgd", 0.7, 0.9, nesterov=nesterov)
    outer = rule.build(common)
    for g in gradients:
        copy = g.clone()
        with Allocations() as allocations:
            preview_outer_step(copy, common, outer, rule)
        outer.step(g)
        assert torch.equal(copy, common)
        assert allocations.peak * LENGTH <= 4 * pieces.PIECE + 100


def test_majority_counts_the_votes_of_every_piece() -> None:
    votes = torch.rand(4, pieces.PIECE + 13, generator=torch.Generator().manual_seed(0)) > 0.5
    result = SimulatedWorld(4).run(lambda comm: majority(votes[comm.rank], comm))[0]
    assert torch.equal(result.long(), (votes.sum(0) - 2).sign())


def train_streaming(**options) -> list[Tensor]:
    strategy = StreamingDiLoCo(RULE, **{"every": 4, "fragments": 2} | options)
    tasks = [Task(Quadratic(), make_shard(rank, 2, 1, 26), FixedEpochs(2)) for rank in range(2)]
    SimulatedWorld(2).run(lambda comm: list(strategy.run(tasks[comm.rank], comm)))
    return [task.objective.weights for task in tasks]


@pytest.mark.parametrize(
    ("options", "tensors"),
    [({}, 3), ({"compress": "none"}, 2), ({"fragments": 1, "outer_optimizer": torch.optim.Adam}, 2)],
    ids=["default", "uncompressed", "own optimizer"],
)
def test_offloading_moves_the_outer_state_to_files_and_changes_no_bit(monkeypatch, options, tensors) -> None:
    files = []

    def open_file(like: Tensor, count: int) -> OffloadFile:
        assert count == tensors
        files.append(OffloadFile(like, count))
        return files[-1]

    monkeypatch.setattr(streaming_diloco, "MIN_OFFLOADED_BYTES", 0)
    monkeypatch.setattr(streaming_diloco, "OffloadFile", open_file)
    expected = train_streaming(offload=False, **options)
    assert not files
    assert all(map(torch.equal, train_streaming(**options), expected))
    assert files
    assert not any(file._free for file in files)


def test_outer_state_stays_in_memory_without_a_temporary_directory(monkeypatch, tmp_path) -> None:
    monkeypatch.setattr(streaming_diloco, "MIN_OFFLOADED_BYTES", 0)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with pytest.warns(UserWarning, match="stays in memory.*TMPDIR"):
        weights = train_streaming()
    assert all(map(torch.equal, weights, train_streaming(offload=False)))
