"""`auto`: `streaming-diloco` with `carry`, whose settings the sites choose while they train.

Sites that split their batches take exact steps instead, for as long as their link allows it.

It is not an algorithm of its own, so the catalogue does not list it. `sync/choice.py` has the rule. `job/tuner.py` has
the measurements, and `job/site_steps.py` takes a site's steps.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE, make_codec
from anabranch.optim import DEFAULT_RULE, Rule
from anabranch.strategies.registry.declaration import AUTO, Exchange, declared, describe_rounds
from anabranch.strategies.runtime.task import Task, name_optimizer
from anabranch.strategies.sync.carry import Chooser, count_weights, train_with_carry
from anabranch.strategies.sync.choice import Choice, Conditions, choose
from anabranch.strategies.sync.fragments import Fragments
from anabranch.strategies.sync.outer import OFFLOAD_HELP
from anabranch.strategies.sync.sending import weight_option
from anabranch.types import Step
from anabranch.utils.fields import automatic_switch, check_ranges, option
from anabranch.utils.status import log_wrapped


def _chosen_option(text: str, **limits: Any) -> Any:
    return option(None, text, default_text="chosen", **limits)


@declared(AUTO, "for sites: streaming-diloco with settings that suit the measured steps and link", self_contained=True)
@dataclass(frozen=True)
class Auto:
    """Streaming DiLoCo with a delay-corrected merge, for which the sites choose every option that is None."""

    rule: Rule = option(DEFAULT_RULE, "inner optimizer of each worker", flag=None)
    every: int | None = _chosen_option("local steps between synchronizations", least=1)
    fragments: int | None = _chosen_option("number of equal weight fragments, synchronized in turn", least=1)
    delay: int | None = _chosen_option("local steps that a worker takes while a fragment is in flight", least=0)
    compress: str | None = _chosen_option("codec of the updates, such as none, int8, fp4 or 1bit")
    outer_learning_rate: float | None = _chosen_option("learning rate applied to the averaged update", above=0)
    outer_momentum: float | None = _chosen_option("momentum of the averaged updates", least=0, below=1)
    weight_by_examples: bool = weight_option()
    offload: bool = automatic_switch(
        OFFLOAD_HELP, default=False, default_text="on for a site whose GPU is short of memory"
    )

    def __post_init__(self) -> None:
        check_ranges(self)
        make_codec(NONE if self.compress is None else self.compress)
        if self.every:
            Fragments.create(self.every, self.fragments, self.delay, carries=True)

    def describe_exchange(self) -> Exchange:
        """Return what the workers exchange. Any step may end a round."""
        return replace(describe_rounds(1, self.compress or NONE), elementwise=False, sites="elastic")

    def list_given(self) -> dict[str, Any]:
        """Return the settings that the user has fixed."""
        values = {name: getattr(self, name) for name in Choice._fields}
        return {name: x.item() if isinstance(x, np.generic) else x for name, x in values.items() if x is not None}

    def run(self, task: Task, comm: Communicator) -> Iterator[Step]:
        """Train on this rank's shard, and merge the fragments of the weights in turn in the background."""
        # A result must not depend on the clock here, since every backend gives the same.
        optimizer = name_optimizer(task, self.rule)
        free_link = Conditions(count_weights(task, comm), comm.size, 1e6, 0.0, math.inf, optimizer=optimizer)
        chooser = Chooser(choose(free_link, {"compress": NONE} | self.list_given()))
        if comm.size > 1 and comm.rank == 0:
            log_wrapped(f"auto measures only the links of sites. For a fast link it takes {chooser.choice.flags}")
        yield from train_with_carry(task, comm, replace(self, offload=bool(self.offload)), chooser)
