"""Scaling of regression targets, with an optional logarithm."""

import math
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.scaling import Scaling, affine, fit
from anabranch.errors import DataError, flag

LogTarget = Literal["auto", "yes", "no"]
"""Whether a regression is trained on the logarithm of its target."""

_LOWER_MARGIN = 1000.0  # The logarithm applies down to the smallest training target divided by this.
_MIN_SKEWNESS = 1.0
_MIN_ROWS, _MAX_ROWS, _FOLDS = 50, 5000, 5
# The logarithm must clearly lower the absolute error. The squared error depends on a few rows, so it is only a veto.
# With its correction, it must only hurt neither.
_MAX_ERROR_RATIOS, _CORRECTED_ERROR_RATIOS = (0.9, 1.25), (1.0, 1.0)
_MIN_EFFECTIVE_ROWS = 10
_MAX_CODED_VALUES, _MAX_TREE_INPUTS, _MAX_CLASSES = 1 << 22, 100, 20


@dataclass(frozen=True, eq=False, kw_only=True)
class LogScaling(Scaling):
    """A scaling of regression targets that is applied to `log(target + offset)`.

    Outside `low` to `high`, the logarithm is continued by its tangent. Thus every target has a scaled value, even a
    negative one, and a prediction grows only linearly beyond the largest training target.

    Attributes:
        offset: Number added to each target, [outputs]. It is 0 unless the target is 0 in some training rows.
        low: Lower end of the logarithm's range, [outputs].
        high: Upper end of the logarithm's range, [outputs].
        correction: Logarithm of the factor that turns a predicted geometric mean into the mean, [outputs].
    """

    offset: Tensor
    low: Tensor
    high: Tensor
    correction: Tensor | None = None

    def transform(self, stored: Tensor) -> Tensor:
        """Scale the targets `stored`, of shape [n, outputs], and return them as float64."""
        values = stored.double() + self.offset
        inner = values.maximum(self.low).minimum(self.high)
        return super().transform(inner.log() + (values - inner) / inner)

    def inverse_transform(self, values: Tensor) -> Tensor:
        """Convert a model's scaled outputs `values` to predictions in the original units, as float64."""
        if self.correction is None:
            return self.restore_targets(values)
        return (self.restore_targets(values) + self.offset) * self.correction.exp() - self.offset

    def restore_targets(self, values: Tensor) -> Tensor:
        """Return the targets that `transform` has turned into `values`, as float64."""
        logs = super().inverse_transform(values)
        inner = logs.maximum(self.low.log()).minimum(self.high.log())
        return inner.exp() * (1 + logs - inner) - self.offset

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `read_target_scaling` restores the scaling exactly."""
        names = "offset", "low", "high", *(["correction"] if self.correction is not None else [])
        return super().as_json() | {"log": {name: getattr(self, name).tolist() for name in names}}


def read_target_scaling(content: dict[str, Any]) -> Scaling:
    """Restore a scaling of targets from the dict that its `as_json` returned."""
    plain = Scaling.from_json(content)
    if "log" not in content:
        return plain
    offset, low, high = (torch.tensor(content["log"][name], dtype=torch.float64) for name in ("offset", "low", "high"))
    correction = torch.tensor(x, dtype=torch.float64) if (x := content["log"].get("correction")) else None
    return LogScaling(
        plain.scale,
        plain.shift,
        plain.span,
        plain.description,
        offset=offset,
        low=low,
        high=high,
        correction=correction,
    )


def fit_target_scaling(train: Examples, log_target: LogTarget, *, is_encoded: bool = False) -> Scaling:
    """Fit a standardization to the targets of `train`, or to their logarithms.

    For "auto", the features of `train` must be encoded, because they take part in the decision. With `is_encoded`,
    predictions are corrected for the logarithm, unless a few extreme targets leave their mean unknown.

    Raises:
        DataError: `log_target` is "yes", and a target is negative.
    """
    targets = train.labels
    assert targets is not None
    plain, smallest = fit("standard", Examples(targets)), float(targets.min())
    values = targets.double()
    has_mean = is_encoded and bool((values.sum(0) ** 2 >= _MIN_EFFECTIVE_ROWS * values.square().sum(0)).all())
    if log_target == "yes":
        if smallest < 0:
            raise DataError(
                f"Cannot use {flag('log_target', 'yes')}, because the smallest target is {smallest:g}. Remove the "
                "option, or make the targets non-negative."
            )
        return _correct(_fit_logarithm(targets, plain), train) if has_mean else _fit_logarithm(targets, plain)
    if log_target == "no" or smallest <= 0 or len(train) < _MIN_ROWS:
        return plain
    if not bool((plain.transform(targets).pow(3).mean(0) > _MIN_SKEWNESS).all()):
        return plain
    logarithm = _fit_logarithm(targets, plain)
    x, y = _take_sample(train)
    log_error, plain_error = (_cross_validate(x, y, scaling, corrects=has_mean) for scaling in (logarithm, plain))
    limits = torch.tensor(_CORRECTED_ERROR_RATIOS if has_mean else _MAX_ERROR_RATIOS)[:, None]
    if not bool((log_error < limits * plain_error).all()):
        return plain
    return _correct(logarithm, train) if has_mean else logarithm


def estimate_errors(train: Examples, scaling: Scaling | None) -> Tensor:
    """Return the errors of a linear model on held-out rows of `train`, [2]. `scaling` is None for classes."""
    x, y = _take_sample(train)
    if scaling is None:
        y, scaling = (y[:, None] == torch.unique(y)[:_MAX_CLASSES]).double(), affine(1.0)
    return _cross_validate(x, y, scaling, corrects=True).mean(1)


def _take_sample(train: Examples) -> tuple[Tensor, Tensor]:
    count = min(_MAX_ROWS, _MAX_CODED_VALUES // train.width) if train.is_coded else _MAX_ROWS
    sample = train.take(torch.arange(0, len(train), math.ceil(len(train) / max(count, _MIN_ROWS))), torch.float64)
    assert sample.y is not None
    return sample.x, sample.y


def _correct(scaling: LogScaling, train: Examples) -> LogScaling:
    """Return `scaling` with the mean of the exponentiated residuals as its correction.

    They are those of held-out rows, under the better of a linear model and boosted trees. These stand in for the model.
    """
    from sklearn.ensemble import HistGradientBoostingRegressor
    from sklearn.linear_model import Ridge

    x, y = _take_sample(train)
    corrections = []
    for scaled, scale in zip(scaling.transform(y).T, scaling.scale.expand(y.shape[1]), strict=True):
        linear = _predict_held_out(Ridge(), x, scaled)
        informative = x.std(0).argsort(descending=True, stable=True)[:_MAX_TREE_INPUTS]
        trees = HistGradientBoostingRegressor(max_iter=40, learning_rate=0.2, max_leaf_nodes=15, early_stopping=False)
        residuals = scaled - linear, scaled - _predict_held_out(trees, x[:, informative], scaled)
        corrections.append(_smear(min(residuals, key=lambda each: float(each.square().mean())) / scale))
    return replace(scaling, correction=torch.stack(corrections))


def _smear(residuals: Tensor) -> Tensor:
    """Return the logarithm of the mean of exp(`residuals`) over the rows, without the sway of a single extreme one."""
    limit = residuals.topk(2, dim=0).values[-1]
    return residuals.minimum(limit).exp().mean(0).log()


def _predict_held_out(model: Any, x: Tensor, y: Tensor) -> Tensor:
    from sklearn.model_selection import PredefinedSplit, cross_val_predict

    folds = PredefinedSplit(torch.arange(len(x)).numpy() % _FOLDS)
    return torch.from_numpy(cross_val_predict(model, x.numpy(), y.numpy(), cv=folds)).view_as(y)


def _fit_logarithm(targets: Tensor, plain: Scaling) -> LogScaling:
    targets = targets.double()
    smallest_positive = targets.where(targets > 0, torch.inf).amin(0).nan_to_num(posinf=1.0)
    offset = smallest_positive.where(targets.amin(0) == 0, 0.0)
    values = targets + offset
    scaling = replace(fit("standard", Examples(values.log())), span=plain.span)
    description = "logarithms scaled to mean 0 and variance 1"
    low, high = values.amin(0) / _LOWER_MARGIN, values.amax(0)
    return LogScaling(scaling.scale, scaling.shift, scaling.span, description, offset=offset, low=low, high=high)


def _cross_validate(x: Tensor, targets: Tensor, scaling: Scaling, *, corrects: bool) -> Tensor:
    """Return the absolute and squared error of a ridge regression, in original units, [2, outputs].

    A linear model is a cheap stand-in for the network. It gains from the logarithm if the effects multiply.
    """
    from sklearn.linear_model import Ridge

    predicted = _predict_held_out(Ridge(), x, scaled := scaling.transform(targets))
    if isinstance(scaling, LogScaling):
        scaling = replace(scaling, correction=_smear((scaled - predicted) / scaling.scale) if corrects else None)
    # Otherwise one row with extreme features would decide against the logarithm.
    bounded = scaling.inverse_transform(predicted).clamp(*targets.aminmax(dim=0))
    return torch.stack([(bounded - targets).abs().mean(0), (bounded - targets).square().mean(0)])
