"""The journal of a rank that has a part of a replica: its ranks decide together, and what they save is whole."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import torch
from torch import Tensor, nn

from anabranch.comm.abilities import offstage
from anabranch.comm.base import Communicator
from anabranch.errors import UsageError
from anabranch.models.flat import flat_parameters
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.pieces import Pieces
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.strategies import EpochReport, TaskState
from anabranch.training.journal import RunJournal
from anabranch.utils.tensorfile import mapped

_OWN = "part-{}."
"""Before the name of what other ranks than the first one of a replica keep for themselves."""


class CheckpointPart(Protocol):
    """A module whose parameters are a part of a whole one's."""

    pieces: Pieces
    comm: Communicator


class ReplicaJournal(RunJournal):
    """As `RunJournal`, on every rank of every replica.

    Attributes:
        parts: of the task so named this rank's part, and the whole, which the very first rank keeps up to date.
    """

    def __init__(
        self, replica: Communicator, team: Communicator, room: Path | None, *args: Any, **options: Any
    ) -> None:
        super().__init__(*args, **options)
        self.parts: dict[str, tuple[CheckpointPart, nn.Module]] = {}
        self._replica, self._first = offstage(replica), team.rank == 0
        self._room = partial(mapped, folder=room)

    def restored(self, task: str) -> TaskState | None:
        """This rank's part of it."""
        state = super().restored(task)
        if state is None:
            return None
        part, own = self.parts[task][0], _OWN.format(self._replica.rank)
        shared = {name: tensor for name, tensor in state.tensors.items() if not name.startswith("part-")}
        kept = {name.removeprefix(own): t for name, t in state.tensors.items() if name.startswith(own)}
        return replace(state, tensors={name: self._cut(part, tensor) for name, tensor in shared.items()} | kept)

    def on_epoch(self, report: EpochReport) -> bool:
        """As `RunJournal.on_epoch`, of the whole."""
        if self.judges():
            self.collect(report.task)
        network = self.parts[report.task][1]
        trained = [p.requires_grad for p in network.parameters()]
        ends = super().on_epoch(report)
        if trained != [p.requires_grad for p in network.parameters()]:
            raise UsageError(
                "a callback has frozen or unfrozen parameters, but the ranks that share a split network would not "
                "notice. Train in stages, one call for each."
            )
        return bool(self._agreed(ends))

    def checkpoint_due(self) -> bool:
        """Whether any rank of the replica wants one."""
        return bool(self._agreed(super().checkpoint_due()))

    def stop_signal(self) -> int:
        """The signal that any rank of the replica has had, or 0."""
        return self._agreed(super().stop_signal())

    def save(self, state: TaskState, comm: Communicator) -> None:
        """Write a checkpoint like that of replicas on one rank each."""
        task = str(self._running["task"])
        self.collect(task)
        part, _ = self.parts[task]
        length = len(flat_parameters(cast(nn.Module, part)))
        tensors, others = dict[str, Tensor](), dict[str, Tensor]()
        for name, tensor in state.tensors.items():
            if tensor.shape == (length,):
                whole = part.pieces.gathered(self._replica, tensor, self._room)
                tensors |= {} if whole is None else {name: whole}
            elif isinstance(part, SplitRBM) and tensor.dim() == 2:  # states of hidden units
                tensors[name] = part.joined(tensor)
            else:
                others[name] = tensor
        tensors |= self._kept(others)
        if self._replica.rank == 0:
            super().save(replace(state, tensors=tensors), comm)
        self._replica.barrier()

    def end(self) -> None:
        """As `RunJournal.end`; what later tasks save of this one is up to date."""
        self.collect(str(self._running["task"]))
        super().end()

    def collect(self, task: str) -> None:
        """Bring the first replica's parts of what this task trains into the whole, on its first rank."""
        part, whole = self.parts[task]
        if self._first:
            room = None if self._replica.rank else flat_parameters(whole)
            part.pieces.gather(self._replica, flat_parameters(cast(nn.Module, part)), room)
            if isinstance(part, SplitNetwork) and (buffers := dict(whole.named_buffers())):
                for name, content in self._kept(part.whole_buffers()).items():
                    if name in buffers:  # else it is that of another rank with the same layer
                        buffers[name].copy_(content)

    def _cut(self, part: CheckpointPart, tensor: Tensor) -> Tensor:
        """This rank's part of what a whole replica keeps."""
        if tensor.shape == (part.pieces.length,):
            return part.pieces.cut(self._replica.rank, tensor)
        return part.own(tensor) if isinstance(part, SplitRBM) and tensor.dim() == 2 else tensor

    def _kept(self, own: dict[str, Tensor]) -> dict[str, Tensor]:
        """What the ranks of the replica keep, each under names of its own, at the first one; nothing elsewhere."""
        found = self._replica.gather(
            {name: [list(t.shape), str(t.dtype).removeprefix("torch.")] for name, t in own.items()}
        )
        if found is None:
            for tensor in own.values():
                self._replica.send(tensor.contiguous(), 0)
            return {}
        tensors = dict(own)
        for rank, told in enumerate(cast(list[dict[str, tuple[list[int], str]]], found)):
            for name, (shape, dtype) in told.items() if rank else ():
                room = torch.empty(shape, dtype=getattr(torch, dtype))
                self._replica.recv(room, rank)
                tensors[f"{_OWN.format(rank)}{name}" if name in tensors else name] = room
        return tensors

    def _reduce_requests(self, requests: Tensor, comm: Communicator) -> None:
        super()._reduce_requests(requests, comm)
        self._replica.allreduce(requests, "max")

    def _agreed(self, value: int) -> int:
        room = torch.tensor([int(value)])
        self._replica.allreduce(room, op="max")
        return int(room)
