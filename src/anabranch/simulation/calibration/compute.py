"""Timing of training steps and of augmentation."""

import itertools
import math
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from itertools import cycle, product
from pathlib import Path
from time import perf_counter

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data import Examples
from anabranch.data.augmentation.description import Augmentation
from anabranch.data.augmentation.rows import Augmented
from anabranch.models import RBM, mlp
from anabranch.objectives import BackPropagation, ContrastiveDivergence, Objective, Precision, SigmoidBackPropagation
from anabranch.objectives.base import pattern_dtype, weight_dtype
from anabranch.optim import Rule
from anabranch.simulation.calibration.fit import fit_terms
from anabranch.simulation.cluster import AugmentationSpeed, Load
from anabranch.simulation.cluster.description import LoadKind
from anabranch.simulation.loads import load_of
from anabranch.strategies import Allreduce, Averaging, FixedEpochs, Shard, Task
from anabranch.training.callbacks.recorder import WAITING, Recorder
from anabranch.training.roofline import Products, back_propagation, contrastive_divergence
from anabranch.types import Step

# Which training steps are timed: networks, batch sizes, and the two ways in which weights are updated.


LONGEST = 2_000_000_000  # FLOP of a step; beyond, its time is that of its products and takes long to measure


@dataclass(frozen=True)
class Shape:
    """A network and how it is trained.

    Attributes:
        kind: of the objective.
        sizes: of its layers, the input first; an RBM has two.
    """

    kind: LoadKind
    sizes: tuple[int, ...]

    @property
    def products(self) -> Products:
        """Of one training step."""
        if self.kind == "contrastive":
            visible, hidden = self.sizes
            return contrastive_divergence(visible, hidden, 1)
        return back_propagation(self.sizes)

    @property
    def load(self) -> Load:
        """What one training step asks of a core."""
        return load_of(self.products, self.kind)


@dataclass(frozen=True)
class Case:
    """Training steps to time.

    Attributes:
        shape: of the network.
        batch: examples of a step.
        precision: of the arithmetic.
        fused: whether the objective updates the weights itself, as under averaging; else a rule does, as under
            allreduce.
    """

    shape: Shape
    batch: int
    precision: Precision
    fused: bool


@dataclass(frozen=True)
class Grid:
    """The steps that computing is fitted to.

    Attributes:
        shapes: the networks.
        batches: the batch sizes.
        rounds: how often each is timed, with all others between.
        seconds: of each timing.
    """

    shapes: tuple[Shape, ...]
    batches: tuple[int, ...]
    rounds: int
    seconds: float

    def cases(self, precision: Precision) -> list[Case]:
        """All combinations whose steps are not too long."""
        return [
            Case(shape, batch, precision, fused)
            for shape, batch, fused in itertools.product(self.shapes, self.batches, (True, False))
            if batch * shape.products.flop <= LONGEST
        ]


_CONTRASTIVE = ((64, 64), (784, 100), (784, 400), (300, 1000), (600, 600), (1000, 2000))
_BACKPROP = ((64, 64, 10), (784, 100, 10), (300, 300, 300, 10), (784, 400, 400, 10), (784, 1500, 600, 10))
_AUTOGRAD = ((64, 64, 10), (784, 100, 10), (784, 400, 400, 10), (784, 1500, 600, 10))

FULL = Grid(
    (
        *(Shape("contrastive", sizes) for sizes in _CONTRASTIVE),
        *(Shape("backprop", sizes) for sizes in _BACKPROP),
        *(Shape("autograd", sizes) for sizes in _AUTOGRAD),
    ),
    batches=(10, 30, 100, 400),
    rounds=3,
    seconds=0.06,
)
QUICK = Grid(
    (
        *(Shape("contrastive", sizes) for sizes in _CONTRASTIVE[:4]),
        *(Shape("backprop", sizes) for sizes in _BACKPROP[:4]),
        *(Shape("autograd", sizes) for sizes in _AUTOGRAD[:3]),
    ),
    batches=(10, 100),
    rounds=3,
    seconds=0.01,
)

GRADIENTS = tuple(
    Shape("contrastive", sizes)
    for sizes in ((64, 32), (128, 64), (300, 100), (500, 250), (784, 400), (1000, 1000), (2000, 2000))
)
"""Networks whose gradients are 9 kB to 16 MB long: the allreduce is measured between their steps."""


WARM = 3  # steps that do not count: memory is taken, kernels are looked up
LEAST = 3  # steps that count
EPOCH = 500  # steps of an epoch, whose end is part of them
POOL_BYTES = 32 << 20  # of synthetic data: more than a core's own cache, so that a batch is gathered from afar
MOST_EXAMPLES = 60_000
CLASSES = 10

_RULE = Rule(learning_rate=1e-4, momentum=0.5)


def _nobody() -> None:
    """There is nobody to wait for."""


def seconds_per_step(
    case: Case,
    comm: Communicator,
    *,
    seconds: float = math.inf,
    steps: int | None = None,
    meet: Callable[[], None] = _nobody,
) -> float:
    """The mean time of a step, until so many seconds or steps have passed.

    Args:
        case: the step.
        comm: whose ranks must all make as many steps.
        seconds: of measuring.
        steps: that are measured.
        meet: called when all is ready, to begin together with others.
    """
    strategy = Averaging(_RULE) if case.fused else Allreduce(_RULE)
    task = Task(objective(case.shape, case.precision), shard(case, comm), FixedEpochs(MOST_EXAMPLES))
    began = now = perf_counter()
    made = 0
    for step in strategy.run(task, comm):
        now = perf_counter()
        made = step.index + 1 - WARM
        if made <= 0:
            if made == 0:
                meet()
            began = perf_counter()
        elif (made >= LEAST and now - began >= seconds) or made == steps:
            break
    return (now - began) / made


def objective(shape: Shape, precision: Precision) -> Objective:
    """A new network of `shape` and what trains it."""
    chance, dtype = torch.Generator().manual_seed(0), weight_dtype(precision)
    if shape.kind == "contrastive":
        visible, hidden = shape.sizes
        return ContrastiveDivergence(RBM(visible, hidden, generator=chance, dtype=dtype), precision=precision)
    if shape.kind == "backprop":
        network = mlp(shape.sizes, activation="sigmoid", generator=chance, dtype=dtype)
        return SigmoidBackPropagation(network, precision=precision)
    return BackPropagation(mlp(shape.sizes, generator=chance, dtype=dtype), precision=precision)


def shard(case: Case, comm: Communicator) -> Shard:
    """Synthetic examples for some hundred steps."""
    source = examples(case.shape.sizes[0])
    count = min(case.batch * EPOCH, len(source) // case.batch * case.batch)
    members = torch.randperm(len(source), generator=torch.Generator().manual_seed(comm.rank))[:count]
    kept = pattern_dtype if case.shape.kind == "contrastive" else weight_dtype
    return Shard(source, members, count * comm.size, comm.rank, comm.size, case.batch, 0, kept(case.precision))


@lru_cache(maxsize=16)
def examples(width: int) -> Examples:
    """Random bytes [n, width] and labels, like images."""
    n = min(MOST_EXAMPLES, POOL_BYTES // width)
    chance = torch.Generator().manual_seed(width)
    pixels: Tensor = torch.randint(256, (n, width), dtype=torch.uint8, generator=chance)
    labels = torch.randint(CLASSES, (n,), generator=chance)
    return Examples(pixels, labels, torch.tensor(1 / 255, dtype=torch.float64))


def recording_seconds() -> float:
    """What a line of a run's record takes, which `seconds_per_step` does not write."""
    with tempfile.TemporaryDirectory(prefix="anabranch-") as folder:
        recorder = Recorder(Path(folder) / "steps.jsonl")
        began = perf_counter()
        for index in range(2 * WAITING):
            recorder.on_step("layer 1 (784-500)", Step(index, 0, 27.123456789, 100))
        return (perf_counter() - began) / (2 * WAITING)


SHAPES = ((1, 28, 28), (3, 32, 32), (1, 64, 64), (3, 64, 64))  # of pictures: channels, height, width
BATCHES = (10, 100)
MOVED, DEFORMED = Augmentation.parse("digits"), Augmentation.parse("digits,elastic=34")

AugmentationCase = tuple[tuple[int, int, int], int, bool]
"""The shape of the pictures, how many a minibatch has, and whether they are deformed."""


def augmentation_speed(rounds: int, seconds: float) -> AugmentationSpeed:
    """That of this core, from so many rounds over all cases, each timed for so many `seconds`."""
    times: dict[AugmentationCase, list[float]] = defaultdict(list)
    for _ in range(rounds):
        for shape, batch in product(SHAPES, BATCHES):
            read = _seconds(shape, batch, None, seconds)  # which training steps count as theirs
            for ranges in (MOVED, DEFORMED):
                times[shape, batch, ranges is DEFORMED].append(_seconds(shape, batch, ranges, seconds) - read)
    # Nothing that was disturbed so much that it took no time at all can be fitted.
    known = {case: found for case, mine in times.items() if (found := statistics.median(mine)) > 0}
    terms = [
        (1.0, batch * shape[1] * shape[2], elastic * batch * shape[1] * shape[2]) for shape, batch, elastic in known
    ]
    once, moved, deformed = fit_terms(terms, list(known.values()))
    return AugmentationSpeed(_speed(moved), _speed(deformed), once)


def _seconds(shape: tuple[int, int, int], batch: int, ranges: Augmentation | None, seconds: float) -> float:
    """The mean time in which a minibatch is read, and changed within `ranges`."""
    source = examples(math.prod(shape))
    rows = source if ranges is None else Augmented(source, ranges, shape, seed=0, epoch=0)
    order = torch.randperm(len(source), generator=torch.Generator().manual_seed(0))
    batches = cycle(torch.split(order[: len(order) // batch * batch], batch))
    rows.take(next(batches))
    began, made = perf_counter(), 0
    while (spent := perf_counter() - began) < seconds or not made:
        rows.take(next(batches))
        made += 1
    return spent / made


def _speed(cost: float) -> float:
    return 1 / cost if cost else math.inf
