"""The strategy of a loop: what its script names, or else the launcher's, the job's or the default."""

import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from anabranch.loop.arguments import resolve_strategy
from anabranch.loop.site_options import SiteOptions
from anabranch.optim import DEFAULT_RULE
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import AUTO, OF_LOCAL_STEPS
from anabranch.strategies.registry.parser import ParsedStrategy, StrategyLike, parse_strategy, to_option_arguments
from anabranch.utils.fields import DefaultStr
from anabranch.utils.option_names import to_standard_name

if TYPE_CHECKING:
    from anabranch.loop.plan import LoopPlan


class Resolved(NamedTuple):
    """A `strategy`, and the options that it has `adopted` from its job.

    If it `keeps_exact`, it is `auto` without the user's consent to a close result.
    """

    strategy: Strategy
    keeps_exact: bool = False
    adopted: Mapping[str, Any] = {}


@dataclass(frozen=True)
class StrategyRequest:
    """The arguments of `spread` that describe its strategy. `parameters` are the names of all others."""

    strategy: StrategyLike
    options: Mapping[str, Any] = field(default_factory=dict)
    steps_per_epoch: int | None = None
    parameters: Collection[str] = ()

    @property
    def is_default(self) -> bool:
        """Whether the script has named no strategy."""
        return isinstance(self.strategy, DefaultStr)

    def resolve(self, site: SiteOptions, plan: "LoopPlan | None" = None, workers: int = 1) -> Resolved:
        """Return the strategy of a loop with those `site` options, fitted to any `plan` of that many `workers`."""
        named = self._name(site)
        parsed = parse_strategy(named, self.options, parameters=self.parameters)
        chosen = plan.choose_options(parsed, workers) if plan else {}
        adopted = _list_adopted(parsed, chosen, site.job)
        if adopted:  # They come from another machine. As text, their types are checked.
            text = format_strategy(parsed.name, chosen | adopted)
            strategy = resolve_strategy(text, parsed.options, self.steps_per_epoch)
        else:
            strategy = resolve_strategy(named, {**self.options, **chosen}, self.steps_per_epoch)
        return Resolved(strategy, self._keeps_exact(site, strategy), adopted)

    def _name(self, site: SiteOptions) -> StrategyLike:
        if not self.is_default:
            return self.strategy
        if site.strategy:
            return site.strategy
        name = site.job.get("strategy")
        if name == AUTO or name in catalogue.CATALOGUE:  # Any other name could be the path of code to import.
            return str(name)
        return AUTO if site.has_sites and not self._suits_allreduce(site) else self.strategy

    def _suits_allreduce(self, site: SiteOptions) -> bool:
        """Return whether the sites meet directly, add their batches, and always wait for a given number."""
        from anabranch.sites import is_relay_address  # A loop without sites loads none of that package.

        if site.store is None or is_relay_address(site.store) or site.split_batches:
            return False
        has_number = site.min_sites is not None and site.start_sites is None and site.deadline is None
        return has_number and self.options.keys() <= catalogue.find("allreduce").takes.keys()

    def _keeps_exact(self, site: SiteOptions, strategy: Strategy) -> bool:
        if not site.split_batches or catalogue.name_of(strategy) != AUTO:
            return False
        if any(getattr(strategy, name) is not None for name in OF_LOCAL_STEPS):
            return False
        if site.job and not site.strategy:
            return bool(site.job.get("keeps_exact"))
        return self.is_default and not site.strategy


def format_strategy(name: str, options: Mapping[str, Any]) -> str:
    """Return the strategy `name` with those `options`, as it is written after `--strategy`."""
    words = [word for option, x in options.items() for word in to_option_arguments(to_standard_name(option), x)]
    return shlex.join([name, *words])


def _list_adopted(parsed: ParsedStrategy, chosen: Mapping[str, Any], job: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `job`'s values for the options that the user has left out, where this site would have others."""
    if job.get("strategy") != parsed.name:  # There is no job, or admission names the difference.
        return {}
    from anabranch.job.shared_settings import list_strategy_values  # It loads the package `sites`.

    strategy = parsed.make(DEFAULT_RULE)
    if strategy is parsed.user_strategy:  # An object has all of its options.
        return {}
    own = list_strategy_values(strategy) | dict(chosen)
    unset = sorted(parsed.capabilities.takes.keys() - {*parsed.options, "offload"})
    return {name: job[name] for name in unset if job.get(name) not in (None, own.get(name))}
