"""Training speed as a fraction of the machine's matmul throughput.

Each of `kernels.products` takes 2 · n · inputs · outputs floating-point operations (FLOP) for n examples. The factors
are dense here: a run that skips zeros can pass this limit.
"""

import itertools
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from time import perf_counter
from typing import Any, Literal, get_args

import torch
from torch import Tensor, nn

from anabranch.comm.processes import PROCESSES
from anabranch.data.sharding import shard_length, steps_per_epoch
from anabranch.kernels.products import PLAIN, backends, in_force
from anabranch.kernels.products.backends import available
from anabranch.models import DBN, RBM
from anabranch.models.convolutional.modules import LocallyConnected, PartialConvolution
from anabranch.models.modes import evaluating
from anabranch.objectives import Precision
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase
from anabranch.training.pretrain import Pretraining, layer_name
from anabranch.training.run import ResolvedRun
from anabranch.training.supervise import Supervision

Kind = Literal["up", "down", "across"]

SECONDS = 0.15  # of timing a step
LEAST_TIMINGS = 3
_BLOCK = 1024  # windows

_DTYPES: dict[Precision, torch.dtype] = {
    "float32": torch.float32,
    "bf16-mixed": torch.bfloat16,
    "float64": torch.float64,
    "tf32": torch.float32,
}


@dataclass(frozen=True)
class Products:
    """The matrix products of one training step.

    Attributes:
        matrices: (inputs, outputs) of each weight matrix.
        calls: in their order: the number of the matrix, and the kind of product.
        places: how often each matrix meets an example, if not once: filters meet every window of a picture.
    """

    matrices: tuple[tuple[int, int], ...]
    calls: tuple[tuple[int, Kind], ...]
    places: tuple[int, ...] = ()

    @property
    def flop(self) -> int:
        """FLOP for one example."""
        sizes = ((*self.matrices[number], self.places[number] if self.places else 1) for number, _ in self.calls)
        return sum(2 * inputs * outputs * places for inputs, outputs, places in sizes)


def contrastive_divergence(visible: int, hidden: int, k: int, *, persistent: bool = False) -> Products:
    """CD-k of one RBM: up, k times down and up, and the statistics of both phases.

    The chains of PCD-k are not those of the reconstruction, which takes one more product down.
    """
    gibbs: list[Kind] = ["down", "up"]
    reconstruction: list[Kind] = ["down"] if persistent else []
    kinds: list[Kind] = ["up", *reconstruction, *gibbs * k, "across", "across"]
    return Products(((visible, hidden),), tuple((0, kind) for kind in kinds))


def denoising(visible: int, hidden: int) -> Products:
    """A denoising autoencoder: up, down, back up, and both terms of the weights' gradient."""
    return Products(((visible, hidden),), ((0, "up"), (0, "down"), (0, "up"), (0, "across"), (0, "across")))


def back_propagation(sizes: Sequence[int]) -> Products:
    """A fully connected network of layers of `sizes`, the input first."""
    return gradient(tuple(itertools.pairwise(sizes)))


def gradient(matrices: tuple[tuple[int, int], ...], places: tuple[int, ...] = ()) -> Products:
    """Back-propagation through layers with these matrices: nothing is passed on below the lowest layer."""
    calls: list[tuple[int, Kind]] = [(number, "up") for number in range(len(matrices))]
    for number in reversed(range(1, len(matrices))):
        calls += [(number, "across"), (number, "down")]
    return Products(matrices, (*calls, (0, "across")), places)


def step_seconds(products: Products, batch: int, precision: Precision) -> float:
    """Seconds that `products` take this process, on its threads, with `batch` examples."""
    return median_seconds([step(products, batch, precision)], SECONDS)[0]


def step(products: Products, batch: int, precision: Precision) -> Callable[[], None]:
    """What computes `products` with `batch` examples once, in memory that is there already.

    Each product takes the fastest way that is known; torch's while plain products are in force.
    """
    operands, ways = _operands(products, batch, _DTYPES[precision]), available(_DTYPES[precision])
    ways = {"torch": ways["torch"]} if in_force() == PLAIN else ways
    distinct = dict(zip(products.calls, operands, strict=True))
    best = {call: ways[backends.fastest(ways, [one[:3]], margin=1.0, seconds=0.02)] for call, one in distinct.items()}

    def run() -> None:
        for call, (left, right, result, times) in zip(products.calls, operands, strict=True):
            for _ in range(times):
                best[call](left, right, result)

    return run


def median_seconds(runs: Sequence[Callable[[], None]], budget: float) -> list[float]:
    """The median time of each of `runs`: one round of all to warm up, then rounds until `budget` seconds have passed.

    They take turns, so that what else the machine does slows them alike. At least three rounds count.
    """
    for run in runs:
        run()
    times: list[list[float]] = [[] for _ in runs]
    end = perf_counter() + budget
    while len(times[0]) < LEAST_TIMINGS or perf_counter() < end:
        for run, mine in zip(runs, times, strict=True):
            began = perf_counter()
            run()
            mine.append(perf_counter() - began)
    return [statistics.median(mine) for mine in times]


def _operands(products: Products, batch: int, dtype: torch.dtype) -> list[tuple[Tensor, Tensor, Tensor, int]]:
    """Left, right and result of each product, laid out as in training, and how often it is computed.

    The windows of pictures come in blocks, for no convolution needs to have them all in memory.
    """
    kinds: list[dict[Kind, backends.Operands]] = []
    times = []
    for (inputs, outputs), places in zip(products.matrices, products.places or repeat(1), strict=False):
        times.append(max(1, round(batch * places / _BLOCK)) if places > 1 else 1)
        rows = batch * places // times[-1]
        kinds.append(dict(zip(get_args(Kind), backends.operands(rows, inputs, outputs, dtype), strict=True)))
    return [(*kinds[number][kind], times[number]) for number, kind in products.calls]


_WITH_PRODUCTS = (nn.Linear, nn.Conv2d, PartialConvolution, LocallyConnected)


def of_layers(network: nn.Module, pixels: int) -> Products:
    """Those of a gradient of `network`, which takes rows of so many `pixels`; of one example that goes through it."""
    matrices, places = list[tuple[int, int]](), list[int]()

    def note(module: nn.Module, _inputs: object, output: Tensor) -> None:
        weights, outputs, each = int(module.get_parameter("weight").numel()), output.shape[1], output[0, 0].numel()
        own = isinstance(module, LocallyConnected)  # each place has weights of its own
        matrices.append((weights // outputs // (each if own else 1), outputs))
        places.append(each)

    hooks = [module.register_forward_hook(note) for module in network.modules() if isinstance(module, _WITH_PRODUCTS)]
    with evaluating(network), torch.no_grad():
        network(next(network.parameters()).new_zeros(1, pixels))
    for hook in hooks:
        hook.remove()
    return gradient(tuple(matrices), tuple(places))


# The speed of a run's tasks, and the part it is of what the machine's matrix products alone would allow.


WORTH_SECONDS = 1.0  # of training, from where measuring a task's limit is worth its time


@dataclass(frozen=True)
class Work:
    """What a task does over and over.

    Attributes:
        products: of one step of one worker.
        batch: examples of that step.
        processes: how many take steps at the same time.
    """

    products: Products
    batch: int
    processes: int

    def limit(self, precision: Precision) -> float:
        """Examples a second that the products alone would allow, if all processes were as fast as this one is now."""
        return self.processes * self.batch / step_seconds(self.products, self.batch, precision)


def works(run: ResolvedRun, model: nn.Module, network: nn.Module | None) -> dict[str, Work]:
    """The work of each task by its name. What a module of the user's own computes is not known: it has none.

    Args:
        run: whose tasks they are.
        model: what is trained: a DBN, or another network.
        network: what classifies: the fine-tuned copy of a DBN, or `model` itself; None for an unsupervised run.
    """
    plan = run.training.plan
    if isinstance(plan, Pretraining) and isinstance(model, DBN):
        found = {
            layer_name(number, rbm): _work(run, run.training, _of_layer(plan, rbm))
            for number, rbm in enumerate(model.layers)
        }
        if network is not None and run.finetuning is not None:
            found[FINE_TUNING] = _work(run, run.finetuning, back_propagation(_sizes(network)))
        return found
    if run.model.kind == "mlp":
        return {TRAINING: _work(run, run.training, back_propagation(_sizes(model)))}
    if run.model.of_pictures:
        return {TRAINING: _work(run, run.training, of_layers(model, run.dataset.train.width))}
    return {}


def with_speeds(
    tasks: Sequence[dict[str, Any]], works: Mapping[str, Work], precision: Precision
) -> list[dict[str, Any]]:
    """The tasks' summaries with their speeds; the limits are measured now, by this process."""
    return [task | speed(task["examples"], task["seconds"], works.get(task["task"]), precision) for task in tasks]


def speed(examples: int, seconds: float, work: Work | None, precision: Precision) -> dict[str, float | None]:
    """The speed of a task that used `examples` in `seconds`.

    Figures that are not known are None: of a task without `work`, and the limit of one too short to measure it.
    """
    rate = examples / seconds if seconds else None
    limit = work.limit(precision) if work and seconds >= WORTH_SECONDS else None
    return {
        "samples_per_second": round(rate, 1) if rate else None,
        "gflop_per_second": round(rate * work.products.flop / 1e9, 3) if rate and work else None,
        "limit_samples_per_second": round(limit, 1) if limit else None,
        "fraction_of_limit": round(rate / limit, 3) if rate and limit else None,
    }


def _of_layer(plan: Pretraining, rbm: RBM) -> Products:
    if plan.corruption is not None:
        return denoising(rbm.visible, rbm.hidden)
    return contrastive_divergence(rbm.visible, rbm.hidden, plan.k, persistent=plan.chains > 0)


def _work(run: ResolvedRun, phase: Phase[Pretraining] | Phase[Supervision], products: Products) -> Work:
    """What the workers of `phase` do, whose steps are of its batch size or a little less."""
    examples, workers = len(run.dataset.train), phase.workers
    steps = steps_per_epoch(examples, workers, phase.batch)
    batch = -(-shard_length(examples, 0, workers) // (steps * phase.plan.accumulate))
    parallel = run.config.parallel
    return Work(
        products, batch, min(workers * run.span, run.config.layout.processes) if parallel.world in PROCESSES else 1
    )


def _sizes(network: nn.Module) -> list[int]:
    linear = [layer for layer in network.modules() if isinstance(layer, nn.Linear)]
    return [linear[0].in_features, *(layer.out_features for layer in linear)]
