"""Conversion of a module's state to and from named tensors, for checkpoints, model files and transfer between ranks.

Buffers are looked up on every use, because a module may reassign, resize or create them in any forward pass.
"""

import copy
import zlib
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.comm.tensors import hash_on_device
from anabranch.errors import UsageError
from anabranch.models import extra_state
from anabranch.models.flat import FlatParameters
from anabranch.models.frozen import copy_values, find_frozen
from anabranch.utils.copy_on_write import as_bytes, can_share, is_copy_on_write, is_identical, is_shared, lazy_clone
from anabranch.utils.torch_compat import get_buffer_table, is_dtensor, is_persistent, to_local

_PIECE_BYTES = 1 << 18
_MAX_FROZEN_BYTES = 1 << 30  # More than this is a pretrained base, which no forward pass changes.

# A stored tensor has the name of its buffer or parameter, optionally followed by one of these suffixes.
ENCODED = ":json"
_NON_PERSISTENT = ":non-persistent"
FROZEN = ":frozen"  # The parameter was trainable at the start and was frozen later.
UNTRAINED = ":untrained"
_EXTRA_STATE = "_extra_state"


def state_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return `module.state_dict()` in a form that safetensors can store.

    Entries that are not dense tensors are encoded as dense tensors. Frozen parameters, which need no detaching, are the
    only entries of type `nn.Parameter`.
    """
    tensors = dict(_as_tensor(name, value) for name, value in module.state_dict().items())
    tensors |= {name: x.detach() for name, x in tensors.items() if isinstance(x, nn.Parameter)}
    frozen = find_frozen(module).items()
    return tensors | {name: p for name, p in frozen if name in tensors and is_identical(tensors[name], p)}


def load_state_tensors(module: nn.Module, tensors: Mapping[str, Tensor]) -> None:
    """Load a state dict that Anabranch saved, such as the result of `state_tensors`, into `module`.

    Unlike `load_state_dict`, this restores extra state that is not a tensor, and buffers that were created or resized
    during training.

    Args:
        module: A module built by the same code as the stored one.
        tensors: The contents of an exported safetensors file, or those of a run's `model.safetensors` without the
            prefix `network.`.

    Raises:
        RuntimeError: The tensors do not fit the module.
    """
    device, owners = _device_of(module), dict(module.named_modules(remove_duplicate=False))
    state: dict[str, Any] = {}
    frozen = find_frozen(module)
    for name, tensor in tensors.items():
        path, _, attribute = name.rpartition(".")
        if name.endswith(ENCODED):
            state[name.removesuffix(ENCODED)] = extra_state.decode(tensor, device)
        elif attribute == _EXTRA_STATE:
            state[name] = tensor.to(device, copy=True)
        elif is_identical(frozen.get(name), tensor):
            state[name] = frozen[name].detach()  # torch skips a copy onto itself, so the memory stays shared
        else:
            state[name] = tensor
            if path in owners and _needs_new_buffer(owners[path], attribute, tensor):
                _assign_buffer(owners[path], attribute, tensor.to(device, copy=True), persistent=True)
    module.load_state_dict(state)


def is_not_a_parameter(module: nn.Module, name: str) -> bool:
    """Return whether the state dict key `name` can be loaded into `module` as a buffer or as extra state.

    Keys of submodules are supported.
    """
    path, _, attribute = name.rpartition(".")
    owner = dict(module.named_modules(remove_duplicate=False)).get(path)
    if owner is None:
        return False
    return attribute in get_buffer_table(owner) or attribute == _EXTRA_STATE or not hasattr(owner, attribute)


class Baseline:
    """A record of a tensor's initial values, for detecting changes.

    A copy-on-write tensor cannot have changed while it shares its memory, so it is not read until that ends.
    """

    def __init__(self, tensor: Tensor) -> None:
        self._copy = lazy_clone(tensor) if is_copy_on_write(tensor) and can_share(tensor) else None
        self._is_on_host = tensor.is_cpu and type(tensor) in (Tensor, nn.Parameter)
        self._hash = self._compute_hash(tensor) if self._copy is None else None

    def matches(self, tensor: Tensor) -> bool:
        if self._copy is not None:
            if is_shared(self._copy, tensor):
                return True
            self._hash, self._copy = self._compute_hash(self._copy), None
        is_same = is_identical(self._hash, self._compute_hash(tensor))
        if is_same and self._is_on_host and not tensor.is_cpu:  # It has moved, and need not be fetched again.
            self._is_on_host = False
            self._hash = hash_on_device(tensor)
        return is_same

    def _compute_hash(self, tensor: Tensor) -> Tensor:
        if not self._is_on_host or tensor.is_meta:
            return hash_on_device(tensor)
        checksum = 0  # On a CPU, this is several times as fast.
        for piece in torch.split(as_bytes(tensor), _PIECE_BYTES):  # NumPy would keep the original from being resized.
            checksum = zlib.crc32(piece.to("cpu", copy=True).numpy().data, checksum)
        return torch.tensor(checksum, device="cpu")


class ModuleState:
    """The buffers, extra state and changing frozen parameters of a module, for checkpoints and syncing ranks.

    The state consists of all dense buffers, extra state, and frozen parameters that were either trainable at the start
    or are changed by the module itself, such as a moving average. Of a DTensor, it holds the local shard.

    Args:
        module: Module whose state is tracked.
        flats: Flat weights of the module, if it is being trained.
        all_frozen: Whether to include the frozen parameters that have not changed. `share_state` sends only those that
            differ between ranks.
    """

    def __init__(self, module: nn.Module, flats: Sequence[FlatParameters] = (), *, all_frozen: bool = False) -> None:
        self.module, self._flats, self.all_frozen = module, flats, all_frozen
        self._trained = {id(p): p.requires_grad for flat in flats for p in flat.parameters}
        self._constants = {name: Baseline(to_local(p)) for name, p in self._frozen_parameters() if not all_frozen}

    def tensors(self) -> dict[str, Tensor]:
        """Return the module's state other than its trained weights, by name. Buffers are not copied."""
        tensors: dict[str, Tensor] = {}
        for prefix, owner in _owners(self.module):
            for name, buffer in get_buffer_table(owner).items():
                if buffer is not None and is_dense(buffer):
                    tensors[prefix + name] = to_local(buffer)
                    if not is_persistent(owner, name):
                        tensors[prefix + name + _NON_PERSISTENT] = torch.empty(0, device="cpu")
            if _has_extra_state(owner):
                tensors.update([_as_tensor(prefix + _EXTRA_STATE, owner.get_extra_state())])
        for name, parameter in self._frozen_parameters():
            if not self._is_constant(name, to_local(parameter)):
                tensors[name + (FROZEN if id(parameter) in self._trained else UNTRAINED)] = to_local(parameter).detach()
        return tensors

    @torch.no_grad()
    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the module's state from the result of `ModuleState.tensors`, which may come from another rank."""
        self.load_buffers(tensors)
        device = _device_of(self.module)
        for prefix, owner in _owners(self.module):
            if (name := prefix + _EXTRA_STATE) + ENCODED in tensors:
                if not is_identical(_as_tensor(name, owner.get_extra_state())[1], tensors[name + ENCODED]):
                    owner.set_extra_state(extra_state.decode(tensors[name + ENCODED], device))
            elif name in tensors and not is_identical(current := owner.get_extra_state(), tensors[name]):
                owner.set_extra_state(tensors[name].to(getattr(current, "device", device), copy=True))
        parameters = dict(self.module.named_parameters())
        for name, parameter in parameters.items():
            if self._trained.get(id(parameter)):
                parameter.requires_grad_(name + FROZEN not in tensors)
        for flat in self._flats:
            flat.pull()  # Detach frozen parameters from the flat tensor before writing to them.
        for name, parameter in parameters.items():
            if (values := tensors.get(name + FROZEN, tensors.get(name + UNTRAINED))) is not None:
                to_local(parameter).copy_(values)
                self._constants.pop(name, None)

    @torch.no_grad()
    def load_buffers(self, tensors: Mapping[str, Tensor]) -> None:
        """Restore the module's buffers from `tensors`, ignoring all other entries."""
        device, owners = _device_of(self.module), dict(_owners(self.module))
        restored: set[int] = set()
        for name, tensor in tensors.items():
            attribute = name.rpartition(".")[2]
            owner = owners.get(name.removesuffix(attribute))
            if (
                owner is None
                or attribute == _EXTRA_STATE
                or name.endswith((ENCODED, _NON_PERSISTENT, FROZEN, UNTRAINED))
            ):
                continue
            buffer = dict(get_buffer_table(owner).items()).get(attribute)
            buffer = None if buffer is None else to_local(buffer)
            persistent = name + _NON_PERSISTENT not in tensors and is_persistent(owner, attribute)
            if buffer is None or not is_identical(buffer, tensor):
                if buffer is not None and not persistent and buffer.numel() > tensor.numel():
                    continue  # Do not shrink a cache that has grown, because the module may remember its length.
                if buffer is not None and _same_shape_and_dtype(buffer, tensor) and _is_writable(buffer, restored):
                    buffer.copy_(tensor)
                else:
                    buffer = tensor.detach().to(device, copy=True)
                    _assign_buffer(owner, attribute, buffer, persistent=persistent)
            restored.add(id(buffer))

    def check_trainable(self) -> None:
        """Raise a `UsageError` if a parameter requires a gradient but is not among the weights being trained."""
        for name, parameter in self.module.named_parameters():
            if parameter.requires_grad and id(parameter) not in self._trained:
                raise UsageError(
                    f"Parameter {name} was unfrozen, added or replaced during training, so it would not be trained. "
                    "Make it trainable from the start, or train in stages with one call per stage."
                )

    def _frozen_parameters(self) -> list[tuple[str, nn.Parameter]]:
        """List the module's frozen parameters with their names.

        Parameters that are trained without autograd, as in an RBM, do not count as frozen.
        """
        named = self.module.named_parameters()
        return [(name, p) for name, p in named if not p.requires_grad and self._trained.get(id(p), True)]

    def _is_constant(self, name: str, parameter: Tensor) -> bool:
        if name in self._constants and not self._constants[name].matches(parameter):
            del self._constants[name]
        return name in self._constants


class CurrentBuffers(Sequence[Tensor]):
    """Live view of a module's dense buffers, which stays current when the module replaces a buffer.

    Messages between ranks need fixed sizes. If a buffer's shape or dtype has changed, the initial buffer is returned.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._initial = [(name, buffer) for name, buffer in module.named_buffers() if is_dense(buffer)]

    def __len__(self) -> int:
        return len(self._initial)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return list(self)[index]
        name, initial = self._initial[index]
        current: Tensor | None = self._module.get_buffer(name)
        if current is None or not _same_shape_and_dtype(current, initial):
            return initial
        return current.detach() if current.requires_grad else current


def unfreeze_trained(module: nn.Module, checkpoint: Container[str], prefix: str) -> None:
    """Unfreeze the parameters that `checkpoint` marks as frozen mid-run, in preparation for loading it.

    The flat weight tensor then has the same layout as in the checkpoint.

    `checkpoint` holds the names from `ModuleState.tensors` with `prefix`. Loading it freezes the parameters again.
    """
    for name, parameter in module.named_parameters():
        if prefix + name + FROZEN in checkpoint:
            parameter.requires_grad = True


class StructureSnapshot:
    """Snapshot of the attributes, buffer objects, extra state and training modes of a module and its submodules.

    Of a quantized layer, it has only the mode.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._parts = [
            (submodule, dict(vars(submodule)), dict(get_buffer_table(submodule).items()), submodule.training)
            for submodule in module.modules()
        ]
        self._extras = [(x, copy.deepcopy(x.get_extra_state())) for x in module.modules() if _has_extra_state(x)]
        self._parameters = [(parameter, parameter.requires_grad) for parameter in module.parameters()]

    def restore(self) -> None:
        """Restore the snapshot. The values inside parameters and buffers are not restored."""
        has_new_parameters = {id(p) for p, _ in self._parameters} != {id(p) for p in self._module.parameters()}
        for submodule, attributes, buffers, training in self._parts:
            submodule.training = training
            # A module that created its layers in a forward pass must not create them again.
            if has_new_parameters or is_quantized(submodule):
                continue
            vars(submodule).clear()
            vars(submodule).update(attributes)
            for name in dict(get_buffer_table(submodule).items()).keys() - buffers.keys():
                del get_buffer_table(submodule)[name]
            for name, buffer in buffers.items():
                get_buffer_table(submodule)[name] = buffer
        for submodule, state in self._extras:
            submodule.set_extra_state(copy.deepcopy(state))
        for parameter, requires_grad in self._parameters:
            if parameter.requires_grad != requires_grad:
                parameter.requires_grad = requires_grad


@contextmanager
def preserving(module: nn.Module, *, on_host: bool = False) -> Iterator[None]:
    """Restore the parameters, buffers and attributes of `module` when the context exits.

    Copies that are kept `on_host` take longer, but leave a GPU's memory to a backward pass. Frozen parameters share
    their memory with their copies, or else are copied to the host unless they are large. Quantized layers are left to
    themselves.
    """
    structure = StructureSnapshot(module)
    layers = filter(is_quantized, module.modules())
    quantized = {
        id(x) for each in layers for x in (*each.parameters(False), *each.buffers(False)) if not x.requires_grad
    }
    dense = [x for x in (*module.parameters(), *module.buffers()) if is_dense(x) and id(x) not in quantized]
    frozen = [x for x in dense if isinstance(x, nn.Parameter) and not x.requires_grad]
    copied = {id(x): x for x in frozen if not can_share(x) or (on_host and not x.is_cpu)}
    if sum(x.nbytes for x in copied.values()) > _MAX_FROZEN_BYTES:
        dense = [x for x in dense if id(x) not in copied]
    tensors = [(x, x.data, _copy_to_host(x) if on_host or id(x) in copied else copy_values(x)) for x in dense]
    try:
        yield
    finally:
        for tensor, memory, content in tensors:
            if not is_identical(memory, content):
                memory.copy_(content)
            tensor.data = memory
        structure.restore()


def _copy_to_host(tensor: Tensor) -> Tensor:
    is_on_gpu = not (tensor.is_cpu or tensor.is_meta or is_dtensor(tensor))
    return tensor.detach().cpu() if is_on_gpu else copy_values(tensor)


def is_quantized(layer: nn.Module) -> bool:
    """Return whether `layer` itself has a frozen weight of bytes, or of a class of its own.

    Such a layer may rearrange its weight and its scales in its first pass, or for evaluation. No copy could undo that.
    """
    frozen = (p for p in layer.parameters(recurse=False) if not (p.requires_grad or is_dtensor(p)))
    return any(p.dtype in (torch.int8, torch.uint8) or type(p) is not nn.Parameter for p in frozen)


def is_dense(tensor: Tensor) -> bool:
    """Return whether `tensor` is dense rather than sparse.

    Sparse buffers, such as a graph's adjacency matrix, are treated as constants.
    """
    return tensor.layout is torch.strided


def _owners(module: nn.Module) -> list[tuple[str, nn.Module]]:
    """List all submodules with the prefixes of their entries in a state dict."""
    return [(name and f"{name}.", owner) for name, owner in module.named_modules(remove_duplicate=False)]


def _has_extra_state(module: nn.Module) -> bool:
    return type(module).get_extra_state is not nn.Module.get_extra_state


def _as_tensor(name: str, value: object) -> tuple[str, Tensor]:
    return (
        (name, value)
        if isinstance(value, Tensor) and is_dense(value)
        else (name + ENCODED, extra_state.encode(name, value))
    )


def _device_of(module: nn.Module) -> torch.device:
    return next((p.device for p in module.parameters()), torch.device("cpu"))


def _needs_new_buffer(owner: nn.Module, name: str, tensor: Tensor) -> bool:
    """Return whether the buffer `name` of `owner` is missing or has a different shape than `tensor`."""
    if name in get_buffer_table(owner):
        return (buffer := get_buffer_table(owner)[name]) is None or buffer.shape != tensor.shape
    return not hasattr(owner, name) and name not in owner.state_dict()


def _assign_buffer(owner: nn.Module, name: str, tensor: Tensor, *, persistent: bool) -> None:
    if name in get_buffer_table(owner):
        get_buffer_table(owner)[name] = tensor
    elif not hasattr(owner, name):
        owner.register_buffer(name, tensor, persistent=persistent)


def _is_writable(buffer: Tensor, restored: set[int]) -> bool:
    """Return whether `buffer` can safely be overwritten in place.

    It cannot if it requires a gradient, is an expanded view, or has its id in `restored`.
    """
    expanded = any(stride == 0 and size > 1 for size, stride in zip(buffer.shape, buffer.stride(), strict=True))
    return not (buffer.requires_grad or expanded or id(buffer) in restored)


def _same_shape_and_dtype(a: Tensor, b: Tensor) -> bool:
    return (a.shape, a.dtype) == (b.shape, b.dtype)
