"""The attributes of estimators that earlier releases saved or pickled."""

from collections.abc import Mapping
from typing import Any

from anabranch.migrations.options import NAMES, upgrade_strategy_fields, upgrade_strategy_text


def upgrade_estimator(stored: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `stored` attributes of an estimator whose parameters have these `defaults` today."""
    state = dict(stored)
    for old in ("world", "products", "steps"):  # Up to 0.8, the later name was an alias that might be None.
        if NAMES[old] in defaults and old in state:
            value = state.pop(old)
            if state.get(NAMES[old]) is None:
                state[NAMES[old]] = value
    if "defaults" in defaults:  # Without that parameter, an estimator trained with the papers' settings.
        state.setdefault("defaults", "plain")
    for name in ("strategy", "finetune_strategy"):
        match state.get(name):
            case str(text):
                state[name] = upgrade_strategy_text(text)
            case (str(text), dict(options)) if ":" not in text:
                state[name] = upgrade_strategy_text(text), upgrade_strategy_fields(options)
    if "loss_curve_" in state:  # Release 0.1.0 had only softmax classifiers, and lacked these fitted attributes.
        fitted = {
            "n_layers_": len(state["coefs_"]) + 1,
            "n_outputs_": len(state["intercepts_"][-1]),
            "out_activation_": "softmax",
            "best_loss_": min(state["loss_curve_"], default=None),
            "validation_scores_": None,
            "best_validation_score_": None,
        }
        state = fitted | state
    return {**defaults, **state}
