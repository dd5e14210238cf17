"""What a step takes a network that several ranks of a cluster share: virtual time, without the mathematics."""

from dataclasses import dataclass, field, replace

import torch
from torch import nn

from anabranch.comm.ledger import KINDS, Ledger
from anabranch.comm.simulated import SimulatedCommunicator
from anabranch.models.parallel.network import SplitNetwork
from anabranch.models.parallel.plan import Cut, SplitPlan, plan
from anabranch.models.parallel.work import parameters
from anabranch.objectives import Precision
from anabranch.objectives.split import SplitBackPropagation
from anabranch.simulation.cluster import Cluster, Load
from anabranch.simulation.parts import UncomputedNetwork
from anabranch.simulation.stage import Stage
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
