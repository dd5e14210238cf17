"""The state of a site's module that no round exchanges: buffers, frozen parameters that change, and moving averages.

A newcomer receives it, and the sites make it equal at the end. The names are those without DDP or compilation, and a
sharded tensor travels whole, so the sites may differ in both.
"""

from collections.abc import Collection, Mapping
from itertools import compress
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from anabranch.comm.tensors import hash_tensors
from anabranch.job.model_meaning import list_parameters, remove_wrappers
from anabranch.models.flat import FlatParameters, trained_parameters
from anabranch.models.state import Baseline, ModuleState, is_dense
from anabranch.objectives.sharing import find_statistics
from anabranch.sites import SiteProcesses
from anabranch.strategies.sync.equalizing import Entry, Kind, add_checksums, differs_by_dtype
from anabranch.utils.torch_compat import copy_whole, get_buffer_table, is_dtensor, is_persistent, to_local, to_whole


class OuterState(Protocol):
    """Tensors that belong to a module's state, although they may lie outside it."""

    def list_entries(self) -> dict[str, Entry]:
        """Return the tensors by name, without copying them."""

    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Take those of the whole `tensors` that have one of these names."""


class SiteState:
    """The state of `module` beside its trained weights. Methods that read it are collective over the `processes`.

    Args:
        module: The module, as it is at the start.
        processes: The processes of the site.
        averages: Its moving averages.
        changed: The names of the frozen parameters that have changed before this start.

    Attributes:
        flat: The trained weights of a user's loop, which may freeze or edit them.
    """

    def __init__(
        self,
        module: nn.Module,
        processes: SiteProcesses,
        averages: OuterState | None = None,
        changed: Collection[str] = (),
    ) -> None:
        self.module = module
        self.flat: FlatParameters | None = None
        self._processes = processes
        self._averages = averages
        trained = {id(p) for p in trained_parameters(module)}
        frozen = {name: p for name, p in list_parameters(module).items() if id(p) not in trained}
        self._frozen = set(frozen)
        self._constants = {name: Baseline(to_local(p)) for name, p in frozen.items() if name not in changed}
        self._final_checksums = dict[str, int]()

    @property
    def max_bytes(self) -> int:
        """The size of the state if everything in it has changed."""
        return sum(each.value.numel() * each.value.itemsize for each in self._list_entries().values())

    def find_changed_parameters(self) -> list[str]:
        """Return the names of the parameters that were frozen at the start, and have changed in this process."""
        for name, parameter in list_parameters(self.module).items():
            if name in self._constants and not self._constants[name].matches(to_local(parameter)):
                del self._constants[name]
        return sorted(self._frozen - self._constants.keys())

    def export(self) -> dict[str, Tensor]:
        """Return the tensors that a newcomer needs."""
        return {name: each.value.detach() for name, each in self.describe().items() if each.checksum}

    def collect_result(self) -> dict[str, Tensor]:
        """Return all but the constants in the site's first process. Sharded tensors go to the host one at a time."""
        self.find_changed_parameters()
        entries = self._list_entries()
        has_changed = self._processes.max(*(name not in self._constants for name in entries))
        result = {}
        for name in compress(entries, has_changed):
            value = entries[name].value.detach()
            full_tensor = to_whole(value).cpu() if is_dtensor(value) else value
            if self._processes.rank == 0:
                result[name] = full_tensor
        return result

    def describe(self, *, with_trained: bool = False) -> dict[str, Entry]:
        """Return the whole module for `equalize`.

        Constants have been compared at the start, and the rounds compare the trained weights. So those get a checksum
        only `with_trained`, or if the loop has frozen them.
        """
        self.find_changed_parameters()
        entries = self._list_entries()
        names = entries.keys() - self._constants.keys()
        if not with_trained:
            detached = {id(self.flat.parameters[index]) for index in self.flat.frozen} if self.flat else set()
            names -= {name for name, p in list_parameters(self.module).items() if id(p) not in detached} - self._frozen
        return self._add_checksums(entries, names)

    def note_end(self) -> None:
        """Remember the state with which the job has ended."""
        names = self._list_entries().keys() - self._constants.keys()
        self._final_checksums = self._compute_local_checksums(names)

    def describe_late_changes(self) -> dict[str, Entry]:
        """Like `describe`, with a checksum for whatever has changed since `note_end`."""
        current = self._compute_local_checksums(self._final_checksums)
        changed = {name for name, checksum in current.items() if checksum != self._final_checksums[name]}
        entries = {name: each for name, each in self._list_entries().items() if each.kind != "cache"}
        return self._add_checksums(entries, changed)

    def adopt(self, tensors: Mapping[str, Tensor]) -> None:
        """Take the result of another site's `export`, and freeze the parameters that its loop has frozen."""
        if self.flat:
            parameters = list_parameters(self.module)
            stopped = [p for name, p in parameters.items() if name in tensors and name not in self._frozen]
            for parameter in stopped:
                parameter.requires_grad_(False)
            self.flat.freeze_among(stopped)
        self.load(tensors)

    @torch.no_grad()
    def load(self, tensors: Mapping[str, Tensor]) -> None:
        """Take the values of the whole `tensors`."""
        for name, parameter in list_parameters(self.module).items():
            if name in tensors:
                copy_whole(parameter, tensors[name])
        buffers = dict[str, Tensor]()
        for name, (path, buffer, is_saved) in self._list_buffers().items():
            if name not in tensors or differs_by_dtype(buffer, tensors[name]):
                continue
            if is_dtensor(buffer):
                copy_whole(buffer, tensors[name])
            elif buffer is not None and buffer.shape == tensors[name].shape:
                buffers[path] = tensors[name].to(buffer.dtype)
            elif is_saved:  # A module may remember the length of a cache.
                buffers[path] = tensors[name]
        ModuleState(self.module, all_frozen=True).load_buffers(buffers)
        if self._averages:
            self._averages.load(tensors)

    def _list_buffers(self) -> dict[str, tuple[str, Any, bool]]:
        """Return each buffer with its path in the module, and whether it is persistent."""
        buffers = {}
        for prefix, owner in self.module.named_modules():
            for name, buffer in get_buffer_table(owner).items():
                path = f"{prefix}.{name}".lstrip(".")
                buffers[path] = (path, buffer, is_persistent(owner, name))
        return remove_wrappers(self.module, buffers)

    def _list_entries(self) -> dict[str, Entry]:
        entries = {name: Entry("weights", p) for name, p in list_parameters(self.module).items()}
        buffers = {name: each for name, each in self._list_buffers().items() if each[1] is not None}
        statistics = {name for pair in find_statistics({name: x[1] for name, x in buffers.items()}) for name in pair}
        for name, (_, buffer, is_saved) in buffers.items():
            kind: Kind = "buffer" if is_saved else "cache"
            if name in statistics:
                kind = "statistic"
            elif name.endswith(("num_batches_tracked", "n_averaged")):
                kind = "counter"
            entries[name] = Entry(kind, buffer)
        averages = self._averages.list_entries() if self._averages else {}
        covered = {id(each.value) for each in averages.values()}
        entries = {name: each for name, each in entries.items() if id(each.value) not in covered} | averages
        return {name: each for name, each in entries.items() if is_dense(each.value) and not each.value.is_meta}

    def _compute_local_checksums(self, names: Collection[str]) -> dict[str, int]:
        tensors = {name: to_local(each.value) for name, each in self._list_entries().items() if name in names}
        return dict(zip(tensors, hash_tensors(tensors.values()), strict=True))

    def _add_checksums(self, entries: dict[str, Entry], changed: set[str]) -> dict[str, Entry]:
        if sharded := [name for name, each in entries.items() if is_dtensor(each.value)]:
            for name, has_changed in zip(sharded, self._processes.max(*(x in changed for x in sharded)), strict=True):
                kind, value, _ = entries.pop(name)
                if has_changed:
                    changed.add(name)
                    entries[name] = Entry(kind, to_whole(value))
        return entries | add_checksums({name: each for name, each in entries.items() if name in changed})
