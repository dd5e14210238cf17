"""The moving averages that a loop names in `averages=`, whichever library has made them."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.state import is_dense
from anabranch.strategies.sync.equalizing import Entry, add_checksums, equalize
from anabranch.utils.copy_on_write import is_identical
from anabranch.utils.torch_compat import copy_whole, remove_wrapper_names, to_local


class Averages:
    """The tensors and the counters in `averages`, which follow the weights of `module`.

    An average is a module, a tensor, a list or dict of tensors, or an object with such attributes. Its integer
    attributes count too, since the decay often depends on the number of updates.
    """

    def __init__(self, averages: object, module: nn.Module) -> None:
        if not isinstance(averages, list | tuple):
            raise UsageError(f"averages must be a list, as in averages=[ema], got {type(averages).__name__}.")
        self._module = module
        self._trained = {id(p) for p in module.parameters() if p.requires_grad}
        self._averages = {f"averages[{number}]": each for number, each in enumerate(averages)}
        # Attributes that appear later hold a backup of the weights during an evaluation.
        self._attributes = {name: _find_attributes(each) for name, each in self._averages.items()}
        self._counters = {
            f"{name}.{attribute}": (each, attribute)
            for name, each in self._averages.items()
            for attribute, value in getattr(each, "__dict__", {}).items()
            if type(value) is int
        }
        for name, each in self._averages.items():
            if not self._list_own_tensors(name):
                raise UsageError(
                    f"{name}, a {type(each).__name__}, holds no tensors. Pass the module or the object that has the "
                    "averaged weights, after it has copied them."
                )

    def list_entries(self) -> dict[str, Entry]:
        """Return the tensors by name, without copying them."""
        in_module = {id(x) for x in (*self._module.parameters(), *self._module.buffers())}
        entries = dict[str, Entry]()
        for prefix, average in self._averages.items():
            # Some averages refer to the model itself.
            is_inside = isinstance(average, Tensor) or any(average is part for part in self._module.modules())
            skipped = self._trained if is_inside else in_module
            for name, x in self._list_own_tensors(prefix).items():
                if id(x) not in skipped and is_dense(x):
                    entries[name] = Entry("weights" if x.is_floating_point() else "counter", x)
        for name, (owner, attribute) in self._counters.items():
            if type(count := getattr(owner, attribute)) is int:
                entries[name] = Entry("counter", torch.tensor(count, device="cpu"))
        return entries

    def state_dict(self) -> dict[str, Tensor]:
        """Return this process's part of each tensor, without copying it."""
        return {name: to_local(each.value).detach() for name, each in self.list_entries().items()}

    @torch.no_grad()
    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Take those of the `tensors` that have one of these names. Each is whole, or this process's part."""
        for name, (_, target, _) in self.list_entries().items():
            if name not in tensors or is_identical(to_local(target), tensors[name]):
                continue
            if name in self._counters:
                setattr(*self._counters[name], int(tensors[name]))
            elif to_local(target).shape == tensors[name].shape:
                to_local(target).copy_(tensors[name])
            elif target.shape == tensors[name].shape:
                copy_whole(target, tensors[name])
            else:
                raise UsageError(
                    f"{name} has the shape {list(target.shape)}, but the state from which training continues has "
                    f"{list(tensors[name].shape)}. Pass the same averages at every site and start."
                )

    def share(self, comm: Communicator, weight: float) -> None:
        """Give all ranks of `comm` the mean of their averages, in which this one has that `weight`. Collective."""
        if comm.size > 1:
            entries = {name: x._replace(value=to_local(x.value)) for name, x in self.list_entries().items()}
            self.load(equalize(comm, add_checksums(entries), weight).values)

    def _list_own_tensors(self, name: str) -> dict[str, Tensor]:
        average = self._averages[name]
        attributes = {key: getattr(average, key) for key in self._attributes[name]}
        return _list_tensors(name, average) | _list_tensors(name, attributes)


def _find_attributes(average: object) -> list[str]:
    """Return the names of the plain attributes of `average` that hold tensors."""
    if _list_tensors("", average):  # Those of a copied model are not averaged, and may be a site's own data.
        return []
    return [name for name, value in getattr(average, "__dict__", {}).items() if _list_tensors(name, value)]


def _list_tensors(name: str, value: Any) -> dict[str, Tensor]:
    if isinstance(value, Tensor):
        return {name: value}
    if isinstance(value, nn.Module):
        value = {remove_wrapper_names(key): x for key, x in (*value.named_parameters(), *value.named_buffers())}
    elif isinstance(value, list | tuple):
        value = dict(enumerate(value))
    elif not isinstance(value, Mapping):
        return {}
    return {path: x for key, each in value.items() for path, x in _list_tensors(f"{name}.{key}", each).items()}
