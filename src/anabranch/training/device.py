"""Resolution of `auto` in `--device`, `--dtype` and `--matmul` for this machine, and selection of the GPU."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import cast, get_args

import torch
from torch import nn

from anabranch.errors import UsageError, flag
from anabranch.kernels.products import PLAIN, MatmulBackends
from anabranch.kernels.products.backends import select_backends
from anabranch.models import DBN, RBM
from anabranch.objectives import Precision
from anabranch.objectives.feedforward import find_fused_activation
from anabranch.objectives.numerics import Numerics
from anabranch.training.config.schema import Config, Device, DtypeOption
from anabranch.training.roofline import Matmuls, make_matmul_step, median_seconds
from anabranch.training.run_directory import RunDirectory
from anabranch.utils import gpus
from anabranch.utils.launch_info import local_rank
from anabranch.utils.notices import notice
from anabranch.utils.portable import find_portable
from anabranch.utils.status import logger

MIN_BFLOAT16_SPEEDUP = 1.3  # speed-up over float32 at which bfloat16 is chosen
MIN_WORK_TO_TUNE = 10**9  # weights times examples from which matmul backends are timed: an epoch of about 0.1 s
TIMING_SECONDS = 0.01  # time spent on timing matmuls

_MATMULS, _BATCH = Matmuls(((784, 500),), ((0, "up"),)), 125


def using_device(device: str, module: nn.Module | None = None) -> AbstractContextManager[None]:
    """Return a context that selects this process's GPU if `device` is "cuda" or "auto" and a GPU is available.

    Enter it before MPI starts, because UCX picks the NIC closest to the GPU that is current at that time.
    """
    return gpus.using(local_rank(), module) if uses_cuda(device) else nullcontext()


def resolve_device(config: Config) -> Config:
    """Return `config` with the device that "auto" stands for, and make this process's GPU the current one."""
    training = config.training
    if training.device in ("auto", "cuda", "mps", "xpu"):
        training = replace(training, device=_choose_device(config))
    if training.dtype == "tf32" and training.device == "cpu":
        notice("dtype tf32 applies only to GPUs. Using float32 on the CPU.")
    return replace(config, training=training)


def _choose_device(config: Config) -> Device:
    requested = config.training.device
    portable = None if requested == "cuda" or gpus.count() else find_portable()
    if requested not in ("auto", "cuda") and not (portable and portable.type == requested):
        raise UsageError(
            f"torch finds no {requested} device. Use {flag('device', 'auto')}, or install its build for that."
        )
    problem, remedy = _find_portable_obstacle(config, portable) if portable else gpus.find_obstacle(local_rank())
    if problem and requested != "auto":
        raise UsageError(f"{flag('device', requested)} does not work, because {problem}. {remedy}")
    if problem:
        notice(f"Training runs on the CPU, because {problem}. {remedy}")
        return "cpu"
    if portable:  # The option has no name for the device of a plug-in.
        return cast(Device, portable.type) if portable.type in get_args(Device) else "auto"
    if requested == "auto" and not gpus.count():
        if not local_rank():
            logger.info("device auto: using the CPU, because torch finds no GPU")
        return "cpu"
    gpus.select(local_rank())
    return "cuda"


def _find_portable_obstacle(config: Config, device: torch.device) -> tuple[str, str]:
    needs = {
        "only language models and your own modules": config.model.description.is_built_in,
        "only one worker in one process": (config.parallel.workers or 1) > 1 or config.parallel.model_parallel != 1,
        "nothing in float64": config.training.dtype == "float64",
    }
    limit = next((text for text, applies in needs.items() if applies), "")
    return (f"the {device.type} device trains {limit}", f"Pass {flag('device', 'cpu')}.") if limit else ("", "")


def uses_cuda(device: str) -> bool:
    """Return whether the option `device` selects a GPU of CUDA on this machine."""
    return device in ("auto", "cuda") and gpus.count() > 0 and not gpus.find_obstacle(local_rank())[0]


def warn_if_device_changed(folder: RunDirectory, config: Config) -> None:
    """Warn if the run in `folder` is resumed on a different device type than it started on."""
    original, current = folder.read_config().training.device, config.training.device
    if original != current:
        notice(f"The run in {folder.path} started on {original} and resumes on {current}, so rounding will differ.")


@dataclass(frozen=True)
class MatmulRates:
    """The matmul throughput of this process with its current thread count, in GFLOP/s."""

    float32: float
    bfloat16: float

    @property
    def choice(self) -> Precision:
        """The precision for `--dtype auto`: bf16-mixed if bfloat16 matmuls are sufficiently faster, else float32."""
        return "bf16-mixed" if self.bfloat16 >= MIN_BFLOAT16_SPEEDUP * self.float32 else "float32"

    @property
    def message(self) -> str:
        """A log line with the selected precision and the measured throughputs."""
        rates = f"matmul: bfloat16 {self.bfloat16:.0f}, float32 {self.float32:.0f} GFLOP/s"
        return f"dtype auto: {self.choice} ({rates})"


def resolve_cpu_precision(requested: DtypeOption) -> Precision:
    """Return the requested precision. For "auto", time CPU matmuls to choose one, and log the choice."""
    if requested != "auto":
        return requested
    rates = measure_matmul_rates()
    logger.info(rates.message)
    return rates.choice


def resolve_gpu_precision(requested: DtypeOption) -> Precision:
    """Return the requested precision. For "auto", choose bf16-mixed if the GPU supports bfloat16 natively."""
    if requested != "auto":
        return requested
    choice: Precision = "bf16-mixed" if gpus.count() and gpus.has_bfloat16(torch.device("cuda")) else "float32"
    logger.info(f"dtype auto: {choice}")
    return choice


def measure_matmul_rates() -> MatmulRates:
    """Time a [125, 784] × [784, 500] matmul in float32 and in bfloat16, which takes a few hundredths of a second."""
    runs = [make_matmul_step(_MATMULS, _BATCH, "float32"), make_matmul_step(_MATMULS, _BATCH, "bf16-mixed")]
    float32, bfloat16 = (_BATCH * _MATMULS.flop / seconds / 1e9 for seconds in median_seconds(runs, TIMING_SECONDS))
    return MatmulRates(float32, bfloat16)


def resolve_matmul(
    numerics: Numerics, network: nn.Module, examples: int, batch: int, *, fused: bool = True
) -> Numerics:
    """Return `numerics` with an "auto" matmul backend replaced by the fastest one for `network`.

    The choice is made for the network's largest layer.

    An explicit choice is validated and kept. `fused` is whether the loss and the parallelism allow the built-in fused
    forward and backward passes of a dense network.
    """
    supported = numerics.device.type == "cpu" and (
        isinstance(network, DBN | RBM) or (fused and find_fused_activation(network))
    )
    if numerics.matmul != "auto":
        MatmulBackends.named(numerics.matmul, numerics.matmul_dtype)
        if not supported and numerics.matmul != PLAIN:
            notice(
                f"The matmul backend {numerics.matmul} applies only to RBMs and dense classifiers on a CPU. "
                "Using torch's matmul instead."
            )
        return numerics
    shapes = [p.shape for p in network.parameters() if p.dim() == 2] if supported else []
    if examples * sum(shape.numel() for shape in shapes) < MIN_WORK_TO_TUNE:
        return replace(numerics, matmul=PLAIN)
    outputs, inputs = max(shapes, key=torch.Size.numel)
    return replace(numerics, matmul=select_backends(batch, inputs, outputs, numerics.matmul_dtype))
