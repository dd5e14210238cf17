"""The settings of a `spread` call, and helpers that prepare an optimizer's parameters for the strategy."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Protocol, cast

import torch
from torch import nn
from torch.optim import Optimizer

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE
from anabranch.errors import UsageError
from anabranch.loop.adapters import find_cudnn_parameters
from anabranch.loop.wrappers import BufferBroadcast
from anabranch.models.flat import FlatParameters
from anabranch.strategies import Strategy
from anabranch.strategies.registry import catalogue
from anabranch.strategies.registry.declaration import AUTO, capabilities_of
from anabranch.strategies.sync.outer import should_offload
from anabranch.strategies.sync.overlap import does_overlap_pay
from anabranch.utils.fields import is_unset_switch
from anabranch.utils.launch_info import is_checked
from anabranch.utils.portable import is_portable
from anabranch.utils.torch_compat import to_local

if TYPE_CHECKING:
    from anabranch.feed.split_feed import SplitFeed
    from anabranch.job.elastic_group import ElasticGroup
    from anabranch.loop.averages import Averages
    from anabranch.loop.ranks.early_mean import EarlyMean
    from anabranch.loop.shard_group import ShardGroup
    from anabranch.loop.site.site_loop import UserSiteLoop
    from anabranch.sites import SiteProcesses

ENDLESS = 1_000_000
"""The length of a loop that is only checked, and that thus never reaches its end."""
_MAX_REPEATS = 10  # A critic usually takes up to this many steps for one of its generator.


class OpenStep:
    """The optimizers that have stepped since the loop's last step ended.

    A step ends once all have stepped. Otherwise it ends with its batch. If Anabranch does not see the batches, it ends
    when one optimizer keeps stepping without the others.

    Attributes:
        size: The number of optimizers.
        sees_batches: Whether `end_batch` will be called after the present batch.
        waits_for_all: Whether only the steps of all optimizers end a step, as in some stored loops.
    """

    def __init__(self) -> None:
        self.size = 1
        self.sees_batches = False
        self.waits_for_all = False
        self._counts = Counter[object]()
        self._batches = 0
        self._has_stepped_in_batch = False
        self._is_any_idle = False
        self._ends_with_each_batch = False

    @property
    def has_begun(self) -> bool:
        """Whether any optimizer has stepped."""
        return bool(self._counts)

    def add(self, optimizer: object) -> bool:
        """Count a step of `optimizer`, and return whether that ends the loop's step."""
        self._counts[optimizer] += 1
        self._has_stepped_in_batch = True
        if len(self._counts) < self.size:
            return False
        self._is_any_idle = False
        self._clear()
        return True

    def end_before(self, optimizer: object) -> int:
        """Return the number of the loop's steps that end because `optimizer` is about to step again."""
        repeats = self._counts[optimizer]
        if self.sees_batches or self.waits_for_all or repeats < (1 if self._is_any_idle else _MAX_REPEATS):
            return 0
        self._is_any_idle = True
        self._clear()
        return repeats

    def end_batch(self, *, may_alternate: bool) -> int:
        """Return the number of the loop's steps that end with a batch.

        With `may_alternate`, optimizers that take one batch each in turn share a step.
        """
        if self._has_stepped_in_batch:
            self._batches += 1
        self._has_stepped_in_batch = False
        batches = self._batches
        if batches > len(self._counts):
            self._ends_with_each_batch = True
        if self.waits_for_all or (may_alternate and not self._ends_with_each_batch):
            return 0
        self._clear()
        return batches

    def _clear(self) -> None:
        self._counts.clear()
        self._batches = 0
        self._has_stepped_in_batch = False


class Guard(Protocol):
    """The context of all calls into a loop's strategy. An error ends the loop, and reaches the other ranks."""

    def __call__(self, *, is_whole: bool = False) -> AbstractContextManager[None]:
        """Return it. If an error within it leaves a state that `is_whole`, the loop is saved first."""


@dataclass
class LoopEvents:
    """The calls by which the runners reach `LoopProgress`, and while a site waits `LoopCheckpoints`."""

    total_steps: int = 0
    has_loaded_itself: bool = False  # whether the loop has called `load_state_dict`
    guarded_calls: int = 0  # those in progress in which an error would end the loop without saving it
    before_step: Callable[[bool], None] = lambda _: None  # It gets whether a `GradScaler` has found an overflow.
    after_update: Callable[[], None] = lambda: None  # of each optimizer, which may not end the step
    after_step: Callable[[], None] = lambda: None
    save: Callable[[], None] = lambda: None
    rescue: Callable[[], None] = lambda: None  # It saves before an error ends the loop, and raises none itself.
    check_stop: Callable[[], None] = lambda: None
    should_stop: Callable[[], bool] = lambda: False
    is_urgent: Callable[[], bool] = lambda: False


@dataclass(frozen=True)
class Setup:
    """The module, communicator and settings that are shared by all optimizers passed to one `spread` call.

    Attributes:
        guard: Context manager that wraps each hook and reports its errors to the other ranks.
        shard_group: The ranks that hold the other shards of the module, or None if it is not sharded.
        elastic_group: The connection to the other workers in fault-tolerant training, where `comm` has only this rank.
            Otherwise None.
        site_name: The name of the site, or "" if one launcher has started all workers and none may fail.
        site_processes: The processes of that site.
        site_loop: The loop as `elastic_group` sees it.
        averages: The moving averages that the loop has named.
        split: The loop's feed, with `split_batches`.
        has_chosen_split: Whether the script has passed either value for that.
    """

    module: nn.Module
    optimizers: Sequence[Optimizer]
    comm: Communicator
    steps_per_epoch: int | None
    buffers: BufferBroadcast
    guard: Guard
    examples: int | None = None
    shard_group: "ShardGroup | None" = None
    elastic_group: "ElasticGroup | None" = None
    site_name: str = ""
    site_processes: "SiteProcesses | None" = None
    site_loop: "UserSiteLoop | None" = None
    averages: "Averages | None" = None
    split: "SplitFeed | None" = None
    has_chosen_split: bool = False
    open_step: OpenStep = field(default_factory=OpenStep)
    events: LoopEvents = field(default_factory=LoopEvents)


def is_stateless(strategy: Strategy) -> bool:
    """Return whether `strategy` only averages uncompressed gradients, and so has no state besides the weights."""
    capabilities = capabilities_of(strategy)
    return capabilities.averages_gradients and capabilities.exchange.codec == NONE


def keeps_dtype(strategy: Strategy, comm: Communicator, device: torch.device) -> bool:
    """Return whether the parameters can stay in their own dtypes, without a float32 copy of the weights.

    They can if `strategy` does nothing but average uncompressed gradients, and `comm` does that with NCCL on `device`.
    """
    uses_nccl = device.type == getattr(comm, "reduces_on", None)
    return bool(catalogue.name_of(strategy)) and is_stateless(strategy) and uses_nccl


def flatten_parameters(
    setup: Setup, parameters: list[nn.Parameter], strategy: Strategy
) -> tuple[FlatParameters, Strategy]:
    """Return `parameters` as one flat tensor, together with the strategy to run on it.

    The flat tensor is a copy in host memory on a portable device. So it is on a GPU with `offload`, for a site of auto
    and for a model in half precision, which a check always offloads. The returned strategy has nothing left to offload.
    """
    device = parameters[0].device
    # The float32 copy of a half-precision model is the largest part of the outer state, so it is offloaded too.
    is_half = any(p.itemsize < torch.float32.itemsize for p in parameters)
    offloads = bool(catalogue.name_of(strategy)) and getattr(strategy, "offload", None) is True
    on_host = is_half and device.type == "cuda" and (offloads or is_checked())
    if setup.elastic_group and catalogue.name_of(strategy) == AUTO and device.type == "cuda":
        frozen_bytes = sum(to_local(p).nbytes for p in setup.module.parameters() if not p.requires_grad)
        on_host = should_offload(cast(Any, strategy).offload, [to_local(p) for p in parameters], frozen_bytes)
        strategy = replace(cast(Any, strategy), offload=False)
    on_host |= is_portable(device)
    flat = FlatParameters(
        parameters,
        master=True,
        keeps_half=keeps_dtype(strategy, setup.comm, device),
        fixed=find_cudnn_parameters(setup.module, parameters),
        on_host=on_host,
    )
    return flat, replace(cast(Any, strategy), offload=False) if on_host and offloads else strategy


def take_over_overlap(
    setup: Setup, flat: FlatParameters, comm: Communicator, strategy: Strategy
) -> tuple["EarlyMean | None", Strategy]:
    """Set up the averaging of gradients during the backward pass for the "allreduce" strategy. Collective.

    Return the `EarlyMean` that does this averaging, or None if the gradients are to be sent at the optimizer step. Also
    return `strategy` with its own `overlap` option turned off, because the user runs the backward pass.
    """
    options = cast(Any, strategy)
    early = None
    if catalogue.name_of(strategy) == "allreduce" and is_stateless(strategy) and not flat.is_sharded:
        strategy = replace(options, overlap=False)
        is_default = is_unset_switch(options.overlap)
        if comm.size > 1 and (does_overlap_pay(flat.weights, comm) if is_default else options.overlap):
            from anabranch.loop.ranks.early_mean import EarlyMean

            early = EarlyMean(flat, comm, setup.guard)
    if getattr(strategy, "overlap", False):
        raise UsageError("overlap=True does not work with a sharded module, whose gradients FSDP owns. Remove it.")
    return early, strategy


def check_parameters(module: nn.Module, optimizers: Sequence[Optimizer], known: set[int], *, has_loaded: bool) -> None:
    """Raise a `UsageError` if the trained parameters are no longer those whose `id` is in `known`.

    `has_loaded` tells whether the module has just loaded a state dict, which can replace its parameters.
    """
    optimized = (p for optimizer in optimizers for group in optimizer.param_groups for p in group["params"])
    if any(p.requires_grad and id(p) not in known for p in optimized):
        raise UsageError(
            "A parameter was unfrozen or added after spread was called, so it would not be synchronized. Call "
            "finish(), and then call spread again."
        )
    if has_loaded and not known <= {id(p) for p in module.parameters()}:
        raise UsageError(
            "load_state_dict has replaced parameters that the optimizer holds. Load without assign=True, or before "
            "creating the optimizer."
        )
