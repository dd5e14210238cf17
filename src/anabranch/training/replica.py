"""What a replica is: one rank that has all of the network, or several, each with a part of it.

The strategy runs over a team: those ranks, one of each replica, that have the same part. So it knows of no cut.

    --workers 3 --split 2      replica 0   replica 1   replica 2
        first parts                0           2           4         a team
        second parts               1           3           5         a team
"""

from typing import Any, Protocol

from torch import Tensor, nn

from anabranch.comm.base import Communicator
from anabranch.errors import PeerLost
from anabranch.models import DBN
from anabranch.models.parallel.team_sync import Concerted
from anabranch.models.state import is_not_a_parameter, load_state_tensors, state_tensors
from anabranch.training.journal import RunJournal
from anabranch.training.run import ResolvedRun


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
        """It is."""
        return part

    def named_loss(self, lost: PeerLost) -> PeerLost:
        """The same."""
        return lost

    def gather(self, _part: nn.Module, _journal: RunJournal) -> None:
        """It is there."""


def divided(comm: Communicator, ranks: int) -> tuple[Communicator, Communicator]:
    """The ranks of this one's replica, of so many each, and its team. Collective."""
    own, team = comm.split(comm.rank // ranks), comm.split(comm.rank % ranks)
    assert own is not None
    assert team is not None
    return own, Concerted(team, own)
