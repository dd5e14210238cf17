"""Turn a row of published step times into a model profile and a layout, and predict its step.

`published_scaling.py` uses this module. What a row does not state follows the conventions of its time and framework.
"""

import math
import re
from collections.abc import Mapping

from anabranch.errors import UsageError
from anabranch.planning import TransformerSizes
from anabranch.simulation import ModelProfile, WorkerLayout, estimate_step
from anabranch.simulation.profiles import LayerProfile
from published_hardware import cluster_of

Row = Mapping[str, str]

VOCABULARY = 51_200
PATCH_PIXELS = 16
# A network without sizes is taken to be like ResNet-50 at 224 pixels, until calibration scales its time.
IMAGE_LAYERS, FLOPS_PER_PARAMETER, FLOPS_PER_ACTIVATION_BYTE = 50, 320, 100
# A row that mostly communicates says little about computation, so it may change the speed only within these bounds.
COMMUNICATION_SHARE, CAUTIOUS_SPEEDS, ALL_SPEEDS = 0.5, (0.7, 1.4), (1e-3, 1e3)

_IMAGE_MODELS = r"resne|vgg|inception|alexnet|googlenet|(dense|mobile|efficient|reg)net|convnext|vit\b|deit|swin"


def predict_step(row: Row, speed: float = 1.0) -> float:
    """Return the seconds of the row's step, if computation is `speed` times as fast as modeled.

    Raises:
        UsageError: If the row cannot be expressed.
    """
    layout = read_layout(row)
    batch = int(read_number(row, "global_batch", (layout.microbatch or 0) * layout.data))
    return estimate_step(read_profile(row), cluster_of(row), layout, batch, speed=speed).seconds


def calibrate_speed(row: Row, seconds: float) -> float:
    """Return the speed of computation at which the row's step takes the measured `seconds`."""
    if not seconds > 0:
        raise UsageError("The row has no step_seconds. Fill in that column.")
    communicates = predict_step(row, ALL_SPEEDS[1]) > COMMUNICATION_SHARE * min(seconds, predict_step(row))
    low, high = CAUTIOUS_SPEEDS if communicates and read_profile(row).transformer else ALL_SPEEDS
    while high > 1.0001 * low:
        middle = math.sqrt(low * high)
        low, high = (middle, high) if predict_step(row, middle) > seconds else (low, middle)
    return low


def predict_linearly(row: Row, reference: Row, seconds: float) -> float | None:
    """Return the seconds of the row's step if every GPU were as productive as in the `reference` row."""
    work, known = (
        math.prod(read_number(each, name, 1) for name in ("global_batch", "parameters")) / read_number(each, "gpus", 1)
        for each in (row, reference)
    )
    return seconds * work / known or None


def read_layout(row: Row) -> WorkerLayout:
    """Return the parallelism that a row describes."""
    framework, checkpointing = _read_text(row, "framework"), _read_text(row, "activation_checkpointing")
    tensor, pipeline = int(read_number(row, "tensor_parallel", 1)), int(read_number(row, "pipeline_parallel", 1))
    gpus = int(read_number(row, "gpus"))
    data = int(read_number(row, "data_parallel", gpus // (tensor * pipeline)))
    if gpus and gpus != data * tensor * pipeline:
        raise UsageError(f"The degrees of parallelism {data} x {tensor} x {pipeline} do not make {gpus} GPUs.")
    is_unstated_fsdp = "fsdp" in framework and not row.get("zero_stage")
    zero = 3 if is_unstated_fsdp else int(read_number(row, "zero_stage"))
    # Megatron-LM has blocking sends and one allreduce after the backward pass, unless it shards its optimizer.
    blocks = ("megatron" in framework and not zero) or re.search(r"(no|not|without|non)[ -]overlap", framework)
    is_off = checkpointing in ("", "none", "no", "false", "off", "0", "unknown")
    return WorkerLayout(
        data,
        tensor,
        pipeline,
        chunks=int(read_number(row, "pipeline_chunks", 1)) if pipeline > 1 else 1,
        schedule="gpipe" if "gpipe" in framework else "1f1b",
        zero=zero,
        microbatch=int(read_number(row, "microbatch")) or None,
        recomputation="none" if is_off else "selective" if re.search("select|partial", checkpointing) else "full",
        sequence_parallel=bool(re.search("sequence.parallel", framework)),
        overlap=not blocks,
        dtype=_read_dtype(row),
        gradient_dtype={2: "fp16", 4: "fp32", 8: "fp64"}.get(int(read_number(row, "gradient_bytes_per_value"))),
        optimizer_states=2 if read_number(row, "hidden") else 1,
    )


def read_profile(row: Row) -> ModelProfile:
    """Return the profile of a transformer if the row has its sizes, and else one of equal layers."""
    parameters, length = read_number(row, "parameters"), int(read_number(row, "sequence_length"))
    layers, hidden = int(read_number(row, "layers")), int(read_number(row, "hidden"))
    is_image = re.search(_IMAGE_MODELS, _read_text(row, "model"))
    if not (layers and hidden):
        if not parameters:
            raise UsageError("The row has neither parameters nor layers and hidden. Fill in one of them.")
        per_parameter = FLOPS_PER_PARAMETER * ((length or 224) / 224) ** 2 if is_image or not length else 2 * length
        size = round(parameters / IMAGE_LAYERS)
        flops, traffic = per_parameter * size, per_parameter * size / FLOPS_PER_ACTIVATION_BYTE
        layer = LayerProfile("layer", size, size, flops, 2 * flops, traffic, traffic / 2, traffic / 4)
        return ModelProfile(row.get("model") or "model", (layer,) * IMAGE_LAYERS)

    # The embedding and the MLP take up the parameters that attention leaves.
    parameters = parameters or (12 * layers * hidden + VOCABULARY) * hidden
    vocabulary = int(min(VOCABULARY, max(1000, parameters / hidden - 12 * layers * hidden)))
    ffn = max(1, round((parameters / hidden - vocabulary) / (2 * layers) - 2 * hidden))
    tensor = int(read_number(row, "tensor_parallel", 1))
    heads = tensor * max(1, round(hidden / (128 if hidden >= 2048 else 64) / tensor))
    # FlashAttention became the norm at about the same time as bf16.
    is_fused = _read_dtype(row) in ("bf16", "fp8") or re.search("flash|sdpa|fsdp", _read_text(row, "framework"))
    return TransformerSizes(
        layers,
        hidden,
        heads,
        ffn=ffn,
        vocabulary=vocabulary,
        sequence_length=max(1, length // PATCH_PIXELS) ** 2 if is_image else length or 2048,
        fused_attention=bool(is_fused),
        head_size=max(1, round(hidden / heads)),
    ).to_profile()


def read_number(row: Row, column: str, default: float = 0.0) -> float:
    """Return the positive number in a cell, or `default` if it has none."""
    try:
        number = float(row.get(column) or 0)
    except ValueError:
        return default
    return number if 0 < number < math.inf else default


def _read_dtype(row: Row) -> str:
    text = _read_text(row, "precision")
    patterns = {"fp8": "fp8|float8", "bf16": "bf16|bfloat", "fp16": "16|amp|mixed|half", "tf32": "tf32", "fp64": "64"}
    return next((dtype for dtype, pattern in patterns.items() if re.search(pattern, text)), "fp32")


def _read_text(row: Row, column: str) -> str:
    return (row.get(column) or "").strip().lower()
