"""How stored numbers become the values that a network sees: `features * scale + shift`.

The rule is fitted to the training part alone and applied to all parts alike, so that nothing of the test part leaks
into training. What `--scale auto` does follows from the numbers, not from the type in which they are stored:

- all in [0, 1]: as they are;
- pictures: one range for all pixels, so that 0 to 255 (or, where none reaches 64, 0 to the largest) becomes [0, 1];
- other tables: column by column, the least value to 0 and the largest to 1.

Arrays that a Python program gives are scaled by their type, as release 0.1.0 did with all data: see `_given`.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from anabranch.data.examples import Examples, IdType, in_memory
from anabranch.data.ranges import Kind, Ranges, ranges, stored
from anabranch.errors import UsageError, flag, unknown_name
from anabranch.seeding import generator

Scale = Literal["auto", "none", "minmax", "standard"]
Binary = Literal["threshold", "inverted", "sampled"]
"""A scaled value becomes 1: if it is above a half; if it is not; with that probability, drawn once."""
_BINARY_STREAM = int.from_bytes(b"binary")
BRIGHT = 64  # a quarter of a byte's range, which the brightest pixel of all pictures surpasses


@dataclass(frozen=True, eq=False)
class Scaling:
    """A fitted rule.

    Attributes:
        scale: [] or [features] float64.
        shift: likewise.
        span: the least and the largest value that it was fitted to; None where nobody looked.
        says: what it does.
        binary: how the scaled values are then made 0 or 1, if they are.
        ids: the dtype in which a module takes the features, if they are ids. They are not scaled then.
    """

    scale: Tensor
    shift: Tensor
    span: tuple[float, float] | None = None
    says: str = ""
    binary: Binary | None = None
    ids: IdType | None = None

    @property
    def changes_nothing(self) -> bool:
        """Whether values stay what they are."""
        return bool((self.scale == 1).all()) and bool((self.shift == 0).all())

    def apply(self, examples: Examples, dtype: torch.dtype = torch.float32) -> Examples:
        """The same examples with this scaling: computed at once in memory, to `dtype`; row by row for mapped ones."""
        if self.ids:
            return replace(examples, ids=self.ids)
        if self.binary:
            chance, inverted = generator(_BINARY_STREAM), self.binary == "inverted"
            bits = [
                (self.done(x) > (torch.rand(x.shape, generator=chance) if self.binary == "sampled" else 0.5))
                != inverted
                for x in stored(examples)
            ]
            kept = Examples(torch.cat(bits).byte(), examples.labels, shape=examples.shape, uncounted=examples.uncounted)
            return replace(kept, origin=examples.origin, weights=examples.weights)
        if examples.mapped or examples.rows is not None:
            return replace(examples, scale=self.scale, shift=self.shift)
        scaled = in_memory(examples.features, examples.labels, self.scale, self.shift, dtype)
        return replace(examples, features=scaled.features, scale=scaled.scale, shift=scaled.shift)

    def done(self, stored: Tensor) -> Tensor:
        """The scaled values of [n, features], float64."""
        return stored.double() * self.scale + self.shift

    def undone(self, values: Tensor) -> Tensor:
        """The reverse."""
        return (values.double() - self.shift) / self.scale

    def as_json(self) -> dict[str, Any]:
        """As JSON has it, to the last bit."""
        content = {"scale": self.scale.tolist(), "shift": self.shift.tolist(), "span": self.span, "says": self.says}
        return content | ({"binary": self.binary} if self.binary else {}) | ({"ids": self.ids} if self.ids else {})

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Scaling":
        """What `as_json` gave."""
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
        """Scaled `values` [n, features] as stored ones, 0 being the least and 1 the largest of those it was fitted to.

        None where all features have one scale: then pictures look alike with and without it. With a scale for each,
        none is to be recognised.
        """
        if self.scale.ndim == 0 or self.span is None:
            return None
        low, high = self.span
        return (self.undone(values) - low) / ((high - low) or 1.0)


def fit(rule: Scale, train: Examples, kind: Kind = "given") -> Scaling:
    """Fit `rule` to unscaled training examples, chunk by chunk.

    - auto: as the text above has it.
    - none: as they are.
    - minmax: the least value becomes 0 and the largest 1, of each column of a table, else of all features together.
    - standard: every feature gets mean 0 and variance 1; a constant feature is only shifted to 0.

    Raises:
        UsageError: the rule is unknown, or auto met negative integers that a program gave.
        DataError: mapped features hold a NaN or an infinite value.
    """
    if rule not in _RULES:
        raise unknown_name("scale", rule, _RULES)
    return _RULES[rule](train, kind)


def affine(
    scale: float, shift: float = 0.0, span: tuple[float, float] | None = None, says: str = "values as they are"
) -> Scaling:
    """One scale and shift for all features."""
    return Scaling(torch.tensor(scale, dtype=torch.float64), torch.tensor(shift, dtype=torch.float64), span, says)


def keep_ids(ids: IdType) -> Scaling:
    """Return the scaling that leaves ids unchanged and passes them to a module as `ids`."""
    return replace(affine(1.0, says="ids, not scaled" if ids == "float" else f"ids as {ids}, not scaled"), ids=ids)


def check_unscaled(ids: IdType | None, option: str) -> None:
    """Raise `UsageError` if the features are `ids`, which `option` would change."""
    if ids:
        raise UsageError(f"The module takes ids, which {option} would change into other values. Remove that option.")


def _none(train: Examples, kind: Kind) -> Scaling:  # noqa: ARG001 - every rule has the same signature
    return affine(1.0)


def _auto(train: Examples, kind: Kind) -> Scaling:
    if kind == "given":
        return _given(train)
    if kind == "pictures" and train.features.dtype == torch.uint8:
        return _to_white(_full_scale(train))
    found = ranges(train)
    if found.scaled:
        return affine(1.0, span=found.span, says=f"{_written(found.span)} as they are")
    if kind == "table":
        return _by_column(found)
    if found.whole and found.least >= 0 and found.largest <= 255:
        return _to_white(255.0 if found.largest >= BRIGHT else found.largest)
    return _one_range(found)


def _given(train: Examples) -> Scaling:
    """Bytes as pictures have them, other integers by their maximum, floating point as it is."""
    dtype = train.features.dtype
    if dtype == torch.uint8:
        return _to_white(_full_scale(train))
    if dtype.is_floating_point or dtype == torch.bool:
        return affine(1.0)
    found = ranges(train)
    if found.least < 0:
        raise UsageError(
            f"the integer features run from {found.least:g} to {found.largest:g}, and {flag('scale')} auto takes no "
            f"negative integers: use {flag('scale')} minmax, standard or none."
        )
    return _to_white(found.largest or 1.0)


def _to_white(white: float) -> Scaling:
    done = "as they are" if white == 1 else "scaled to [0, 1]"
    return affine(1 / white, span=(0.0, white), says=f"0 to {white:g} {done}")


def _full_scale(train: Examples) -> float:
    """What a byte of 1.0 would be: 255 of brightness, however dark the pictures; the maximum of what is none.

    Zeros and ones are often stored as bytes, and MATLAB stores every small whole number so.
    """
    largest = 1.0
    for x in stored(train):
        largest = max(largest, float(x.max()))
        if largest >= BRIGHT:  # a mapped file need not be read to its end
            return 255.0
    return largest


def _minmax(train: Examples, kind: Kind) -> Scaling:
    found = ranges(train)
    return _by_column(found) if kind == "table" else _one_range(found)


def _one_range(found: Ranges) -> Scaling:
    low, high = found.least, found.largest
    scale = 1 / (high - low) if high > low else 1.0
    return affine(scale, -low * scale, found.span, f"{_written(found.span)} scaled to [0, 1]")


def _by_column(found: Ranges) -> Scaling:
    """Each to [0, 1]; a constant column to 0."""
    width = found.high - found.low
    scale = torch.where(width > 0, 1 / width, 1.0)
    says = f"{_written(found.span)} scaled to [0, 1] column by column"
    return Scaling(scale, -found.low * scale, found.span, says)


def _written(span: tuple[float, float]) -> str:
    return f"{span[0]:.4g} to {span[1]:.4g}"


def _standard(train: Examples, kind: Kind) -> Scaling:  # noqa: ARG001
    # Chan, Golub and LeVeque 1983: chunk means and squared deviations are merged, so that a large mean does not
    # cancel the variance and a mapped file is read only once.
    count = 0
    mean = torch.zeros(train.width, dtype=torch.float64)
    squares = torch.zeros_like(mean)
    low, high = torch.full_like(mean, float("inf")), torch.full_like(mean, float("-inf"))
    for chunk in stored(train):
        x, n = chunk.double(), len(chunk)
        here = x.mean(0)
        delta = here - mean
        squares += (x - here).square().sum(0) + delta.square() * (count * n / (count + n))
        mean += delta * (n / (count + n))
        low, high = torch.minimum(low, x.amin(0)), torch.maximum(high, x.amax(0))
        count += n
    deviation = (squares / count).sqrt()
    # Rounding leaves constant features a tiny variance, which must not blow them up.
    constant = (low == high) | (deviation == 0)
    scale = torch.where(constant, 1.0, 1 / deviation)
    span = float(low.min()), float(high.max())
    says = f"{_written(span)} scaled to mean 0 and variance 1, feature by feature"
    return Scaling(scale, -torch.where(constant, low, mean) * scale, span, says)


_RULES: dict[str, Callable[[Examples, Kind], Scaling]] = {
    "auto": _auto,
    "none": _none,
    "minmax": _minmax,
    "standard": _standard,
}
