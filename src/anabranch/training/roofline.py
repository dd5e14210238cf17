"""Training speed as a fraction of the machine's matmul throughput.

Each matmul of a layer takes 2 · n · inputs · outputs floating-point operations (FLOP) for n examples. The limit is
measured with dense matrices, so a run that skips zeros can exceed it.

The three kinds of matmul are named as in `kernels.products`: "up" is the forward pass, "down" is the backward pass to
the inputs, and "across" is the weight gradient.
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

from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.data.sharding import shard_length, steps_per_epoch
from anabranch.kernels.products import PLAIN, backends, get_matmul_backend
from anabranch.kernels.products.backends import get_available_backends
from anabranch.models import DBN, RBM
from anabranch.models.convolutional.modules import LocallyConnected, PartialConvolution
from anabranch.models.modes import evaluating
from anabranch.objectives import Precision
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase
from anabranch.training.pretrain import Pretraining, layer_name
from anabranch.training.run import ResolvedRun
from anabranch.training.supervise import Supervision

MatmulKind = Literal["up", "down", "across"]

STEP_TIMING_SECONDS = 0.15  # time budget for timing one training step
MIN_TIMINGS = 3
_PATCHES_PER_BLOCK = 1024  # approximate number of image patches per matmul of a convolution

_DTYPES: dict[Precision, torch.dtype] = {
    "float32": torch.float32,
    "bf16-mixed": torch.bfloat16,
    "float64": torch.float64,
    "tf32": torch.float32,
}


@dataclass(frozen=True)
class Matmuls:
    """A description of the matrix multiplications in one training step, for counting FLOPs and timing them.

    Attributes:
        matrices: Shape (inputs, outputs) of each weight matrix.
        calls: Index of the weight matrix and kind of each matmul, in execution order.
        positions: Number of times that each matrix is applied per example, such as the output positions of a
            convolution. Empty means once.
    """

    matrices: tuple[tuple[int, int], ...]
    calls: tuple[tuple[int, MatmulKind], ...]
    positions: tuple[int, ...] = ()

    @property
    def flop(self) -> int:
        """The number of floating-point operations per example."""
        sizes = ((*self.matrices[number], self.positions[number] if self.positions else 1) for number, _ in self.calls)
        return sum(2 * inputs * outputs * places for inputs, outputs, places in sizes)


def contrastive_divergence_matmuls(visible: int, hidden: int, k: int, *, persistent: bool = False) -> Matmuls:
    """Return the matmuls of one contrastive divergence step (CD-k) of an RBM.

    They are one forward pass, `k` Gibbs steps, and the statistics of both phases. Persistent chains (PCD-k) need one
    more matmul for the reconstruction, which the chains do not provide.
    """
    gibbs: list[MatmulKind] = ["down", "up"]
    reconstruction: list[MatmulKind] = ["down"] if persistent else []
    kinds: list[MatmulKind] = ["up", *reconstruction, *gibbs * k, "across", "across"]
    return Matmuls(((visible, hidden),), tuple((0, kind) for kind in kinds))


def denoising_matmuls(visible: int, hidden: int) -> Matmuls:
    """Return the matmuls of a denoising autoencoder step: encoding, decoding, backward pass and two gradient terms."""
    return Matmuls(((visible, hidden),), ((0, "up"), (0, "down"), (0, "up"), (0, "across"), (0, "across")))


def mlp_matmuls(sizes: Sequence[int]) -> Matmuls:
    """Return the matmuls of one training step of a fully connected network with layer `sizes`, input layer first."""
    return backprop_matmuls(tuple(itertools.pairwise(sizes)))


def backprop_matmuls(matrices: tuple[tuple[int, int], ...], positions: tuple[int, ...] = ()) -> Matmuls:
    """Return the matmuls of one forward and backward pass through layers with the weight shapes `matrices`.

    The gradient with respect to the network's input is not included.
    """
    calls: list[tuple[int, MatmulKind]] = [(number, "up") for number in range(len(matrices))]
    for number in reversed(range(1, len(matrices))):
        calls += [(number, "across"), (number, "down")]
    return Matmuls(matrices, (*calls, (0, "across")), positions)


def time_matmuls(matmuls: Matmuls, batch: int, precision: Precision) -> float:
    """Measure the median seconds that this process needs for `matmuls` with `batch` examples."""
    return median_seconds([make_matmul_step(matmuls, batch, precision)], STEP_TIMING_SECONDS)[0]


def make_matmul_step(matmuls: Matmuls, batch: int, precision: Precision) -> Callable[[], None]:
    """Return a function that runs `matmuls` once for `batch` examples, on preallocated operands.

    Each matmul uses the fastest available backend, or torch if the `plain` matmul backend is active.
    """
    operands, candidates = (
        _allocate_operands(matmuls, batch, _DTYPES[precision]),
        get_available_backends(_DTYPES[precision]),
    )
    candidates = {"torch": candidates["torch"]} if get_matmul_backend() == PLAIN else candidates
    distinct = dict(zip(matmuls.calls, operands, strict=True))
    best = {
        call: candidates[backends.find_fastest_backend(candidates, [call_operands[:3]], margin=1.0, seconds=0.02)]
        for call, call_operands in distinct.items()
    }

    def run() -> None:
        for call, (left, right, result, repeats) in zip(matmuls.calls, operands, strict=True):
            for _ in range(repeats):
                best[call](left, right, result)

    return run


def median_seconds(runs: Sequence[Callable[[], None]], budget: float) -> list[float]:
    """Return the median duration in seconds of each function in `runs`.

    After one warm-up round, the functions run in turn for `budget` seconds and at least three rounds. Interleaving
    them makes other load on the machine affect all of them equally.
    """
    for run in runs:
        run()
    times: list[list[float]] = [[] for _ in runs]
    end = perf_counter() + budget
    while len(times[0]) < MIN_TIMINGS or perf_counter() < end:
        for run, durations in zip(runs, times, strict=True):
            start = perf_counter()
            run()
            durations.append(perf_counter() - start)
    return [statistics.median(durations) for durations in times]


def _allocate_operands(matmuls: Matmuls, batch: int, dtype: torch.dtype) -> list[tuple[Tensor, Tensor, Tensor, int]]:
    """Return the left operand, right operand, output and repeat count of each matmul, laid out as in training.

    Image patches are processed in blocks, because a convolution does not need all of them in memory at once.
    """
    kinds: list[dict[MatmulKind, backends.Operands]] = []
    repeats = []
    for (inputs, outputs), positions in zip(matmuls.matrices, matmuls.positions or repeat(1), strict=False):
        repeats.append(max(1, round(batch * positions / _PATCHES_PER_BLOCK)) if positions > 1 else 1)
        rows = batch * positions // repeats[-1]
        kinds.append(dict(zip(get_args(MatmulKind), backends.make_operands(rows, inputs, outputs, dtype), strict=True)))
    return [(*kinds[number][kind], repeats[number]) for number, kind in matmuls.calls]


_MATMUL_MODULES = (nn.Linear, nn.Conv2d, PartialConvolution, LocallyConnected)


def trace_matmuls(network: nn.Module, pixels: int) -> Matmuls:
    """Return the matmuls of one training step of `network`, by tracing one example with `pixels` input features."""
    matrices, positions = list[tuple[int, int]](), list[int]()

    def record_shapes(module: nn.Module, _inputs: object, output: Tensor) -> None:
        weights, outputs, n_positions = (
            int(module.get_parameter("weight").numel()),
            output.shape[1],
            output[0, 0].numel(),
        )
        is_unshared = isinstance(module, LocallyConnected)  # each output position has separate weights
        matrices.append((weights // outputs // (n_positions if is_unshared else 1), outputs))
        positions.append(n_positions)

    hooks = [
        module.register_forward_hook(record_shapes)
        for module in network.modules()
        if isinstance(module, _MATMUL_MODULES)
    ]
    with evaluating(network), torch.no_grad():
        network(next(network.parameters()).new_zeros(1, pixels))
    for hook in hooks:
        hook.remove()
    return backprop_matmuls(tuple(matrices), tuple(positions))


MIN_TASK_SECONDS = 1.0  # the matmul limit is measured only for tasks that trained at least this long


@dataclass(frozen=True)
class StepWork:
    """The compute workload of one training step, used to estimate the highest possible throughput.

    Attributes:
        matmuls: Matmuls of one step on one worker.
        batch: Number of examples in that step.
        processes: Number of processes that compute steps concurrently.
    """

    matmuls: Matmuls
    batch: int
    processes: int

    def measure_limit(self, precision: Precision) -> float:
        """Measure an upper bound on training throughput, in examples per second, by timing only the matmuls.

        The bound assumes that all processes are as fast as this one.
        """
        return self.processes * self.batch / time_matmuls(self.matmuls, self.batch, precision)


def get_work_by_task(run: ResolvedRun, model: nn.Module, network: nn.Module | None) -> dict[str, StepWork]:
    """Return the matmuls per step for each stage of training, such as pretraining a DBN layer or fine-tuning.

    The keys are the task names. The result is empty for a user-defined module, whose matmuls are unknown.

    Args:
        run: The resolved run.
        model: The trained model: a DBN or another network.
        network: The supervised network: the fine-tuned copy of a DBN, `model` itself, or None for an unsupervised run.
    """
    plan = run.training.plan
    if isinstance(plan, Pretraining) and isinstance(model, DBN):
        work_by_task = {
            layer_name(number, rbm): _make_step_work(run, run.training, _pretraining_matmuls(plan, rbm))
            for number, rbm in enumerate(model.layers)
        }
        if network is not None and run.finetuning is not None:
            work_by_task[FINE_TUNING] = _make_step_work(run, run.finetuning, mlp_matmuls(_get_layer_sizes(network)))
        return work_by_task
    if run.model.kind == "mlp":
        return {TRAINING: _make_step_work(run, run.training, mlp_matmuls(_get_layer_sizes(model)))}
    if run.model.is_convolutional:
        return {TRAINING: _make_step_work(run, run.training, trace_matmuls(model, run.dataset.train.width))}
    return {}


def with_speeds(
    tasks: Sequence[dict[str, Any]], work_by_task: Mapping[str, StepWork], precision: Precision
) -> list[dict[str, Any]]:
    """Return the result summaries `tasks`, one per stage of training, with throughput metrics added.

    This call times matmuls in this process, to find the upper bound on the throughput.
    """
    return [
        task | compute_speed_metrics(task["examples"], task["seconds"], work_by_task.get(task["task"]), precision)
        for task in tasks
    ]


def compute_speed_metrics(
    examples: int, seconds: float, work: StepWork | None, precision: Precision
) -> dict[str, float | None]:
    """Return the throughput metrics of a task that processed `examples` in `seconds`.

    Unknown metrics are None. GFLOP/s requires `work`, and the matmul limit also requires a task that ran long enough.
    """
    rate = examples / seconds if seconds else None
    limit = work.measure_limit(precision) if work and seconds >= MIN_TASK_SECONDS else None
    return {
        "samples_per_second": round(rate, 1) if rate else None,
        "gflop_per_second": round(rate * work.matmuls.flop / 1e9, 3) if rate and work else None,
        "limit_samples_per_second": round(limit, 1) if limit else None,
        "fraction_of_limit": round(rate / limit, 3) if rate and limit else None,
    }


def _pretraining_matmuls(plan: Pretraining, rbm: RBM) -> Matmuls:
    if plan.corruption is not None:
        return denoising_matmuls(rbm.visible, rbm.hidden)
    return contrastive_divergence_matmuls(rbm.visible, rbm.hidden, plan.k, persistent=plan.chains > 0)


def _make_step_work(run: ResolvedRun, phase: Phase[Pretraining] | Phase[Supervision], matmuls: Matmuls) -> StepWork:
    """Return the matmuls, batch size and process count of one step in the training or fine-tuning `phase`.

    It uses the actual batch size, which can be below the requested one.
    """
    examples, workers = len(run.dataset.train), phase.workers
    steps = steps_per_epoch(examples, workers, phase.batch)
    batch = -(-shard_length(examples, 0, workers) // (steps * phase.plan.accumulate))
    parallel = run.config.parallel
    return StepWork(
        matmuls,
        batch,
        min(workers * run.model_parallel_size, run.config.layout.processes)
        if parallel.world in PROCESS_BACKENDS
        else 1,
    )


def _get_layer_sizes(network: nn.Module) -> list[int]:
    linear = [layer for layer in network.modules() if isinstance(layer, nn.Linear)]
    return [linear[0].in_features, *(layer.out_features for layer in linear)]
