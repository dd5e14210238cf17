"""Estimates of the step time and memory of one model-parallel replica, simulated without computing gradients."""

import math
import re
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import torch
from torch import nn

from anabranch.comm.costs import KINDS, Ledger
from anabranch.comm.simulated import SimulatedCommunicator
from anabranch.errors import UsageError, flag
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.plan import Parallelism, SplitPlan, build_split_plan, count_rank_parameters
from anabranch.objectives import Precision
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.split import SplitBackPropagation
from anabranch.optim import RuleName
from anabranch.simulation.cluster import Cluster, Load
from anabranch.simulation.cost_wrappers import TimingOnlyNetwork
from anabranch.simulation.stage import SimulationContext
from anabranch.training.build import build_network
from anabranch.training.config.schema import ModelOptions
from anabranch.types import Batch

_SPANS, _TASK = 100_000, "a step"
_STEPS = 2  # Number of timed steps, after one warm-up step.


@dataclass(frozen=True)
class ReplicaLayout:
    """The model parallelism settings of one replica of a network.

    Attributes:
        ranks: Number of ranks across which the network is partitioned.
        parallelism: Type of parallelism: "tensor", "pipeline" or "hybrid".
        microbatches: Number of microbatches per minibatch.
        recompute: Whether activations are recomputed in the backward pass to save memory.
    """

    ranks: int
    parallelism: Parallelism = "tensor"
    microbatches: int = 1
    recompute: bool = False


@dataclass(frozen=True)
class StepTime:
    """The simulated time and traffic of one training step of a model-parallel replica.

    Attributes:
        layout: Model parallelism settings of the replica.
        seconds: Virtual seconds per step.
        spent: Fractions of the ranks' time spent computing, communicating and waiting.
        parameters: Largest number of parameters on one rank.
        sent: Bytes sent per step by all ranks together.
        ledger: Time breakdown and timeline of all simulated steps, including the warm-up.
    """

    layout: ReplicaLayout
    seconds: float
    spent: dict[str, float]
    parameters: int
    sent: float
    ledger: Ledger = field(repr=False)


def simulate_step_time(
    network: nn.Module,
    width: int,
    batch: int,
    layout: ReplicaLayout,
    cluster: Cluster,
    per_node: int | None = None,
    precision: Precision = "float32",
) -> StepTime:
    """Simulate a few training steps of a model-parallel replica, without computing, and return the cost per step.

    Args:
        network: The network, on the meta device.
        width: Number of input features.
        batch: Number of examples per step.
        layout: Model parallelism settings.
        cluster: The simulated cluster.
        per_node: Number of ranks on each node. Default: one per core.
        precision: Precision of the computation.
    """
    split_plan = build_split_plan(network, (width,), layout.ranks, layout.parallelism)
    reliable_cluster = replace(cluster, failures=())  # Failures are irrelevant to the time of a single step.
    context = SimulationContext(
        reliable_cluster, 1, per_node, {_TASK: Load("autograd", 0, 0, 0)}, precision, split=layout.ranks
    )
    world = context.make_world(spans=_SPANS)

    def run_steps(comm: SimulatedCommunicator) -> tuple[float, float]:
        split_objective = SplitBackPropagation(SplitNetwork(split_plan, comm, layout.microbatches, layout.recompute))
        objective = context.wrap_objective(TimingOnlyNetwork(split_objective, width), _TASK, comm)
        examples = Batch(torch.empty(batch, 0))
        objective.gradient(examples)
        began = comm.clock()
        for _ in range(_STEPS):
            objective.gradient(examples)
        return began, comm.clock()

    intervals = world.run(run_steps)
    accounts = world.ledger.accounts()
    spent = {kind: sum(getattr(account, kind) for account in accounts) for kind in KINDS}
    total = sum(spent.values()) or 1.0
    return StepTime(
        layout,
        (max(end for _, end in intervals) - max(began for began, _ in intervals)) / _STEPS,
        {kind: seconds / total for kind, seconds in spent.items()},
        count_max_rank_parameters(split_plan),
        sum(account.sent for account in accounts) / (_STEPS + 1),
        world.ledger,
    )


def count_max_rank_parameters(split_plan: SplitPlan) -> int:
    """Return the largest number of parameters that any rank holds under a partition plan."""
    return max(count_rank_parameters(split_plan, rank) for rank in range(split_plan.ranks))


class MetaNetwork(NamedTuple):
    """A neural network without allocated weights (on PyTorch's meta device), and its input size `width`."""

    network: nn.Module
    width: int


def build_meta_network(options: ModelOptions, precision: Precision = "float32") -> MetaNetwork:
    """Build the built-in network that `options` describe on the meta device, without allocating its weights."""
    description = options.description
    if description.kind == "dbn":
        raise UsageError(
            f"{flag('model')} {options.model} is a deep belief network, which is trained layer by layer. Pass an "
            "MLP with the layer sizes of its classifier instead, such as mlp:784-500-10."
        )
    if not description.is_built_in:
        raise UsageError(
            f"{flag('model')} {options.model} is not a built-in layered network, so its cost cannot be estimated. "
            "Pass a similar built-in network, such as mlp:784-500-10."
        )
    shape = description.network.shape if description.is_convolutional else description.sizes[:1]
    if not shape or (description.is_convolutional and description.network.outputs is None):
        raise UsageError(
            f"{flag('model')} {options.model} does not specify its input and output sizes. Include them, as "
            "in mlp:784-500-10, cnn:28x28-conv32@5-max2-512-10 or lenet5:28x28-10."
        )
    with torch.device("meta"):
        return MetaNetwork(build_network(options, 0, Numerics(precision)), math.prod(shape))


UNITS = {"MB": 1e6, "GB": 1e9, "TB": 1e12, "MiB": 2.0**20, "GiB": 2.0**30, "TiB": 2.0**40}
_STATE: dict[RuleName, int] = {"sgd": 1, "adagrad": 1, "adam": 2, "adamw": 2, "muon": 2}


def count_values_per_weight(rule: RuleName = "sgd", momentum: float | None = None) -> int:
    """Return the number of values kept in memory per weight, including its gradient and optimizer state.

    Args:
        rule: Name of the optimizer.
        momentum: Momentum of SGD. None counts as nonzero.
    """
    return 2 + (0 if rule == "sgd" and momentum == 0 else _STATE[rule])


def parse_memory(text: str) -> float:
    """Parse a memory size such as "8GB" or "1.5 GiB" into bytes."""
    size = re.fullmatch(r"(\d+(?:\.\d+)?) ?([MGT]i?B)", text.strip(), re.ASCII | re.IGNORECASE)
    scale = {unit.lower(): scale for unit, scale in UNITS.items()}
    if size is None or float(size[1]) == 0:
        raise UsageError(
            f"Invalid size for {flag('memory')}: {text}. Use a positive number with a unit, as in 8GB or 500MB."
        )
    return float(size[1]) * scale[size[2].lower()]
