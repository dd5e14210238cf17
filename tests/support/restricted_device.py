"""Import this to give torch an accelerator that is written in Python, and that refuses what Apple's MPS lacks.

It has no float64, pinned memory, streams or addresses. Its values live on the host.
`used` has the operators that needed a kernel of the device, and `list_missing_on_mps` compares them with torch's list.
"""

import re
import sys
from importlib import resources
from types import SimpleNamespace

import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "restricted"
used = set()
_CPU_KEYS = torch.DispatchKeySet(torch.DispatchKey.CPU)
_TAKES_HOST_TENSORS = ("copy_", "_copy_from", "index", "_index_put_impl_")
_generator = torch.Generator()
_module = SimpleNamespace(
    is_available=lambda: True,
    is_initialized=lambda: True,
    current_device=lambda: 0,
    device_count=lambda: 1,
    synchronize=lambda: None,
    _is_in_bad_fork=lambda: False,
    manual_seed=_generator.manual_seed,
    manual_seed_all=_generator.manual_seed,
    get_rng_state=lambda device=None: _generator.get_state(),
    set_rng_state=lambda state, device=None: _generator.set_state(state),
    get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
)
_setup_privateuseone_for_python_backend(NAME, _module)
aten = torch.ops.aten


def _is_ours(x):
    return x.device.type == NAME


def _allocate(size, stride, dtype):
    if (dtype := dtype or torch.get_default_dtype()) in (torch.float64, torch.complex128):
        raise TypeError("This device has no float64.")
    host = torch.empty_strided(size, stride, dtype=dtype, device="cpu").untyped_storage()
    x = torch._C._acc.create_empty_tensor([0], dtype)
    storage = torch._C._construct_storage_from_data_pointer(host.data_ptr(), x.device, host.nbytes())
    storage.host = host
    return _set(x, storage, 0, size, stride)


def _set(x, storage, offset, size, stride):
    return aten.set_.source_Storage_storage_offset.redispatch(_CPU_KEYS, x, storage, offset, size, stride)


def _on_host(x):
    if not _is_ours(x):
        return x
    return torch.empty(0, dtype=x.dtype, device="cpu").set_(
        x.untyped_storage().host, x.storage_offset(), x.shape, x.stride()
    )


def _resize(x, size, memory_format=None):
    if x.shape != tuple(size):
        like = torch.empty(size, memory_format=memory_format, device="cpu")
        _set(x, _allocate(size, like.stride(), x.dtype).untyped_storage(), 0, size, like.stride())
    return x


def _run(operator, *args, **kwargs):
    name = operator.overloadpacket.__name__
    used.add(operator.name().removeprefix("aten::"))
    if operator.is_view or name == "set_":
        return operator.redispatch(_CPU_KEYS, *args, **kwargs)
    if name == "resize_":
        return _resize(*args, **kwargs)
    tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)]
    if name not in _TAKES_HOST_TENSORS and any(x.dim() and not _is_ours(x) for x in tensors):
        raise RuntimeError(f"{operator}: expected all tensors to be on the same device")
    if name == "_copy_from":
        _on_host(args[1]).copy_(_on_host(args[0]))
        return args[1]
    originals = {}

    def bring(x):
        y = _on_host(x)
        originals[id(y)] = x, y
        return y

    def send(y):
        x = _resize(originals[id(y)][0], y.shape) if id(y) in originals else _allocate(y.shape, y.stride(), y.dtype)
        _on_host(x).copy_(y)
        return x

    args, kwargs = tree_map_only(torch.Tensor, bring, (args, kwargs))
    # Python gets a wrapped number as a plain one.
    args = [
        torch.tensor(x) if str(a.type) == "Tensor" and isinstance(x, int | float) else x
        for a, x in zip(operator._schema.arguments, args, strict=False)
    ]
    kwargs |= {"device": "cpu"} if "device" in kwargs else {}
    if any(argument.name == "generator" and argument.kwarg_only for argument in operator._schema.arguments):
        kwargs["generator"] = _generator
    return tree_map_only(torch.Tensor, send, operator(*args, **kwargs))


def _refuse(owner, name):
    method = getattr(owner, name)

    def guarded(x, *args):
        # The libraries beside ours may compare such numbers, as they do on MPS.
        if _is_ours(x) and sys._getframe(1).f_globals["__name__"].startswith("anabranch"):
            raise RuntimeError(f"This device has no addresses, which {name} needs.")
        return method(x, *args)

    setattr(owner, name, guarded)


def _read_mps_kernels():
    """Return the operators for which torch declares a kernel on MPS."""
    text = (resources.files("torchgen") / "packaged/ATen/native/native_functions.yaml").read_text(encoding="utf-8")
    entries = {entry.partition("(")[0]: re.sub("#.*", "", entry) for entry in text.split("\n- func: ")[1:]}
    return {name for name, entry in entries.items() if re.search(r"\bMPS\b", entry)}


def list_missing_on_mps():
    return sorted(used - _read_mps_kernels())


torch.accelerator.current_stream = lambda: SimpleNamespace(is_capturing=bool)  # Torch's optimizers ask only that.
torch.accelerator.empty_cache = lambda: None  # A device in Python has no allocator.
_deepcopy = torch.Tensor.__deepcopy__
torch.Tensor.__deepcopy__ = lambda x, memo: x.detach().clone() if _is_ours(x) else _deepcopy(x, memo)  # as on MPS
torch.serialization.register_package(1, lambda storage: "cpu" if _is_ours(storage) else None, lambda *_: None)
_to_cpu = torch.UntypedStorage.cpu
torch.UntypedStorage.cpu = lambda storage: storage.host if _is_ours(storage) else _to_cpu(storage)
_library = torch.library.Library("_", "IMPL")
_library.fallback(_run, "PrivateUse1")
_refuse(torch.Tensor, "data_ptr")
_refuse(torch.UntypedStorage, "data_ptr")
_refuse(torch.UntypedStorage, "__getitem__")
