"""Averaging of gradients and updates for synchronous strategies, with optional compression or sufficient factors."""

from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import replace
from functools import cache
from itertools import compress
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from anabranch.comm.base import Communicator, get_untimed, post_flags
from anabranch.comm.compression import NONE, BucketedMean, make_codec
from anabranch.comm.compression.codec import parse_powersgd_rank
from anabranch.comm.compression.mean import LowRankMean
from anabranch.comm.compression.pair_mean import make_overlapped_mean
from anabranch.errors import UsageError, flag
from anabranch.objectives import Objective
from anabranch.objectives.factors import SufficientFactors
from anabranch.objectives.wrapped import find_counted
from anabranch.strategies.parameter_server.vectors import (
    GRADIENTS,
    FactorSlice,
    Push,
    add_products,
    estimate_multiply_cost,
    iter_dense_ranges,
    no_factors_error,
    pack_factors,
    select_factors,
    sort_factor_slices,
)
from anabranch.strategies.registry.declaration import Exchange
from anabranch.strategies.runtime.task import Task
from anabranch.types import Batch
from anabranch.utils.fields import option

if TYPE_CHECKING:
    from anabranch.strategies.runtime.sites import RoundMean
    from anabranch.strategies.sync.balance import LoadBalancer


class FactorMean:
    """Gradient averaging in which ranks exchange sufficient factors (activations and errors) instead of gradients.

    All ranks get bitwise identical results.

    Xie, Kim, Zhou, Ho, Kumar, Yu & Xing 2014, "Distributed machine learning via sufficient factor broadcasting". For k
    examples and a matrix [M, N], each of n ranks receives (n - 1) · k (M + N) numbers and multiplies the factors. An
    allreduce would move 2 (n - 1) / n · M N numbers through each rank.

    Args:
        comm: Communicator of the workers.
        objective: This rank's objective.
        push: "sufficient-factors" sends all matrices as factors, and "auto" only those for which this takes fewer
            bytes. The choice is made at the first gradient.
    """

    def __init__(self, comm: Communicator, objective: Objective, push: Push) -> None:
        self._comm, self._objective, self._push = comm, objective, push
        self._offsets: list[int] | None = None  # offsets of the matrices that may be sent as factors

    def __call__(self, gradient: Tensor, factors: Sequence[SufficientFactors]) -> None:
        """Average `gradient` over all ranks in place, by exchanging the activations and errors in `factors`.

        `gradient` has shape [P]. This is a collective call.
        """
        if self._offsets is None:
            self._offsets = self._select_matrices(factors)
        layouts = self._gather_layouts(
            {factor.start: FactorSlice.from_factors(factor, factor.start, factor.stop) for factor in factors},
            self._offsets,
        )
        sent = {cut.start for cut in layouts[0]}
        cuts, vectors = pack_factors([factor for factor in factors if factor.start in sent], 0, len(gradient))
        self._average_remainder(gradient, cuts)
        if cuts:
            self._multiply(gradient, layouts, self._gather_messages(layouts, torch.cat(vectors)))

    def _select_matrices(self, factors: Sequence[SufficientFactors]) -> list[int]:
        """Return the offsets of the weight matrices that all ranks agree to send as activations and errors.

        This is a collective call.
        """
        requested = [factor.start for factor in select_factors(factors, self._push, self._saves_bytes)]
        max_count = torch.tensor([len(requested)])
        self._comm.allreduce(max_count, op="max")
        local = torch.tensor(requested + [-1] * (int(max_count) - len(requested)), dtype=torch.float64)
        gathered = local.new_empty(self._comm.size * len(local))
        if len(local):
            self._comm.allgather(local, gathered)
        offsets = set.intersection(*(set(map(int, row.tolist())) for row in gathered.chunk(self._comm.size))) - {-1}
        if self._push == "sufficient-factors" and not offsets:
            raise no_factors_error()
        return sorted(offsets)

    def _saves_bytes(self, factors: Sequence[SufficientFactors]) -> bool:
        (n_out, n_in), rows = factors[0].shape, sum(len(factor.below) for factor in factors)
        sent = rows * (n_out + n_in) * factors[0].below.element_size()
        return self._comm.size * sent < 2 * n_out * n_in * self._objective.weights.element_size()

    def _average_remainder(self, gradient: Tensor, cuts: Sequence[FactorSlice]) -> None:
        spans = [gradient[start:stop] for start, stop in iter_dense_ranges(cuts, 0, len(gradient))]
        if not spans:
            return
        rest = torch.cat(spans)
        self._comm.allreduce(rest, op="mean")
        for span, mean in zip(spans, torch.split(rest, [len(span) for span in spans]), strict=True):
            span.copy_(mean)

    def _gather_layouts(self, local_cuts: Mapping[int, FactorSlice], offsets: Sequence[int]) -> list[list[FactorSlice]]:
        """Gather the shapes and offsets of the sufficient factors (activations and errors) that each rank will send.

        Only matrices that have factors on all ranks in this step are included.
        """
        if not offsets:
            return [[]]
        size, width = self._comm.size, len(FactorSlice.new_buffer())
        numbers = torch.zeros(size * len(offsets) * width, dtype=torch.float64)
        encoded = [
            local_cuts[offset].to_tensor() if offset in local_cuts else FactorSlice.new_buffer() for offset in offsets
        ]
        self._comm.allgather(torch.cat(encoded), numbers)
        layouts = [[FactorSlice.from_tensor(row) for row in rows] for rows in numbers.view(size, -1, width)]
        common = [all(cut.rows for cut in cuts) for cuts in zip(*layouts, strict=True)]
        return [sort_factor_slices(compress(cuts, common)) for cuts in layouts]

    def _gather_messages(self, layouts: list[list[FactorSlice]], local_message: Tensor) -> Tensor:
        """Gather the byte messages of all ranks, padded to equal length, into a tensor of shape [ranks, bytes]."""
        longest = max(sum(cut.nbytes for cut in layout) for layout in layouts)
        longest = -(-longest // 8) * 8  # keeps every message aligned for any dtype
        message = torch.cat([local_message, local_message.new_zeros(longest - len(local_message))])
        messages = local_message.new_empty(self._comm.size * longest)
        self._comm.allgather(message, messages)
        return messages.view(self._comm.size, longest)

    def _multiply(self, gradient: Tensor, layouts: list[list[FactorSlice]], messages: Tensor) -> None:
        for cut in layouts[0]:
            gradient[cut.start : cut.stop] = 0
        for cuts, message in zip(layouts, messages, strict=True):
            parts = [replace(cut, scale=cut.scale / len(layouts), cost=cut.cost / len(layouts)) for cut in cuts]
            add_products(message, parts, 0, self._objective.weights, gradient)
            self._objective.applied(estimate_multiply_cost(cuts))


PUSH_HELP = (
    "how to send fully connected layers (gradients: as matrices; sufficient-factors: as activations and output "
    "gradients, which the receiver multiplies; auto: whichever takes fewer bytes)"
)
"""Help text of the `push` field of the strategies that send gradients."""


def compress_option(default: str = NONE) -> Any:
    """Return the dataclass field for a strategy's `compress` option, which selects the compression codec."""
    return option(
        default,
        "compress messages, and add the compression error to the next message. The codecs, each with its relative "
        "message size and its compute cost in weight updates: bf16 (1/2, 1), int8 (1/4, 1), fp4 (1/8, 2), "
        "1bit (1/28, 2), topk:F (F, 5), powersgd:R (R rows and columns of each matrix, 7)",
        metavar="NAME",
    )


def balance_option() -> Any:
    """Return the dataclass field for a synchronous strategy's `balance` option, which enables load balancing."""
    return option(False, "divide each step's examples by worker speed, so that a slow worker does not delay the others")


def weight_option() -> Any:
    """Return the dataclass field for an averaging strategy's `weight_by_examples` option."""
    return option(False, "weight each worker's update by its number of training examples, instead of equally")


def gather_shard_sizes(task: Task, comm: Communicator) -> list[int]:
    """Return the number of training examples of each worker. This is a collective call."""
    shard: object = task.shard
    if not isinstance(shard, Sized):
        raise UsageError(
            f"{flag('weight_by_examples')} needs the size of each worker's data, which is unknown in your own training "
            "loop. Pass examples=N to spread."
        )
    sizes = torch.zeros(comm.size, dtype=torch.int64, device="cpu")
    sizes[comm.rank] = len(shard)
    get_untimed(comm).allreduce(sizes, "sum")
    return sizes.tolist()


def compute_example_weight(task: Task, comm: Communicator) -> float:
    """Return this worker's number of training examples, relative to the mean of all workers. Collective."""
    sizes = gather_shard_sizes(task, comm)
    return sizes[comm.rank] * comm.size / sum(sizes)


def compute_label_weight(objective: Objective, comm: Communicator, batch: Batch) -> tuple[float | None, bool]:
    """Return this rank's weight in the mean gradient of a step, and whether any rank has a label. Collective.

    The weights are proportional to the labels of each rank's `batch`, and have a mean of 1. The weight is None if no
    labels are padded or masked.
    """
    get_weight, has_labels = _post_label_counts(objective, comm, batch)
    return get_weight(), has_labels


def _post_label_counts(
    objective: Objective, comm: Communicator, batch: Batch
) -> tuple[Callable[[], float | None], bool]:
    """Start `compute_label_weight`. The weight is a function, so that the counts can travel during the forward pass."""
    if (counted := find_counted(objective)) is None:
        return lambda: None, True
    table = torch.zeros(2, comm.size, dtype=torch.float64, device="cpu")
    table[0, comm.rank], table[1, comm.rank] = (count := counted.count(batch)), len(batch)
    request = post_flags(get_untimed(comm), table, "sum")

    def get_weight() -> float | None:
        request.wait()
        weights = counted.counter.compute_weights(*table.tolist())
        return None if weights is None else weights[comm.rank]

    if not count:
        request.wait()
    return cache(get_weight), bool(count or table[0].any())


def check_not_model_parallel(comm: Communicator, feature: str) -> None:
    """Raise `UsageError` if the model is split across ranks, because the named `feature` needs the full model."""
    if getattr(comm, "locate_shards", None):  # the user has sharded the module, so there is no option to remove
        raise UsageError(
            f"The module is sharded, but {feature} needs the full model on each rank: on shards it would be another "
            "algorithm. Choose another, or use DDP inside each site."
        )
    if getattr(comm, "over_parts", None):
        raise UsageError(
            f"{flag('model_parallel')} cannot be combined with {feature}, which needs the full model on each rank. "
            f"Remove {flag('model_parallel')}."
        )


def check_runs_on_parts(exchange: Exchange, comm: Communicator) -> None:
    """Raise `UsageError` if the model is split across ranks, but the strategy's `exchange` needs the full model."""
    if feature := exchange.find_full_model_feature(comm.size):
        check_not_model_parallel(comm, feature)


class Averager:
    """An allreduce that averages flat gradients or updates, with optional compression, overlap and load balancing.

    The tensors have shape [P].

    Args:
        task: This rank's task. The compression residual is saved in its checkpoints.
        comm: Communicator of the workers.
        compress: Name of the codec, as for `--compress`.
        overlap: Whether to send gradients during the backward pass.
        name: Checkpoint name of the residual. It must differ between the averagers of one task.
        balancer: Load balancer that assigns the examples, if the task's shard does not.
        push: Whether to send gradients as sufficient factors, as for `--push`.
        weight_by_examples: Whether each rank's weight is proportional to the size of its shard.

    Attributes:
        weight: Function that returns this rank's weight in the next average, or None for equal weights. The weights
            of all ranks must have a mean of 1.
        is_alone: Whether there will never be another worker, so that nothing is sent.
        has_labels: Whether any rank had a label in the last call of `gradient`. If not, the gradient is 0.
    """

    def __init__(
        self,
        task: Task,
        comm: Communicator,
        compress: str = NONE,
        *,
        overlap: bool = False,
        name: str = "unsent",
        balancer: "LoadBalancer | None" = None,
        push: Push = GRADIENTS,
        weight_by_examples: bool = False,
    ) -> None:
        sites = task.sites
        self._sites = sites
        self.weight: Callable[[], float] | None = None
        if weight_by_examples:
            weight = compute_example_weight(task, comm)
            self.weight = lambda: weight
        self._balancer, self.has_labels = balancer, True
        self.is_alone, self.comm, self._task, self._overlap = comm.size == 1 and not sites, comm, task, overlap
        self._gradual: BucketedMean | LowRankMean | RoundMean | None = None
        self._step_size = torch.zeros(1, dtype=torch.float64)  # step size per unit of gradient; 0 until it is set
        objective, w = task.objective, task.objective.weights
        if sites:
            self._gradual = sites.make_mean(w, make_codec(compress), weight_by_examples=weight_by_examples)
        elif comm.size > 1 and (rank := parse_powersgd_rank(compress)):
            check_not_model_parallel(comm, compress)
            self._gradual = LowRankMean(comm, w, objective.shapes() or [w.shape], rank, objective.applied)
            task.keep(f"warm start of {name}", self._gradual.warm, scope="replicated")
        elif overlap and compress == NONE and comm.size > 1 and len(w):
            self._gradual = make_overlapped_mean(comm, w)
        elif comm.size > 1 and len(w) and compress != NONE:  # an empty shard has no buckets
            self._gradual = BucketedMean(comm, w, make_codec(compress), objective.applied)
        if self._gradual and len(self._gradual.error):
            task.keep(name, self._gradual.error, role="residual")
            task.keep(f"worth of {name}", self._step_size, scope="replicated")
        self._factors = FactorMean(comm, task.objective, push) if comm.size > 1 and push != GRADIENTS else None

    @property
    def size(self) -> int:
        """The number of workers, which changes as sites fail and join."""
        return len(self._sites.membership.members) if self._sites else self.comm.size

    def set_step_size(self, step_size: float) -> None:
        """Set the learning rate of future gradients, and rescale the compression residual to match.

        `step_size` is the weight change per unit of gradient. The residual's effect on the weights is unchanged.
        """
        if self._gradual and step_size and step_size != float(self._step_size):
            self._gradual.error.mul_((float(self._step_size) or step_size) / step_size)
            self._step_size.fill_(step_size)

    def __call__(self, x: Tensor) -> None:
        """Average the tensor `x` over all ranks in place.

        With load balancing, each rank is weighted by its number of examples. `x` has shape [P]. This is a collective
        call.
        """
        if self._balancer:
            self._balancer.average(x, self._average)
        else:
            self._average(x)

    def _average(self, x: Tensor) -> None:
        if self.weight:
            x.mul_(self.weight())
        if self._gradual:
            self._gradual(x)
        else:
            self.comm.allreduce(x, op="mean")

    def preview(self, x: Tensor, ranks: Communicator) -> Tensor:
        """Average `x` over `ranks` in place and return it, without compression, for evaluating the current weights."""
        ranks.allreduce(x.mul_(self.weight()) if self.weight else x, op="mean")
        return x

    def sum(self, x: Tensor) -> None:
        """Sum `x` over all ranks in place.

        `x` has shape [P]. This is a collective call.
        """
        if self._gradual:
            self._gradual(x)
            x.mul_(self.size)
        else:
            self.comm.allreduce(x, op="sum")

    def gradient(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss of this rank's minibatch, and the flat gradient averaged over all ranks.

        With padded or masked labels, each rank is weighted by its number of labels. This is a collective call.
        """
        objective = self._task.objective
        get_weight, self.has_labels = _post_label_counts(objective, self.comm, batch)
        if not self.has_labels:  # Sending would apply the compression residual.
            return objective.gradient(batch)

        def scale(x: Tensor) -> Tensor:
            return x if (weight := get_weight()) is None or weight == 1 else x.mul_(weight)

        if self._balancer:
            with self._balancer.measure_compute(batch):
                loss, g = objective.gradient(batch)
            by_examples = self._balancer.weight()
            self._average(g.mul_(by_examples if (weight := get_weight()) is None else weight))
        elif self._factors:
            loss, g, factors = objective.gradient_and_factors(batch)
            if (weight := get_weight()) is not None:
                factors = [replace(pair, scale=pair.scale * weight, cost=pair.cost * weight) for pair in factors]
            self._factors(scale(g), factors)
        elif isinstance(buckets := self._gradual, BucketedMean) and self._overlap:

            def send(g: Tensor, start: int, stop: int) -> None:
                scale(g[start:stop])
                buckets.mark_ready(g, start, stop)

            loss, g = objective.gradient_in_parts(batch, send if find_counted(objective) else buckets.mark_ready)
            buckets.finish()
        else:
            loss, g = objective.gradient(batch)
            self(scale(g))
        return loss, g
