"""The arguments of `spread`: their validation, and what they ask for until a site has adopted its job's options."""

import inspect
import json
import os
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from torch import nn
from torch.optim import SGD, Optimizer

from anabranch.comm.compression import NONE
from anabranch.errors import UsageError
from anabranch.models.flat import trained_parameters
from anabranch.optim import DEFAULT_RULE
from anabranch.optim.factories import switches_weights
from anabranch.optim.settings import RuleName
from anabranch.optim.stored import is_plain_value
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import (
    AUTO,
    FIELD_PREFIX,
    OF_LOCAL_STEPS,
    SIGNED_RULE,
    capabilities_of,
    declared_flags,
    rule_of,
)
from anabranch.strategies.registry.parser import (
    ParsedStrategy,
    StrategyLike,
    parse_strategy,
    split_keywords,
    to_option_arguments,
)
from anabranch.utils.fields import DefaultStr
from anabranch.utils.launch_info import is_hosted

DEFAULT_STRATEGY = DefaultStr("allreduce")
"""The default of `spread` and the callbacks. `StrategyRequest` tells what it stands for at a site."""

LOOP_ARGUMENTS = ("steps", "scheduler", "out", "backup", "agree")
TRAINING_NUMBER = "the number of this training in the program"
"""The entry of `agree` that tells the later jobs of a launched command from its first."""
if TYPE_CHECKING:
    from anabranch.loop.plan import LoopPlan


def explaining_wrong_call[F: Callable[..., Any]](function: F) -> F:
    """Decorate `spread`, so that a wrong call in a hosted job is a `UsageError`, which is shown without a traceback."""
    signature = inspect.signature(function)

    @wraps(function)
    def call(*args: Any, **keywords: Any) -> Any:
        if is_hosted():
            try:
                signature.bind(*args, **keywords)
            except TypeError as error:
                raise UsageError(f"The call of spread is wrong: {error}. Write: spread(model, optimizer)") from None
        return function(*args, **keywords)

    return cast(F, call)


def has_unset_steps_field(strategy: Any, options: Collection[str]) -> bool:
    """Return whether `strategy` names a user's class with a field `steps` that neither it nor the `options` set."""
    if not isinstance(split_keywords(strategy)[0], str | type):
        return False
    parsed = parse_strategy(strategy)
    is_set = {"steps", f"{FIELD_PREFIX}steps"} & {*parsed.options, *options}
    return not is_set and any(field.flag == "steps" for field in parsed.capabilities.custom_fields)


def list_options(strategy: Any) -> dict[str, object]:
    """Return the name of `strategy` and its options that affect the result, as plain values."""
    options: dict[str, object] = {"strategy": catalogue.name_of(strategy) or type(strategy).__name__}
    for each in fields(strategy) if is_dataclass(strategy) else ():
        if each.name not in ("rule", "offload", "overlap"):
            value = getattr(strategy, each.name)
            options[each.name] = json.loads(json.dumps(value if is_plain_value(value) else "..."))
    return options


def check_examples(examples: int | None, strategy: Strategy, *, splits: bool = False) -> None:
    is_weighted = getattr(strategy, "weight_by_examples", False)
    if examples is None and is_weighted and not splits:
        raise UsageError("weight_by_examples needs the size of this rank's data. Pass examples=len(data) as well.")
    if examples is None:
        return
    if examples < 1:
        raise UsageError(f"examples must be at least 1, got {examples}.")
    if catalogue.name_of(strategy) and not is_weighted:
        raise UsageError(f"examples={examples} has no effect without weight_by_examples=True. Pass both or neither.")


def check_split(
    split_batches: object, examples_per_step: int | None, loss_reduction: object, max_share: object
) -> None:
    if not isinstance(split_batches, bool | None):
        raise UsageError(f"split_batches must be True or False, got {split_batches!r}.")
    if split_batches and examples_per_step:
        raise UsageError(
            "With split_batches, each site counts by its share, and not by examples_per_step. Remove one of them."
        )
    if loss_reduction not in (None, "mean", "sum"):
        raise UsageError(f'loss_reduction must be "mean" or "sum", got {loss_reduction!r:.80}.')
    if max_share is not None and not (isinstance(max_share, int | float) and 0 < max_share <= 1):
        raise UsageError(f"max_share must be a fraction of the batch, above 0 and at most 1, got {max_share!r:.80}.")
    if (loss_reduction or max_share) and not split_batches:
        name = "loss_reduction" if loss_reduction else "max_share"
        raise UsageError(f"{name} has no effect without split_batches. Pass both or neither.")


def check_optimizers(optimizers: Sequence[Optimizer], strategy: Strategy, *, has_sites: bool = False) -> None:
    name = catalogue.name_of(strategy)
    if has_sites and name == AUTO and all(getattr(strategy, option) is None for option in OF_LOCAL_STEPS):
        return  # It takes exact steps if an optimizer needs them.
    for optimizer in optimizers:
        if name and switches_weights(optimizer) and not capabilities_of(strategy).shares_gradients:
            raise UsageError(
                f"{type(optimizer).__name__} keeps a second set of weights in its state, which {name} would not "
                "synchronize. Use another optimizer, or the strategy 'allreduce'."
            )


def with_optimizer_name(strategy: Strategy, optimizers: Sequence[Optimizer]) -> Strategy:
    """Return `strategy`, which if it is auto now knows the nearest named optimizer to those of the loop."""
    if catalogue.name_of(strategy) != AUTO or (name := name_optimizers(optimizers)) == "sgd":
        return strategy
    return cast(Strategy, replace(cast(Any, strategy), rule=replace(DEFAULT_RULE, name=name)))


def name_optimizers(optimizers: Sequence[Optimizer]) -> RuleName:
    """Return the nearest of the optimizers that the rule of auto knows."""
    if all(isinstance(each, SGD) for each in optimizers):
        return "sgd"
    return "muon" if any("muon" in type(each).__name__.lower() for each in optimizers) else "adamw"


def group_parameters(module: nn.Module, optimizers: Sequence[Optimizer]) -> list[dict[str, nn.Parameter]]:
    """Return each optimizer's trainable parameters by name.

    Parameters that belong to no optimizer are listed under the first optimizer.
    """
    names = {id(p): name for name, p in module.named_parameters()}
    owners: dict[int, int] = {}
    for number, optimizer in enumerate(optimizers):
        for parameter in (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad):
            if id(parameter) not in names:
                raise UsageError(
                    "The optimizer has parameters that are not in the module. Pass a module that contains all of them, "
                    "such as a torch.nn.ModuleList."
                )
            if owners.setdefault(id(parameter), number) != number:
                raise UsageError(
                    f"Parameter {names[id(parameter)]} belongs to two optimizers. Assign each parameter to only one."
                )
    groups: list[dict[str, nn.Parameter]] = [{} for _ in optimizers]
    for parameter in trained_parameters(module):
        groups[owners.get(id(parameter), 0)][names[id(parameter)]] = parameter
    if not all(groups):
        raise UsageError(
            f"The optimizer at index {groups.index({})} has no parameter that requires a gradient. Remove it."
        )
    return groups


def _describe_unsupported(strategy: Strategy) -> str:
    """Return the part of an error message that names `strategy`, any option that `spread` rejects, and the fix."""
    name = catalogue.name_of(strategy) or type(strategy).__name__
    capabilities = capabilities_of(strategy)
    if capabilities.balances:
        return f"{name} with the option 'balance'. Remove that option"
    if capabilities.sends_activations:
        return f"{name} with the option 'push'. Remove that option"
    if not capabilities.self_contained:
        return f"{name}. Choose one of auto, {', '.join(catalogue.SELF_CONTAINED)}"
    if getattr(strategy, "overlap", False):
        return (
            f"{name} with the option 'overlap'. Remove that option, because spread() cannot use 'overlap' other than "
            "for allreduce without a codec (compression)"
        )
    return f"{name} with the option 'client_fraction'. Remove that option"


def resolve_strategy(argument: StrategyLike, options: Mapping[str, Any], steps_per_epoch: int | None) -> Strategy:
    parsed = parse_strategy(argument, options)
    strategy = parsed.make(DEFAULT_RULE)
    if strategy is parsed.user_strategy and rule_of(strategy) not in (None, DEFAULT_RULE, SIGNED_RULE):
        raise UsageError(
            "spread() does not accept a strategy object with its own optimizer settings, because it uses your "
            "optimizer. Create the strategy without a Rule, as in DiLoCo(every=100)."
        )
    capabilities = capabilities_of(strategy)
    if catalogue.name_of(strategy) == "allreduce" and capabilities.exchange.codec == NONE:  # The runner overlaps it.
        capabilities = capabilities_of(replace(cast(Any, strategy), overlap=False))
    if capabilities.controls_steps or not capabilities.self_contained:
        raise UsageError(
            f"spread() does not support this strategy: {_describe_unsupported(strategy)}. Use anabranch.fit to train "
            "with it unchanged."
        )
    if steps_per_epoch is not None and steps_per_epoch < 1:
        raise UsageError(f"steps_per_epoch must be at least 1, got {steps_per_epoch}.")
    switches = capabilities.exchange.content and "local_after" in declared_flags(type(strategy))
    if switches and None in (steps_per_epoch, capabilities.exchange.synchronous_epochs):
        raise UsageError(
            "The post-local strategy needs to know when to switch to local steps. Pass both local_after (in epochs) "
            "and steps_per_epoch."
        )
    if steps_per_epoch is None and capabilities.exchange.round_length == "epoch":
        raise UsageError(
            f"The strategy {catalogue.name_of(strategy) or type(strategy).__name__} averages once per epoch, but "
            "spread() does not know the length of an epoch. Pass steps_per_epoch, or pass every=N to average every N "
            "steps."
        )
    return strategy


@dataclass(frozen=True)
class SiteOptions:
    """The arguments of `anabranch.spread` that let workers fail and join. It documents all but the last ones.

    Attributes:
        strategy: The strategy that the user has given to the launcher.
        job: The options of the job that a hosted site is about to join, as far as it knows those.
        has_waited: Whether it has just had those from the job itself, and so needs no turn in the lobby.
        final: The file with the result of a hosted site's training, if the job has finished that.
    """

    survive: bool = False
    store: Any = None
    token: str | None = field(default=None, repr=False)
    token_file: str | os.PathLike[str] | None = None
    site: str | None = None
    min_sites: int | None = None
    start_sites: int | None = None
    deadline: float | None = None
    examples_per_step: int | None = None
    split_batches: bool | None = None
    max_share: float | None = None
    strategy: str | None = None
    job: Mapping[str, Any] = field(default_factory=dict)
    has_waited: bool = False
    final: Path | None = None

    @classmethod
    def from_keywords(cls, keywords: Mapping[str, Any]) -> "SiteOptions":
        """Return the options among the `keywords` of a call of `spread`."""
        if keywords.get("store") is not None and keywords.get("join") is not None:
            raise UsageError("join and store are two names of one argument. Remove one of them.")
        values = {name: keywords[name] for name in _KEYWORDS if keywords.get(name) is not None}
        return cls(**{"store": keywords.get("join"), **values})

    @property
    def has_sites(self) -> bool:
        """Whether the loop is one of several sites that may fail and join."""
        return self.survive or self.store is not None

    @property
    def is_empty(self) -> bool:
        """Whether no option is set that only a site can use."""
        others = (self.token, self.site, self.start_sites, self.min_sites, self.deadline, self.examples_per_step)
        return not self.has_sites and all(value is None for value in others)

    def complete(self, launcher: "SiteOptions") -> "SiteOptions":
        """Return these options, with those of the `launcher` for what the script has left out."""
        own = {name: value for name in _KEYWORDS if (value := getattr(self, name)) is not None}
        if self.token is not None:
            own["token_file"] = self.token_file
        if self.examples_per_step is not None:  # It counts the batch that each site adds.
            own["split_batches"] = self.split_batches
        return replace(launcher, **own)


_KEYWORDS = [each.name for each in fields(SiteOptions) if each.name not in ("strategy", "job", "has_waited", "final")]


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
    words = [word for option, x in options.items() for word in to_option_arguments(option, x)]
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
