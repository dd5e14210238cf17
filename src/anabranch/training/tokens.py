"""The speed of a model on token sequences: tokens per second, and model FLOPs utilization (MFU).

MFU is defined as in `plan`: the FLOPs of the forward and backward pass, without recomputation, as a share of what all
devices of all workers could do at most. Attention counts in full, even if a causal mask halves the work.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator, Json, get_untimed
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.errors import UsageError
from anabranch.models.meta import MetaWeights, batch_for_meta, copy_to_meta
from anabranch.models.trial import leaving_no_trace
from anabranch.objectives import Loss, Precision
from anabranch.objectives.model_loss import ModelLoss, call_module, logits_of, loss_of
from anabranch.training.inspection.input_types import without_compilation
from anabranch.training.inspection.model_checks import trial_rows
from anabranch.training.language import build_language_model, get_context
from anabranch.training.roofline import measure_peak_gflops
from anabranch.training.run import ResolvedRun
from anabranch.training.work_meter import MeasuredWork, WorkMeter
from anabranch.types import Batch
from anabranch.utils import gpus
from anabranch.utils.accelerators import get_accelerator
from anabranch.utils.cores import get_cpu_limits
from anabranch.utils.formatting import format_count
from anabranch.utils.platforms import release_free_memory
from anabranch.utils.torch_compat import list_module_hooks, tree_leaves

MIN_COUNTED_SECONDS = 1.0  # Counting FLOPs and measuring a CPU's peak would noticeably delay a shorter call of `fit`.
_LIBRARIES = ("torch.", "transformers.", "peft.", "anabranch.")


class Processor(NamedTuple):
    """The device or cores on which one rank computes.

    Attributes:
        host: Name of the machine.
        process: Process id. Several ranks may take turns in one process.
        threads: Number of torch threads.
        cores: Indices of the cores that the process may run on.
        quotas: CPU limits in cores, by control group.
        gpu: Product name of the GPU, or "" on a CPU.
        gpu_id: An id that differs between the GPUs of a machine.
    """

    host: str
    process: int
    threads: int
    cores: list[int]
    quotas: dict[str, float]
    gpu: str = ""
    gpu_id: str = ""


@dataclass(frozen=True)
class Peak:
    """The peak rate of all workers' devices, in `flop_per_second`, and a `source` that says how it was found."""

    flop_per_second: float
    source: str


def find_peak(processors: Sequence[Processor], precision: Precision) -> Peak | None:
    """Return the total peak rate of `processors`, or None if it is unknown. Shared GPUs and cores count once."""
    if all(each.gpu for each in processors):
        names = Counter({(each.host, each.gpu_id): each.gpu for each in processors}.values())
        try:
            sheets = [(get_accelerator(name), count) for name, count in names.items()]
            rate = sum(count * sheet.get_peak_rate(precision) for sheet, count in sheets)
        except UsageError:  # an unknown GPU, or a precision without a known rate
            return None
        return Peak(rate, "data sheet of " + " and ".join(f"{count} x {sheet.name}" for sheet, count in sheets))
    if any(each.gpu for each in processors):
        return None
    hosts = defaultdict[str, dict[int, Processor]](dict)
    for each in processors:
        hosts[each.host][each.process] = each
    cores = sum(_count_busy_cores(list(processes.values())) for processes in hosts.values())
    source = f"measured matmul rate of {format_count(cores, 'CPU core')}"
    return Peak(cores * _measure_core_peak(precision), source)


@cache
def _measure_core_peak(precision: Precision) -> float:
    return 1e9 * measure_peak_gflops(precision)


def _count_busy_cores(processes: Sequence[Processor]) -> int:
    """Return the number of cores that the `processes` of one machine can use at the same time."""
    limits = [sum(each.threads for each in processes), len({core for each in processes for core in each.cores})]
    shared_groups = set.intersection(*(set(each.quotas) for each in processes))
    return max(1, min(*limits, *(round(processes[0].quotas[group]) for group in shared_groups)))


def count_step_flops(module: nn.Module, batch: Batch, loss: Loss | None = None) -> float | None:
    """Return the FLOPs per example of a forward and backward pass, without recomputation, or None if some are unknown.

    The weights of `module` must be on the meta device.
    """
    from anabranch.models.meta_kernels import FusedKernels  # Only runs on tokens need torch's FLOP formulas.
    from anabranch.models.operation_counter import OperationCounter

    counter = OperationCounter(module)
    with without_compilation(module), leaving_no_trace(module), torch.enable_grad():
        if not module.training:
            module.train()
        with MetaWeights(), counter, FusedKernels(counter):  # type: ignore[no-untyped-call]
            output = call_module(module, batch_for_meta(batch), loss)
            own_loss = loss_of(output)
            outputs = tree_leaves(logits_of(output)) if own_loss is None else [own_loss]
            roots = [x for x in outputs if isinstance(x, Tensor) and x.requires_grad]
            counter.is_backward = True
            torch.autograd.backward(roots, [torch.ones_like(root) for root in roots])
    flops = sum(layer.forward_flops + layer.backward_flops for layer in counter.layers) - counter.recomputed_flops
    return None if counter.uncounted or not flops else flops / len(batch)


class TokenMeter:
    """A converter from the examples per second of a run to its tokens per second and MFU.

    Attributes:
        length: Tokens per example, including padding.
        workers: Number of workers that take each step together, or None if they are asynchronous.
    """

    def __init__(self, run: ResolvedRun, batch: Batch, length: int, processors: Sequence[Processor]) -> None:
        self.length = length
        self.workers = None if run.training.capabilities.asynchronous else run.workers
        self._run, self._batch, self._processors = run, batch, processors
        self._flop: float | None = None  # per example
        self._peak: Peak | None = None

    @classmethod
    def for_run(cls, run: ResolvedRun, comm: Communicator, *, virtual: bool) -> "TokenMeter | None":
        """Return the run's meter, or None unless it trains on token sequences of one length. Collective.

        Only rank 0 can compute the MFU, and only if the run is not on a simulated cluster (`virtual`).
        """
        if run.model.is_built_in:
            return None
        processors = [] if virtual else _gather_processors(run, comm)
        if run.model.is_language_model:
            tokens = torch.zeros(1, get_context(run.model), dtype=torch.int64, device="cpu")
            return cls(run, Batch(tokens, tokens), tokens.shape[1], processors)
        sample = _find_token_batch(run) if comm.rank == 0 else None
        return cls(run, *sample, processors) if sample else None

    def prepare_for_trackers(self, module: nn.Module) -> None:
        """Prepare the MFU before training if a tracker will log it. `module` is this rank's model, or its shard."""
        options, is_whole = self._run.config.run, self._run.model_parallel_size == 1
        if (options.tensorboard or options.track) and (is_whole or self._run.model.is_language_model):
            self._prepare_mfu(module)

    def _prepare_mfu(self, network: nn.Module) -> None:
        """Count the model's FLOPs and find the peak, unless that has been tried. This may take a few seconds."""
        processors, self._processors = self._processors, ()
        if not processors:
            return
        release_free_memory()  # The imports below would otherwise come on top of the memory of training.
        with suppress(Exception):  # A module may need the values of its tensors, or hold something uncopyable.
            self._flop = self._count_flops(network)
        if self._flop:
            self._peak = find_peak(processors, self._run.numerics.precision)

    def _count_flops(self, network: nn.Module) -> float | None:
        if self._run.model.is_language_model:  # `network` may be a shard.
            return count_step_flops(build_language_model(self._run.model, on_meta=True), self._batch, ModelLoss())
        if _has_user_hooks(network):  # They would be called with meta tensors.
            return None
        module, loss = copy_to_meta(network, self._run.user_objects.loss)
        return count_step_flops(module, self._batch, loss)

    def compute_mfu(self, examples_per_second: float) -> float | None:
        """Return the MFU at a rate of all workers together, or None if the FLOPs or the peak are not known."""
        mfu = self._flop and self._peak and examples_per_second * self._flop / self._peak.flop_per_second
        # Above 1, the model computes in a faster precision than the run's, or skips operations that were counted.
        return mfu if isinstance(mfu, float) and 0 < mfu <= 1 else None

    def summarize(self, task: dict[str, Any], meter: WorkMeter, network: nn.Module) -> dict[str, Any]:
        """Return the entries of the run's summary for the finished `task`.

        The MFU covers only what `meter` has measured, because the work before a resume may have run on other devices.
        """
        mfu, span = None, meter.by_task.get(task["task"])
        if span is None and meter.own_rest and self.workers:  # Pretraining often has only one epoch.
            span = MeasuredWork(self.workers * meter.own_rest.examples, meter.own_rest.seconds)
        if span and span.seconds:
            if self._run.model.is_language_model or span.seconds >= MIN_COUNTED_SECONDS:
                self._prepare_mfu(network)
            mfu = self.compute_mfu(span.examples / span.seconds)
        tokens, peak = task["examples"] * self.length, self._peak if mfu else None
        return {
            "tokens": tokens,
            "tokens_per_second": round(tokens / task["seconds"], 1) if task["seconds"] else None,
            "flop_per_token": self._flop and self._flop / self.length,
            "mfu": mfu and float(f"{mfu:.4g}"),
            "mfu_peak_flop_per_second": peak and round(peak.flop_per_second),
            "mfu_peak_source": peak and peak.source,
        }


def _gather_processors(run: ResolvedRun, comm: Communicator) -> list[Processor]:
    """Return the processors of the workers' ranks on rank 0, and an empty list on the other ranks. Collective."""
    limits, device = get_cpu_limits(), run.numerics.device
    processor = Processor(limits.host, os.getpid(), torch.get_num_threads(), limits.cores, dict(limits.quotas))
    if device.type != "cpu":
        processor = processor._replace(gpu=gpus.name(device), gpu_id=gpus.get_id(device))
    gathered = cast(list[list[Any]] | None, get_untimed(comm).gather(cast(Json, list(processor))))
    return [Processor(*each) for each in (gathered or [])[run.server_ranks :]]


def _find_token_batch(run: ResolvedRun) -> tuple[Batch, int] | None:
    """Return a batch for a user's module and its tokens per example, or None unless all examples have that many.

    Integer inputs may also be categories. They count as tokens if they are named `input_ids` or have one label each.
    """
    train = run.dataset.train
    lazy = train if isinstance(train, LazyExamples) else None
    if not len(train) or not (train.ids or (lazy and lazy.description)) or (lazy and lazy.is_collated):
        return None
    batch = train.take(trial_rows(train), run.numerics.weight_dtype)
    named = batch.inputs[1].get("input_ids") if batch.inputs else None
    tokens = batch.x if named is None else named
    has_token_labels = batch.y is not None and batch.y.shape == tokens.shape and not batch.y.is_floating_point()
    is_sequence = tokens.ndim == 2 and tokens.shape[1] > 1 and not tokens.is_floating_point()
    return (batch, tokens.shape[1]) if is_sequence and (named is not None or has_token_labels) else None


def _has_user_hooks(module: nn.Module) -> bool:
    for part in module.modules():
        for hook in list_module_hooks(part):
            function = hook.func if isinstance(hook, partial) else hook
            if not str(getattr(function, "__module__", "")).startswith(_LIBRARIES):
                return True
    return False
