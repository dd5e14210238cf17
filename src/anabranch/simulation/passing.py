"""What the ranks of a replica tell each other between the layers of a DBN, in virtual time and without the mathematics.

Each layer is trained on what the one below makes of the examples (`training/pretrain.py`). Where a layer is shared out,
no rank has all of that by itself.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.data.examples import Rows
from anabranch.models import DBN
from anabranch.models.parallel.rbm import SplitRBM
from anabranch.strategies.shard import Renewed, Shard, rows_in, taken_each
from anabranch.training.build import outlined
from anabranch.training.pretrain import CHUNK, layer_name
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch


def passed_up(run: ResolvedRun, task: str, comm: Communicator, shard: Shard) -> Shard:
    """`shard` as the layer above that of this `task` reads it; itself, where there is none.

    Args:
        run: whose task it is.
        task: its name.
        comm: of the replica's ranks.
        shard: of the task.
    """
    whole = outlined(run.parts.build, run.config.model, run.dataset, run.seed, run.numerics)
    layers = whole.layers[:-1] if isinstance(whole, DBN) else []
    found = next((rbm for number, rbm in enumerate(layers) if layer_name(number, rbm) == task), None)
    if found is None:
        return shard
    part = SplitRBM(found, comm)
    if isinstance(shard.source, Renewed) or run.dataset.train.mapped:
        return replace(shard, source=PassedUp(shard.source, part))
    for batch in shard.in_order(CHUNK):
        _tell(part, batch)
    return shard


@dataclass(frozen=True)
class PassedUp:
    """Rows of which the ranks tell each other what `part` makes of them, whenever they are read."""

    rows: Rows
    part: SplitRBM

    def __len__(self) -> int:
        return len(self.rows)

    @property
    def in_turn(self) -> bool:
        """No: of a stream no layer is pretrained."""
        return False

    def in_epoch(self, epoch: int) -> "PassedUp":
        """Those of the examples as they are in `epoch`."""
        return replace(self, rows=rows_in(epoch, self.rows))

    def take(self, index: Tensor, dtype: torch.dtype) -> Batch:
        """As many examples as `index` [batch] names."""
        return _tell(self.part, self.rows.take(index, dtype))

    def take_each(self, indices: Sequence[Tensor], dtype: torch.dtype) -> Iterator[Batch]:
        """As `take`, for each of `indices`."""
        return (_tell(self.part, batch) for batch in taken_each(self.rows, indices, dtype))

    def chunks(self, size: int, dtype: torch.dtype) -> Iterator[Batch]:
        """All of them, at most `size` at a time."""
        return (_tell(self.part, batch) for batch in self.rows.chunks(size, dtype))


def _tell(part: SplitRBM, batch: Batch) -> Batch:
    part(part.weight.new_empty(len(batch), part.visible))
    return batch
