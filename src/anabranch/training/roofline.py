"""Training speed as a fraction of the processor's peak.

Each matmul of a layer takes 2 · n · inputs · outputs floating-point operations (FLOP) for n examples. That is the dense
equivalent. Only the operations that were executed are compared with the peak, so skipped zeros cannot raise the
fraction above 1.

The three kinds of matmul are named as in `kernels.products`: "up" is the forward pass, "down" is the backward pass to
the inputs, and "across" is the weight gradient.
"""

import itertools
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from itertools import repeat
from time import perf_counter
from typing import Any, Literal, get_args

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from anabranch.comm.processes import PROCESS_BACKENDS
from anabranch.data.sharding import shard_length, steps_per_epoch
from anabranch.kernels.products import PLAIN, backends, get_matmul_backend
from anabranch.kernels.products.backends import get_available_backends
from anabranch.models import DBN, RBM
from anabranch.models.convolutional.modules import LocallyConnected, PartialConvolution
from anabranch.models.modes import evaluating
from anabranch.objectives import Precision
from anabranch.objectives.numerics import Numerics
from anabranch.training.plans import FINE_TUNING, TRAINING, Phase
from anabranch.training.pretrain import Pretraining, layer_name
from anabranch.training.run import ResolvedRun
from anabranch.training.supervise import Supervision
from anabranch.training.work_meter import MeasuredWork

MatmulKind = Literal["up", "down", "across"]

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
        unpadded: Fraction of each matrix's operations that read an input and not zero padding. Empty means all.
    """

    matrices: tuple[tuple[int, int], ...]
    calls: tuple[tuple[int, MatmulKind], ...]
    positions: tuple[int, ...] = ()
    unpadded: tuple[float, ...] = field(default=(), compare=False)

    @property
    def flop_by_call(self) -> list[int]:
        """The dense-equivalent floating-point operations per example of each call."""
        sizes = ((*self.matrices[number], self.positions[number] if self.positions else 1) for number, _ in self.calls)
        return [2 * inputs * outputs * places for inputs, outputs, places in sizes]

    @property
    def flop(self) -> int:
        """The dense-equivalent floating-point operations per example."""
        return sum(self.flop_by_call)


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
    matrices, positions, unpadded = list[tuple[int, int]](), list[int](), list[float]()

    def record_shapes(module: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
        weights, outputs, n_positions = (
            int(module.get_parameter("weight").numel()),
            output.shape[1],
            output[0, 0].numel(),
        )
        is_unshared = isinstance(module, LocallyConnected)  # each output position has separate weights
        matrices.append((weights // outputs // (n_positions if is_unshared else 1), outputs))
        positions.append(n_positions)
        unpadded.append(_measure_unpadded(module, inputs[0]) if isinstance(module, nn.Conv2d) else 1.0)

    hooks = [
        module.register_forward_hook(record_shapes)
        for module in network.modules()
        if isinstance(module, _MATMUL_MODULES)
    ]
    with evaluating(network), torch.no_grad():
        network(next(network.parameters()).new_zeros(1, pixels))
    for hook in hooks:
        hook.remove()
    return replace(backprop_matmuls(tuple(matrices), tuple(positions)), unpadded=tuple(unpadded))


def _measure_unpadded(layer: nn.Conv2d, x: Tensor) -> float:
    """Return the fraction of a convolution's products that lie inside the image `x`. oneDNN skips the others."""
    image, kernel = (torch.ones(1, 1, *shape, device="cpu") for shape in (x.shape[2:], layer.kernel_size))
    return float(F.conv2d(image, kernel, None, layer.stride, layer.padding, layer.dilation).mean()) / kernel.numel()


MIN_TASK_SECONDS = 1.0  # the peak is measured only for tasks that trained at least this long


@dataclass(frozen=True)
class StepWork:
    """The compute workload of one training step, used to count its operations.

    Attributes:
        matmuls: Matmuls of one step on one worker.
        batch: Number of examples in that step.
        processes: Number of processes that compute steps concurrently.
        chains: Number of persistent Gibbs chains, which replace the batch in the negative phase.
        reconstructs: Whether a step with persistent chains also reconstructs the batch.
    """

    matmuls: Matmuls
    batch: int
    processes: int
    chains: int = 0
    reconstructs: bool = True

    @property
    def flop_by_call(self) -> list[float]:
        """The dense-equivalent floating-point operations per example of each matmul."""
        flop: list[float] = list(self.matmuls.flop_by_call)
        if self.chains:  # see `contrastive_divergence_matmuls` for the order
            flop[2:-1] = [each * self.chains / self.batch for each in flop[2:-1]]
            flop[1] *= self.reconstructs
        return flop

    def count_executed_flop(self, backend: str = PLAIN, tiled_fraction: float | None = None) -> float | None:
        """Return the floating-point operations per example that the matmul `backend` executed.

        `tiled_fraction` is the fraction that `tiled` did not skip. The result is None if it is needed but unknown.
        """
        names = dict(zip(get_args(MatmulKind), itertools.cycle(backend.split(","))))
        total, unpadded = 0.0, self.matmuls.unpadded
        for (number, kind), flop in zip(self.matmuls.calls, self.flop_by_call, strict=True):
            fraction = unpadded[number] if unpadded else tiled_fraction if names[kind] == "tiled" else 1.0
            if fraction is None:
                return None
            total += fraction * flop
        return total


def measure_peak_gflops(precision: Precision, threads: int = 1) -> float:
    """Measure the peak GFLOP/s of `threads` threads, each as fast as one thread that runs alone.

    All matmuls of a step have the same dtype, so one peak applies to them.
    """
    from anabranch.kernels.products.peak import measure_peak  # imports Numba

    return threads * measure_peak(_DTYPES[precision]) / 1e9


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
            layer_name(number, rbm): _make_pretraining_work(run, plan, rbm) for number, rbm in enumerate(model.layers)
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
    tasks: Sequence[dict[str, Any]],
    work_by_task: Mapping[str, StepWork],
    measured: Mapping[str, MeasuredWork],
    numerics: Numerics,
) -> list[dict[str, Any]]:
    """Return the result summaries `tasks`, one per stage of training, with throughput metrics added.

    This call measures the processor's peak if a task ran long enough.
    """
    get_peak = cache(partial(measure_peak_gflops, numerics.precision, torch.get_num_threads()))
    summaries = []
    for task in tasks:
        work, span = work_by_task.get(task["task"]), measured.get(task["task"])
        rate = task["examples"] / task["seconds"] if task["seconds"] else None
        speeds = {
            "samples_per_second": round(rate, 1) if rate else None,
            "gflop_per_second": round(rate * sum(work.flop_by_call) / 1e9, 3) if rate and work else None,
        }
        summaries.append(task | speeds | _compare_with_peak(work, span, numerics.matmul, get_peak))
    return summaries


def _compare_with_peak(
    work: StepWork | None, span: MeasuredWork | None, backend: str, get_peak: Callable[[], float]
) -> dict[str, float | None]:
    """Return the metrics that are based on the executed operations. Unknown metrics are None."""
    executed = peak = limit = None
    if work and span and span.seconds and (flop := work.count_executed_flop(backend, span.tiled_fraction)):
        executed = span.examples / span.seconds * flop / 1e9
        if span.seconds >= MIN_TASK_SECONDS:
            peak = work.processes * get_peak()
            limit = peak * 1e9 / flop
    return {
        "executed_gflop_per_second": round(executed, 3) if executed else None,
        "peak_gflop_per_second": round(peak, 3) if peak else None,
        "limit_samples_per_second": round(limit, 1) if limit else None,
        "fraction_of_limit": round(executed / peak, 3) if executed and peak else None,
    }


def _make_pretraining_work(run: ResolvedRun, plan: Pretraining, rbm: RBM) -> StepWork:
    if plan.corruption is not None:
        return _make_step_work(run, run.training, denoising_matmuls(rbm.visible, rbm.hidden))
    matmuls = contrastive_divergence_matmuls(rbm.visible, rbm.hidden, plan.k, persistent=plan.chains > 0)
    # These options select `MaximumLikelihood`, which reconstructs only a few examples.
    is_general = plan.centred or plan.temperatures > 1 or rbm.groups or rbm.learns_variance
    return replace(_make_step_work(run, run.training, matmuls), chains=plan.chains, reconstructs=not is_general)


def _make_step_work(run: ResolvedRun, phase: Phase[Pretraining] | Phase[Supervision], matmuls: Matmuls) -> StepWork:
    """Return the matmuls, batch size and process count of one step in the training or fine-tuning `phase`.

    It uses the actual batch size, which can be below the requested one.
    """
    dataset = run.dataset.for_pretraining if isinstance(phase.plan, Pretraining) else run.dataset
    examples, workers = len(dataset.train), phase.workers
    parallel = run.config.parallel
    steps = steps_per_epoch(examples, min(workers, parallel.batches_per_step), phase.batch)
    batch = -(-shard_length(examples, 0, workers) // (steps * phase.plan.accumulate))
    return StepWork(
        matmuls,
        batch,
        min(workers * run.model_parallel_size, run.config.layout.processes)
        if parallel.backend in PROCESS_BACKENDS
        else 1,
    )


def _get_layer_sizes(network: nn.Module) -> list[int]:
    linear = [layer for layer in network.modules() if isinstance(layer, nn.Linear)]
    return [linear[0].in_features, *(layer.out_features for layer in linear)]
