"""Wrappers and stand-ins for training objectives that add each step's duration to the simulated clock.

The stand-ins skip the actual computation.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, VirtualTime
from anabranch.models import DBN
from anabranch.models.meta import copy_to_meta, has_meta_weights
from anabranch.models.parallel.layout import UNIT_ALIGNMENT, split_evenly
from anabranch.models.parallel.network import SplitNetwork, StageCallback
from anabranch.models.parallel.plan import compute_stage_costs
from anabranch.objectives import GradientReadyCallback, Objective, Wrapped
from anabranch.objectives.base import LossAndGradients, NetworkPart, OutputLoss
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.split import SplitBackPropagation
from anabranch.optim import FlatOptimizer
from anabranch.simulation.cluster import Load, Pace, Speed
from anabranch.simulation.loads import VariableLoad
from anabranch.training.build import build_for_shapes, building_on_meta
from anabranch.training.pretrain import layer_name
from anabranch.training.run import ResolvedRun
from anabranch.types import Batch

StepCostFunction = Callable[[int, bool], float]
"""A function from the batch size and whether the update is fused to the nominal seconds of a training step."""

_GRADIENT_BUCKETS = 8  # Number of buckets in which a gradient becomes ready during the backward pass.

UpdateCostFunction = Callable[[int], float]
"""A function from a number of weights to the nominal seconds that updating them takes."""


class ChargedObjective(Wrapped):
    """A wrapper that advances a worker's virtual clock by the cost of each training step of `objective`.

    The cost covers reading the examples, computing the gradient and updating the weights. It is charged after the
    computation. `gradient` includes the cost of the update, even though that happens later or on another rank.

    Args:
        objective: The objective to wrap.
        time: Virtual clock of the worker.
        pace: Speed model of the worker's core.
        seconds: Cost function for a training step.
        update: Cost function for applying an update that another rank sent.
        back: Fraction of a step during which gradient buckets become ready. With 0, all are ready at the end.
        by_batch: Function that returns the cost function of a batch, if that depends on its shape.
        on_gpu: Whether the simulated worker computes on a GPU.
    """

    def __init__(
        self,
        objective: Objective,
        time: VirtualTime,
        pace: Pace,
        seconds: StepCostFunction,
        update: UpdateCostFunction,
        back: float = 0.0,
        by_batch: Callable[[Batch], StepCostFunction] | None = None,
        *,
        on_gpu: bool = False,
    ) -> None:
        super().__init__(objective)
        self.on_gpu = on_gpu
        self._time, self._pace, self._seconds, self._backward_fraction = time, pace, seconds, back
        self._update, self._by_batch = update, by_batch
        self._nominal_seconds: dict[tuple[int, bool], float] = {}
        self._saved_seconds = 0.0

    @property
    def has_backward_pass(self) -> bool:
        """Whether the gradient becomes ready in buckets, so that sending can overlap with computing."""
        return self._backward_fraction > 0

    def set_update_size(self, weights: int) -> None:
        """From now on, charge each step for an update of only `weights` parameters, as in a sharded update."""
        self._saved_seconds = self._update(len(self.weights)) - self._update(weights)

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Compute the loss and gradient, and advance the simulated clock by the time of one training step."""
        result = self._objective.gradient(batch)
        self._time.elapse(self._get_step_seconds(batch, fused=False))
        return result

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Compute the loss, gradient and sufficient factors, and advance the simulated clock by one training step.

        The sufficient factors are the activations and errors of the layers.
        """
        result = self._objective.gradient_and_factors(batch)
        self._time.elapse(self._get_step_seconds(batch, fused=False))
        return result

    def gradient_in_parts(self, batch: Batch, ready: GradientReadyCallback) -> tuple[float, Tensor]:
        """Compute the gradient, and simulate a backward pass that hands it to the callback `ready` in buckets.

        The buckets have equal sizes, and the last one is passed first.

        The buckets of the wrapped objective are ignored, so that a timing-only run takes the same virtual time.
        """
        loss, gradient = self._objective.gradient(batch)
        seconds, parts = (
            self._get_step_seconds(batch, fused=False),
            _GRADIENT_BUCKETS if self._backward_fraction else 1,
        )
        self._time.elapse(seconds * (1 - self._backward_fraction))
        for part in reversed(range(parts)):
            self._time.elapse(seconds * self._backward_fraction / parts)
            ready(gradient, len(gradient) * part // parts, len(gradient) * (part + 1) // parts)
        return loss, gradient

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:
        """Train on `batch` with the wrapped objective, and add the step's duration to the simulated clock."""
        loss = self._objective.descend(batch, optimizer, again=again)
        self._time.elapse(self._get_step_seconds(batch, fused=optimizer.has_cheap_step))
        return loss

    def part(self) -> NetworkPart:
        """Return this rank's pipeline stage, wrapped so that computing a gradient advances the simulated clock."""
        return _ChargedPart(self._objective.part(), lambda b: self._time.elapse(self._get_step_seconds(b, fused=False)))

    def applied(self, weights: int) -> None:
        """Advance the simulated clock by the time that a parameter server needs to update `weights` parameters."""
        self._time.elapse(self._pace.stretch(self._update(weights), self._time.clock()), "updating")

    def start_epoch(self, seed: int) -> None:
        """Seed the training objective's RNG and the worker's random slowdowns for the next epoch."""
        super().start_epoch(seed)
        self._pace.start(seed, self._time.clock())

    def _get_step_seconds(self, batch: Batch, *, fused: bool) -> float:
        """Return the virtual seconds of a step that starts now, including this worker's slowdowns."""
        key = len(batch), fused
        if self._by_batch:
            # Each accumulated minibatch has its own padding, and so its own time per example.
            parts = batch.microbatches or (batch,)
            times = [self._by_batch(part)(*key) for part in parts]
            seconds = times[0] + sum((t - times[0]) * len(part) for t, part in zip(times, parts, strict=True)) / len(
                batch
            )
        elif (cached := self._nominal_seconds.get(key)) is not None:
            seconds = cached
        else:
            seconds = self._nominal_seconds[key] = self._seconds(*key)
        return self._pace.stretch(seconds - self._saved_seconds, self._time.clock())


class _ChargedPart:
    """A pipeline stage wrapper that advances the simulated clock after each gradient computation.

    It does so by calling `charge` with the batch.
    """

    def __init__(self, part: NetworkPart, charge: Callable[[Batch], None]) -> None:
        self.number, self.count, self.comm, self.shapes = part.number, part.count, part.comm, part.shapes
        self._part, self._charge = part, charge

    def outputs(self, x: Tensor) -> Tensor:
        return self._part.outputs(x)

    def gradient(self, x: Tensor, cost: OutputLoss | None = None, y: Tensor | None = None) -> LossAndGradients:
        result = self._part.gradient(x, cost, y)
        self._charge(Batch(x, y))
        return result


class TimingOnlyObjective(Objective):
    """A stand-in training objective that computes nothing, for simulations that only measure time.

    Its tensors are on the meta device.

    Args:
        parameters: Number of weights.
        dtype: Data type of the weights.
        buffers: Bytes of the model's buffers.
        matrices: Weight matrices whose gradients can be sent as sufficient factors. See `Load`.
        vectors: Data type of the sufficient factors.
        shapes: Shapes of the parameters, if known.
        for_batch: Function that returns the load of a batch, if its `matrices` depend on the batch's shape.
    """

    def __init__(
        self,
        parameters: int,
        dtype: torch.dtype,
        buffers: int = 0,
        matrices: Sequence[tuple[int, int, int, int]] = (),
        vectors: torch.dtype = torch.float32,
        shapes: Sequence[Sequence[int]] = (),
        for_batch: Callable[[Batch], Load] | None = None,
    ) -> None:
        self._shapes = [torch.Size(shape) for shape in shapes]
        self._weights = torch.empty(parameters, dtype=dtype, device="meta")
        self._gradient = torch.empty_like(self._weights)
        self._matrices, self._vectors, self._for_batch = matrices, vectors, for_batch
        self._buffers = [torch.empty(buffers, dtype=torch.uint8, device="meta")] if buffers else []

    @property
    def weights(self) -> Tensor:
        """A placeholder for the flattened weights: a 1-D tensor on the meta device."""
        return self._weights

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:  # noqa: ARG002
        """Return a loss of zero and a placeholder gradient, a meta tensor with one entry per weight."""
        return 0.0, self._gradient

    def gradient_and_factors(self, batch: Batch) -> tuple[float, Tensor, Sequence[SufficientFactors]]:
        """Return a loss of zero, and meta tensors for the gradient and sufficient factors (activations and errors)."""
        factors = []
        first = batch.microbatches[0] if batch.microbatches else batch
        for start, rows, columns, per_example in self._for_batch(first).matrices if self._for_batch else self._matrices:
            above, below = (
                torch.empty(per_example * len(batch), units, dtype=self._vectors, device="meta")
                for units in (rows, columns)
            )
            factors.append(SufficientFactors(start, above, below))
        return *self.gradient(batch), factors

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Skip the optimizer step and return a loss of zero. All arguments are ignored."""
        return 0.0

    def shapes(self) -> list[torch.Size] | None:
        """Return the shapes of the parameters, or None if they are unknown."""
        return self._shapes or None

    def is_finite(self) -> bool:
        """Return True, because this stand-in objective has no weight values that could become NaN or infinite."""
        return True

    def start_epoch(self, seed: int) -> None:
        """Do nothing, because this stand-in objective uses no random numbers."""

    def buffers(self) -> list[Tensor]:
        """Return a placeholder for the model's buffers, as a list with one meta tensor of their total size.

        The list is empty if the model has no buffers.
        """
        return self._buffers


def make_batch_costs(
    load: Load, make_cost: Callable[[Load], StepCostFunction]
) -> Callable[[Batch], StepCostFunction] | None:
    """Return a function that prices each batch by its own shape, or None if all examples cost the same."""
    return (lambda batch: make_cost(load.for_batch(batch))) if isinstance(load, VariableLoad) else None


def make_stage_charger(network: SplitNetwork, time: VirtualTime, pace: Pace, speed: Speed) -> StageCallback:
    """Return a callback that adds the time of a model-parallel forward or backward pass to the simulated clock.

    It is called once for each stage of the network.
    """
    works = compute_stage_costs(network.plan, network.comm.rank)
    # Every microbatch reads all weights and pays the fixed overhead in both passes. Without microbatching, the load
    # from `get_remaining_load` covers these costs.
    microbatch_overhead = [
        sum(p.numel() for p in stage.parameters()) / speed.parameters_per_second
        + speed.step_seconds / (2 * len(network.stages))
        for stage in network.stages
    ]

    def charge(number: int, examples: int, back: bool) -> None:
        flop = works[number].backward_flops if back else works[number].forward_flops
        seconds = examples * (flop / speed.flop_per_second + works[number].units / speed.activities_per_second)
        seconds += microbatch_overhead[number] if network.microbatches > 1 else 0.0
        time.elapse(pace.stretch(seconds, time.clock()), "backward" if back else "forward")

    return charge


def get_remaining_load(load: Load, objective: Objective) -> Load:
    """Return the computation per training step that one model-parallel rank still has to simulate.

    `load` is the computation of the full model.

    A partitioned network charges its stages separately, so only reading and updating the local weights remain. A rank
    with a shard of a DBN layer gets a proportional share of the full load.
    """
    local_parameters = len(objective.weights)
    if find_split_network(objective) is not None:
        return Load("autograd", local_parameters, 0, 0)
    share = local_parameters / load.parameters
    return replace(
        load, parameters=local_parameters, flop=round(load.flop * share), activations=round(load.activations * share)
    )


def find_split_network(objective: Objective) -> SplitNetwork | None:
    """Return the model-parallel network that `objective` trains, or None if it does not train one."""
    while isinstance(objective, Wrapped):
        objective = objective.inner
    return objective.network if isinstance(objective, SplitBackPropagation) else None


class TimingOnlyNetwork(Wrapped):
    """A wrapper that runs a model-parallel objective on meta tensors, so that it communicates but computes nothing.

    Args:
        objective: The objective, with its network on the meta device.
        width: Number of input features.
    """

    def __init__(self, objective: Objective, width: int) -> None:
        super().__init__(objective)
        self._width = width

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Run the forward and backward pass on meta tensors, and return a loss of zero and a placeholder gradient."""
        x = torch.empty(len(batch), self._width, dtype=self.weights.dtype, device="meta")
        _, gradient = self._objective.gradient(Batch(x, torch.empty(len(batch), dtype=torch.int64, device="meta")))
        return 0.0, gradient

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Simulate an optimizer step on meta tensors, and return a loss of zero."""
        loss, gradient = self.gradient(batch)
        optimizer.step(gradient)
        return loss

    def part(self) -> NetworkPart:
        """Return a stand-in for this rank's pipeline stage that advances the simulated clock without computing."""
        network = find_split_network(self)
        assert network is not None
        return TimingOnlyPart(self._objective.part(), network, torch.empty_like(self.weights))

    def is_finite(self) -> bool:
        """Return True, because weights on the meta device have no values that could become NaN or infinite."""
        return True


class TimingOnlyPart:
    """A stand-in pipeline stage that advances the simulated clock by the cost of its layers without computing them.

    Args:
        part: The pipeline stage, on the meta device.
        network: The model-parallel network that contains the stage.
        gradient: Meta tensor of shape [P] that stands in for the gradient of the stage's weights.
    """

    def __init__(self, part: NetworkPart, network: SplitNetwork, gradient: Tensor) -> None:
        self.number, self.count, self.comm, self.shapes = part.number, part.count, part.comm, part.shapes
        self._gradient = gradient
        _, _, self._charge_pass = network.get_pipeline_stage()

    def outputs(self, x: Tensor) -> Tensor:
        """Advance the simulated clock by one forward pass, and return a meta tensor shaped like the stage's outputs."""
        self._charge_pass(len(x), back=False)
        return self._gradient.new_empty(len(x), *self.shapes[1])

    def gradient(self, x: Tensor, cost: OutputLoss | None = None, y: Tensor | None = None) -> LossAndGradients:  # noqa: ARG002
        """Simulate the time of a forward and backward pass, and return a loss of zero and placeholder gradients."""
        self._charge_pass(len(x), back=False)
        self._charge_pass(len(x), back=True)
        return 0.0, self._gradient, x if self.number else None


class TimingOnlyLayer(TimingOnlyObjective):
    """A stand-in for one rank's shard of a DBN layer that simulates its allreduces without computing gradients.

    Args:
        parameters: Number of weights on this rank.
        dtype: Data type of the weights.
        comm: Communicator of the replica's ranks.
        visible: Number of visible units.
        sums: Number of allreduces per step, one for each matmul from the hidden to the visible units.
    """

    def __init__(self, parameters: int, dtype: torch.dtype, comm: Communicator, visible: int, sums: int) -> None:
        super().__init__(parameters, dtype)
        self._comm, self._visible, self._sums = comm, visible, sums

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Simulate the allreduces of one training step, and return a loss of zero and a placeholder gradient."""
        for _ in range(self._sums):
            self._comm.allreduce(torch.empty(len(batch), self._visible, dtype=self.weights.dtype, device="meta"))
        return super().gradient(batch)

    def descend(self, batch: Batch, optimizer: FlatOptimizer, *, again: bool = False) -> float:  # noqa: ARG002
        """Simulate the allreduces of one training step without updating weights, and return a loss of zero."""
        return self.gradient(batch)[0]


def make_timing_only_shard(run: ResolvedRun, task: str, comm: Communicator) -> Objective:
    """Create a stand-in for this rank's model shard that simulates its training time without computing gradients.

    `task` names the training phase, such as a DBN layer or fine-tuning.

    `comm` is the communicator of the ranks that share one replica.
    """
    width, dtype, options = run.dataset.train.width, run.numerics.weight_dtype, run.config.parallel
    with building_on_meta():
        model = build_for_shapes(run.user_objects.build, run.config.model, run.dataset, run.seed, run.numerics)
    if not has_meta_weights(model):  # The user passed the module itself.
        model, _ = copy_to_meta(model, None)
    if isinstance(model, DBN):
        for number, rbm in enumerate(model.layers):
            if layer_name(number, rbm) == task:
                start, stop = split_evenly(rbm.hidden, comm.size, UNIT_ALIGNMENT)[comm.rank]
                weights = (stop - start) * (rbm.visible + 1) + rbm.visible
                return TimingOnlyLayer(weights, dtype, comm, rbm.visible, run.config.training.gibbs_steps)
        with torch.device("meta"):
            model = run.build_classifier(model)
    split_plan = run.plan_model_parallelism(model, (width,), task)
    network = SplitNetwork(split_plan, comm, options.microbatches, options.recompute)
    return TimingOnlyNetwork(SplitBackPropagation(network), width)
