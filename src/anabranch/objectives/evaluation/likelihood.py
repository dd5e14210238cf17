"""The log-likelihood of examples under an RBM, and its lower bound under a DBN (Salakhutdinov & Murray 2008):

log p(v) ≥ E_Q[log p(v | h) + log p(h)] + entropy(Q), where Q is the lowest RBM's p(h | v), and so on up to the top RBM.
"""

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor

from anabranch.data.examples import Rows
from anabranch.models import DBN
from anabranch.models.rbm import bernoulli
from anabranch.objectives.evaluation.measures import CHUNK
from anabranch.objectives.evaluation.partition import LogPartition, log_partition
from anabranch.seeding import generator
from anabranch.utils.notices import notice

_STREAM = int.from_bytes(b"likely")
_DRAWN = "The values are not all 0 or 1: binary states were drawn from them, once."
_ROUNDING = 1e-6  # of a scaled 0 or 1


def top_partition(dbn: DBN, examples: Rows | None, **annealing: Any) -> LogPartition:
    """Of the top RBM, as `log_partition` finds it with some of the `examples`."""
    top = dbn.layers[-1]
    if examples is None:
        return log_partition(top, **annealing)
    some = examples.take(torch.arange(0, len(examples), -(-len(examples) // CHUNK)), top.weight.dtype).x
    return log_partition(top, dbn.up_to(some, len(dbn.layers) - 1), **annealing)


@torch.no_grad()
def log_likelihoods(dbn: DBN, examples: Rows, log_z: float) -> tuple[Tensor, bool]:
    """Of each example, [n] float64, or one draw of its bound; and whether states had to be drawn from the values.

    An example with a category that the machine has not is impossible: -∞.
    """
    *lower, top = layers = copy.deepcopy(dbn).double().layers
    chance, hidden_chance, found, drawn = generator(_STREAM), generator(_STREAM, 1), [], False
    for batch in examples.chunks(CHUNK, torch.float64):
        v = batch.x if layers[0].gaussian else bernoulli(batch.x, chance)
        drawn = drawn or bool(((v - batch.x).abs() > _ROUNDING).any())
        total = possible(layers[0].groups, v).double().log()
        for rbm in lower:
            h = bernoulli(q := rbm(v), hidden_chance)
            field = rbm.field(h)
            total += ((field - rbm.bias_field) * v).sum(1) - rbm.visible_energy(v) - rbm.log_normaliser(field)
            total += (torch.special.entr(q) + torch.special.entr(1 - q)).sum(1)
            v = h
        found.append(total - top.free_energy(v) - log_z)
    return torch.cat(found), drawn


def scores(dbn: DBN, examples: Rows, log_z: LogPartition | None = None) -> Tensor:
    """As `log_likelihoods`, for a program, which is warned of what it should know."""
    log_z = log_z or top_partition(dbn, examples)
    each, drawn = log_likelihoods(dbn, examples, log_z.value)
    for sentence in [_DRAWN] * drawn + [str(log_z)] * bool(log_z.doubt):
        notice(sentence)
    return each


def possible(groups: Sequence[int], v: Tensor) -> Tensor:
    """Whether each row has one unit on in each of these `groups` of Potts units, [n] bool."""
    found = torch.ones(len(v), dtype=torch.bool)
    for part in torch.split(v, list(groups), 1) if groups else ():
        if part.shape[1] > 1:
            found &= ((part.sum(1) - 1).abs() < _ROUNDING) & ((part.amax(1) - 1).abs() < _ROUNDING)
    return found


def likelihood(dbn: DBN, parts: Mapping[str, Rows], **annealing: Any) -> dict[str, Any]:
    """The figures of these `parts`, as `summary.json` has them; `annealing` is as of `log_partition`.

    Each has its mean in "nats", the "interval" that follows from that of log Z, and the "standard_error" of a mean of
    so many examples. "log_likelihood" is the mean of the last.
    """
    dbn = copy.deepcopy(dbn).cpu()
    log_z = top_partition(dbn, next(iter(parts.values())), **annealing)
    figures, notes = dict[str, dict[str, Any]](), list[str]()
    for name, examples in parts.items():
        each, drawn = log_likelihoods(dbn, examples, log_z.value)
        if drawn:
            notes.append(_DRAWN)
        if impossible := int(each.isneginf().sum()):
            notes.append(f"{impossible:,} {name} examples have categories that the machine has not, and are left out.")
        each = each[~each.isneginf()]
        mean = float(each.mean())
        figures[name] = {
            "nats": _finite(mean),
            "interval": [_finite(mean + log_z.value - end) for end in reversed(log_z.interval)],
            "standard_error": _finite(float(each.std()) / math.sqrt(len(each))) if len(each) > 1 else None,
        }
    if dbn.layers[0].gaussian:
        notes.append("It is a density of the scaled values.")
    return {
        "log_likelihood": _finite(mean),
        "bound": len(dbn.layers) > 1,
        "parts": figures,
        "log_partition": asdict(log_z),
        "quotable": not log_z.doubt,
        "says": " ".join([*dict.fromkeys(notes), str(log_z)]),
    }


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
