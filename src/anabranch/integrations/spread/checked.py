"""The feed that a loop gets under `anabranch check`, with the facts from which its speed is predicted."""

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from anabranch.integrations.checking.feed import CheckedFeed
from anabranch.integrations.spread.arguments import name_optimizers
from anabranch.integrations.spread.exact import needs_exact, suits_exact
from anabranch.sites import SiteProcesses
from anabranch.utils.check_report import CheckedJob
from anabranch.utils.hosted_site import process


def make_checked_feed(
    processes: SiteProcesses, module: nn.Module, declared: str | None, optimizers: Sequence[Optimizer], steps: int
) -> CheckedFeed:
    """Return the `CheckedFeed` of a loop with that many `steps`, or 0 if it names none."""
    trained = [p for p in module.parameters() if p.requires_grad]
    job = CheckedJob(
        sum(p.numel() for p in trained),
        steps,
        name_optimizers(optimizers),
        processes.size,
        trained[0].is_cpu,
        suits_exact(module, optimizers),
        needs_exact(optimizers),
        strategy=process.own_strategy,
    )
    return CheckedFeed(processes, module, declared, optimizers, job)
