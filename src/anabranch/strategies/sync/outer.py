"""The outer optimizer: SGD with momentum that treats the replicas' mean update in a round as a gradient.

With W the common weights, and W_i those of replica i of N after a round that started from W:

    g = 1/N Σ (W - W_i)                      the outer gradient, which is the negative mean update; one allreduce
    v ← μ v + g                              ⎫
    W ← W - η v, or with Nesterov's momentum ⎬ torch.optim.SGD on W, the same on every rank
    W ← W - η (g + μ v)                      ⎭
    W_i ← W

η = 1 with μ = 0 is plain model averaging. Any other torch optimizer can take the place of SGD, and the mean can be
weighted by the replicas' numbers of examples.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor

from anabranch.comm.base import Communicator
from anabranch.comm.compression import NONE
from anabranch.errors import UsageError
from anabranch.optim import FlatOptimizer, Rule, Shapes
from anabranch.optim.factories import OuterOptimizerFactory
from anabranch.optim.user import TorchOptimizers
from anabranch.strategies.runtime.evaluation_weights import EvaluationWeights, mean_of, overwriting
from anabranch.strategies.runtime.task import Task
from anabranch.strategies.sync.rounds import Rounds
from anabranch.strategies.sync.sending import Averager, check_not_model_parallel
from anabranch.types import Step
from anabranch.utils.fields import is_unset_switch, option
from anabranch.utils.pieces import iter_slices
from anabranch.utils.portable import allocate_on_host

OFFLOAD_HELP = (
    "save memory by keeping the outer state in pinned host memory on a GPU, or with streaming-diloco on the CPU in "
    "temporary files if the model has 32 MB or more"
)

_TRAINING_COPIES = 3  # of the weights: a gradient, and the two moments of Adam
_STATE_COPIES = 5
_STATE_SHARE = 0.1


class OuterOptions(Protocol):
    """The learning rate and momentum of a strategy's outer optimizer, which updates the global weights."""

    @property
    def outer_learning_rate(self) -> float:
        """Learning rate η of the outer optimizer."""

    @property
    def outer_momentum(self) -> float:
        """Momentum μ of the outer optimizer."""


def rate_option(default: float, paper: str = "the learning rate of OuterOpt") -> Any:
    """Return the dataclass field for a strategy's `outer_learning_rate` option."""
    return option(default, "learning rate applied to the averaged update", above=0, paper=paper)


def momentum_option(default: float, paper: str = "the Nesterov momentum of OuterOpt") -> Any:
    """Return the dataclass field for a strategy's `outer_momentum` option."""
    return option(default, "momentum of the averaged updates", least=0, below=1, paper=paper)


def make_outer_rule(options: OuterOptions) -> Rule:
    """Return the settings of the outer Nesterov SGD optimizer that the DiLoCo variants use."""
    return Rule("sgd", options.outer_learning_rate, options.outer_momentum, nesterov=True)


def outer_optimizer_option(replaced: str = "SGD with Nesterov momentum") -> Any:
    """Return the dataclass field for a strategy's `outer_optimizer` option."""
    return option(
        None,
        "function from a list of parameters to one or more torch optimizers, which step with the negative mean update "
        f"as the gradient, in place of {replaced}",
        flag=None,
    )


def check_outer_optimizer(strategy: Any) -> None:
    """Raise `UsageError` if the `outer_optimizer` of `strategy` is no function, or makes other options ineffective."""
    if (factory := strategy.outer_optimizer) is None:
        return
    if not callable(factory):
        raise UsageError(
            f"outer_optimizer must be a function, but got an object of type {type(factory).__name__}. Pass a function "
            "such as lambda parameters: torch.optim.Adam(parameters, lr=0.01)."
        )
    for name in ("outer_learning_rate", "outer_momentum"):
        if getattr(strategy, name, None) != getattr(type(strategy), name, None):
            raise UsageError(
                f"{name} cannot be combined with outer_optimizer, which would ignore it. Set it in that function."
            )


def make_outer_optimizer(
    task: Task, comm: Communicator, outer: Rule | OuterOptimizerFactory, common: Tensor, shapes: Shapes | None = None
) -> FlatOptimizer:
    """Create the outer optimizer of the global weights `common`, and save its state in the task's checkpoints.

    `shapes` are those of the parameters in `common`, if it is only a part of the model. All ranks must step
    the optimizer with the same gradients.
    """
    if isinstance(outer, Rule):
        return task.optimizer(outer, common, scope="replicated")
    if not (getattr(comm, "row_shard", None) or getattr(comm, "locate_shards", None)):
        check_not_model_parallel(comm, "outer_optimizer")  # the checkpoints of other splits cannot hold its state
    optimizer = TorchOptimizers.over_views(outer, common, shapes or task.objective.shapes())
    if name := optimizer.find_not_elementwise():
        check_not_model_parallel(comm, f"the outer_optimizer {name}")
    return task.keep_optimizer(optimizer, scope="replicated")


def train_in_rounds(
    task: Task,
    comm: Communicator,
    inner: Rule,
    outer: Rule | OuterOptimizerFactory,
    every: int | None,
    compress: str = NONE,
    *,
    weight_by_examples: bool = False,
    offload: bool = False,
) -> Iterator[Step]:
    """Alternate `every` local steps of the `inner` optimizer with one synchronized step of the `outer` optimizer.

    If `every` is None, a round is one epoch. `compress` names the codec for the outer gradients. With `offload`, the
    global weights and the outer optimizer of a model on a GPU are in host memory.
    """
    w = task.objective.weights  # [P]
    comm.broadcast(w, root=0)
    common = copy_weights(w, offload=offload)  # W
    task.keep("weights", w)
    task.keep("common", common, copy_of=w, scope="replicated")
    optimizer = task.optimizer(inner, w)
    averager = Averager(task, comm, compress, weight_by_examples=weight_by_examples)
    if isinstance(outer, Rule) and outer.learning_rate == 1 and outer.momentum == 0:
        # With one worker, this is bitwise identical to serial training.
        rounds = Rounds(task, optimizer, every, lambda: average_updates(w, common, averager))
        final_weights = preview_round(rounds, common, averager) if weight_by_examples else mean_of(w)
    else:
        outer_optimizer = make_outer_optimizer(task, comm, outer, common)
        rounds = Rounds(task, optimizer, every, lambda: outer_step(w, common, outer_optimizer, averager))
        final_weights = preview_round(rounds, common, averager, outer_optimizer, outer)
    if every is not None or task.eval_every:
        task.evaluate_with(final_weights)
    for batches in task.epochs(comm, stepwise=True):
        yield from rounds.epoch(batches)
    rounds.end()


def should_offload(option: int, weights: Sequence[Tensor], frozen_bytes: int = 0) -> bool:
    """Return whether a site of `auto` keeps its state for these `weights` on the host. `option` is the user's choice.

    The memory of the activations is not known yet, so the state may take only a small share of what is left for them.
    It takes none if the model is mostly `frozen_bytes`, since moving it then costs little beside a step.
    """
    device = weights[0].device
    if not is_unset_switch(option) or device.type != "cuda":
        return bool(option)
    if frozen_bytes > sum(x.nbytes for x in weights):
        return True
    free = torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    left = free - _TRAINING_COPIES * sum(x.nbytes for x in weights)
    return _STATE_COPIES * torch.float32.itemsize * sum(x.numel() for x in weights) > _STATE_SHARE * left


def copy_weights(w: Tensor, *, offload: bool) -> Tensor:
    """Return a copy of `w`, with `offload` in host memory if `w` is on a GPU."""
    return allocate_on_host(w.shape, w.dtype, for_device=w.device).copy_(w) if offload and w.is_cuda else w.clone()


def iter_on_device(common: Tensor, like: Tensor) -> Iterator[tuple[slice, Tensor]]:
    """Yield slices that cover `common`, each with its values on the device of `like`. Few are there at a time."""
    if common.device == like.device:
        yield slice(None), common
        return
    for piece in iter_slices(like):
        yield piece, common[piece].to(like.device)


def subtract(common: Tensor, w: Tensor, out: Tensor) -> Tensor:
    """Store `common - w` in `out`, which may be `w`, and return it. `common` may be in host memory."""
    for piece, values in iter_on_device(common, w):
        torch.sub(values, w[piece], out=out[piece])
    return out


def preview_round(
    rounds: Rounds,
    common: Tensor,
    averager: Averager,
    outer: FlatOptimizer | None = None,
    rule: Rule | OuterOptimizerFactory | None = None,
) -> EvaluationWeights:
    """Return a function that computes the weights that would result if training stopped now, after a last round.

    `rule` is what the outer optimizer `outer` was created from.
    """

    @overwriting
    def final_weights(ranks: Communicator, *, overwrite: bool = False) -> Tensor:
        if not rounds.is_mid_round:
            return common
        w = rounds.task.objective.weights
        g = averager.preview(subtract(common, w, out=w if overwrite else torch.empty_like(w)), ranks)
        return preview_outer_step(g, common, outer, rule) if outer else torch.sub(common, g, out=g)

    return final_weights


def preview_outer_step(
    g: Tensor, common: Tensor, outer: FlatOptimizer, rule: Rule | OuterOptimizerFactory | None
) -> Tensor:
    """Overwrite the gradient `g` with what `common` would be after a step of `outer`, and return it.

    `rule` is what `outer` was created from. The optimizer and `common` are unchanged.
    """
    if g.device != common.device:
        return g.copy_(preview_outer_step(g.to(common.device), common, outer, rule))
    if not isinstance(rule, Rule):  # a user's optimizer may need whole parameters
        return g.copy_(outer.preview_step(g))
    state = outer.state()
    for piece in iter_slices(g):
        trial = rule.build(weights := common[piece].clone())
        trial.restore({name: x[piece] if x.shape == g.shape else x for name, x in state.items()})
        trial.step(g[piece])
        g[piece] = weights
    return g


def outer_step(w: Tensor, common: Tensor, outer: FlatOptimizer, averager: Averager) -> None:
    """Update the global weights `common` with the outer optimizer, and reset the local weights `w` to them.

    The gradient is the mean of `common - w` over all ranks. `common` and `w` have shape [P].
    """
    subtract(common, w, out=w)
    averager(w)  # g
    outer.step(w.to(common.device))
    w.copy_(common)


def average_updates(w: Tensor, common: Tensor, averager: Averager, gain: float = 1) -> None:
    """Average the ranks' local weights `w` into the global weights `common`, scaling the mean change by `gain`.

    The result is stored in both `w` and `common`, which have shape [P].
    The changes are those since the last synchronization.

    These are steps (4) to (6) of `averaging.py`:
    W^{i+1} = W^i + gain/k Σ (W_j - W^i), where `common` holds W^i and `w` holds W_j.
    """
    if averager.is_alone:
        common.copy_(w)  # The mean of one update is that update; computing W + (w - W) would only round it.
        return
    w.sub_(common)  # ΔW_j
    averager(w)  # (4), (5*)
    common.add_(w, alpha=gain)  # (5*)
    w.copy_(common)  # (6)
