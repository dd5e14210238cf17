"""Scaling of regression targets, with an optional logarithm."""

import math
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from anabranch.data.config import LogTarget
from anabranch.data.examples import Examples
from anabranch.data.scaling import Scaling, fit
from anabranch.errors import DataError, flag

_LOWER_MARGIN = 1000.0  # The logarithm applies down to the smallest training target divided by this.
_MIN_SKEWNESS = 1.0
_MIN_ROWS, _MAX_ROWS, _FOLDS = 50, 5000, 5
# The logarithm must clearly lower the absolute error. The squared error depends on a few rows, so it is only a veto.
_MAX_ERROR_RATIOS = (0.9, 1.25)


@dataclass(frozen=True, eq=False, kw_only=True)
class LogScaling(Scaling):
    """A scaling of regression targets that is applied to `log(target + offset)`.

    Outside `low` to `high`, the logarithm is continued by its tangent. Thus every target has a scaled value, even a
    negative one, and a prediction grows only linearly beyond the largest training target.

    Attributes:
        offset: Number added to each target, [outputs]. It is 0 unless the target is 0 in some training rows.
        low: Lower end of the logarithm's range, [outputs].
        high: Upper end of the logarithm's range, [outputs].
    """

    offset: Tensor
    low: Tensor
    high: Tensor

    def transform(self, stored: Tensor) -> Tensor:
        """Scale the targets `stored`, of shape [n, outputs], and return them as float64."""
        values = stored.double() + self.offset
        inner = values.maximum(self.low).minimum(self.high)
        return super().transform(inner.log() + (values - inner) / inner)

    def inverse_transform(self, values: Tensor) -> Tensor:
        """Convert scaled `values` back to their original units, as float64."""
        logs = super().inverse_transform(values)
        inner = logs.maximum(self.low.log()).minimum(self.high.log())
        return inner.exp() * (1 + logs - inner) - self.offset

    done = transform  # deprecated
    undone = inverse_transform  # deprecated

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `read_target_scaling` restores the scaling exactly."""
        return super().as_json() | {"log": {name: getattr(self, name).tolist() for name in ("offset", "low", "high")}}


def read_target_scaling(content: dict[str, Any]) -> Scaling:
    """Restore a scaling of targets from the dict that its `as_json` returned."""
    plain = Scaling.from_json(content)
    if "log" not in content:
        return plain
    offset, low, high = (torch.tensor(content["log"][name], dtype=torch.float64) for name in ("offset", "low", "high"))
    return LogScaling(plain.scale, plain.shift, plain.span, plain.says, offset=offset, low=low, high=high)


def fit_target_scaling(train: Examples, log_target: LogTarget) -> Scaling:
    """Fit a standardization to the targets of `train`, or to their logarithms.

    For "auto", the features of `train` must be encoded, because they take part in the decision.

    Raises:
        DataError: `log_target` is "yes", and a target is negative.
    """
    targets = train.labels
    assert targets is not None
    plain, smallest = fit("standard", Examples(targets)), float(targets.min())
    if log_target == "yes":
        if smallest < 0:
            raise DataError(
                f"Cannot use {flag('log_target', 'yes')}, because the smallest target is {smallest:g}. Remove the "
                "option, or make the targets non-negative."
            )
        return _fit_logarithm(targets, plain)
    if log_target == "no" or smallest <= 0 or len(train) < _MIN_ROWS:
        return plain
    if not bool((plain.transform(targets).pow(3).mean(0) > _MIN_SKEWNESS).all()):
        return plain
    logarithm = _fit_logarithm(targets, plain)
    sample = train.take(torch.arange(0, len(train), math.ceil(len(train) / _MAX_ROWS)), torch.float64)
    assert sample.y is not None
    log_error, plain_error = (_cross_validate(sample.x, sample.y, scaling) for scaling in (logarithm, plain))
    return logarithm if bool((log_error < torch.tensor(_MAX_ERROR_RATIOS)[:, None] * plain_error).all()) else plain


def _fit_logarithm(targets: Tensor, plain: Scaling) -> LogScaling:
    targets = targets.double()
    smallest_positive = targets.where(targets > 0, torch.inf).amin(0).nan_to_num(posinf=1.0)
    offset = smallest_positive.where(targets.amin(0) == 0, 0.0)
    values = targets + offset
    scaling = replace(fit("standard", Examples(values.log())), span=plain.span)
    says = "logarithms scaled to mean 0 and variance 1"
    low, high = values.amin(0) / _LOWER_MARGIN, values.amax(0)
    return LogScaling(scaling.scale, scaling.shift, scaling.span, says, offset=offset, low=low, high=high)


def _cross_validate(x: Tensor, targets: Tensor, scaling: Scaling) -> Tensor:
    """Return the absolute and squared error of a ridge regression, in original units, [2, outputs].

    A linear model is a cheap stand-in for the network. It gains from the logarithm if the effects multiply.
    """
    from sklearn.linear_model import Ridge
    from sklearn.model_selection import PredefinedSplit, cross_val_predict

    folds = PredefinedSplit(torch.arange(len(x)).numpy() % _FOLDS)
    predicted = cross_val_predict(Ridge(), x.numpy(), scaling.transform(targets).numpy(), cv=folds)
    # Otherwise one row with extreme features would decide against the logarithm.
    bounded = scaling.inverse_transform(torch.from_numpy(predicted).view_as(targets)).clamp(*targets.aminmax(dim=0))
    return torch.stack([(bounded - targets).abs().mean(0), (bounded - targets).square().mean(0)])
