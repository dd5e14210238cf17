"""A restricted Boltzmann machine whose hidden units are sharded across ranks.

Each rank holds the weights of its hidden units, and all ranks hold the visible units. The input to the visible units is
summed over ranks, which is the only message of a Gibbs step. Every rank draws noise for the full hidden layer and uses
its slice.
"""

from torch import Tensor, nn

from anabranch.comm.base import Communicator, get_untimed
from anabranch.models.parallel.layout import UNIT_ALIGNMENT, UNITS, Exchange, Layout, make_full_intervals, split_evenly
from anabranch.models.parallel.pieces import ParameterShards, ParameterSlice
from anabranch.models.rbm import RBM


class SplitRBM(RBM):
    """One rank's shard of a model-parallel RBM. Methods that combine hidden units from all ranks are collective.

    Args:
        rbm: Full RBM from which this rank copies its shard.
        comm: Communicator of the ranks of one model replica.
    """

    def __init__(self, rbm: RBM, comm: Communicator) -> None:
        nn.Module.__init__(self)
        hidden, intervals = rbm.hidden, split_evenly(rbm.hidden, comm.size, UNIT_ALIGNMENT)
        start, stop = intervals[comm.rank]
        self._set_parameters(
            rbm.weight[start:stop].clone(),
            rbm.visible_bias.clone(),
            rbm.hidden_bias[start:stop].clone(),
            rbm.units,
        )
        self.place, self._hidden, self.comm = (start, hidden - stop), hidden, comm
        self._sharded_layout = Layout((hidden,), UNITS, intervals)
        self._full_layout = Layout((hidden,), UNITS, make_full_intervals(hidden, [True] * comm.size))
        self.pieces = ParameterShards(
            {name: parameter.shape for name, parameter in rbm.named_parameters()},
            tuple(
                (
                    ParameterSlice("weight", 0, *interval),
                    ParameterSlice("visible_bias", 0, 0, rbm.visible, shared=True),
                    ParameterSlice("hidden_bias", 0, *interval),
                )
                for interval in intervals
            ),
        )
        self._exchange = Exchange(comm, self._sharded_layout, self._full_layout)

    @property
    def hidden(self) -> int:
        """Total number of hidden units over all ranks."""
        return self._hidden

    def reduce_visible_input(self, x: Tensor) -> Tensor:
        """Sum the visible pre-activations `x` of shape [batch, visible] over all ranks in place, and return them."""
        self.comm.allreduce(x)
        return x

    def forward(self, v: Tensor, shift: Tensor | None = None) -> Tensor:
        """Return the probabilities of all hidden units on every rank, with shape [batch, hidden]."""
        local = super().forward(v, None if shift is None else self.select_local_hidden(shift))
        probabilities = self._exchange.redistribute(local, len(v))
        self._exchange.wait_for_sends()
        return probabilities

    def visible_mean(self, h: Tensor) -> Tensor:
        """Return the mean of the visible units, given the states `h` of shape [batch, hidden] of all hidden units."""
        field = self.reduce_visible_input(self.select_local_hidden(h) @ self.weight) + self.visible_bias
        return field.sigmoid_() if self.units == "bernoulli" else field

    def gather_hidden(self, states: Tensor) -> Tensor:
        """Gather the hidden `states` of all ranks into a tensor of shape [rows, hidden] on every rank.

        This communication does not advance the simulated clock.
        """
        exchange = Exchange(get_untimed(self.comm), self._sharded_layout, self._full_layout)
        gathered = exchange.redistribute(states, len(states))
        exchange.wait_for_sends()
        return gathered

    def select_local_hidden(self, states: Tensor) -> Tensor:
        """Select this rank's hidden units from `states`, which has shape [rows, hidden]."""
        return states[:, slice(*self._interval)]

    @property
    def _interval(self) -> tuple[int, int]:
        return self.place[0], self._hidden - self.place[1]
