"""What `--augment` says: `rotate=15,scale=0.12,elastic=34:4`, or the name of a usual recipe."""

import math
import re
from dataclasses import dataclass, replace
from typing import Any

from anabranch.errors import UsageError, flag, unknown_name

RECIPES = {
    "digits": "rotate=15,scale=0.12,shear=0.2,shift=2",
    "photos": "flip,crop=4",
}
"""Names for usual descriptions: of handwriting, which has no mirror images, and of photographs."""


@dataclass(frozen=True)
class Augmentation:
    """The ranges in which every picture is changed at random; 0 leaves it as it is.

    Attributes:
        rotate: the most degrees by which it is turned, either way.
        scale: the most by which it grows or shrinks, as a fraction of its size.
        shear: the most pixels by which a row slides aside for each row between it and the middle.
        shift: the most pixels by which it moves, along each axis.
        elastic: α, the strength of an elastic deformation (Simard, Steinkraus & Platt 2003).
        smoothness: σ of its Gaussian, in pixels.
        flip: whether every other picture, by chance, is its mirror image.
        crop: the most whole pixels by which it moves along each axis, as a random crop of a padded picture does.
    """

    rotate: float = 0.0
    scale: float = 0.0
    shear: float = 0.0
    shift: float = 0.0
    elastic: float = 0.0
    smoothness: float = 4.0
    flip: bool = False
    crop: int = 0

    @classmethod
    def parse(cls, text: str) -> "Augmentation":
        """What `text` describes: terms between commas; those that follow a recipe change it."""
        first, *others = terms = [term.strip() for term in text.split(",")]
        base = cls.parse(RECIPES[first]) if first in RECIPES else cls()
        terms = others if first in RECIPES else terms
        names = [term.partition("=")[0] for term in terms]
        if twice := next((name for name in names if names.count(name) > 1), None):
            raise _wrong(text, f"'{twice}' stands twice")
        return replace(base, **{field: value for term in terms for field, value in _read(text, term).items()})

    @property
    def reach(self) -> float:
        """The most pixels by which a picture is moved along an axis."""
        return self.shift + self.crop


_LIMITS = {"rotate": 180.0, "scale": 0.9, "shear": 2.0, "shift": math.inf, "elastic": 1000.0}
_LIKE = ("rotate=15", "scale=0.12", "shear=0.2", "shift=2", "elastic=34:4", "flip", "crop=4")


def _read(text: str, term: str) -> dict[str, Any]:
    """The fields that one term of `text` sets."""
    name, equals, value = term.partition("=")
    if name == "flip" and not equals:
        return {"flip": True}
    if name == "crop":
        if not re.fullmatch("0*[1-9][0-9]{0,5}", value):
            raise _wrong(text, f"'{term}' needs a whole number of pixels, such as crop=4")
        return {"crop": int(value)}
    if name == "elastic":
        strength, colon, smoothness = value.partition(":")
        found = {"elastic": _number(text, term, strength, _LIMITS[name])}
        return found | ({"smoothness": _number(text, term, smoothness, 100.0)} if colon else {})
    if name in _LIMITS:
        return {name: _number(text, term, value, _LIMITS[name])}
    if name in RECIPES:
        raise _wrong(text, f"'{name}' must come first")
    if not name or name == "flip":
        raise _wrong(text, f"'{term}' is no term: use {', '.join(RECIPES)}, or some of {', '.join(_LIKE)}")
    raise unknown_name(f"term of {flag('augment')}", name, [*RECIPES, "flip", "crop", *_LIMITS])


def _number(text: str, term: str, value: str, most: float) -> float:
    try:
        number = float(value)
    except ValueError:
        number = math.nan
    if not 0 < number <= most or math.isinf(number):
        limit = f" and at most {most:g}" if math.isfinite(most) else ""
        like = next(each for each in _LIKE if each.startswith(term.partition("=")[0]))
        raise _wrong(text, f"'{term}' needs a number above 0{limit}, such as {like}")
    return number


def _wrong(text: str, why: str) -> UsageError:
    return UsageError(f"{flag('augment')} '{text}': {why}.")
