"""Deep copies of a module in which wrappers and hooks refer to the copy.

`copy.deepcopy` shares functions. After `model.forward = torch.compile(model.forward)`, a copy would call the original.
"""

import copy
import dis
import weakref
from collections.abc import Iterable
from functools import cache, partial
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType
from typing import Any, TypeVar

from torch import Tensor, nn

from anabranch.utils.torch_compat import iter_gradient_hooks

T = TypeVar("T")


def copy_module[T](module: nn.Module, companion: T, memo: dict[int, Any]) -> tuple[nn.Module, T]:
    """Copy `module` together with a `companion` that may refer to it, such as a loss. `memo` is that of `deepcopy`.

    A function that refers to a copied object is replaced by one that refers to its copy. Whatever else the function
    uses, such as a log or a counter, stays shared. The parameters keep their gradient hooks.

    Raises:
        ValueError: A custom `__deepcopy__` changes the parameters, or shares one that is trained.
    """
    copied, companion = copy.deepcopy((module, companion), memo)
    if _get_layout(module) != _get_layout(copied):
        raise ValueError("the copy has other parameters or buffers")
    pairs = list(zip(module.named_parameters(), copied.parameters(), strict=True))
    if shared := [name for (name, old), new in pairs if old is new and old.requires_grad]:
        raise ValueError(f"the copy shares the parameter {shared[0]} with the original")
    for parts in (nn.Module.modules, nn.Module.parameters, nn.Module.buffers):  # `__deepcopy__` may ignore the memo.
        memo |= {id(old): new for old, new in zip(parts(module), parts(copied), strict=False)}
    rebinder = _Rebinder(memo)
    rebinder.update_copies()
    for (_, old), new in pairs:
        if not new.is_leaf:  # TorchScript copies parameters with a graph.
            new.detach_().requires_grad_(old.requires_grad)
        if new.requires_grad and not new.is_meta:
            copied_kinds = {register for register, _ in iter_gradient_hooks(new)}
            for register, hook in list(iter_gradient_hooks(old)):
                if register not in copied_kinds:  # `deepcopy` leaves them out.
                    getattr(new, register)(rebinder.rebind(hook))
    return copied, rebinder.rebind(companion)


def _get_layout(module: nn.Module) -> list[tuple[str, object]]:
    tensors = (*module.named_parameters(), *module.named_buffers())
    return [(name, None if nn.parameter.is_lazy(x) else x.shape) for name, x in tensors]


class _Rebinder:
    """Replacement of the references to original objects that `deepcopy` has left inside functions."""

    def __init__(self, memo: dict[int, Any]) -> None:
        # Methods and tuples cannot be updated in place, so they are rebuilt like functions.
        mutable = ((key, value) for key, value in memo.items() if type(value) not in (MethodType, tuple))
        self._copies = {key: value for key, value in mutable if key not in (id(memo), id(value))}
        self._copy_ids = set(map(id, self._copies.values()))
        self._rebound: list[object] = []  # Keeps these originals alive, so that their ids stay unique.

    def update_copies(self) -> None:
        """Rebind the attributes and items of all copied objects in place."""
        for holder in list(self._copies.values()):
            if isinstance(holder, partial):
                holder.__setstate__((*map(self.rebind, _get_parts(holder)[:2]), holder.keywords, vars(holder)))  # type: ignore[attr-defined]
            elif isinstance(holder, list):
                self._update_items(holder, enumerate(holder))
            elif isinstance(holder, dict):
                self._update_items(holder, dict.items(holder))
            if not isinstance(holder, type) and isinstance(attributes := getattr(holder, "__dict__", None), dict):
                self._update_items(attributes, attributes.items())

    def _update_items(self, holder: Any, items: Iterable[tuple[Any, Any]]) -> None:
        for key, value in list(items):
            if (rebound := self.rebind(value)) is not value:
                holder[key] = rebound

    def rebind(self, value: Any) -> Any:
        """Return an equivalent of `value` that refers to the copies, or `value` itself if it refers to no original."""
        if id(value) in self._copies:
            return self._copies[id(value)]
        if not self._refers_to_original(value):
            return value
        if isinstance(value, FunctionType):
            return self._rebind_function(value)
        parts = map(self.rebind, _get_parts(value))
        if isinstance(value, CellType):
            cell = self._remember(value, CellType())  # The function in a cell may refer to that cell.
            cell.cell_contents = next(parts)
            return cell
        if isinstance(value, partial):
            function, args, *keywords = parts
            result: Any = partial(function, *args, **dict(zip(value.keywords, keywords, strict=True)))
            vars(result).update({name: self.rebind(x) for name, x in vars(value).items()})
        elif isinstance(value, BuiltinMethodType):
            result = getattr(next(parts), value.__name__)
        elif isinstance(value, MethodType | weakref.ref):
            result = type(value)(*parts)
        elif isinstance(value, dict):
            result = {self.rebind(key): self.rebind(item) for key, item in value.items()}
        else:
            result = type(value)(parts)
        return self._remember(value, result)

    def _rebind_function(self, function: FunctionType) -> FunctionType:
        used = _get_globals(function)
        names = [name for name, value in used.items() if self._refers_to_original(value)]
        scope = _Scope(function.__globals__) if names else function.__globals__
        cells = tuple(map(self.rebind, function.__closure__ or ()))
        if id(function) in self._copies:  # A recursive function was rebound together with its own cell.
            return self._copies[id(function)]  # type: ignore[no-any-return]
        result = self._remember(function, FunctionType(function.__code__, scope, function.__name__, None, cells))
        scope.update({name: self.rebind(used[name]) for name in names})
        result.__qualname__, result.__module__ = function.__qualname__, function.__module__
        result.__defaults__ = self.rebind(function.__defaults__)
        result.__kwdefaults__ = {name: self.rebind(x) for name, x in (function.__kwdefaults__ or {}).items()} or None
        vars(result).update({name: self.rebind(x) for name, x in vars(function).items()})
        return result

    def _remember(self, original: object, result: T) -> T:
        self._rebound.append(original)
        self._copies[id(original)] = result
        self._copy_ids.add(id(result))
        return result

    def _refers_to_original(self, value: object) -> bool:
        stack, seen = [value], set[int]()
        while stack:
            key = id(part := stack.pop())
            if key in self._copies:
                return True
            if key not in seen and key not in self._copy_ids:
                seen.add(key)
                stack += _get_parts(part)
        return False


class _Scope(dict[str, Any]):
    """The global variables of a function, some of which are overridden. The others keep following `outer`."""

    def __init__(self, outer: dict[str, Any]) -> None:
        super().__init__({name: value for name, value in outer.items() if name.startswith("__")})
        self._outer = outer

    def __missing__(self, name: str) -> Any:
        return self._outer[name]


def _get_parts(value: Any) -> list[Any]:
    """Return the objects from which `value` can be rebuilt, or none if it must stay shared."""
    kind = type(value)
    if kind is FunctionType:
        defaults = (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        return [*(value.__closure__ or ()), *defaults, *_get_globals(value).values()]
    if kind is CellType:
        return [] if value == CellType() else [value.cell_contents]
    if kind is MethodType:
        return [value.__func__, value.__self__]
    if kind is BuiltinMethodType:
        return [value.__self__]
    if kind is weakref.ref:
        return [value()]
    if issubclass(kind, partial):
        return [value.func, value.args, *value.keywords.values()]
    if kind is tuple:
        return list(value)
    # A collection of layers is rebuilt. One that mixes them with settings or logs must show its later changes.
    groups = (value,) if kind is list else (value.values(), value) if kind is dict else ()
    return next((list(group) for group in groups if all(callable(x) or isinstance(x, Tensor) for x in group)), [])


def _get_globals(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that `function` reads, without the plain functions that its module imports."""
    reads, writes = _find_global_names(function.__code__)
    scope = function.__globals__
    outer = scope._outer if isinstance(scope, _Scope) else {}
    values = {name: scope[name] for name in reads if name in scope or name in outer}
    if writes:  # An assignment would not leave a `_Scope`.
        return {}
    return {
        name: x
        for name, x in values.items()
        if type(x) is not FunctionType or x.__closure__ or x.__module__ == function.__module__
    }


@cache
def _find_global_names(code: CodeType) -> tuple[frozenset[str], bool]:
    """Return the global names that `code` and the functions inside it read, and whether they assign to any."""
    steps = [step for step in dis.get_instructions(code) if step.opname.endswith("_GLOBAL")]
    nested = [_find_global_names(inner) for inner in code.co_consts if isinstance(inner, CodeType)]
    names = frozenset(step.argval for step in steps).union(*(names for names, _ in nested))
    return names, any(step.opname != "LOAD_GLOBAL" for step in steps) or any(writes for _, writes in nested)
