"""The plan of a loop under `spread`: its length, the defaults that suit that, and what must agree."""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any

from anabranch.comm.base import Communicator
from anabranch.comm.tensors import broadcast_text
from anabranch.errors import UsageError
from anabranch.strategies.registry.parser import ParsedStrategy
from anabranch.strategies.sync.choice import choose_outer_settings, choose_period

_OUTER = ("outer_learning_rate", "outer_momentum")


@dataclass(frozen=True)
class LoopPlan:
    """The plan of a loop. A trainer's callback passes it to `spread` in place of a number of steps.

    Attributes:
        steps: The number of optimizer steps, or 0 if that is not known.
        epoch_steps: The number of those in an epoch, or 0.
        is_offer: Whether the sites have yet to agree on the length. Otherwise one with another length is refused.
        properties: Values that must be equal at all sites that have them, by their names in a message.
        agreement: Values that all workers must have, by their names in a message.
        earlier_options: The strategy's options in the checkpoint from which the loop resumes.
        earlier_sites: The sites that this checkpoint records, as in `SiteHistory`.
        is_new: Whether the loop is sure to load no saved state.
        resumes: Whether the loop has a checkpoint in its own directory.
        may_start: Whether the site may start a job, which it must not if only others have a backup.
        changed: The frozen parameters that had changed when a trainer wrote that checkpoint.
    """

    steps: int = 0
    epoch_steps: int = 0
    is_offer: bool = False
    properties: Mapping[str, str] = field(default_factory=dict)
    agreement: Mapping[str, str] = field(default_factory=dict)
    earlier_options: Mapping[str, Any] = field(default_factory=dict)
    earlier_sites: Mapping[str, Sequence[float]] = field(default_factory=dict)
    is_new: bool = False
    resumes: bool = False
    may_start: bool = True
    changed: Sequence[str] = ()

    @classmethod
    def of(cls, steps: object) -> "LoopPlan":
        """Return the plan for the argument `steps` of `spread`."""
        if steps is None or isinstance(steps, LoopPlan):
            return steps or cls()
        if isinstance(steps, bool) or not isinstance(steps, Integral) or steps < 1:
            raise UsageError(f"steps must be an integer of at least 1, got {steps!r}.")
        return cls(int(steps), properties={"the number of steps": str(steps)})

    def check_same(self, comm: Communicator) -> None:
        """Raise a `UsageError` unless this rank of `comm` has the length and the values of its first. Collective."""
        local_values = {**self.properties, **self.agreement}
        first = json.loads(broadcast_text(comm, json.dumps(local_values)))
        for name in local_values | first:
            if local_values.get(name) != first.get(name):
                raise UsageError(
                    f"The ranks differ: {name} is {local_values.get(name, 'unset'):.200} on rank {comm.rank}, but "
                    f"{first.get(name, 'unset'):.200} on rank 0. Pass the same on all ranks."
                )

    def choose_options(self, parsed: ParsedStrategy, workers: int) -> dict[str, Any]:
        """Return the period and the outer settings for that many `workers`, except those that are `parsed`."""
        options = parsed.options
        if (
            not (self.steps or self.earlier_options)
            or parsed.user_strategy
            or parsed.name not in ("diloco", "streaming-diloco")
        ):
            return {}
        longest = parsed.capabilities.defaults["every"]
        period = min(longest, choose_period(self.steps, options.get("fragments"), options.get("delay")))
        chosen: dict[str, Any] = {"every": options.get("every", period)}
        if not any(name in options for name in (*_OUTER, "outer_optimizer", "carry")):
            rounds = math.ceil(self.steps / chosen["every"])
            chosen |= zip(_OUTER, choose_outer_settings(rounds, workers, chosen["every"]), strict=True)
        earlier = self.earlier_options if self.earlier_options.get("strategy") == parsed.name else {}
        return {name: earlier.get(name, value) for name, value in chosen.items() if name not in options}


def describe_agreement(values: object) -> dict[str, str]:
    """Return the `values` of the argument `agree` as texts, which are equal in all processes that have equal values."""
    if not isinstance(values, Mapping):
        raise UsageError(f"agree must be a dict, as in agree={{'classes': classes}}, got {type(values).__name__}.")
    texts = {}
    for name, value in values.items():
        try:
            texts[f"the value of {name}"] = json.dumps(value, sort_keys=True, ensure_ascii=False, default=_to_list)
        except (TypeError, ValueError):
            raise UsageError(
                f"agree cannot compare {name!r}, a {type(value).__name__}. Use numbers, strings, arrays, lists and "
                "dicts, such as tokenizer.get_vocab()."
            ) from None
    return dict(sorted(texts.items()))


def _to_list(value: Any) -> object:
    if isinstance(value, set | frozenset):
        return sorted(value)
    if not hasattr(value, "tolist"):
        raise TypeError(value)
    return value.tolist()
