"""Feature scaling of the form `features * scale + shift`.

The scaling is fitted to the training set only and applied to all splits, so nothing leaks from the test set into
training. For files, `--scale auto` depends on the values, not on their stored dtype:

- Values that all lie in [0, 1] are not scaled, unless they use little of that range.
- Images use one range for all pixels: 0 to 255 is mapped to [0, 1], or 0 to the maximum if no pixel reaches 64.
  Channels in different units each get their own.
- Other tables are min-max scaled per column.

A table whose columns have types is scaled by its encoding instead. See `column_fitting`.

Arrays passed from Python are scaled by their dtype. See `_fit_by_dtype`.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from anabranch.data.examples import Examples, IdType, in_memory
from anabranch.data.ranges import (
    Kind,
    Ranges,
    compute_ranges,
    fills_unit_interval,
    iter_feature_chunks,
    sample_features,
)
from anabranch.errors import UsageError, flag, unknown_name
from anabranch.seeding import generator

Scale = Literal["auto", "none", "minmax", "standard", "robust"]
Binary = Literal["threshold", "inverted", "sampled"]
"""Binarization method: a scaled value x becomes 1 if x > 0.5, if x <= 0.5, or with probability x (sampled once)."""
_BINARY_STREAM = int.from_bytes(b"binary")
BRIGHT_PIXEL = 64  # Images whose brightest pixel reaches this value are assumed to use the range 0 to 255.
_MIN_CHANNEL_SHARE = 0.25  # A channel that covers less of the overall range has another unit.
_MIN_CONTRAST = 0.15  # variance of the features, relative to that of binary samples with their means


@dataclass(frozen=True, eq=False)
class Scaling:
    """A fitted feature scaling, `features * scale + shift`, with optional binarization.

    Attributes:
        scale: Factor ([] or [features], float64).
        shift: Offset ([] or [features], float64).
        span: Minimum and maximum of the data that the scaling was fitted to. None if the data were not scanned.
        description: Short description of the scaling.
        binary: Method by which the scaled values are binarized, if any.
        ids: Dtype in which a module takes the features if they are ids, such as tokens. Ids are not scaled.
    """

    scale: Tensor
    shift: Tensor
    span: tuple[float, float] | None = None
    description: str = ""
    binary: Binary | None = None
    ids: IdType | None = None

    @property
    def changes_nothing(self) -> bool:
        """Whether the scale is 1 and the shift is 0 for all features."""
        return bool((self.scale == 1).all()) and bool((self.shift == 0).all())

    def apply(self, examples: Examples, dtype: torch.dtype = torch.float32) -> Examples:
        """Return `examples` with this scaling applied.

        In-memory features are scaled and converted to `dtype` at once. Memory-mapped features are scaled per batch.
        """
        if examples.is_coded:  # The encoding includes the scaling.
            return examples
        if self.ids:
            return replace(examples, ids=self.ids)
        if self.binary:
            rng, inverted = generator(_BINARY_STREAM), self.binary == "inverted"
            bits = [
                (self.transform(x) > (torch.rand(x.shape, generator=rng) if self.binary == "sampled" else 0.5))
                != inverted
                for x in iter_feature_chunks(examples)
            ]
            binarized = Examples(
                torch.cat(bits).byte(), examples.labels, shape=examples.shape, uncounted=examples.uncounted
            )
            return replace(binarized, origin=examples.origin, weights=examples.weights)
        if examples.mapped or examples.rows is not None:
            return replace(examples, scale=self.scale, shift=self.shift)
        scaled = in_memory(examples.features, examples.labels, self.scale, self.shift, dtype)
        return replace(examples, features=scaled.features, scale=scaled.scale, shift=scaled.shift)

    def transform(self, stored: Tensor) -> Tensor:
        """Scale the raw features `stored`, of shape [n, features], and return them as float64."""
        return stored.double() * self.scale + self.shift

    def inverse_transform(self, values: Tensor) -> Tensor:
        """Convert scaled `values` back to their original units, as float64."""
        return (values.double() - self.shift) / self.scale

    def restore_targets(self, values: Tensor) -> Tensor:
        """Return the targets that `transform` has turned into `values`, without any correction of predictions."""
        return self.inverse_transform(values)

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `from_json` restores the scaling exactly."""
        content = {
            "scale": self.scale.tolist(),
            "shift": self.shift.tolist(),
            "span": self.span,
            "says": self.description,
        }
        return content | ({"binary": self.binary} if self.binary else {}) | ({"ids": self.ids} if self.ids else {})

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Scaling":
        """Restore a scaling from the dict that `as_json` returned."""
        scale, shift = (torch.tensor(content[name], dtype=torch.float64) for name in ("scale", "shift"))
        return cls(
            scale,
            shift,
            content["span"] and (float(content["span"][0]), float(content["span"][1])),
            content["says"],
            content.get("binary"),
            content.get("ids"),
        )

    def brightness(self, values: Tensor) -> Tensor | None:
        """Convert scaled features back to pixel intensities in [0, 1] for display.

        `values` has shape [n, features]. The original value range, `span`, is mapped to [0, 1].

        Per-feature scaling makes images unrecognizable, so it is undone first. Return None if `span` is unknown, or if
        all features share one scale and the images can be shown directly.
        """
        if self.scale.ndim == 0 or self.span is None:
            return None
        low, high = self.span
        return (self.inverse_transform(values) - low) / ((high - low) or 1.0)


def fit(rule: Scale, train: Examples, kind: Kind = "given", shape: tuple[int, ...] | None = None) -> Scaling:
    """Fit a feature scaling to unscaled training examples, reading them in chunks.

    Args:
        rule: Scaling method. "none" leaves the values unchanged. "minmax" maps the minimum to 0 and the maximum to 1,
            per column for a table and over all features otherwise. "standard" gives each feature mean 0 and variance 1,
            and shifts a constant feature to 0. "auto" maps images and table columns to [0, 1]; for arrays passed from
            Python, it maps integers to [0, 1] and leaves floats unchanged. "robust" differs from "standard" only
            for tables with column types, which this function does not handle.
        train: Unscaled training examples.
        kind: Kind of data: "pictures", "table", or "given" for arrays passed from Python.
        shape: Shape of one example, if it is not a flat row.

    Raises:
        UsageError: `rule` is unknown, or it is "auto" and an array passed from Python has negative integers.
        DataError: Memory-mapped features contain a NaN or an infinite value.
    """
    if rule not in _RULES:
        raise unknown_name("scale", rule, _RULES)
    return _fit_auto(train, kind, shape) if rule == "auto" else _RULES[rule](train, kind)


def raise_contrast(scaling: Scaling, train: Examples) -> Scaling:
    """Return `scaling`, or one for each feature if it leaves `train` with too little contrast for binary units.

    Such units are sampled, and that noise would hide the differences between the examples.
    """
    x = scaling.transform(sample_features(train))
    mean = x.mean(0)
    is_faint = x.var(0, correction=0).sum() < _MIN_CONTRAST * (mean * (1 - mean)).sum()
    return _column_minmax(compute_ranges(train), "feature") if is_faint and (x != x[0]).any() else scaling


def fit_two_values(train: Examples) -> Scaling | None:
    """Return the scaling that maps the only two values of `train` to 0 and 1.

    Return None if it has more or fewer values, or if they are 0 and 1 already.
    """
    values: set[float] = set()
    for x in iter_feature_chunks(train):
        low, high = x.amin(), x.amax()
        values |= {float(low), float(high)}
        if len(values) > 2 or ((x != low) & (x != high)).any():
            return None
    if len(values) < 2 or values == {0, 1}:
        return None
    first, second = sorted(values)
    scale = 1 / (second - first)
    return affine(scale, -first * scale, (first, second), f"values {first:.4g} and {second:.4g} scaled to 0 and 1")


def affine(
    scale: float, shift: float = 0.0, span: tuple[float, float] | None = None, description: str = "values not scaled"
) -> Scaling:
    """Return a scaling with the same scale and shift for all features."""
    return Scaling(
        torch.tensor(scale, dtype=torch.float64), torch.tensor(shift, dtype=torch.float64), span, description
    )


def keep_ids(ids: IdType) -> Scaling:
    """Return an identity scaling for ID features, such as token IDs.

    `ids` names the dtype in which they are passed to the model.
    """
    return replace(
        affine(1.0, description="ids, not scaled" if ids == "float" else f"ids as {ids}, not scaled"), ids=ids
    )


def check_unscaled(ids: IdType | None, option: str) -> None:
    """Raise `UsageError` if the preprocessing `option` would alter ID features, such as token IDs."""
    if ids:
        raise UsageError(
            f"Cannot use {option}, because it would corrupt the IDs (such as token IDs) that the model takes as input. "
            "Remove that option."
        )


def _fit_identity(train: Examples, kind: Kind) -> Scaling:  # noqa: ARG001 - every rule has the same signature
    return affine(1.0)


def _fit_auto(train: Examples, kind: Kind, shape: tuple[int, ...] | None = None) -> Scaling:
    if kind == "given":
        return _fit_by_dtype(train)
    if kind == "pictures" and train.features.dtype == torch.uint8:
        return _divide_by(_full_scale(train))
    bounds = compute_ranges(train)
    if kind == "pictures" and (scaling := _fit_channels(bounds, shape)):
        return scaling
    ranges = zip(bounds.low.tolist(), bounds.high.tolist(), strict=True) if kind == "table" else [bounds.span]
    if all(fills_unit_interval(low, high) for low, high in ranges):
        return affine(1.0, span=bounds.span, description=f"{_format_range(bounds.span)}, not scaled")
    if kind == "table":
        return _column_minmax(bounds)
    if bounds.all_integers and bounds.minimum >= 0 and bounds.maximum <= 255:
        return _divide_by(255.0 if bounds.maximum >= BRIGHT_PIXEL else bounds.maximum)
    return _global_minmax(bounds)


def _fit_channels(bounds: Ranges, shape: tuple[int, ...] | None) -> Scaling | None:
    """Return a scaling that maps each channel to [0, 1], or None unless the channels are in different units.

    The channels are the shorter of the first and the last axis, so they may also be the sensors of a recording.
    """
    sizes = [size for size in shape or () if size > 1]
    if len(sizes) < 2 or (len(sizes) == 2 and 2 * min(sizes) > max(sizes)):  # The rows of an image share their unit.
        return None
    layout, axis = ((sizes[0], -1), 1) if sizes[0] <= sizes[-1] else ((-1, sizes[-1]), 0)
    low, high = bounds.low.view(layout), bounds.high.view(layout)
    low, high = low.amin(axis, keepdim=True).expand_as(low), high.amax(axis, keepdim=True).expand_as(high)
    if not ((low < high) & (high - low < _MIN_CHANNEL_SHARE * (bounds.maximum - bounds.minimum))).any():
        return None
    return _column_minmax(replace(bounds, low=low.flatten(), high=high.flatten()), "channel")


def _fit_by_dtype(train: Examples) -> Scaling:
    """Choose a feature scaling based on the dtype of the training features.

    uint8 features are treated as pixels, other integers are divided by their maximum, and floats are unchanged.
    """
    dtype = train.features.dtype
    if dtype == torch.uint8:
        return _divide_by(_full_scale(train))
    if dtype.is_floating_point or dtype == torch.bool:
        return affine(1.0)
    bounds = compute_ranges(train)
    if bounds.minimum < 0:
        raise UsageError(
            f"{flag('scale')} auto does not support negative integers, but the features range from {bounds.minimum:g} "
            f"to {bounds.maximum:g}. Use {flag('scale')} minmax, standard or none."
        )
    return _divide_by(bounds.maximum or 1.0)


def _divide_by(maximum: float) -> Scaling:
    outcome = ", not scaled" if maximum == 1 else " scaled to [0, 1]"
    return affine(1 / maximum, span=(0.0, maximum), description=f"values 0 to {maximum:g}{outcome}")


def _full_scale(train: Examples) -> float:
    """Return the divisor that scales uint8 features to [0, 1]: 255 for pixels, otherwise the largest value.

    The features count as pixel data if any value reaches `BRIGHT_PIXEL`.

    Small values are probably not pixel intensities: binary data are often stored as uint8, and MATLAB stores all small
    integers that way.
    """
    largest = 1.0
    for x in iter_feature_chunks(train):
        largest = max(largest, float(x.max()))
        if largest >= BRIGHT_PIXEL:  # a mapped file need not be read to its end
            return 255.0
    return largest


def _fit_minmax(train: Examples, kind: Kind) -> Scaling:
    bounds = compute_ranges(train)
    return _column_minmax(bounds) if kind == "table" else _global_minmax(bounds)


def _global_minmax(bounds: Ranges) -> Scaling:
    low, high = bounds.minimum, bounds.maximum
    scale = 1 / (high - low) if high > low else 1.0
    return affine(scale, -low * scale, bounds.span, f"{_format_range(bounds.span)} scaled to [0, 1]")


def _column_minmax(bounds: Ranges, unit: str = "column") -> Scaling:
    """Return a scaling that maps each column to [0, 1], and a constant column to 0."""
    width = bounds.high - bounds.low
    scale = torch.where(width > 0, 1 / width, 1.0)
    description = f"{_format_range(bounds.span)} scaled to [0, 1] per {unit}"
    return Scaling(scale, -bounds.low * scale, bounds.span, description)


def _format_range(span: tuple[float, float]) -> str:
    return f"values {span[0]:.4g} to {span[1]:.4g}"


def _fit_standard(train: Examples, kind: Kind) -> Scaling:  # noqa: ARG001
    # Chan, Golub and LeVeque 1983: chunk means and squared deviations are merged, so that a large mean does not
    # cancel the variance and a mapped file is read only once.
    count = 0
    mean = torch.zeros(train.width, dtype=torch.float64)
    squares = torch.zeros_like(mean)
    low, high = torch.full_like(mean, float("inf")), torch.full_like(mean, float("-inf"))
    for chunk in iter_feature_chunks(train):
        x, n = chunk.double(), len(chunk)
        chunk_mean = x.mean(0)
        delta = chunk_mean - mean
        squares += (x - chunk_mean).square().sum(0) + delta.square() * (count * n / (count + n))
        mean += delta * (n / (count + n))
        low, high = torch.minimum(low, x.amin(0)), torch.maximum(high, x.amax(0))
        count += n
    deviation = (squares / count).sqrt()
    # Rounding leaves constant features a tiny variance, which must not blow them up.
    constant = (low == high) | (deviation == 0)
    scale = torch.where(constant, 1.0, 1 / deviation)
    span = float(low.min()), float(high.max())
    description = f"{_format_range(span)} scaled to mean 0 and variance 1 per feature"
    return Scaling(scale, -torch.where(constant, low, mean) * scale, span, description)


_RULES: dict[str, Callable[[Examples, Kind], Scaling]] = {
    "auto": _fit_auto,
    "none": _fit_identity,
    "minmax": _fit_minmax,
    "standard": _fit_standard,
    "robust": _fit_standard,
}
