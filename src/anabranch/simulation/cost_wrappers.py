"""Objectives that charge their work to the virtual clock, with or without computing it."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, VirtualTime
from anabranch.models import DBN
from anabranch.models.parallel.layout import WORD, evenly
from anabranch.models.parallel.network import SplitNetwork, Worked
from anabranch.models.parallel.plan import work
from anabranch.objectives import Objective, Ready, Wrapped
from anabranch.objectives.base import Cost, Part, Slope
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.split import SplitBackPropagation
from anabranch.optim import FlatOptimizer
from anabranch.simulation.cluster import Load, Pace, Speed
from anabranch.training.build import outlined
from anabranch.training.pretrain import layer_name
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch

Seconds = Callable[[int, bool], float]
"""Seconds of an undisturbed core for a step: of its examples, and whether the objective updates the weights itself."""

_PARTS = 8  # in which a gradient becomes final

Update = Callable[[int], float]
"""Seconds of an undisturbed core for the update of so many weights."""


class Charged(Wrapped):
    """`objective`, with a price: a step's examples are read, its gradient computed and the weights updated.

    It is charged when it is done, so that a step ends with weights of the time at which it ends. Under `gradient` the
    update comes later, but is charged with it: for one that is sent elsewhere, too.

    Args:
        objective: what is charged.
        time: of its worker.
        pace: of that worker's core.
        seconds: of a step.
        update: of weights that come from elsewhere.
        back: the part of a step in which the gradient becomes final; 0: it is there at once, at the end.
    """

    def __init__(
        self,
        objective: Objective,
        time: VirtualTime,
        pace: Pace,
        seconds: Seconds,
        update: Update,
        back: float = 0.0,
    ) -> None:
        super().__init__(objective)
        self._time, self._pace, self._seconds, self._back = time, pace, seconds, back
        self._update = update
        self._known: dict[tuple[int, bool], float] = {}

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """As the objective's."""
        result = self._objective.gradient(batch)
        self._time.elapse(self._price(len(batch), fused=False))
        return result

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As the objective's."""
        result = self._objective.gradient_and_factors(batch)
        self._time.elapse(self._price(len(batch), fused=False))
        return result

    def gradient_in_parts(self, batch: Batch, ready: Ready) -> tuple[float, Tensor]:
        """As the objective's, charged as if its numbers became final one by one, from the last to the first.

        Its own parts do not count, for an uncomputed one must take the same time.
        """
        loss, gradient = self._objective.gradient(batch)
        seconds, parts = self._price(len(batch), fused=False), _PARTS if self._back else 1
        self._time.elapse(seconds * (1 - self._back))
        for part in reversed(range(parts)):
            self._time.elapse(seconds * self._back / parts)
            ready(gradient, len(gradient) * part // parts, len(gradient) * (part + 1) // parts)
        return loss, gradient

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """As the objective's."""
        loss = self._objective.descend(batch, optimizer, again=again)
        self._time.elapse(self._price(len(batch), fused=optimizer.is_light))
        return loss

    def part(self) -> Part:
        """As the objective's, whose every gradient is charged."""
        return _ChargedPart(self._objective.part(), lambda n: self._time.elapse(self._price(n, fused=False)))

    def applied(self, weights: int) -> None:
        """Charge the update of so many weights: a parameter server's work."""
        self._time.elapse(self._pace.stretch(self._update(weights), self._time.clock()), "updating")

    def start_epoch(self, seed: int) -> None:
        """Seed the noise of the coming epoch, and what disturbs the worker in it."""
        super().start_epoch(seed)
        self._pace.start(seed, self._time.clock())

    def _price(self, examples: int, *, fused: bool) -> float:
        """Seconds of a step that begins now."""
        key = examples, fused
        if key not in self._known:
            self._known[key] = self._seconds(examples, fused)
        return self._pace.stretch(self._known[key], self._time.clock())


class _ChargedPart:
    """`part`, and what hears of the examples of each gradient."""

    def __init__(self, part: Part, charge: Callable[[int], None]) -> None:
        self.number, self.count, self.comm, self.shapes = part.number, part.count, part.comm, part.shapes
        self._part, self._charge = part, charge

    def outputs(self, x: Tensor) -> Tensor:
        return self._part.outputs(x)

    def gradient(self, x: Tensor, cost: Cost | None = None, y: Tensor | None = None) -> Slope:
        found = self._part.gradient(x, cost, y)
        self._charge(len(x))
        return found


class Uncomputed(Objective):
    """An objective that takes no memory and computes nothing: for its time alone.

    Args:
        parameters: how many weights.
        dtype: of them.
        buffers: bytes of the model's buffers.
        matrices: whose gradients can travel as vectors: see `Load`.
        vectors: the dtype of these.
        shapes: of the parameters, if they are known.
    """

    def __init__(
        self,
        parameters: int,
        dtype: torch.dtype,
        buffers: int = 0,
        matrices: Sequence[tuple[int, int, int, int]] = (),
        vectors: torch.dtype = torch.float32,
        shapes: Sequence[Sequence[int]] = (),
    ) -> None:
        self._shapes = [torch.Size(shape) for shape in shapes]
        self._weights = torch.empty(parameters, dtype=dtype, device="meta")
        self._gradient = torch.empty_like(self._weights)
        self._matrices, self._vectors = matrices, vectors
        self._buffers = [torch.empty(buffers, dtype=torch.uint8, device="meta")] if buffers else []

    @property
    def weights(self) -> Tensor:
        """[P], a meta tensor."""
        return self._weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:  # noqa: ARG002
        """No loss, and a meta tensor [P]."""
        return 0.0, self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """As `gradient`, with meta tensors for the vectors."""
        factors = []
        for start, out, into, each in self._matrices:
            above, below = (
                torch.empty(each * len(batch), units, dtype=self._vectors, device="meta") for units in (out, into)
            )
            factors.append(SufficientFactors(start, above, below))
        return *self.gradient(batch), factors

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """No loss."""
        return 0.0

    def shapes(self) -> list[torch.Size] | None:
        """As they were given."""
        return self._shapes or None

    def is_finite(self) -> bool:
        """Nothing is there that could diverge."""
        return True

    def start_epoch(self, seed: int) -> None:
        """No noise."""

    def buffers(self) -> list[Tensor]:
        """All in one meta tensor."""
        return self._buffers


# A network that is cut, in virtual time: each rank is charged for its part of every stage, when it computes that.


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
