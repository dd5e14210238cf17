"""What a step takes a network that several ranks of a cluster share: virtual time, without the mathematics."""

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
from anabranch.models.parallel.plan import Cut, SplitPlan, parameters, plan
from anabranch.objectives import Precision
from anabranch.objectives.numerics import Numerics
from anabranch.objectives.split import SplitBackPropagation
from anabranch.optim import RuleName
from anabranch.simulation.cluster import Cluster, Load
from anabranch.simulation.cost_wrappers import UncomputedNetwork
from anabranch.simulation.stage import Stage
from anabranch.training.build import build_network
from anabranch.training.config.schema import ModelOptions
from anabranch.types import Batch

_SPANS, _TASK = 100_000, "a step"
_STEPS = 2  # that count, after one that does not


@dataclass(frozen=True)
class Sharing:
    """A way to share a network out.

    Attributes:
        ranks: to how many.
        cut: by what.
        microbatches: in which a minibatch is computed.
        recompute: whether ranks compute their layers again on the way back, to spare memory.
    """

    ranks: int
    cut: Cut = "units"
    microbatches: int = 1
    recompute: bool = False


@dataclass(frozen=True)
class StepTime:
    """What a step takes.

    Attributes:
        sharing: of the network.
        seconds: of a step.
        spent: parts of the ranks' time, by the ledger's kinds.
        parameters: of the rank that has the most.
        sent: bytes that all ranks send in a step.
        ledger: of all steps.
    """

    sharing: Sharing
    seconds: float
    spent: dict[str, float]
    parameters: int
    sent: float
    ledger: Ledger = field(repr=False)


def step_time(
    network: nn.Module,
    width: int,
    batch: int,
    sharing: Sharing,
    cluster: Cluster,
    per_node: int | None = None,
    precision: Precision = "float32",
) -> StepTime:
    """Take some steps in virtual time.

    Args:
        network: an outline, without values.
        width: of an example.
        batch: examples of a step.
        sharing: of the network.
        cluster: on which.
        per_node: ranks on each node; None: as many as it has cores.
        precision: of the arithmetic.

    Raises:
        UsageError: the network cannot be shared out so, or the cluster has no room for the ranks.
    """
    cut = plan(network, (width,), sharing.ranks, sharing.cut)
    lasting = replace(cluster, failures=())  # a step is too short for them
    stage = Stage(lasting, 1, per_node, {_TASK: Load("autograd", 0, 0, 0)}, precision, split=sharing.ranks)
    world = stage.world(spans=_SPANS)

    def steps(comm: SimulatedCommunicator) -> tuple[float, float]:
        own = SplitBackPropagation(SplitNetwork(cut, comm, sharing.microbatches, sharing.recompute))
        objective = stage.staged(UncomputedNetwork(own, width), _TASK, comm)
        examples = Batch(torch.empty(batch, 0))
        objective.gradient(examples)
        began = comm.clock()
        for _ in range(_STEPS):
            objective.gradient(examples)
        return began, comm.clock()

    found = world.run(steps)
    accounts = world.ledger.accounts()
    spent = {kind: sum(getattr(account, kind) for account in accounts) for kind in KINDS}
    whole = sum(spent.values()) or 1.0
    return StepTime(
        sharing,
        (max(end for _, end in found) - max(began for began, _ in found)) / _STEPS,
        {kind: seconds / whole for kind, seconds in spent.items()},
        most_parameters(cut),
        sum(account.sent for account in accounts) / (_STEPS + 1),
        world.ledger,
    )


def most_parameters(cut: SplitPlan) -> int:
    """Of the rank that has the most."""
    return max(parameters(cut, rank) for rank in range(cut.ranks))


class Outline(NamedTuple):
    """Attributes: `network`, on meta tensors; `width`, of an example."""

    network: nn.Module
    width: int


def outline(options: ModelOptions, precision: Precision = "float32") -> Outline:
    """That of the network which `options` describe."""
    found = options.description
    if found.kind == "dbn":
        raise UsageError(
            f"{flag('model')} {options.model} is a deep belief network, which learns layer by layer: give the network "
            "that it is fine-tuned as, like mlp:784-500-10."
        )
    if not found.layered:
        raise UsageError(f"{flag('model')} {options.model} is not one of ours: write its like, as mlp:784-500-10.")
    shape = found.network.shape if found.of_pictures else found.sizes[:1]
    if not shape or (found.of_pictures and found.network.outputs is None):
        raise UsageError(
            f"{flag('model')} {options.model} has no sizes of its own, from the inputs to the outputs: write them, as "
            "in mlp:784-500-10, cnn:28x28-conv32@5-max2-512-10 or lenet5:28x28-10."
        )
    with torch.device("meta"):
        return Outline(build_network(options, 0, Numerics(precision)), math.prod(shape))


UNITS = {"MB": 1e6, "GB": 1e9, "TB": 1e12, "MiB": 2.0**20, "GiB": 2.0**30, "TiB": 2.0**40}
_STATE: dict[RuleName, int] = {"sgd": 1, "adagrad": 1, "adam": 2, "adamw": 2}


def copies(rule: RuleName = "sgd", momentum: float | None = None) -> int:
    """Numbers that are kept for each weight: itself, its gradient, and the state of the update rule.

    Args:
        rule: which.
        momentum: of sgd; None: it has some.
    """
    return 2 + (0 if rule == "sgd" and momentum == 0 else _STATE[rule])


def parse_memory(text: str) -> float:
    """Bytes from a text such as 8GB or 1.5 GiB."""
    found = re.fullmatch(r"(\d+(?:\.\d+)?) ?([MGT]i?B)", text.strip(), re.ASCII | re.IGNORECASE)
    scale = {unit.lower(): scale for unit, scale in UNITS.items()}
    if found is None or float(found[1]) == 0:
        raise UsageError(f"{flag('memory')} {text} is no size: write a number and its unit, as in 8GB or 500MB.")
    return float(found[1]) * scale[found[2].lower()]
