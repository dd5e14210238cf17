"""What a replica is: one rank that has all of the network, or several, each with a part of it.

The strategy runs over a team: those ranks, one of each replica, that have the same part. So it knows of no cut.

    --workers 3 --split 2      replica 0   replica 1   replica 2
        first parts                0           2           4         a team
        second parts               1           3           5         a team
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import torch
from torch import Tensor, nn

from anabranch.comm.base import Communicator, Feature, die, offstage
from anabranch.errors import PeerLost, UsageError
from anabranch.models import DBN, RBM
from anabranch.models.flat import flat_parameters, lay_out
from anabranch.models.parallel.layout import WORD, evenly
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.pieces import Pieces
from anabranch.models.parallel.plan import Cell, leaves
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.models.parallel.team_sync import Concerted
from anabranch.models.state import is_not_a_parameter, load_state_tensors, state_tensors
from anabranch.strategies import EpochReport, TaskState
from anabranch.training.build import classifier_layers, layers, outlined
from anabranch.training.journal import RunJournal
from anabranch.training.plans import FINE_TUNING, TRAINING
from anabranch.training.pretrain import layer_name
from anabranch.training.run import NO_OBJECTS, ResolvedRun
from anabranch.utils.tensorfile import mapped

# The journal of a rank that has a part of a replica: its ranks decide together, and what they save is whole.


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


class ModelReplica(Protocol):
    """One rank's place in its replica.

    Attributes:
        team: the ranks with which it trains.
    """

    team: Communicator

    def journal(self, *args: Any, **options: Any) -> RunJournal:
        """As `RunJournal`, for this rank."""
        ...

    def may_change(self, name: str) -> bool:
        """Return whether training may create or resize the model's tensor of this name."""
        ...

    def tensors(self) -> dict[str, Tensor]:
        """Of the run's model, by name: their values on the very first rank, at least their shapes elsewhere."""
        ...

    def model(self, journal: RunJournal) -> nn.Module:
        """What this rank trains of the run's model, from where an earlier run stopped, if one did."""
        ...

    def classifier(self, dbn: DBN, journal: RunJournal) -> nn.Module:
        """What this rank fine-tunes of the classifier that is made of a DBN, of which it has trained `dbn`."""
        ...

    def whole(self, part: nn.Module) -> nn.Module:
        """That of which `part` was trained here; the very first rank has its values once they were gathered."""
        ...

    def named_loss(self, lost: PeerLost) -> PeerLost:
        """What this rank ends with that has met `lost`; it does not return where others go on without its replica."""
        ...

    def gather(self, part: nn.Module, journal: RunJournal) -> None:
        """Bring what was trained of `part` into the whole, on the very first rank. Collective."""
        ...


class Undivided:
    """A replica on one rank.

    Args:
        comm: of all ranks.
        run: which they carry out.
    """

    def __init__(self, comm: Communicator, run: ResolvedRun) -> None:
        self.team, self._run = comm, run
        made = run.parts.build(run.config.model, run.dataset, run.seed, run.numerics)
        self._model = made.to(run.numerics.device)

    def journal(self, *args: Any, **options: Any) -> RunJournal:
        """A plain one."""
        return RunJournal(*args, **options)

    def may_change(self, name: str) -> bool:
        return is_not_a_parameter(self._model, name)

    def tensors(self) -> dict[str, Tensor]:
        """Parameters and buffers."""
        return state_tensors(self._model)

    def model(self, journal: RunJournal) -> nn.Module:
        """All of it."""
        if journal.model:
            load_state_tensors(self._model, journal.model)
        return self._model

    def classifier(self, dbn: DBN, _journal: RunJournal) -> nn.Module:
        """All of it."""
        return self._run.classifier(dbn).to(self._run.numerics.device)

    def whole(self, part: nn.Module) -> nn.Module:
        return part

    def named_loss(self, lost: PeerLost) -> PeerLost:
        return lost

    def gather(self, _part: nn.Module, _journal: RunJournal) -> None:
        """It is there."""


def divided(comm: Communicator, ranks: int) -> tuple[Communicator, Communicator]:
    """The ranks of this one's replica, of so many each, and its team. Collective."""
    own, team = comm.split(comm.rank // ranks), comm.split(comm.rank % ranks)
    assert own is not None
    assert team is not None
    return own, Concerted(team, own)


# A replica on several ranks, each of which has memory for its part alone.
#
# The whole is where it must be seen: on the very first rank, in a file without a name, of which the system keeps as
# much in memory as it has room for.


def named(ranks: Sequence[int], each: int, servers: int) -> str:
    """The subject of a sentence about some `ranks`: with whose parts they are, where workers and servers have several.

    Args:
        ranks: of the run.
        each: ranks of a worker, and of a server.
        servers: how many; they come first.
    """
    found = f"rank {', '.join(map(str, ranks))}"
    if each == 1:
        return found
    seats = sorted({rank // each for rank in ranks})
    whose = " and ".join(f"server {seat}" if seat < servers else f"worker {seat - servers}" for seat in seats)
    return f"{found}, a part of {whose},"


class Divided:
    """As `anabranch.training.replica.ModelReplica`.

    Args:
        comm: of all ranks.
        run: which they carry out.
        folder: where there is room for the whole; None: where the system has temporary files.
    """

    def __init__(self, comm: Communicator, run: ResolvedRun, folder: Path | None) -> None:
        self._own, self.team = divided(comm, run.span)
        self._comm, self._run, self._folder, self._leads = comm, run, folder, comm.rank == 0
        self._wholes: dict[nn.Module, nn.Module] = {}
        ours = run.model.layered
        self._given = None if ours else run.parts.build(run.config.model, run.dataset, run.seed, run.numerics)
        self._model = self._room_for(self._outline()) if self._given is None else self._given

    def journal(self, *args: Any, **options: Any) -> RunJournal:
        """One that speaks for the replica."""
        return ReplicaJournal(self._own, self.team, self._folder, *args, **options)

    def may_change(self, name: str) -> bool:
        return False

    def tensors(self) -> dict[str, Tensor]:
        """Parameters and buffers."""
        return state_tensors(self._model)

    def model(self, journal: RunJournal) -> nn.Module:
        """Some hidden units of each layer of a DBN; of another network what its plan gives this rank."""
        assert isinstance(journal, ReplicaJournal)
        run, whole = self._run, self._model
        values = self._values(journal)
        if isinstance(whole, DBN):
            parts = []
            for number, (rbm, own) in enumerate(zip(whole.layers, values, strict=True)):
                parts.append(SplitRBM(cast(RBM, own), self._own))
                journal.parts[layer_name(number, rbm)] = parts[-1], rbm
            found: nn.Module = DBN.of(parts).to(run.numerics.device)
            self._wholes[found] = whole
        else:
            found = self._network(whole, values, TRAINING, journal)
        self.gather(found, journal)
        return found

    def classifier(self, dbn: DBN, journal: RunJournal) -> nn.Module:
        """The hidden units of the DBN that are here, and a part of the outputs."""
        run, tuning = self._run, self._run.config.finetuning
        with torch.device("meta"):
            outline = run.classifier(cast(DBN, self._outline()))
        values = classifier_layers(dbn, run.dataset.outputs, tuning.finetune_dropout, run.seed)
        found = self._network(self._room_for(outline), values, FINE_TUNING, cast(ReplicaJournal, journal))
        linear = iter([module for module in found.modules() if isinstance(module, nn.Linear)])
        cells = [cell for cell in found.plan.cells if isinstance(cell.module, nn.Linear)]
        with torch.no_grad():
            for rbm, cell in zip(dbn.layers, cells, strict=False):
                weight, bias = _held(cast(SplitRBM, rbm), cell)
                if cell.is_of(self._own.rank):
                    layer = next(linear)
                    layer.weight.copy_(weight)
                    layer.bias.copy_(bias)
        return found

    def whole(self, part: nn.Module) -> nn.Module:
        """On other ranks than the very first an outline, unless a program is to have it there."""
        return self._wholes[part]

    def named_loss(self, lost: PeerLost) -> PeerLost:
        """Names the worker, or the server. Where servers go on without a worker, what is left of it dies, too."""
        servers, each = self._run.servers, self._run.span
        if Feature.FAILURES in self._comm.provides and 0 < servers <= self._comm.rank // each and self._own.failed():
            die(self._own)
        dead = sorted(self._comm.failed())
        return PeerLost(dead, who=named(dead, each, servers)) if dead else lost

    def gather(self, part: nn.Module, journal: RunJournal) -> None:
        """From the ranks of the first replica; all have the same by now."""
        assert isinstance(journal, ReplicaJournal)
        modules = set(part.modules())
        for task, (trained, _) in journal.parts.items():
            if cast(nn.Module, trained) in modules:
                journal.collect(task)

    def _network(
        self, whole: nn.Module, values: Iterable[nn.Module], task: str, journal: ReplicaJournal
    ) -> SplitNetwork:
        options, dataset = self._run.config.parallel, self._run.dataset
        given = None if self._given is None else dataset.train.shape  # networks of ours take rows
        cut = self._run.shared_out(whole, given or (dataset.train.width,), task)
        found = SplitNetwork(cut, self._own, options.microbatches, options.recompute, values=values)
        journal.parts[task] = found, whole
        self._wholes[found] = whole
        return found.to(self._run.numerics.device)

    def _values(self, journal: RunJournal) -> Iterable[nn.Module]:
        """The layers of the run's model, one after another: new ones, or as an earlier run has left them."""
        run = self._run
        if journal.model:
            with torch.device("meta"):
                saved = self._outline() if self._given is None else self._given
            saved.load_state_dict(journal.model, assign=self._given is None)
            return saved.layers if isinstance(saved, DBN) else (module for _, module in leaves(saved))
        if self._given is not None:
            return (module for _, module in leaves(self._given))
        return layers(run.config.model, run.seed, run.numerics)

    def _outline(self) -> nn.Module:
        """Of the run's model."""
        run = self._run
        return outlined(run.parts.build, run.config.model, run.dataset, run.seed, run.numerics)

    def _room_for(self, outline: nn.Module) -> nn.Module:
        """The whole, without values yet; an outline where nobody looks at it."""
        if self._leads or self._run.parts.finished is not NO_OBJECTS.finished:
            for each in outline.layers if isinstance(outline, DBN) else [outline]:
                lay_out(each, partial(mapped, folder=self._folder))
        return outline


def _held(rbm: SplitRBM, cell: Cell) -> tuple[Tensor, Tensor]:
    """Weights and hidden biases of the units that this rank has of `cell`, which may be of another's until now."""
    if cell.way is not None:  # cut as the RBM was
        return rbm.weight, rbm.hidden_bias
    own = torch.cat([rbm.weight, rbm.hidden_bias[:, None]], 1)
    owner = next(rank for rank in range(rbm.comm.size) if cell.is_of(rank))
    if rbm.comm.rank != owner:
        rbm.comm.send(own, owner)
        return own[:0], own[:0]
    parts = []
    for rank, (start, stop) in enumerate(evenly(rbm.hidden, rbm.comm.size, WORD)):
        parts.append(own if rank == owner else own.new_empty(stop - start, own.shape[1]))
        if rank != owner:
            rbm.comm.recv(parts[-1], rank)
    whole = torch.cat(parts)
    return whole[:, :-1], whole[:, -1]
