"""Optimizers, schedules and line searches on flat tensors."""

from anabranch.optim.line_search import (
    Directions,
    minimise,  # deprecated
    minimize,
)
from anabranch.optim.rule import (
    DEFAULT_RULE,
    WEIGHT_DECAY,
    Decay,
    FlatOptimizer,
    Momentum,
    Rule,
    RuleName,
    Schedule,
    Shapes,
    clip,
    compute_total_norm,
    length_of_parts,  # deprecated
)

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
    "length_of_parts",  # deprecated
    "minimise",  # deprecated
    "minimize",
]
