"""Optimizers, schedules and line searches on flat tensors."""

from anabranch.optim.clipping import (
    clip,
    compute_total_norm,
)
from anabranch.optim.flat import FlatOptimizer, Momentum, Shapes
from anabranch.optim.line_search import (
    Directions,
    minimize,
)
from anabranch.optim.rule import DEFAULT_RULE, WEIGHT_DECAY, Decay, Rule, RuleName, Schedule

__all__ = [
    "DEFAULT_RULE",
    "WEIGHT_DECAY",
    "Decay",
    "Directions",
    "FlatOptimizer",
    "Momentum",
    "Rule",
    "RuleName",
    "Schedule",
    "Shapes",
    "clip",
    "compute_total_norm",
    "minimize",
]
