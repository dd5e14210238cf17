"""Tracing of a user's module to detect whether it expects integer ids, such as tokens, and in which dtype.

The data alone is ambiguous, because the same bytes may be pixels or tokens. So are the layers: a vision transformer has
an embedding, and `F.one_hot` needs none.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from anabranch.data import DataRecord, Examples, Scale
from anabranch.data.division import FindIds, InputNeed
from anabranch.data.examples import IdType
from anabranch.data.magnitude import sample_rows
from anabranch.data.ranges import compute_ranges
from anabranch.errors import UsageError, flag
from anabranch.training.inspection.input_gain import find_own_scaling
from anabranch.training.inspection.model_checks import candidate_shapes, run_trial_forward, trial_rows
from anabranch.types import Batch
from anabranch.utils.torch_compat import is_compiled, tree_leaves

_LOOKUPS = (F.embedding, F.embedding_bag, F.one_hot)
_CASTS = {"long", "int", "short", "to", "type", "type_as", "as_tensor", "tensor"}
_KEEP_VALUES = _CASTS | {"float", "double"}
_MULTIPLICATIONS = {"mul", "mul_", "__mul__", "__rmul__", "__imul__"}
_INDEX_DTYPES = (torch.int64, torch.int32)
_STANCE_LOCK = threading.RLock()  # The compiler's stance is process-wide, so threads must restore it in order.


class InputTrace(TorchFunctionMode):
    """A record of the operations that a module's forward pass applies to its first input.

    Attributes:
        failed: Whether the pass raised an exception.
        looked_up: Whether the input was passed to an embedding, or was one-hot encoded.
        cast: Whether the module converted the input to an index dtype.
        cast_nan: Whether that conversion included a NaN. Callers use NaN to mark the columns of interest.
        rounded: Whether the module rounded the input.
        made_integers: Whether the module computed integers from any floating-point tensor.
    """

    def __init__(self, module: nn.Module, batch: Batch, max_batch: int | None = None) -> None:
        super().__init__()
        self.failed = self.looked_up = self.cast = self.cast_nan = self.rounded = self.made_integers = False
        self._module = module
        self._inputs: dict[int, Tensor] = {}  # Holding the tensors keeps their `id()` unique.
        try:
            with without_compilation(module):
                run_trial_forward(module, batch, max_batch, self._forward)
        except Exception:  # User code may raise anything. `check_user_module` reports the error later.
            self.failed = True
        self._inputs.clear()

    @property
    def uses_ids(self) -> bool:
        """Whether the module used its input as integer indices."""
        return self.looked_up or self.cast

    def _forward(self, batch: Batch) -> Any:
        self._inputs[id(batch.x)] = batch.x
        with self:
            return batch.through(self._module)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, operands = getattr(func, "__name__", ""), tree_leaves((args, kwargs or {}))
        tensors = [x for x in operands if isinstance(x, Tensor)]
        traced = [x for x in tensors if id(x) in self._inputs]
        if func in _LOOKUPS and traced and traced[0] is tensors[0]:
            self.looked_up = True
        check_lookup(func, args)
        result = func(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.dtype in _INDEX_DTYPES:
            self.made_integers |= any(x.is_floating_point() for x in tensors)
            if name in _CASTS and traced and traced[0] is tensors[0]:
                self.cast, self.cast_nan = True, self.cast_nan or bool(traced[0].isnan().any())
                if self.cast_nan:
                    raise ValueError("The module's input contains NaN, which cannot be converted to an integer index.")
        if traced:
            self.rounded |= name == "round"
            if name in ("eq", "__eq__"):  # `x[..., None] == torch.arange(n)`
                self.looked_up |= any(
                    x.dtype in _INDEX_DTYPES and x.numel() > 2 for x in tensors if id(x) not in self._inputs
                )
            if not _rescales(name, operands):
                outputs = [x for x in tree_leaves(result) if isinstance(x, Tensor) and x.dtype != torch.bool]
                self._inputs |= {id(x): x for x in outputs if x.dtype == traced[0].dtype or name in _KEEP_VALUES}
        return result


def check_lookup(func: Any, args: Any) -> None:
    """Raise if `func` is an embedding, and an id in its `args` has no row. On a GPU, that would end the process."""
    if func is F.embedding and bool(((args[0] < 0) | (args[0] >= len(args[1]))).any()):
        raise IndexError("Embedding index out of range: an input id is negative or exceeds the last row.")


@contextmanager
def without_compilation(module: nn.Module) -> Iterator[None]:
    """Temporarily disable `torch.compile` if `module` uses it.

    This avoids recompiling the module for the trace and for every dtype.
    """
    if any(map(is_compiled, module.modules())):
        with _STANCE_LOCK, torch.compiler.set_stance("force_eager"):
            yield
    else:
        yield


def _rescales(name: str, operands: list[Any]) -> bool:
    """Return whether the torch operation `name` rescales a tensor, as in `255 * x`.

    A tensor that is rescaled cannot hold integer ids.
    """
    if any(isinstance(x, nn.Parameter) or (isinstance(x, float) and not x.is_integer()) for x in operands):
        return True
    return name in _MULTIPLICATIONS and any(isinstance(x, int | float) for x in operands)


def make_id_finder(
    module: Callable[[], nn.Module], batch_size: int | None, data_note: DataRecord | None = None, scale: Scale = "auto"
) -> FindIds:
    """Return a function that decides whether the training features are ids, or values that the module scales itself.

    Args:
        module: Function that returns the user's module. It is called only if the features could be ids.
        batch_size: Training batch size, if it is known.
        data_note: Stored data description of a resumed run, which keeps its original decision.
        scale: The run's scaling option for features that are not ids.
    """
    if data_note is not None:
        return lambda *_: data_note.preparation.scaling.ids if data_note.preparation else None
    return lambda train, shape, stored: _find_ids(module, replace(train, max_batch=batch_size), shape, stored, scale)


def _find_ids(
    get_module: Callable[[], nn.Module],
    train: Examples,
    shape: tuple[int, ...] | None,
    stored: torch.dtype,
    scale: Scale,
) -> InputNeed | None:
    if stored == torch.bool:
        return None
    train = replace(train, shape=None)
    first = train.take(trial_rows(train), torch.float64)
    if first.inputs is not None:
        return _find_ids_in_multiple_inputs(get_module(), train)
    sample = train.take(sample_rows(train), torch.float64).x
    integral = (sample == sample.round()).all(0)
    if stored.is_floating_point and not bool((sample[:, integral] > 1).any()):
        return None
    module = get_module()
    # float64 rounds ids above 2**53, such as hashes.
    values = first.x if stored.is_floating_point else replace(train, ids="int64").take(trial_rows(train)).x
    shapes = candidate_shapes(() if train.width == 1 else shape, ids=True)
    probe = _Probe(module, train.max_batch, shapes, _float_dtype(module))
    integers = list(dict.fromkeys([torch.int64, *([] if stored.is_floating_point else [stored])]))
    integers = integers if bool(integral.all()) else []

    if not stored.is_floating_point and _has_embedding(module):
        trace = probe.trace(values, torch.int64)
        if not trace.failed and (trace.uses_ids or _is_scripted(module)):  # TorchScript hides its operations.
            return "int64"
    # 0 and 1 are valid both as ids and as scaled values.
    as_floats = probe.trace(values.clamp(0, 1), probe.dtype)
    if not (as_floats.failed or as_floats.uses_ids):
        is_raw = scale == "auto" and bool(integral.all())
        return "unscaled" if is_raw and probe.scales_itself(values, float(sample.abs().max())) else None
    largest = sample.abs().amax(0) if train.mapped else _max_abs_per_feature(train)
    inexact = integral & (largest > 2 / torch.finfo(probe.dtype).eps)
    floats_work = as_floats.uses_ids and not probe.trace(values, probe.dtype).failed
    if not (floats_work and stored.is_floating_point and not bool(inexact.any())):
        for dtype in integers:
            if not probe.trace(values, dtype).failed:
                return cast(IdType, str(dtype).removeprefix("torch."))
    if bool(inexact.any()) and probe.trace(values.double().masked_fill(inexact, torch.nan), probe.dtype).cast_nan:
        raise UsageError(
            f"The module converts floating-point inputs to ids, but {probe.dtype} cannot represent ids as large as "
            f"{float(largest[inexact].max()):,.0f}. Pass the ids as a separate integer input, or use "
            f"{flag('dtype', 'float64')}."
        )
    if floats_work:
        return "float"
    if not as_floats.uses_ids or (as_floats.rounded and not as_floats.failed):  # `x.round().long()` of [0, 1]
        return None
    # No dtype works, for example because an id is out of range. `check_user_module` should report that.
    return "int64" if integers else "float"


def _find_ids_in_multiple_inputs(module: nn.Module, train: Examples) -> IdType | None:
    """Detect whether a module with several inputs takes ids, such as tokens, and return the dtype that they need.

    The result is "int64", "float" or None. None means that the inputs need no conversion. Such inputs are never scaled.
    They keep their dtypes, unless the module needs narrow integers widened to int64.
    """
    dtype, rows = _float_dtype(module), trial_rows(train)
    batch, widened = train.take(rows, dtype), replace(train, ids="int64").take(rows, dtype)
    narrow = any(x.dtype != wide.dtype for x, wide in zip(batch.tensors, widened.tensors, strict=True))
    floats = batch.x.is_floating_point() and bool(((batch.x == batch.x.round()) & (batch.x > 1)).any())
    if not (narrow or floats):
        return None
    trace = InputTrace(module, batch, train.max_batch)
    if narrow and trace.failed and not InputTrace(module, widened, train.max_batch).failed:
        return "int64"
    return "float" if floats and trace.cast else None


@dataclass(frozen=True)
class _Probe:
    """A helper that runs trial forward passes on a user's module to see how it uses its input tensor.

    It holds the module, the input shapes that it may accept, and the dtype of its weights.
    """

    module: nn.Module
    max_batch: int | None
    shapes: list[tuple[int, ...] | None]
    dtype: torch.dtype

    def trace(self, values: Tensor, dtype: torch.dtype) -> InputTrace:
        """Trace a forward pass on the batch `values`, trying each possible input shape until one works.

        `values` has shape [batch, features].

        If every shape fails, return the trace that got furthest.
        """
        failures = []
        for trace in self._traces(values, dtype):
            if not trace.failed:
                return trace
            failures.append(trace)
        return max(failures, key=lambda trace: (trace.cast_nan, trace.uses_ids))

    def scales_itself(self, values: Tensor, largest: float) -> bool:
        """Return whether the module scales raw values up to `largest`, in a batch that is shaped like `values`."""
        x = values.to(self.dtype)
        batches = (Batch(x if shape is None else x.view(-1, *shape)) for shape in self.shapes)
        return any(find_own_scaling(self.module, batch, largest, self.max_batch) for batch in batches)

    def _traces(self, values: Tensor, dtype: torch.dtype) -> Iterator[InputTrace]:
        for shape in self.shapes:
            x = values.to(dtype, copy=True)
            yield InputTrace(self.module, Batch(x if shape is None else x.view(-1, *shape)), self.max_batch)


def _max_abs_per_feature(train: Examples) -> Tensor:
    bounds = compute_ranges(train)
    return torch.maximum(bounds.low.abs(), bounds.high.abs())


def _float_dtype(module: nn.Module) -> torch.dtype:
    return next((p.dtype for p in module.parameters() if p.is_floating_point()), torch.float32)


def _has_embedding(module: nn.Module) -> bool:
    return any(
        isinstance(submodule, nn.Embedding | nn.EmbeddingBag)
        or getattr(submodule, "original_name", "") in ("Embedding", "EmbeddingBag")
        for submodule in module.modules()
    )


def _is_scripted(module: nn.Module) -> bool:
    return isinstance(module, torch.jit.ScriptModule)
