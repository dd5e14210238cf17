"""JSON encoding of a module's extra state (`get_extra_state`), so that it can be stored and sent without pickle."""

import base64
import io
import json
from typing import Any

import numpy as np
import torch
from torch import Tensor

from anabranch.errors import UsageError

_SEQUENCES: dict[str, type] = {"list": list, "tuple": tuple, "set": set, "Size": torch.Size}


def encode(name: str, value: object) -> Tensor:
    """Encode `value` as JSON text in a uint8 tensor of shape [n]. `name` identifies the state dict entry in errors."""
    try:
        text = json.dumps(_to_json(value))
    except TypeError as error:
        raise UsageError(
            f"The module's state '{name}' contains an object of type {error}, which cannot be stored without pickle. "
            "Use only tensors, arrays, numbers, strings, bytes, and lists, tuples and dicts of these."
        ) from None
    return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)


def decode(encoded: Tensor, device: torch.device) -> Any:
    """Decode a value that `encode` has stored. Tensors that were on an accelerator are placed on `device`."""
    return _from_json(json.loads(encoded.cpu().numpy().tobytes()), device)


def _to_json(value: object) -> Any:
    """Convert `value` to a JSON scalar, or to a list whose first item names its type."""
    kind = type(value).__name__
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return ["array", value.dtype.str, None if np.isscalar(value) else value.shape, _to_text(value.tobytes())]
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, Tensor) and value.layout is not torch.strided:
        entries = value.detach().to_sparse().coalesce()
        layout = str(value.layout).removeprefix("torch.")
        return ["sparse", layout, value.shape, _to_json(entries.indices()), _to_json(entries.values())]
    if isinstance(value, Tensor):
        content = value.detach().cpu().reshape(-1).contiguous().view(torch.uint8).numpy().tobytes()
        return ["tensor", _to_json(value.dtype), value.shape, value.is_cpu, _to_text(content)]
    if isinstance(value, torch.dtype):
        return ["dtype", str(value).removeprefix("torch.")]
    if isinstance(value, bytes | io.BytesIO):
        return [kind, _to_text(value if isinstance(value, bytes) else value.getvalue())]
    if isinstance(value, dict):
        return ["dict", [[_to_json(key), _to_json(item)] for key, item in value.items()]]
    if isinstance(value, list | tuple | set) and kind in _SEQUENCES:
        items = [_to_json(item) for item in value]
        return [kind, sorted(items, key=repr) if isinstance(value, set) else items]
    raise TypeError(kind)


def _from_json(value: Any, device: torch.device) -> Any:
    match value:
        case ["array", dtype, shape, text]:
            array = np.frombuffer(base64.b64decode(text), dtype).copy()
            return array[0] if shape is None else array.reshape(shape)
        case ["tensor", dtype, shape, on_cpu, text]:
            tensor = torch.empty(shape, dtype=_from_json(dtype, device), device="cpu")
            tensor.view(-1).view(torch.uint8).numpy()[:] = np.frombuffer(base64.b64decode(text), np.uint8)
            return tensor if on_cpu else tensor.to(device)
        case ["sparse", layout, shape, indices, values]:
            entries = _from_json(indices, device), _from_json(values, device)
            return torch.sparse_coo_tensor(*entries, shape, check_invariants=True).to_sparse(
                layout=getattr(torch, layout)
            )
        case ["dtype", name]:
            return getattr(torch, name)
        case ["bytes", text]:
            return base64.b64decode(text)
        case ["BytesIO", text]:
            return io.BytesIO(base64.b64decode(text))
        case ["dict", items]:
            return {_from_json(key, device): _from_json(item, device) for key, item in items}
        case [kind, items]:
            return _SEQUENCES[kind](_from_json(item, device) for item in items)
    return value


def _to_text(content: bytes) -> str:
    return base64.b64encode(content).decode()
