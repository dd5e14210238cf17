"""Every private name of torch and of Hugging Face's models that Anabranch needs, with the reason for each.

Each name is looked up only when it is used, so a release that removes one disables only the features that need it.
`utils/framework_compat.py` does the same for the wrappers and trainers around a user's loop. `utils/copy_on_write.py`
and `distributed/work.py` confine their own private names. `tests/test_private_names.py` rejects them anywhere else.
"""

import ctypes
import importlib
import os
import re
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import CellType, FunctionType
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

if TYPE_CHECKING:
    from torch._dynamo.exc import BackendCompilerFailed as BackendCompilerFailed
    from torch.distributed import ProcessGroup, Store
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
    from torch.utils._pytree import tree_leaves as tree_leaves
    from torch.utils._pytree import tree_map as tree_map
    from torch.utils._pytree import tree_map_only as tree_map_only

_REEXPORTED = {
    # Only these know the containers that other libraries register, such as the outputs of transformers.
    "tree_leaves": "torch.utils._pytree",
    "tree_map": "torch.utils._pytree",
    "tree_map_only": "torch.utils._pytree",
    # The public `TorchFunctionMode` does not see the operators of a backward pass.
    "TorchDispatchMode": "torch.utils._python_dispatch",
    # The public exceptions do not tell a missing compiler from an error in the model.
    "BackendCompilerFailed": "torch._dynamo.exc",
}


def __getattr__(name: str) -> Any:
    if name not in _REEXPORTED:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_REEXPORTED[name]), name)


# Tensors


def to_local(tensor: Tensor) -> Tensor:
    """Return this rank's shard of a DTensor, without copying it. Any other tensor is returned as it is.

    Do not keep the result: FSDP replaces a shard when it pads it. `DTensor.to_local` would add a node to the graph.
    """
    return getattr(tensor, "_local_tensor", tensor)


def is_dtensor(tensor: Tensor) -> bool:
    """Return whether `tensor` is distributed over a device mesh. Importing `DTensor` would take half a second."""
    return hasattr(tensor, "_local_tensor")


def get_storage_id(tensor: Tensor) -> int:
    """Return the identity of the storage of `tensor`. Its data pointer is 0 on the meta device, and can be shared."""
    return int(tensor.untyped_storage()._cdata)


def count_storage_references(storage_id: int) -> int:
    """Return how many tensors and storage objects use a storage. Python's counts miss the references in C++."""
    return torch._C._storage_Use_Count(storage_id)


def count_tensor_references(tensor: Tensor) -> int:
    """Return how many references in C++ keep `tensor` alive, such as a `.grad`. Python's counts miss them."""
    return int(cast(Any, tensor)._use_count())


def profiled(name: str) -> AbstractContextManager[object]:
    """Return a context that torch's profiler shows with that `name`. Unlike `record_function`, it is otherwise free."""
    return torch._C._profiler._RecordFunctionFast(name)


def get_version(tensor: Tensor) -> int:
    """Return the number of writes to `tensor`. Comparing its values instead would wait for the device."""
    return tensor._version


def is_view(tensor: Tensor) -> bool:
    """Return whether autograd treats `tensor` as a view of another. No public attribute tells."""
    return tensor._is_view()


def is_factory(function: Callable[..., Any]) -> bool:
    """Return whether `function` creates tensors on the default device. A list of our own would miss new ones."""
    from torch.utils._device import _device_constructors

    return function in _device_constructors()


def call_without_override(function: Any, types: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run the body of one of torch's Python functions in a `TorchFunctionMode`, which then sees the calls inside it."""
    if redispatch := getattr(torch.overrides, "redispatch_function", None):
        return redispatch(function, types, args, kwargs)
    # Older releases lack that function. Their functions begin by asking `has_torch_function`, which says no to a copy.
    namespace = function.__globals__ | {"has_torch_function": lambda _: False}
    copy = FunctionType(function.__code__, namespace, function.__name__, function.__defaults__, function.__closure__)
    copy.__kwdefaults__ = function.__kwdefaults__
    return copy(*args, **kwargs)


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each of `sources` to its target. A public loop would launch one kernel for each."""
    torch._foreach_copy_(list(targets), list(sources))


def add_to_each(targets: Sequence[Tensor], terms: Sequence[Tensor], alpha: float) -> None:
    """Add `alpha` times each of `terms` to its target. A public loop would launch one kernel for each."""
    torch._foreach_add_(list(targets), list(terms), alpha=alpha)


def compute_norms(tensors: Sequence[Tensor]) -> Tensor:
    """Return the norm of each tensor, rounded as in torch's clipping. Its public function returns only the total."""
    return torch.stack(torch._foreach_norm(list(tensors)))


def find_onednn_linear() -> Callable[..., Tensor] | None:
    """Return oneDNN's matrix product, or None if torch lacks it. The public `mm` always uses the BLAS library."""
    return getattr(torch.ops.mkldnn, "_linear_pointwise", None)


def get_extension_path() -> str:
    """Return the file of torch's C++ extension, through which its OpenMP library can be found."""
    return torch._C.__file__


# Autograd


def get_backward_pass_id() -> int:
    """Return a number that identifies the running backward pass, or -1 outside one. No public function tells."""
    return torch._C._current_graph_task_id()


def call_after_backward_pass(callback: Callable[[], None]) -> None:
    """Call `callback` when the running backward pass ends. Public hooks run only for single tensors."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def get_next_node_number() -> int:
    """Return the number that autograd gives its next node. Nothing public relates a backward node to a layer."""
    return int(cast(Any, torch.autograd)._get_sequence_nr())


def get_running_node_number() -> int | None:
    """Return the `get_next_node_number` that the running backward node got, or None if no node runs."""
    node: Any = torch._C._current_autograd_node()
    return None if node is None else int(node._sequence_nr())


def get_saved(node: object, name: str) -> Any:
    """Return the argument `name` that a node of autograd's graph has saved, or None. No public attribute has it.

    A tensor that a hook has packed counts as missing, since unpacking may recompute it or work only once.
    """
    if getattr(getattr(node, f"_raw_saved_{name}", None), "unpack_hook", None):
        return None
    return getattr(node, f"_saved_{name}", None)


@contextmanager
def hiding_steps_from_hooks() -> Iterator[None]:
    """Keep the hooks for all optimizers from seeing this thread's steps. No public function lists those hooks."""
    thread = threading.get_ident()

    def call_elsewhere(hook: Callable[..., Any], *arguments: Any) -> Any:
        return None if threading.get_ident() == thread else hook(*arguments)

    module = sys.modules[Optimizer.__module__]
    tables = (module._global_optimizer_pre_hooks, module._global_optimizer_post_hooks)
    hooks = [(table, key, hook) for table in tables for key, hook in list(table.items())]
    for table, key, hook in hooks:
        table[key] = partial(call_elsewhere, hook)
    try:
        yield
    finally:
        for table, key, hook in hooks:
            if key in table:
                table[key] = hook


def list_aliased_results(operator: Any) -> list[bool]:
    """Return whether each result of an ATen `operator` shares memory with an input. Only its schema tells."""
    return [result.alias_info is not None for result in operator._schema.returns]


def iter_gradient_hooks(tensor: Tensor) -> Iterator[tuple[str, Callable[..., Any]]]:
    """Yield each hook of `tensor` with the name of the method that registers it. Nothing public lists them."""
    for hook in (tensor._backward_hooks or {}).values():
        yield "register_hook", hook
    for hook in (tensor._post_accumulate_grad_hooks or {}).values():
        yield "register_post_accumulate_grad_hook", hook


# Modules and optimizers


def get_parameter_table(module: nn.Module) -> dict[str, Any]:
    """Return the dictionary that holds the parameters of `module`. `setattr` accepts only `nn.Parameter` objects."""
    return module._parameters


def set_parameter_table(module: nn.Module, table: dict[str, Any]) -> None:
    """Make `module` hold its parameters in `table`. A shallow copy would otherwise share them with its original."""
    module._parameters = table


def get_buffer_table(module: nn.Module) -> dict[str, Any]:
    """Return the dictionary that holds the buffers of `module`. `named_buffers` leaves out duplicates and None."""
    return module._buffers


def get_child_table(module: nn.Module) -> dict[str, Any]:
    """Return the dictionary that holds the children of `module`. `named_children` leaves out duplicates."""
    return module._modules


def is_persistent(module: nn.Module, buffer_name: str) -> bool:
    """Return whether a buffer of `module` belongs in its state dict. Building that dict would call the user's hooks."""
    return buffer_name not in module._non_persistent_buffers_set


def share_buffers(module: nn.Module, source: nn.Module) -> None:
    """Make `module` use the buffers of `source`, including those that `source` registers or replaces later."""
    module._buffers = source._buffers
    module._non_persistent_buffers_set = source._non_persistent_buffers_set


def share_children_and_parameters(module: nn.Module, source: nn.Module) -> None:
    """Give `module` the children and parameters of `source` under the same names, which a wrapper would prefix."""
    module._modules = source._modules
    module._parameters = source._parameters


def list_module_hooks(module: nn.Module) -> list[Callable[..., Any]]:
    """Return the forward and backward hooks of `module` itself. Nothing public lists them."""
    tables = module._forward_pre_hooks, module._forward_hooks, module._backward_hooks, module._backward_pre_hooks
    return [hook for table in tables for hook in table.values()]


def get_forward_hook_tables(module: nn.Module) -> tuple[dict[int, Any], ...]:
    """Return the dictionaries that hold the hooks which run before and after the `forward` of `module`."""
    return module._forward_pre_hooks, module._forward_hooks


def supports_step_hooks(optimizer: object) -> bool:
    """Return whether step hooks can be registered. A subclass that skips `Optimizer.__init__` only has the methods."""
    return hasattr(optimizer, "_optimizer_step_pre_hooks")


def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has hooks around its step. Nothing public lists them."""
    return bool(optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks)


def get_body_cell(function: Any) -> CellType:
    """Return the cell through which one of torch's clipping functions calls its body. Its decorator is private."""
    cell: CellType = function.__closure__[function.__code__.co_freevars.index("func")]
    return cell


def is_batch_norm(module: nn.Module) -> bool:
    """Return whether `module` is any kind of batch normalization. Their common base class is private."""
    return isinstance(module, nn.modules.batchnorm._BatchNorm)


def is_batch_or_instance_norm(module: nn.Module) -> bool:
    """Return whether `module` is any kind of batch or instance normalization. Their common base class is private."""
    return isinstance(module, nn.modules.batchnorm._NormBase)


# torch.compile


def is_compiler_loaded() -> bool:
    """Return whether `torch.compile` may have been used. Asking torch would import the compiler, for seconds."""
    return "torch._dynamo" in sys.modules


def is_compiler_wrapper(function: object) -> bool:
    """Return whether `function` is a wrapper that `torch.compile` has made. It carries no public mark."""
    return bool(getattr(function, "__globals__", {}).get("__name__", "").startswith("torch._dynamo."))


def get_uncompiled(module: nn.Module) -> nn.Module | None:
    """Return the module that `torch.compile` has wrapped in `module`, or None. The wrapper has no public way back."""
    children = module._modules  # Those of a scripted module have no method `get`.
    return children["_orig_mod"] if "_orig_mod" in children else None


def remove_wrapper_names(name: str) -> str:
    """Return a parameter's `name` without the private parts that compilation and activation checkpointing add."""
    return re.sub(r"\b(_orig_mod|_checkpoint_wrapped_module)\.", "", name)


def is_compiled(module: nn.Module) -> bool:
    """Return whether `module` comes from `torch.compile`, or its `compile` method was called. Neither is public."""
    return hasattr(module, "_orig_mod") or bool(getattr(module, "_compiled_call_impl", None))


# torch.distributed


def get_backend(group: "ProcessGroup", device: torch.device) -> Any:
    """Return the backend object of `group` for `device`. The public `get_backend` returns only its name."""
    return group._get_backend(device)


def list_timeouts(group: "ProcessGroup") -> list[timedelta]:
    """Return the timeouts of those backends of `group` that have one. They can be set publicly, but not read."""
    backends = [get_backend(group, device) for device in group._device_types]
    return [backend.options._timeout for backend in backends if hasattr(backend, "options")]


def get_store(group: "ProcessGroup | None") -> "Store":
    """Return the store of `group`, or of the default group. A second rendezvous would need a port of its own."""
    c10d = torch.distributed.distributed_c10d
    return c10d._get_default_store() if group is None else c10d._get_process_group_store(group)


def make_gloo_options(devices: Sequence[object], timeout: timedelta) -> object:
    """Return the options of a Gloo group with one connection per device. The public constructor takes no devices."""
    options = cast(Any, torch.distributed.ProcessGroupGloo)._Options()
    options._devices = list(devices)
    set_timeout(options, timeout)
    return options


def hide_native_warnings() -> None:
    """Make torch's C++ code log only errors, unless the user has set TORCH_CPP_LOG_LEVEL.

    torch reads that variable only when it is imported, and has no function that sets the level later.
    """
    if "TORCH_CPP_LOG_LEVEL" in os.environ:
        return
    for path in (Path(torch.__file__).parent / "lib").glob("libc10.*"):
        with suppress(OSError, ValueError):
            level = ctypes.c_int.in_dll(ctypes.CDLL(str(path)), "FLAGS_caffe2_log_level")
            level.value = max(level.value, 2)


def set_timeout(options: Any, timeout: timedelta) -> None:
    """Set the timeout in the `options` of a backend. The public way is `new_group`, which all ranks must call."""
    options._timeout = timeout


def start_allgather(group: Any, out: Tensor, x: Tensor) -> Any:
    """Start gathering every rank's `x` in the flat `out`. The public function takes only registered groups."""
    return group._allgather_base(out, x)


def start_as_one_operation(backend: Any, start_messages: Callable[[], None]) -> Any:
    """Call `start_messages`, and return one request for all. `batch_isend_irecv` takes only registered groups."""
    backend._start_coalescing()
    start_messages()
    return backend._end_coalescing()


# Hugging Face


def set_attention(config: Any, name: str | None) -> None:
    """Select the attention function in a model's `config`. The public method needs a model that is already built."""
    config._attn_implementation = name


def reset_kernels(config: Any) -> None:
    """Remove the names of attention and expert kernels from a model's `config`. Loading it would download them."""
    set_attention(config, None)
    config._experts_implementation = None


def supports_custom_attention(model: nn.Module) -> bool:
    """Return whether a model of transformers can run a registered attention function. Setting one does not check."""
    return bool(getattr(model, "_supports_attention_backend", False))


def get_fingerprint(dataset: object) -> str | None:
    """Return the checksum that a Hugging Face dataset keeps of its rows, or None. Hashing them would read them all."""
    return getattr(dataset, "_fingerprint", None)


def to_whole(x: Any) -> Tensor:
    """Return all of the DTensor `x` in host memory. Collective over its mesh."""
    whole: Tensor = x.detach().full_tensor()
    return whole.cpu()


def copy_whole(target: Any, values: Tensor) -> None:
    """Copy `values` into `target`. If that is a DTensor, copy only this process's part, without communicating."""
    if is_dtensor(target):
        from torch.distributed.tensor import distribute_tensor

        values = distribute_tensor(values, target.device_mesh, target.placements, src_data_rank=None)
    to_local(target).detach().copy_(to_local(values))


def load_optimizer_state(optimizer: Optimizer, state: dict[str, Any]) -> None:
    """Load `state` into `optimizer` in the dtypes of its parameters, which newer releases of torch want to be told."""
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)(False):
        optimizer.load_state_dict(state)
