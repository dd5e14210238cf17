"""Storage of a module's parameters in one contiguous tensor, on which optimizers and communicators operate."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import reduce
from itertools import accumulate

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from anabranch.errors import UsageError
from anabranch.utils.copy_on_write import get_address, get_writable_address, is_copy_on_write
from anabranch.utils.portable import is_portable
from anabranch.utils.torch_compat import get_storage_id, is_dtensor, to_local

DEVICE_MAP_REMEDY = (
    "Load it with device_map={'': 0}, in 4 bits if it is too large. For several GPUs, start a site or a rank for each, "
    "or use fully_shard."
)

_ALIGNMENT = 16  # bytes


@dataclass(frozen=True)
class Alias:
    """Description of a tensor that shares memory with another, such as a tied weight.

    `index` and `owner` are the list positions of the view and of the tensor that it views.

    Separate parameters can share memory, as after `decoder.weight.data = encoder.weight.data.t()`. Copying, converting
    or flattening a module would silently untie them. `find_aliases` records the sharing, and `restore_aliases` sets it
    up again in the new memory.
    """

    index: int
    owner: int
    shape: torch.Size
    stride: tuple[int, ...]
    offset: int

    def view_of(self, owner: Tensor) -> Tensor:
        """Recreate the aliased tensor as a strided view of the contiguous tensor `owner`.

        `owner` must have the same shape as the tensor that was originally viewed.
        """
        return owner.as_strided(self.shape, self.stride, owner.storage_offset() + self.offset)


def find_aliases(tensors: Sequence[Tensor]) -> list[Alias]:
    """Find the tensors that are views into another, contiguous tensor of the list, such as tied weights."""
    spans = [
        (get_address(tensor), get_address(tensor) + _extent(tensor), index)
        for index, tensor in enumerate(tensors)
        if not is_lazy(tensor) and tensor.layout is torch.strided and not tensor.is_meta and tensor.numel()
    ]
    # Copy-on-write copies have the same address without being tied, but their storages differ.
    groups = {i: get_storage_id(tensors[i]) if is_copy_on_write(tensors[i]) else 0 for *_, i in spans}
    # An owner sorts before its aliases.
    spans.sort(key=lambda span: (groups[span[2]], span[0], -span[1], not tensors[span[2]].is_contiguous()))
    aliases, owner_start, owner_end, owner = [], 0, 0, 0
    for start, end, index in spans:
        tensor = tensors[index]
        is_inside = end <= owner_end and groups[index] == groups[owner]
        if is_inside and (tensor.dtype, tensor.device) == (tensors[owner].dtype, tensors[owner].device):
            offset = (start - owner_start) // tensor.element_size()
            aliases.append(Alias(index, owner, tensor.shape, tensor.stride(), offset))
        elif tensor.is_contiguous():
            owner_start, owner_end, owner = start, end, index
    return aliases


def restore_aliases(tensors: Sequence[Tensor], aliases: Sequence[Alias]) -> None:
    """Re-tie the `tensors` that shared memory, such as tied weights, by making each alias a view of its owner."""
    for alias in aliases:
        tensors[alias.index].data = alias.view_of(tensors[alias.owner].detach())


def _extent(tensor: Tensor) -> int:
    """Return the number of bytes of memory that `tensor` spans, including any gaps between its elements."""
    last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return (last + 1) * tensor.element_size()


def flat_parameters(module: nn.Module) -> Tensor:
    """Return the trained parameters of `module` as one flat tensor. The parameters become views of it.

    Repeated calls return the same memory, unless the parameters were replaced, for example by `module.to(...)`.

    Raises:
        UsageError: The module has no parameters, or its parameters differ in dtype or device.
    """
    return FlatParameters(trained_parameters(module)).weights


class FlatParameters:
    """Flat tensor that stores a list of parameters and stays in sync with them when user code changes them.

    Most parameters become views of `weights`. These do not:

    - With `master=True`, parameters of a lower precision or with another memory format. `weights` holds a copy, and
      `push` updates them from it. So are those whose place in `weights` is not aligned for a GPU's vector loads.
    - Aliases, which share the memory of another parameter and follow that one. Their part of `weights` is ignored.
    - Parameters that were frozen after construction, so that no strategy can move them, whatever momentum it keeps.
    - All parameters, if any is a DTensor. `weights` then holds a copy of this rank's shards. FSDP gathers from its own
      padded buffers, so it would not see a shard that had become a view. Reshard the module before `push`.

    Args:
        parameters: The parameters, each listed once.
        master: Whether parameters may have any floating-point dtypes. `weights` then has at least float32 precision.
        keeps_half: Whether, with `master`, `weights` has the dtype of the parameters if they all have the same.
        fixed: Indices of parameters that must stay in their own memory, and are therefore copied.
        on_host: Whether `weights` is a copy in host memory, wherever the parameters are.

    Attributes:
        weights: The flat tensor [P].
        parts: Views of `weights`, one in the shape of each parameter, or of its local shard.
        is_sharded: Whether any parameter is a DTensor.
        is_separate: Whether no parameter is a view of `weights`, because they are sharded or on another device.
        frozen: Indices of the parameters that were frozen after construction, as detected by `pull`.
        is_outdated: Whether the parameters that are no views may be newer than `weights`. Until the next `pull` of
            the values, `push` then does nothing, and only `using` copies.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        *,
        master: bool = False,
        keeps_half: bool = False,
        fixed: Container[int] = (),
        on_host: bool = False,
    ) -> None:
        self.parameters = parameters = list(parameters)
        dtype = _flat_dtype(parameters, master=master and not (keeps_half and len({p.dtype for p in parameters}) == 1))
        self.is_sharded = any(map(is_dtensor, parameters))
        self.is_separate, self._device = self.is_sharded or on_host, to_local(parameters[0]).device
        aliases = find_aliases([to_local(p) for p in parameters])
        self.aliases = [] if self.is_separate else aliases  # those that must be restored after moving a parameter
        self.frozen: set[int] = set()
        self.is_outdated = False
        self._trainable = [p.requires_grad for p in parameters]
        self._dtypes = [p.dtype for p in parameters]
        self._aliased = {alias.index for alias in aliases}
        sizes = [to_local(p).numel() for p in parameters]
        self._ends = list(accumulate(sizes, initial=0))
        shift, misaligned = _plan_alignment(sizes, dtype) if master and not self.is_separate else (0, set[int]())
        self._copied = self._aliased | misaligned
        self._copied |= {
            index
            for index, p in enumerate(parameters)
            if self.is_separate or index in fixed or (master and (p.dtype != dtype or not p.is_contiguous()))
        }
        existing = None if self._copied else _shared_storage(parameters)
        device = torch.device("cpu") if on_host else self._device
        self.weights = (
            torch.empty(shift + sum(sizes), dtype=dtype, device=device)[shift:] if existing is None else existing
        )
        self.parts = split_into_views(self.weights, parameters)
        # Tools that save a module, such as Accelerate, would drop all but one of the tensors on a common storage.
        self._views = [with_own_storage(part) for part in self.parts] if master else self.parts
        self._addresses = [get_writable_address(part) for part in self.parts]
        if existing is None:
            for index, (parameter, part) in enumerate(zip(parameters, self.parts, strict=True)):
                part.copy_(to_local(parameter).detach())
                parameter.grad = None
                if index not in self._copied:
                    parameter.data = self._views[index]  # Freeing the old storage now limits peak memory.
            restore_aliases(parameters, self.aliases)

    def pull(self, *, freeze: bool = True, values: bool = True) -> None:
        """Copy the changes that user code made to the parameters into the flat tensor.

        This covers changed values and a replaced `.data`.

        With `freeze`, also detach newly frozen parameters from the flat tensor. Without `values`, leave out the
        parameters that are no views, unless they were frozen or unfrozen.
        """
        self.is_outdated &= not values
        for index, parameter in enumerate(self.parameters):
            if index in self._aliased:
                continue
            if self._trainable[index] and not parameter.requires_grad and (freeze or index in self.frozen):
                self._freeze(index)
            elif index in self._copied:
                if values or index in self.frozen:
                    self._take_values(index)
            elif get_writable_address(parameter) != self._addresses[index]:
                self._take_values(index)

    @property
    def has_copies(self) -> bool:
        """Whether `weights` has only a copy of any parameter."""
        return not self._copied <= self._aliased

    def freeze_among(self, parameters: Collection[Tensor]) -> None:
        """Detach those of `parameters` that are newly frozen from the flat tensor."""
        frozen = {id(p) for p in parameters if not p.requires_grad}
        for index, parameter in enumerate(self.parameters):
            if id(parameter) in frozen and self._trainable[index] and index not in self._aliased:
                self._freeze(index)

    def push(self) -> None:
        """Copy values from the flat weight tensor into the parameters that are not views of it."""
        for index in () if self.is_outdated else self._copied - self._aliased - self.frozen:
            _copy_rounded(to_local(self.parameters[index]).data, self.parts[index])

    @contextmanager
    def using(self, span: slice, *, writes: bool = False) -> Iterator[None]:
        """Make that `span` of `weights` current. If the context `writes` to it, pass it on to the parameters."""
        self.refresh(span)
        yield
        for values, part in self._iter_overlaps(span) if writes and self.is_outdated else ():
            _copy_rounded(values, part)

    def refresh(self, span: slice = slice(None)) -> None:
        """Make that `span` of `weights` current."""
        for values, part in self._iter_overlaps(span) if self.is_outdated else ():
            _update_copy(part, values)

    def _iter_overlaps(self, span: slice) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the values of each trained parameter within `span` that is no view, with their copy in `weights`."""
        ends = self._ends
        start, stop, _ = span.indices(ends[-1])
        for index in range(bisect_right(ends, start) - 1, bisect_left(ends, stop)):
            if index not in self._copied or index in self.frozen or index in self._aliased:
                continue
            values = self._read_values(index)
            first, last = max(start, ends[index]), min(stop, ends[index + 1])
            if values.is_contiguous():
                yield values.view(-1)[first - ends[index] : last - ends[index]], self.weights[first:last]
            else:
                yield values, self.parts[index]

    def move_to(self, weights: Tensor) -> None:
        """Make `weights`, which must hold the same values, the flat tensor. This does not support `master`."""
        self.weights, self._device = weights, weights.device
        self.parts = self._views = split_into_views(weights, self.parameters)
        for parameter, address, part in zip(self.parameters, self._addresses, self.parts, strict=True):
            if get_writable_address(parameter) == address:
                parameter.data = part
        self._addresses = [get_writable_address(part) for part in self.parts]
        restore_aliases(self.parameters, self.aliases)

    def release(self) -> None:
        """Stop following the parameters, and let the flat tensor be freed unless they use all of its memory.

        Copying them in that case would free nothing, and raise the peak memory by the size of the model.
        """
        if self.is_separate:
            return
        views = [
            p for p, address in zip(self.parameters, self._addresses, strict=True) if get_writable_address(p) == address
        ]
        if self._views is self.parts or len(views) < len(self.parameters):
            for parameter in views:
                parameter.data = parameter.data.clone()
        restore_aliases(self.parameters, self.aliases)
        self._copied = set(range(len(self.parameters)))

    def _freeze(self, index: int) -> None:
        if index not in self.frozen:
            if index in self._copied:  # the last updates may not have been pulled
                self._take_values(index)
            self.frozen.add(index)
            if index not in self._copied:
                self.parameters[index].data = self.parameters[index].data.clone()
                restore_aliases(self.parameters, self.aliases)

    def _read_values(self, index: int) -> Tensor:
        part = self.parts[index]
        values = to_local(self.parameters[index]).data
        if (values.shape, values.dtype, values.device) != (part.shape, self._dtypes[index], self._device):
            raise UsageError(
                f"A parameter of shape {list(part.shape)} was resized, moved or converted during training: it is now "
                f"{list(values.shape)}, {values.dtype}, on {values.device}. Make this change before or after training."
            )
        return values

    def _take_values(self, index: int) -> None:
        parameter, part = self.parameters[index], self.parts[index]
        values = self._read_values(index)
        if index in self.frozen:
            part.copy_(values)
        else:
            _update_copy(part, values)
        self.frozen.discard(index)
        if index not in self._copied:
            parameter.data = self._views[index]
            restore_aliases(self.parameters, self.aliases)


def _update_copy(part: Tensor, values: Tensor) -> None:
    """Let `part`, which may be more precise, follow the `values` of its parameter."""
    if values.dtype == part.dtype:
        part.copy_(values)
        return
    # Keep the digits that the parameter cannot hold, so that small outer updates add up. Drop them where they would
    # change the rounded value.
    values = values.to(part.device)
    part.sub_(part.to(values.dtype)).add_(values)
    torch.where(part.to(values.dtype) == values, part, values, out=part)


def _copy_rounded(values: Tensor, part: Tensor) -> None:
    """Copy `part` into the `values` of a parameter. It crosses to another device in their dtype, which is smaller."""
    values.copy_(part if part.device == values.device else part.to(values.dtype))


def with_own_storage(view: Tensor) -> Tensor:
    """Return a zero-copy version of `view` whose storage covers only its own elements, not the whole base tensor.

    `view` must be contiguous. If it is misaligned, the storage starts up to 15 bytes earlier, because `torch.compile`
    infers from the storage offset whether a kernel may use vector loads.
    """
    start = int(view.storage_offset()) * view.element_size()
    extra = min(get_writable_address(view) % _ALIGNMENT, start) if view.numel() else 0
    storage = view.untyped_storage()[start - extra : start + view.nbytes]
    return view.new_empty(0).set_(storage, extra // view.element_size(), view.shape, view.stride())


def _plan_alignment(sizes: Sequence[int], dtype: torch.dtype) -> tuple[int, set[int]]:
    """Return the padding before a flat tensor that aligns the most weights, and the parameters that stay misaligned.

    Gaps between the parameters would change the stored state, and the blocks of codecs and fragments.
    """
    unit = max(1, _ALIGNMENT // dtype.itemsize)
    needed = [-start % unit for start in accumulate(sizes[:-1], initial=0)]
    shift = max(range(unit), key=lambda shift: sum(n for n, each in zip(sizes, needed, strict=True) if each == shift))
    return shift, {index for index, each in enumerate(needed) if each != shift and sizes[index]}


def _flat_dtype(parameters: Sequence[nn.Parameter], *, master: bool) -> torch.dtype:
    kinds = {(p.dtype, p.device) for p in parameters}
    if master and len({p.device for p in parameters}) == 1 and all(p.is_floating_point() for p in parameters):
        return reduce(torch.promote_types, (dtype for dtype, _ in kinds), torch.float32)
    if len(kinds) != 1:
        listing = ", ".join(sorted(f"{dtype} on {device}" for dtype, device in kinds)) or "none"
        remedy = f" {DEVICE_MAP_REMEDY}" if len({device for _, device in kinds}) > 1 else ""
        raise UsageError(
            f"The model must have parameters, all of one dtype and on one device. Found: {listing}.{remedy}"
        )
    return parameters[0].dtype


def trained_parameters(module: nn.Module) -> list[nn.Parameter]:
    """Return the parameters of `module` that require a gradient, each listed once.

    If none requires a gradient, return all parameters. This covers RBMs, whose gradients do not come from autograd.
    """
    parameters = list(module.parameters())
    return [p for p in parameters if p.requires_grad] or parameters


def build_uninitialized[M: nn.Module](factory: Callable[[], M]) -> M:
    """Build a module with `factory` and allocate its parameters uninitialized, without drawing random numbers."""
    device = torch.empty(0).device  # `torch.get_default_device` does not see `default_modes`.
    with torch.device("meta"):
        module = factory()
    return module.to_empty(device=device)


def allocate_flat_parameters(meta_module: nn.Module, allocate: Callable[[int, torch.dtype], Tensor]) -> None:
    """Allocate one flat tensor for a module on the meta device, and make its parameters views of that tensor.

    `allocate(size, dtype)` returns the flat tensor [P]. Buffers become separate zero tensors on the CPU.
    """
    named = list(meta_module.named_parameters())
    flat = allocate(sum(p.numel() for _, p in named), named[0][1].dtype)
    for (name, parameter), view in zip(named, split_into_views(flat, [p for _, p in named]), strict=True):
        path, _, attribute = name.rpartition(".")
        setattr(meta_module.get_submodule(path), attribute, nn.Parameter(view, parameter.requires_grad))
    for name, buffer in list(meta_module.named_buffers()):
        path, _, attribute = name.rpartition(".")
        setattr(meta_module.get_submodule(path), attribute, torch.zeros_like(buffer, device="cpu"))


def split_into_views(flat: Tensor, like: list[nn.Parameter]) -> list[Tensor]:
    """Split `flat` of shape [P] into consecutive views with the shapes of the local shards of `like`."""
    shapes = [to_local(p).shape for p in like]
    parts = torch.split(flat, [shape.numel() for shape in shapes])
    return [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]


def _locate_storage(x: Tensor) -> int:
    return get_storage_id(x) if is_portable(x.device) else x.untyped_storage().data_ptr()


def _shared_storage(parameters: list[nn.Parameter]) -> Tensor | None:
    first, end = parameters[0].detach(), parameters[0].storage_offset()
    for p in parameters:
        same = _locate_storage(p) == _locate_storage(first)
        if not (same and p.storage_offset() == end and p.is_contiguous()):
            return None
        end += p.numel()
    size = end - first.storage_offset()
    return first.as_strided((size,), (1,), first.storage_offset())
