"""The outputs of a user's module for a few synthetic inputs, which are stored with its weights to recognize it.

Weights fit every module with the same names and shapes, so an edited `forward` would silently compute something else.
The record is JSON in the metadata of `model.safetensors`, both of the trained model and of a checkpoint:

    format     1
    inputs     The dtype, shape and range of each input. The values follow from those, and reveal no example.
    outputs    For each of a few batches, the number of the output values and evenly spaced ones among them.
    rounding   The relative error that the device and the precision explain.
    noise      The distance between two passes with other random numbers and other unsaved state.
    buffers    A checksum of the buffers that the state dict omits, as they were before training.
    stand_in   True in a checkpoint of FSDP. No process has its weights, so the outputs are those of synthetic ones.
"""

import json
import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from anabranch.data import Examples
from anabranch.data.magnitude import sample_rows
from anabranch.data.tensors import batch_to_device
from anabranch.errors import CheckpointError
from anabranch.models.meta import copy_without_weights, replace_parameters
from anabranch.models.modes import evaluating
from anabranch.models.state import is_dense
from anabranch.models.trial import leaving_no_trace, without_compiling
from anabranch.objectives.model_loss import ModelLoss, call_module, logits_of
from anabranch.objectives.probabilities import to_log_probabilities
from anabranch.seeding import private_generators
from anabranch.training.inspection.input_types import check_lookup
from anabranch.types import Batch
from anabranch.utils.copy_on_write import read_bytes
from anabranch.utils.torch_compat import get_buffer_table, is_persistent, tree_leaves

FORMAT = 1
METADATA_KEY = "module outputs"

_BATCHES = 3
_VALUES = 64  # of each batch
_FULL_ROUNDING, _TF32_ROUNDING, _HALF_ROUNDING = 1e-3, 1e-2, 1e-1
_NOISE_FACTOR = 10


@dataclass(frozen=True)
class _Input:
    """The description of a synthetic tensor, whose values are uniform from `low` to `high`.

    Integers have these bounds for each column.
    Its `role` is "single" for a module's only input, "positional", "labels", or "keyword" with that `name`.
    """

    role: str
    name: str
    dtype: str
    shape: Sequence[int]
    low: float | list[int]
    high: float | list[int]
    is_integral: bool

    def draw(self, rng: np.random.RandomState, float_dtype: torch.dtype) -> Tensor:
        values = rng.uniform(self.low, np.add(self.high, self.is_integral), self.shape)
        if self.is_integral:
            values = np.floor(values)
        if self.is_integral and len(self.shape) == 1:  # Lengths of sequences may have to be sorted.
            values = -np.sort(-values)
        dtype = getattr(torch, self.dtype)
        return torch.from_numpy(values).to(float_dtype if dtype.is_floating_point else dtype)


def _describe_input(role: str, name: str, x: Tensor, size: int, *, has_ids: bool) -> _Input:
    """Describe batches of `size` examples whose values a module accepts if it accepts those of the examples `x`."""
    values = x.double().reshape(-1, x.shape[-1] if x.ndim > 1 else 1)
    is_integral = has_ids or not x.is_floating_point()
    layout = role, name, str(x.dtype).removeprefix("torch."), [size, *x.shape[1:]]
    # The bounds are rounded to powers of two, because a column may hold the same private token in all examples.
    if is_integral:  # Each column may index a table of its own, from 0 or from 1.
        highs = [2 ** ((max(0, int(most)) + 1).bit_length() - 1) - 1 for most in values.amax(0).tolist()]
        return _Input(*layout, (values.amin(0) >= 1).long().tolist(), highs, is_integral)
    high = 2.0 ** round(math.log2(2 * float(values.square().mean().sqrt()) or 1))
    return _Input(*layout, -high if values.min() < 0 else 0.0, high, is_integral)


def _describe_inputs(train: Examples, dtype: torch.dtype) -> list[_Input]:
    """Describe synthetic inputs and labels like those of `train`. There are none if the batches have another layout."""
    batch = train.take(sample_rows(train), dtype)
    if not batch.can_split:  # Random values would be no valid offsets or edges.
        return []
    args, kwargs = batch.inputs or ((batch.x,), {})
    tensors = [("positional" if batch.inputs else "single", "", x) for x in args]
    tensors += [("keyword", name, x) for name, x in kwargs.items()]
    size = min(2, train.max_batch or 2)
    inputs = [_describe_input(*each, size, has_ids=train.ids is not None) for each in tensors]
    return inputs if batch.y is None else [*inputs, _describe_input("labels", "", batch.y, size, has_ids=False)]


def _make_batch(inputs: Sequence[_Input], number: int, dtype: torch.dtype) -> Batch:
    rng = np.random.RandomState(number)  # NumPy promises that the values of this generator never change.
    drawn = [(each, each.draw(rng, dtype)) for each in inputs]
    args = tuple(x for each, x in drawn if each.role in ("single", "positional"))
    kwargs = {each.name: x for each, x in drawn if each.role == "keyword"}
    labels = next((x for each, x in drawn if each.role == "labels"), None)
    return Batch(drawn[0][1], labels, None if inputs[0].role == "single" else (args, kwargs))


class _WithoutDropout(TorchFunctionMode):
    """A mode that skips the dropout which stays on in evaluation mode, and notes the `rounding` of the operations."""

    rounding = _FULL_ROUNDING

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "").rstrip("123d_").endswith("dropout") and args:
            return args[0]
        check_lookup(func, args)
        result = func(*args, **kwargs or {})
        if isinstance(result, Tensor) and result.is_floating_point():
            if result.itemsize < torch.float32.itemsize:
                self.rounding = _HALF_ROUNDING
            elif not result.is_cpu:
                self.rounding = max(self.rounding, _TF32_ROUNDING)
        return result


class _Output(NamedTuple):
    """The `size` of a module's output for one batch, some of its `values`, and their relative `rounding` error."""

    size: int
    values: list[float]
    rounding: float


def _compute_output(module: nn.Module, inputs: Sequence[_Input], number: int, seed: int = 0) -> _Output:
    """Run `module` on the synthetic batch with that `number`. The caller must be `leaving_no_trace`."""
    parameter = next(p for p in module.parameters() if p.is_floating_point())
    batch = batch_to_device(_make_batch(inputs, number, parameter.dtype), parameter.device)
    with (
        evaluating(module),
        private_generators(seed, parameter.device),
        torch.no_grad(),
        without_compiling(),
        _WithoutDropout() as mode,
    ):
        output = logits_of(call_module(module, batch, ModelLoss()))
    if isinstance(output, Tensor) and output.ndim == 2 and output.is_floating_point():
        output = to_log_probabilities(output, "final softmax")  # A saturated softmax would hide any difference.
    flat = torch.cat([x.flatten().to(parameter) for x in tree_leaves(output) if isinstance(x, Tensor)])
    positions = torch.linspace(0, len(flat) - 1, min(_VALUES, len(flat)), dtype=torch.float64, device="cpu").long()
    values = flat[positions].nan_to_num(0.0, 0.0, 0.0).tolist()
    return _Output(len(flat), [float(f"{x:.6g}") for x in values], mode.rounding)


def _measure_distance(first: Sequence[float], second: Sequence[float]) -> float:
    return math.dist(first, second) / math.sqrt(len(first)) if len(first) == len(second) else math.inf


def _copy_with_stand_ins(module: nn.Module) -> nn.Module:
    """Return a copy of `module` whose state follows from its names and shapes, and takes almost no memory."""

    def draw(name: str, like: Tensor) -> Tensor:
        values = np.random.RandomState(zlib.crc32(name.encode())).uniform(-1, 1, sum(like.shape) + 1)
        values *= math.sqrt(3 / max(1, like.shape[1:].numel()))  # A layer then keeps the scale of its inputs.
        return torch.from_numpy(values).to(like.dtype).as_strided(like.shape, [1] * like.ndim)

    copy = copy_without_weights(module)
    replace_parameters(copy, lambda name, x: nn.Parameter(draw(name, x), requires_grad=False))
    for part in copy.modules():
        table = get_buffer_table(part)
        for name, x in list(table.items()):
            if x is not None and is_persistent(part, name):  # Training may change it, and it may be a variance.
                table[name] = torch.full(x.shape, 0.5 if x.is_floating_point() else 0, dtype=x.dtype, device="cpu")
            elif x is not None:
                table[name] = x.cpu()
    return copy


def describe_without_weights(module: nn.Module, train: Examples, dtype: torch.dtype) -> dict[str, str]:
    """Return the metadata for any weights of `module`, which need not have values. It may be empty."""
    with suppress(Exception):  # The weights must be saved all the same.
        return ModuleProbe(_copy_with_stand_ins(module), train, dtype).describe(is_stand_in=True)
    return {}


class ModuleProbe:
    """The source of the records for the weights of a user's `module`, which is about to be trained on `train`."""

    def __init__(self, module: nn.Module, train: Examples, dtype: torch.dtype) -> None:
        self._module = module
        self._inputs = list[_Input]()
        with suppress(RuntimeError, ValueError, IndexError, OverflowError):  # An input may be empty, or not finite.
            self._inputs = _describe_inputs(train, dtype)
        self._buffers = _hash_unsaved_buffers(module)
        self._unsaved = [
            (table, name, value.detach().to("cpu", copy=True) if isinstance(value, Tensor) else value)
            for table, name, value in _iter_unsaved_state(module)
        ]

    def describe(self, *, is_stand_in: bool = False) -> dict[str, str]:
        """Return the metadata for the module's present weights. It is empty if the module rejects synthetic inputs."""
        unlabeled = [each for each in self._inputs if each.role != "labels"]
        for inputs in (unlabeled, self._inputs) if unlabeled else ():
            # User code may raise anything, and the weights must be saved all the same.
            with suppress(Exception), nullcontext() if is_stand_in else leaving_no_trace(self._module, on_host=True):
                record = self._record(inputs) | {"stand_in": is_stand_in}
                return {METADATA_KEY: json.dumps(record, allow_nan=False)}
        return {}

    def _record(self, inputs: Sequence[_Input]) -> dict[str, Any]:
        outputs = [_compute_output(self._module, inputs, number) for number in range(_BATCHES)]
        noise = 0.0
        self._reset_unsaved_state()  # as in a module that is built again and gets the weights
        for number, output in enumerate(outputs):
            repeated = _compute_output(self._module, inputs, number, seed=1)
            if not (noise := max(noise, _measure_distance(output.values, repeated.values))):
                break
        return {
            "format": FORMAT,
            "inputs": [asdict(each) for each in inputs],
            "outputs": [[each.size, each.values] for each in outputs],
            "rounding": max(each.rounding for each in outputs),
            "noise": noise,
            "buffers": self._buffers,
        }

    def _reset_unsaved_state(self) -> None:
        for table, name, value in self._unsaved:
            device = getattr(table.get(name), "device", None)
            table[name] = value.to(device, copy=True) if isinstance(value, Tensor) else value


def _iter_unsaved_state(module: nn.Module) -> Iterator[tuple[dict[str, Any], str, Any]]:
    """Yield the table, the name and the value of each number and tensor of `module` that its state dict omits."""
    for part in module.modules():
        buffers = get_buffer_table(part)
        entries = [(vars(part), name, value) for name, value in vars(part).items() if name != "training"]
        if isinstance(buffers, dict):  # TorchScript saves all of its buffers.
            entries += [(buffers, name, value) for name, value in buffers.items() if not is_persistent(part, name)]
        for table, name, value in entries:
            is_tensor = type(value) is Tensor and is_dense(value) and not value.is_meta
            if is_tensor or isinstance(value, int | float | str | np.number | None):
                yield table, name, value


def _hash_unsaved_buffers(module: nn.Module) -> int:
    checksum = 0
    buffers = {id(x) for x in module.buffers()}
    for _, _, value in _iter_unsaved_state(module):
        if id(value) in buffers:
            checksum = zlib.crc32(read_bytes(value).data, checksum)
    return checksum


def has_other_buffers(module: nn.Module, metadata: Mapping[str, str]) -> bool:
    """Return whether the unsaved buffers of `module`, which may be random, differ from those in the `metadata`."""
    stored = json.loads(metadata.get(METADATA_KEY, "{}")).get("buffers")
    return stored is not None and stored != _hash_unsaved_buffers(module)


def find_difference(module: nn.Module, metadata: Mapping[str, str], source: Path) -> str:
    """Return how the outputs of `module` differ from those in the `metadata` of its weights, or else "".

    Raises:
        CheckpointError: A later release wrote the weights in `source`.
    """
    if METADATA_KEY not in metadata:
        return ""
    record = json.loads(metadata[METADATA_KEY])
    if record["format"] > FORMAT:
        raise CheckpointError(
            f"The outputs in {source} have format {record['format']}, but this version reads only format {FORMAT}. Use "
            "the version of Anabranch that wrote them."
        )
    inputs = [_Input(**each) for each in record["inputs"]]
    try:
        is_stand_in = record.get("stand_in")
        module = _copy_with_stand_ins(module) if is_stand_in else module
        with nullcontext() if is_stand_in else leaving_no_trace(module, on_host=True):
            outputs = [_compute_output(module, inputs, number) for number in range(len(record["outputs"]))]
    except Exception:  # That proves no difference, and the module will report its error for real inputs.
        return ""
    sizes, stored = zip(*record["outputs"], strict=True)
    if sizes != tuple(each.size for each in outputs):
        return f"it returns {outputs[0].size:,} values for a trial batch instead of {sizes[0]:,}"
    magnitude = math.sqrt(np.mean(np.square(np.concatenate(stored))))
    rounding = max(record["rounding"], *(each.rounding for each in outputs))
    # The median forgives one batch, in which rounding may have changed a discrete choice such as that of an expert.
    distance = float(np.median([_measure_distance(old, new.values) for old, new in zip(stored, outputs, strict=True)]))
    if distance <= rounding * magnitude + _NOISE_FACTOR * record["noise"]:
        return ""
    return f"with the same weights and inputs, it gives other outputs, by {distance / (magnitude or distance):.1%}"
