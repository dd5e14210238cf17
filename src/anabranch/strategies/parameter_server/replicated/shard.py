"""One server's copy of a shard: its weights, what the update rule keeps of them, and which pushes are in them.

All shards in one, as a checkpoint has them, whatever shards there are when the run goes on.

What the update rule keeps of every weight is whole, [P]; what it counts, such as its steps, is a number for each shard.
"""

from collections import Counter

import torch
from torch import Tensor

from anabranch.optim import FlatOptimizer
from anabranch.strategies.parameter_server.partition import Partition, Piece
from anabranch.strategies.parameter_server.replicated.messages import Parcel
from anabranch.strategies.parameter_server.store import ShardStore
from anabranch.strategies.parameter_server.update import Descend, Update

WEIGHTS = "weights"
_RULE = "rule."

_STARTS = "starts"


class ShardCopy:
    """One shard. Two copies that did the same entries in the same order are the same, bit for bit.

    Args:
        piece: which.
        weights: [P], all weights at the start.
        update: what a push does.

    Attributes:
        sequence: of the last entry that it has.
        epoch: whose learning rate the last push had.
    """

    def __init__(self, piece: Piece, weights: Tensor, update: Update) -> None:
        self.sequence = self.epoch = 0
        self._last = dict[int, int]()  # number of each worker's last push, by its rank
        self._rule: FlatOptimizer | None = None
        whole = Piece(piece.start, piece.stop, piece.owner, 0, 0)
        self._store = ShardStore([whole], weights, update, self._build)

    @property
    def weights(self) -> Tensor:
        """[n], themselves."""
        return self._store.memory

    @property
    def version(self) -> int:
        """Pushes that are in them."""
        return self._store.versions[0]

    @property
    def staleness(self) -> Counter[int]:
        """Of these pushes."""
        return self._store.staleness

    def has(self, worker: int, number: int) -> bool:
        """Whether that push of the worker of this rank is in it."""
        return self._last.get(worker, 0) >= number

    def apply(self, x: Tensor, base: int, worker: int, number: int, epoch: int) -> None:
        """Do what a push of `x` [n] does that was computed from version `base`; `x` is used up."""
        if self._rule is not None and epoch > self.epoch:
            self._rule.advance(epoch)
        self._store.apply(0, x, min(base, self.version))  # a dead primary may have had pushes that were not passed on
        self._last[worker], self.epoch = number, max(epoch, self.epoch)

    def state(self) -> dict[str, Tensor]:
        """What the update rule keeps, by name."""
        return self._rule.state() if self._rule is not None else {}

    def resume(self, state: dict[str, Tensor]) -> None:
        """Go on with what the rule of an earlier run kept."""
        if self._rule is not None:
            self._rule.restore(state)

    def parcel(self, *, whole: bool = True) -> Parcel:
        """All that another server needs to go on with it; without `whole` the weights alone."""
        tensors = {WEIGHTS: self.weights}
        if whole:
            tensors |= {_RULE + name: tensor for name, tensor in self.state().items()}
        about = {
            "sequence": self.sequence,
            "epoch": self.epoch,
            "version": self.version,
            "last": list(self._last.items()),
            "staleness": list(self.staleness.items()),
        }
        return Parcel.of(about, tensors, self.weights.device)

    def restore(self, parcel: Parcel) -> None:
        """Become the copy that `parcel` tells of."""
        about, tensors = parcel.about, parcel.tensors()
        self.sequence, self.epoch, self._store.versions[0] = (about[key] for key in ("sequence", "epoch", "version"))
        self._last = {int(worker): int(number) for worker, number in about["last"]}
        self._store.staleness = Counter({int(age): int(times) for age, times in about["staleness"]})
        self.weights.copy_(tensors[WEIGHTS])
        if self._rule is not None:
            self._rule.restore(rule_state(tensors))
            self._rule.advance(self.epoch)

    def _build(self, update: Descend, weights: Tensor) -> FlatOptimizer:
        self._rule = update.owner_rule.build(weights)
        return self._rule


def rule_state(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """What the update rule keeps, of a whole shard's tensors."""
    return {name.removeprefix(_RULE): tensor for name, tensor in tensors.items() if name.startswith(_RULE)}


class Snapshot:
    """The state of the update rule for `length` weights.

    Args:
        length: P.
        tensors: of a snapshot before, by name.
    """

    def __init__(self, length: int, tensors: dict[str, Tensor] | None = None) -> None:
        self.tensors = dict(tensors or {})
        self._length = length

    def put(self, shards: Partition, number: int, state: dict[str, Tensor]) -> None:
        """Take in the state of the rule for the shard of that number."""
        piece = shards.pieces[number]
        if state and _STARTS not in self.tensors:
            self.tensors[_STARTS] = torch.tensor([each.start for each in shards.pieces])
        for name, tensor in state.items():
            each = tensor.dim() > 0
            size = self._length if each else len(shards.pieces)
            whole = self.tensors.setdefault(name, tensor.new_zeros(size))
            if each:
                whole[piece.start : piece.stop] = tensor
            else:
                whole[number] = tensor

    def state(self, piece: Piece) -> dict[str, Tensor]:
        """That for a shard, which need not be one of those that it was made of."""
        if _STARTS not in self.tensors:
            return {}
        place = int((self.tensors[_STARTS] <= piece.start).sum()) - 1
        return {
            name: whole[piece.start : piece.stop] if len(whole) == self._length else whole[place].clone()
            for name, whole in self.tensors.items()
            if name != _STARTS
        }
