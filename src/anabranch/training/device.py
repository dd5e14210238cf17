"""What auto stands for in `--device`, `--dtype` and `--products` on this machine, and the GPU of this process."""

from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace

import torch
from torch import nn

from anabranch.kernels.products import PLAIN, Ways
from anabranch.kernels.products.backends import remembered
from anabranch.models import DBN, RBM
from anabranch.objectives import Precision
from anabranch.objectives.feedforward import units_of
from anabranch.objectives.numerics import Numerics
from anabranch.training.config.schema import Arithmetic, Config
from anabranch.training.config.tables import stored_config
from anabranch.training.roofline import Products, median_seconds, step
from anabranch.training.run_directory import RunDirectory
from anabranch.utils import gpus
from anabranch.utils.launch_info import local_rank
from anabranch.utils.notices import notice
from anabranch.utils.status import logger

FASTER = 1.3  # times as fast as float32 is fast
WORTH_A_TRIAL = 10**9  # weights times examples: an epoch of a tenth of a second
SECONDS = 0.01  # of timing

_PRODUCTS, _BATCH = Products(((784, 500),), ((0, "up"),)), 125


def using_device(device: str, module: nn.Module | None = None) -> AbstractContextManager[None]:
    """Return a context that selects the GPU for a call from a Python program, if `device` asks for one.

    Enter it before MPI starts: UCX picks the network card nearest to the GPU that is current then.
    """
    return gpus.using(local_rank(), module) if device in ("auto", "cuda") and gpus.count() else nullcontext()


def with_device(config: Config) -> Config:
    """`config` with its device decided. On a GPU, "cuda" means this process's own from now on.

    Args:
        config: all options.
    """
    training = config.training
    if training.device == "auto" and not gpus.count():
        logger.info("device auto: the CPU, for torch sees no GPU")
        training = replace(training, device="cpu")
    if training.device in ("auto", "cuda"):
        gpus.take(local_rank())
        training = replace(training, device="cuda")
    if training.dtype == "tf32" and training.device == "cpu":
        notice("dtype tf32 is for GPUs: on the CPU it is float32.")
    return replace(config, training=training)


def tell_moved(folder: RunDirectory, config: Config) -> None:
    """A notice where the run in `folder` began on another device than it goes on."""
    began, now = stored_config(folder.config).training.device, config.training.device
    if began != now:
        notice(f"the run in {folder.path} began on {began} and goes on on {now}, which rounds otherwise.")


@dataclass(frozen=True)
class Rates:
    """Of this process's matrix products, on its threads, in GFLOP/s."""

    float32: float
    bfloat16: float

    @property
    def choice(self) -> Precision:
        """What auto stands for where these were measured."""
        return "bf16-mixed" if self.bfloat16 >= FASTER * self.float32 else "float32"

    @property
    def sentence(self) -> str:
        """The choice and its reason."""
        rates = f"matrix products: bfloat16 {self.bfloat16:.0f}, float32 {self.float32:.0f} GFLOP/s"
        return f"dtype auto: {self.choice} ({rates})"


def decided(asked: Arithmetic) -> Precision:
    """`asked`; or, where that is auto, what suits this machine's processor, which is said in one line."""
    if asked != "auto":
        return asked
    rates = measured_rates()
    logger.info(rates.sentence)
    return rates.choice


def decided_on_gpu(asked: Arithmetic) -> Precision:
    """As `decided`, for a GPU, which is not timed: one that has bfloat16 products is fast with them."""
    if asked != "auto":
        return asked
    choice: Precision = "bf16-mixed" if torch.cuda.is_bf16_supported(including_emulation=False) else "float32"
    logger.info(f"dtype auto: {choice}")
    return choice


def measured_rates() -> Rates:
    """Of a product [125, 784] × [784, 500], timed for some hundredths of a second."""
    runs = [step(_PRODUCTS, _BATCH, "float32"), step(_PRODUCTS, _BATCH, "bf16-mixed")]
    float32, bfloat16 = (_BATCH * _PRODUCTS.flop / seconds / 1e9 for seconds in median_seconds(runs, SECONDS))
    return Rates(float32, bfloat16)


def with_products(numerics: Numerics, network: nn.Module, examples: int, batch: int, *, fused: bool = True) -> Numerics:
    """With the ways to multiply that suit the largest layer of `network`, unless they were chosen.

    `fused` says whether the loss and the ranks allow our own passes through a dense network.
    """
    ours = numerics.device.type == "cpu" and (isinstance(network, DBN | RBM) or (fused and units_of(network)))
    if numerics.products != "auto":
        Ways.named(numerics.products, numerics.patterns)
        if not ours and numerics.products != PLAIN:
            notice(f"products {numerics.products} are for RBMs and dense classifiers on a CPU: torch multiplies here.")
        return numerics
    shapes = [p.shape for p in network.parameters() if p.dim() == 2] if ours else []
    if examples * sum(shape.numel() for shape in shapes) < WORTH_A_TRIAL:
        return replace(numerics, products=PLAIN)
    outputs, inputs = max(shapes, key=torch.Size.numel)
    return replace(numerics, products=remembered(batch, inputs, outputs, numerics.patterns))
