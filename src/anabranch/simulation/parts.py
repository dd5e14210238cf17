"""A network that is cut, in virtual time: each rank is charged for its part of every stage, when it computes that."""

from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.abilities import VirtualTime
from anabranch.comm.base import Communicator
from anabranch.models import DBN
from anabranch.models.parallel.layout import WORD, evenly
from anabranch.models.parallel.network import SplitNetwork, Worked
from anabranch.models.parallel.work import work
from anabranch.objectives import Objective, Wrapped
from anabranch.objectives.part import Cost, Part, Slope
from anabranch.objectives.split import SplitBackPropagation
from anabranch.optim import FlatOptimizer
from anabranch.simulation.charged import Uncomputed
from anabranch.simulation.cluster import Load, Pace, Speed
from anabranch.training.build import outlined
from anabranch.training.pretrain import layer_name
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch


def worked(network: SplitNetwork, time: VirtualTime, pace: Pace, speed: Speed) -> Worked:
    """What charges this rank for the stages of `network`."""
    works = work(network.plan, network.comm.rank)
    # Every microbatch reads all weights again, on the way up and on the way back, and begins all layers anew; once is
    # in what `remaining` charges.
    again = [
        sum(p.numel() for p in stage.parameters()) / speed.parameters_per_second
        + speed.step_seconds / (2 * len(network.stages))
        for stage in network.stages
    ]

    def charge(number: int, examples: int, back: bool) -> None:
        flop = works[number].back if back else works[number].ahead
        seconds = examples * (flop / speed.flop_per_second + works[number].units / speed.activities_per_second)
        seconds += again[number] if network.microbatches > 1 else 0.0
        time.elapse(pace.stretch(seconds, time.clock()), "back" if back else "ahead")

    return charge


def remaining(load: Load, objective: Objective) -> Load:
    """What a step still asks of a rank that has a part of what `load` is the work of.

    Of a network that is the update, and reading the weights: its stages are charged for themselves. Of a layer of a DBN
    it is this rank's share of everything.
    """
    own = len(objective.weights)
    if network_of(objective) is not None:
        return Load("autograd", own, 0, 0)
    share = own / load.parameters
    return replace(load, parameters=own, flop=round(load.flop * share), activities=round(load.activities * share))


def network_of(objective: Objective) -> SplitNetwork | None:
    """The one that is cut, if `objective` is of one."""
    while isinstance(objective, Wrapped):
        objective = objective.inner
    return objective.network if isinstance(objective, SplitBackPropagation) else None


class UncomputedNetwork(Wrapped):
    """`objective` of a network without memory: its messages are sent, and nothing is computed.

    Args:
        objective: on meta tensors.
        width: of an example.
    """

    def __init__(self, objective: Objective, width: int) -> None:
        super().__init__(objective)
        self._width = width

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """No loss, and a meta tensor [P]."""
        x = torch.empty(len(batch), self._width, dtype=self.weights.dtype, device="meta")
        _, gradient = self._objective.gradient(Batch(x, torch.empty(len(batch), dtype=torch.int64, device="meta")))
        return 0.0, gradient

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """No loss."""
        loss, gradient = self.gradient(batch)
        optimizer.step(gradient)
        return loss

    def part(self) -> Part:
        """As the objective's, without the mathematics."""
        network = network_of(self)
        assert network is not None
        return UncomputedPart(self._objective.part(), network, torch.empty_like(self.weights))

    def is_finite(self) -> bool:
        """Nothing is there that could diverge."""
        return True


class UncomputedPart:
    """Layers without memory: they are charged, and nothing is computed.

    Args:
        part: on meta tensors.
        network: whose part it is.
        gradient: to its weights, a meta tensor [P].
    """

    def __init__(self, part: Part, network: SplitNetwork, gradient: Tensor) -> None:
        self.number, self.count, self.comm, self.shapes = part.number, part.count, part.comm, part.shapes
        self._gradient = gradient
        _, _, self._tell = network.own_layers()

    def outputs(self, x: Tensor) -> Tensor:
        """A meta tensor [batch, …]."""
        self._tell(len(x), back=False)
        return self._gradient.new_empty(len(x), *self.shapes[1])

    def gradient(self, x: Tensor, cost: Cost | None = None, y: Tensor | None = None) -> Slope:  # noqa: ARG002
        """No cost, and meta tensors."""
        self._tell(len(x), back=False)
        self._tell(len(x), back=True)
        return 0.0, self._gradient, x if self.number else None


class UncomputedLayer(Uncomputed):
    """One rank's part of a layer of a DBN: the sums over the hidden units on all ranks are exchanged.

    Args:
        parameters: how many weights this rank has.
        dtype: of them.
        comm: of the replica's ranks.
        visible: units.
        sums: of a step: one for each product that leads to the visible units.
    """

    def __init__(self, parameters: int, dtype: torch.dtype, comm: Communicator, visible: int, sums: int) -> None:
        super().__init__(parameters, dtype)
        self._comm, self._visible, self._sums = comm, visible, sums

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """No loss, and a meta tensor [P]."""
        for _ in range(self._sums):
            self._comm.allreduce(torch.empty(len(batch), self._visible, dtype=self.weights.dtype, device="meta"))
        return super().gradient(batch)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """No loss."""
        return self.gradient(batch)[0]


def uncomputed_part(run: ResolvedRun, task: str, comm: Communicator) -> Objective:
    """What a rank of a replica trains in the task of this name, for its time alone.

    Args:
        run: whose task it is.
        task: its name.
        comm: of the replica's ranks.
    """
    width, dtype, options = run.dataset.train.width, run.numerics.weights, run.config.parallel
    whole = outlined(run.parts.build, run.config.model, run.dataset, run.seed, run.numerics)
    if isinstance(whole, DBN):
        for number, rbm in enumerate(whole.layers):
            if layer_name(number, rbm) == task:
                start, stop = evenly(rbm.hidden, comm.size, WORD)[comm.rank]
                weights = (stop - start) * (rbm.visible + 1) + rbm.visible
                return UncomputedLayer(weights, dtype, comm, rbm.visible, run.config.training.gibbs_steps)
        with torch.device("meta"):
            whole = run.classifier(whole)
    cut = run.shared_out(whole, (width,), task)
    network = SplitNetwork(cut, comm, options.microbatches, options.recompute)
    return UncomputedNetwork(SplitBackPropagation(network), width)
