"""Fused kernels for SGD with momentum on flat weights (Hinton 2010, section 9: v ← μ v + g; w ← w - η v).

This is `torch.optim.SGD` with momentum and no dampening, with an L2 penalty on the first S of the P weights only. `w`
and `v` are [P]. The gradient comes in two pieces: `first` [S] for the penalized weights, in float32, float64 or
bfloat16, and `rest` [P - S] for the others.
"""

from anabranch.kernels.kernel import Array, compiled, kernel_helper
from anabranch.kernels.scalars import load, store


@compiled
def momentum_step(
    w: Array,
    v: Array,
    first: Array,
    scale: float,
    rest: Array,
    copy: Array,
    rate: float,
    momentum: float,
    decay: float,
) -> None:
    """Apply one SGD step with momentum in place: v ← momentum · v + g + decay · w, then w ← w - rate · v.

    Weight decay applies only to the first S weights, whose gradient is scale · `first`. Their new values are also
    written to `copy` [S], in its dtype. `rest` is the gradient of the remaining weights.
    """
    for i in range(len(first)):
        v[i] = momentum * v[i] + scale * load(first[i]) + decay * w[i]
        w[i] -= rate * v[i]
        copy[i] = store(w[i], copy)
    _update_remaining(w, v, rest, rate, momentum)


@compiled
def finish_momentum_step(
    w: Array, v: Array, first: int, rest: Array, rate: float, momentum: float, decay: float
) -> None:
    """Finish an SGD step whose momentum buffer `v` is already partly updated, and update the weights `w` in place.

    `v[:first]` must already hold momentum · v + g. Weight decay applies only to those elements. `rest` is the gradient
    of the remaining weights.
    """
    for i in range(first):
        v[i] += decay * w[i]
        w[i] -= rate * v[i]
    _update_remaining(w, v, rest, rate, momentum)


@compiled
def momentum_step_without_decay(w: Array, v: Array, g: Array, rate: float, momentum: float) -> None:
    """Apply one SGD step with momentum and no weight decay to the weights `w` and momentum buffer `v`, in place."""
    for i in range(len(w)):
        v[i] = momentum * v[i] + g[i]
        w[i] -= rate * v[i]


@kernel_helper
def _update_remaining(w: Array, v: Array, g: Array, rate: float, momentum: float) -> None:
    start = len(w) - len(g)
    for i in range(start, len(w)):
        v[i] = momentum * v[i] + g[i - start]
        w[i] -= rate * v[i]
