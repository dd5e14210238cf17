"""A module's frozen values and configuration, which give its trained weights their meaning.

Sites compare these as the `properties` of a `JobDefinition`. Wrappers, paths, versions and rounding do not count.
"""

import json
import math
import re
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from anabranch.comm.base import Op
from anabranch.job.checksums import project_values
from anabranch.sites import FROZEN_PROPERTY, Property, shorten
from anabranch.utils.torch_compat import is_dtensor, remove_wrapper_names, to_local

_MAX_FROZEN = 5000
_SAMPLED_ROWS = 1 << 13
_SAMPLED_VALUES = 1 << 18
_MAX_FIELDS = 500
# These say how a model was stored, initialized or regularized, or what it returns. A Trainer sets some by itself.
_IGNORED_FIELD = re.compile(
    r"_.*|.*(_version|_path|dtype|dropout.*|pdrop|layerdrop|_token_id)|output_.*|return_dict.*|architectures|auto_map"
    r"|use_cache|initializer_.*|init_std|label2id|problem_type|gradient_checkpointing|task_specific_params"
    r"|chunk_size_feed_forward|finetuning_task"
)
_ADAPTER_FIELDS = ("lora_alpha", "use_rslora", "alpha_pattern")


def list_parameters(module: nn.Module) -> dict[str, Any]:
    """Return the parameters of `module`, by the names that they have without DDP, compilation or recomputation."""
    return remove_wrappers(module, dict(module.named_parameters()))


def remove_wrappers(module: nn.Module, by_name: Mapping[str, Any]) -> dict[str, Any]:
    """Return the mapping `by_name` with the names that tensors of `module` have without its wrappers."""
    kinds = (DistributedDataParallel, nn.DataParallel)
    wrappers = [f"{path}.".lstrip(".") for path, part in module.named_modules() if isinstance(part, kinds)]

    def unwrap(name: str) -> str:
        for path in reversed(wrappers):
            if name.startswith(f"{path}module."):
                name = path + name.removeprefix(f"{path}module.")
        return remove_wrapper_names(name)

    return {unwrap(name): value for name, value in by_name.items()}


def is_divided_by_rows(module: nn.Module) -> bool:
    """Return whether all parameters of `module` are sharded as `fully_shard` does it on one mesh, or none is."""
    parameters: list[Any] = list(module.parameters())
    if not any(map(is_dtensor, parameters)):
        return True
    meshes = {p.device_mesh if is_dtensor(p) else None for p in parameters}
    return len(meshes) == 1 and all(list(map(str, p.placements)) == ["S(0)"] for p in parameters)


def describe_meaning(
    module: nn.Module, reduce: Callable[[Tensor, Op], None], changing: Container[str] = ()
) -> dict[str, Property]:
    """Return the properties of `module`. `reduce` works over the site's processes. Collective.

    The frozen parameters with the names in `changing` are state, which a newcomer receives.
    """
    fields = list(_list_configuration(module))[:_MAX_FIELDS]
    return {shorten(name): value for name, value in (*fields, *_describe_frozen(module, reduce, changing).items())}


def _describe_frozen(
    module: nn.Module, reduce: Callable[[Tensor, Op], None], changing: Container[str]
) -> dict[str, Property]:
    # PEFT trains a copy of a new head. It keeps the random original, but does not use it.
    used = {name: p for name, p in list_parameters(module).items() if "original_module" not in name.split(".")}
    frozen = {name: p for name, p in used.items() if not (p.requires_grad or p.is_meta or name in changing)}
    if not frozen:
        return {}
    is_by_rows = is_divided_by_rows(module)
    projections = []
    for p in frozen.values():
        first_row = 0
        if is_dtensor(p) and is_by_rows:
            first_row = math.ceil(len(p) / p.device_mesh.size()) * p.device_mesh.get_local_rank()
        projections.append(_summarize(to_local(p), first_row, p.shape))
    sums = torch.stack(projections)
    if any(map(is_dtensor, frozen.values())):
        reduce(sums, "sum")
    names = [FROZEN_PROPERTY + name for name in frozen]
    precisions = [torch.finfo(p.dtype).eps if p.is_floating_point() else 0.0 for p in frozen.values()]
    rows = [[*row, precision] for row, precision in zip(sums[:_MAX_FROZEN].tolist(), precisions, strict=False)]
    properties: dict[str, Property] = dict(zip(names, rows, strict=False))
    if len(names) > _MAX_FROZEN:
        rest = [*sums[_MAX_FROZEN:].sum(0).tolist(), max(precisions[_MAX_FROZEN:])]
        properties[f"{names[_MAX_FROZEN]} or a later one"] = rest
    return properties


def _summarize(shard: Tensor, first_row: int, shape: torch.Size) -> Tensor:
    """Return projections and the squared norm of a `shard` of a tensor with that `shape`. Those of all shards add up.

    They cover evenly spaced rows of a large tensor, so that the time does not grow with its size.
    """
    rows = shard.detach().to_dense().reshape(shard.shape or (1,))
    stride = max(1, shape[:1].numel() // _SAMPLED_ROWS, shape.numel() // _SAMPLED_VALUES)
    sample = rows[-first_row % stride :: stride].cpu()
    square = (
        sample.to(torch.complex64 if sample.is_complex() else torch.float32).abs().nan_to_num(0, 0).double().square()
    )
    return torch.cat([project_values(sample, -(-first_row // stride)), square.sum().view(1)])


def _list_configuration(module: nn.Module) -> Iterator[tuple[str, Property]]:
    """Yield the fields of the outermost configuration of transformers in `module`, and the scales of its adapters."""
    configurations = (getattr(part, "config", None) for part in module.modules())
    config: Any = next((x for x in configurations if hasattr(x, "model_type") and hasattr(x, "to_dict")), None)
    if config is not None:
        yield from _flatten("the model's ", config.to_dict())
    candidates = (getattr(part, "peft_config", None) for part in module.modules())
    adapters: dict[str, Any] = next((each for each in candidates if isinstance(each, dict)), {})
    for name, adapter in adapters.items():
        scales = {key: getattr(adapter, key) for key in _ADAPTER_FIELDS if hasattr(adapter, key)}
        yield from _flatten(f"the {name} adapter's ", scales)


def _flatten(prefix: str, fields: Mapping[Any, Any]) -> Iterator[tuple[str, Property]]:
    for name, value in fields.items():
        if _IGNORED_FIELD.fullmatch(str(name)):
            continue
        if name == "id2label" and isinstance(value, Mapping):
            yield prefix + name, shorten(", ".join(str(value[key]) for key in sorted(value)))
        elif isinstance(value, Mapping):
            yield from _flatten(f"{prefix}{name}.", value)
        elif type(value) in (int, float):
            yield f"{prefix}{name}", f"{value:.6g}"
        else:
            yield f"{prefix}{name}", shorten(json.dumps(value, default=lambda each: type(each).__name__))
