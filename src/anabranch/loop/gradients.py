"""Storage of the gradients of a user's training loop in one flat tensor, without a second copy."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from anabranch.models.flat import FlatParameters, split_into_views, with_own_storage
from anabranch.utils.torch_compat import (
    count_storage_references,
    count_tensor_references,
    get_storage_id,
    is_dtensor,
    to_local,
)


class FlatGradients:
    """One flat tensor that stores the gradients of the parameters in `flat`. Where possible, `.grad` is a view of it.

    The memory is reused in every step. But the user may keep a gradient beyond `zero_grad()`, for example to add the
    gradients of several losses, and expects it to stay unchanged. So memory that the user's code still refers to is
    never overwritten by a later backward pass.

    Gradients that are sparse, or differ from the flat tensor in dtype or memory format, are copied. So are the local
    shards of DTensors.
    """

    def __init__(self, flat: FlatParameters) -> None:
        self._parameters = flat.parameters
        self._weights = flat.weights
        self.release()

    @contextmanager
    def capturing(self) -> Iterator[None]:
        """Move each gradient into the flat tensor as soon as the backward pass has computed it.

        Autograd can then reuse its memory for the next layer.
        """
        with ExitStack() as stack:
            stack.callback(self.release)
            for index, parameter in enumerate(self._parameters):
                if parameter.requires_grad:
                    hook = partial(self._capture, index)
                    stack.enter_context(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
            yield

    def gather(self) -> Tensor:
        """Return all gradients as one flat tensor in reused memory, with zeros for the parameters that have none."""
        missing = [(p, slot) for p, slot in zip(self._parameters, self._slots, strict=False) if not slot.holds(p.grad)]
        if self._gradient is None or not all(slot.is_free() for _, slot in missing):
            self.release()
            self._allocate()
            missing = list(zip(self._parameters, self._slots, strict=True))
        for parameter, slot in missing:
            copy_gradient(parameter, slot.part)
        return self._allocate()

    def copy(self) -> Tensor:
        """Return a copy of all gradients as one newly allocated flat tensor."""
        gradient = torch.empty_like(self._weights)
        for parameter, part in zip(self._parameters, split_into_views(gradient, self._parameters), strict=True):
            copy_gradient(parameter, part)
        return gradient

    def split(self, gradient: Tensor) -> list[Tensor]:
        """Split the flat tensor `gradient` into views in the shapes of the parameters, to be used as their `.grad`."""
        if gradient is not self._gradient:
            return split_into_views(gradient, self._parameters)
        pairs = zip(self._parameters, self._slots, strict=True)
        return [cast(Tensor, p.grad) if slot.holds(p.grad) else slot.get_view() for p, slot in pairs]

    def release(self) -> None:
        """Stop reusing the flat tensor. It is freed together with the last of its views."""
        self._gradient: Tensor | None = None
        self._slots: list[_Slot] = []

    def _allocate(self) -> Tensor:
        if self._gradient is None:
            self._gradient = torch.empty_like(self._weights)
            self._slots = [_Slot(part) for part in split_into_views(self._gradient, self._parameters)]
        return self._gradient

    def _capture(self, index: int, parameter: Tensor) -> None:
        gradient = parameter.grad
        if self._slots and self._slots[index].is_view(gradient):  # An earlier pass of this step has moved it.
            return
        if type(gradient) is not Tensor or not _is_plain(gradient) or torch.is_inference_mode_enabled():
            return
        self._allocate()
        slot = self._slots[index]
        if not slot.holds(gradient) and slot.fits(gradient) and slot.is_free():
            parameter.grad = slot.get_view().copy_(gradient)


class _Slot:
    """One parameter's slice (`part`) of the flat gradient tensor, and the view of it that serves as its `.grad`.

    The view has a storage object of its own, which shows whether the user's code still refers to the memory. The view
    is reused in every step, because small, long-lived allocations during the backward pass fragment the heap.
    """

    _view: Tensor | None
    _storage: StorageWeakRef
    _own_references: tuple[int, int, int]

    def __init__(self, part: Tensor) -> None:
        self.part = part
        self._layout = _describe_layout(part)
        self._make_view()

    def get_view(self) -> Tensor:
        if self._view is None:
            self._make_view()
        assert self._view is not None
        return self._view

    def is_view(self, gradient: Tensor | None) -> bool:
        """Return whether `gradient` is the view of this slice. It may have been given other memory since."""
        return gradient is self._view

    def holds(self, gradient: Tensor | None) -> bool:
        """Return whether `gradient` already occupies this parameter's slice of the flat gradient tensor."""
        return (
            gradient is not None
            and _is_plain(gradient)
            and get_storage_id(gradient) == self._storage.cdata
            and self.fits(gradient)
        )

    def fits(self, gradient: Tensor) -> bool:
        """Return whether the strided `gradient` has the layout of this slice."""
        return _describe_layout(gradient) == self._layout

    def is_free(self) -> bool:
        """Return whether this slice of the flat gradient can be overwritten, because no other tensor refers to it."""
        if self.holds(self._view) and self._count_references() == self._own_references:
            return True
        self._view = None
        return bool(self._storage.expired())  # type: ignore[no-untyped-call]

    def _make_view(self) -> None:
        self._view = with_own_storage(self.part)
        self._storage = StorageWeakRef(self._view.untyped_storage())  # type: ignore[no-untyped-call]
        self._own_references = self._count_references()

    def _count_references(self) -> tuple[int, int, int]:
        assert self._view is not None
        tensors = count_tensor_references(self._view)
        return sys.getrefcount(self._view), tensors, count_storage_references(self._storage.cdata)


def get_local_gradient(parameter: Any) -> Tensor:
    """Return the gradient of this rank's shard of the DTensor `parameter`, which is zero if it has none yet."""
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    elif parameter.grad.placements != parameter.placements:  # sequence parallelism leaves partial sums
        parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
    return to_local(parameter.grad)


def copy_gradient(parameter: Tensor, part: Tensor) -> None:
    """Copy this rank's gradient of `parameter` into the tensor `part`, or fill `part` with zeros if there is none."""
    if parameter.grad is None:
        part.zero_()
    elif is_dtensor(parameter):
        part.copy_(get_local_gradient(parameter))
    else:
        part.copy_(parameter.grad.to_dense())


def _is_plain(gradient: Tensor) -> bool:
    return gradient.layout is torch.strided and not gradient.requires_grad


def _describe_layout(x: Tensor) -> object:
    return x.dtype, x.device, x.shape, x.stride()
