"""A restricted Boltzmann machine whose hidden units are on several ranks.

Each has the weights of its own hidden units, and all have the visible ones: their input is the sum over all ranks, the
one message of a step each way. Noise is drawn for the whole layer on every rank, of which each takes what is its own.
"""

from torch import Tensor, nn

from anabranch.comm.base import Communicator, offstage
from anabranch.models.parallel.layout import UNITS, WORD, Exchange, Layout, evenly, given_to
from anabranch.models.parallel.pieces import Piece, Pieces
from anabranch.models.rbm import RBM


class SplitRBM(RBM):
    """One rank's part of `whole`. Its methods are collective.

    Args:
        whole: of which this rank copies its part.
        comm: of the replica's ranks.
    """

    def __init__(self, whole: RBM, comm: Communicator) -> None:
        nn.Module.__init__(self)
        hidden, intervals = whole.hidden, evenly(whole.hidden, comm.size, WORD)
        start, stop = intervals[comm.rank]
        self._own(
            whole.weight[start:stop].clone(),
            whole.visible_bias.clone(),
            whole.hidden_bias[start:stop].clone(),
            whole.units,
        )
        self.place, self._hidden, self.comm = (start, hidden - stop), hidden, comm
        self._held = Layout((hidden,), UNITS, intervals)
        self._everything = Layout((hidden,), UNITS, given_to(hidden, [True] * comm.size))
        self.pieces = Pieces(
            {name: parameter.shape for name, parameter in whole.named_parameters()},
            tuple(
                (
                    Piece("weight", 0, *interval),
                    Piece("visible_bias", 0, 0, whole.visible, shared=True),
                    Piece("hidden_bias", 0, *interval),
                )
                for interval in intervals
            ),
        )
        self._exchange = Exchange(comm, self._held, self._everything)

    @property
    def hidden(self) -> int:
        """Number of hidden units on all ranks."""
        return self._hidden

    def complete(self, x: Tensor) -> Tensor:
        """The sum of `x` [batch, visible] over all ranks, in place."""
        self.comm.allreduce(x)
        return x

    def forward(self, v: Tensor, shift: Tensor | None = None) -> Tensor:
        """As `RBM.forward`: the probabilities of all hidden units [batch, hidden], on every rank."""
        own = super().forward(v, None if shift is None else self.own(shift))
        found = self._exchange.window(own, len(v))
        self._exchange.settle()
        return found

    def visible_mean(self, h: Tensor) -> Tensor:
        """As `RBM.visible_mean`, from all hidden units [batch, hidden]."""
        found = self.complete(self.own(h) @ self.weight) + self.visible_bias
        return found.sigmoid_() if self.units == "bernoulli" else found

    def joined(self, states: Tensor) -> Tensor:
        """Those of all hidden units [rows, hidden], on every rank, from those here; it takes no virtual time."""
        exchange = Exchange(offstage(self.comm), self._held, self._everything)
        found = exchange.window(states, len(states))
        exchange.settle()
        return found

    def own(self, states: Tensor) -> Tensor:
        """Those of the hidden units that are here."""
        return states[:, slice(*self._interval)]

    @property
    def _interval(self) -> tuple[int, int]:
        return self.place[0], self._hidden - self.place[1]
