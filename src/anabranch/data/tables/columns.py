"""The fitted parameters that turn one table column into model inputs. They are stored in a run's `data.json`."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

DAY = 86_400.0
YEAR = 365.2425 * DAY
EPOCH_WEEKDAY = 3  # 1 January 1970 was a Thursday, and Monday is 0.
_FLOAT32_INTEGERS = 2**24  # Smaller integers are exact in float32.
_MAX_ROUNDING_ERROR = 1e-4  # in units of a column's spread

CategoryNames = Mapping[int, Sequence[str]]
"""Category names by column index. A column's values 0, 1, 2, … index its names, and "" marks a missing value."""

Unit = Literal["category", "binary", "continuous"]
"""The kind of one model input: part of a one-hot group, 0 or 1 on its own, or a real number."""


@dataclass(frozen=True)
class NumberScale:
    """The scaling of a number or date: clip it, compress its tails, subtract `center` and divide by `spread`.

    Beyond a knot, the distance d from the knot becomes `softness * log(1 + d / softness)`. This function is increasing
    and has a continuous slope, and it leaves the values between the knots unchanged.

    Attributes:
        low: Smallest training value.
        high: Largest training value.
        center: Value that becomes 0.
        spread: Distance that becomes 1.
        knots: Lower and upper knot, or None if the tails are not compressed.
        softness: Distance beyond a knot at which the slope has fallen to one half.
        step: Number of which all training values are multiples, such as 1 for integers. 0 if there is none.
        clip: Whether values are clipped to `limits`.
        two_values: Whether `low` and `high` are the only training values, and become 0 and 1 for a binary unit.
    """

    low: float
    high: float
    center: float = 0.0
    spread: float = 1.0
    knots: Sequence[float] | None = None
    softness: float = 1.0
    step: float = 0.0
    clip: bool = True
    two_values: bool = False

    @property
    def limits(self) -> tuple[float, float]:
        """The training range, extended on both sides by its own length."""
        length = self.high - self.low
        return self.low - length, self.high + length

    @property
    def is_binary(self) -> bool:
        """Whether the training values are all 0 or 1 after the scaling."""
        if self.two_values:
            return True
        return self.step == 1 and self.low >= 0 and self.high <= 1 and (self.center, self.spread) == (0, 1)


@dataclass(frozen=True)
class Calendar:
    """The cycles of a date column. Their inputs follow the trend, in the order of these attributes.

    Attributes:
        daily: Number of harmonics of the time of day, each with a sine and a cosine input.
        yearly: Number of harmonics of the time of year.
        weekdays: Weekdays that have a one-hot input, where Monday is 0.
        unit_interval: Whether the sines, cosines and the day of the month are mapped from [-1, 1] to [0, 1].
        monthly: Whether the day of the month is an input. It follows the harmonics.
    """

    daily: int = 0
    yearly: int = 0
    weekdays: Sequence[int] = ()
    unit_interval: bool = False
    monthly: bool = False

    @property
    def continuous(self) -> int:
        """The number of inputs before the weekdays."""
        return 2 * len(self.periods) + self.monthly

    @property
    def periods(self) -> list[float]:
        """The period of each harmonic in seconds."""
        return [cycle / (k + 1) for cycle, count in ((DAY, self.daily), (YEAR, self.yearly)) for k in range(count)]


@dataclass(frozen=True)
class Column:
    """The encoding of one table column as model inputs.

    A categorical column becomes one-hot inputs. Any other column becomes its value, then the inputs of its calendar,
    and then its indicator. The attributes from `slots` on are set only for a table whose columns have types.

    Attributes:
        name: Name of the column in messages.
        categories: Known categories of a categorical column. "" is the category of missing values.
        fill: Value that replaces missing values in a numeric column: the training median.
        indicator: Whether an extra input is 1 where the value was missing.
        slots: Input of each category if some are pooled and thus share one. Empty if each has its own.
        unseen: Inputs for a category that is not known. Empty for all zeros.
        number: Scaling of a number, or of the trend of a date.
        date: Cycles of a date, which is given in seconds since 1970.
        missing: Share of the training rows in which the value was missing.
    """

    name: str
    categories: Sequence[str] = ()
    fill: float = 0.0
    indicator: bool = False
    slots: Sequence[int] = ()
    unseen: Sequence[float] = ()
    number: NumberScale | None = None
    date: Calendar | None = None
    missing: float | None = None

    @property
    def groups(self) -> list[int]:
        """The sizes of the unit groups that this column becomes: k for k one-hot inputs, and 1 for any other input."""
        if self.categories:
            return [max(self.slots) + 1 if self.slots else len(self.categories)]
        date = self.date or Calendar()
        widths = [1] * (1 + date.continuous)
        if date.weekdays:
            widths.append(len(date.weekdays))
        if self.indicator:
            widths.append(1)
        return widths

    @property
    def units(self) -> list[Unit]:
        """The kind of each input."""
        if self.categories:
            return ["category"] * self.width
        date = self.date or Calendar()
        units: list[Unit] = ["binary" if self.number and self.number.is_binary else "continuous"]
        units += ["continuous"] * date.continuous
        units += ["category"] * len(date.weekdays)
        if self.indicator:
            units.append("binary")
        return units

    @property
    def width(self) -> int:
        """The number of inputs."""
        return sum(self.groups)

    @property
    def is_typed(self) -> bool:
        """Whether the column is from a table with column types, whose encoding includes the scaling."""
        return self.missing is not None

    @property
    def is_date(self) -> bool:
        """Whether the column holds dates."""
        return self.date is not None

    @property
    def needs_float64(self) -> bool:
        """Whether float32 is too coarse for the column's values, which are large relative to their spread."""
        if self.is_date or (number := self.number) is None:
            return self.is_date
        largest = max(abs(number.low), abs(number.high))
        if largest < _FLOAT32_INTEGERS and number.step and number.step % 1 == 0:
            return False
        return largest / _FLOAT32_INTEGERS > _MAX_ROUNDING_ERROR * min(number.spread, number.high - number.low) > 0

    @property
    def is_constant(self) -> bool:
        """Whether the column had a single value in training."""
        return len(self.categories) == 1 or (self.number is not None and self.number.low == self.number.high)

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict without the fields that are unset."""
        always = "name", "categories", "fill", "indicator"
        content = asdict(self)
        return {name: value for name, value in content.items() if name in always or value not in (None, ())}

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Column":
        """Restore a column from the dict that `as_json` returned."""
        parts = {"number": NumberScale, "date": Calendar}
        return cls(**content | {name: part(**content[name]) for name, part in parts.items() if name in content})


Encoding = tuple[Column, ...]


def encoded_width(encoding: Encoding) -> int:
    """Return the number of model inputs that the columns become."""
    return sum(column.width for column in encoding)


def is_typed(encoding: Encoding) -> bool:
    """Return whether `encoding` is that of a table with column types, and thus includes the scaling."""
    return bool(encoding) and encoding[0].is_typed


def without_scaling(encoding: Encoding) -> Encoding:
    """Return an encoding that leaves the numeric columns in their original units, and does not clip them."""
    return tuple(
        replace(column, number=NumberScale(number.low, number.high, step=number.step, clip=False))
        if (number := column.number) and not column.is_date
        else column
        for column in encoding
    )


def without_clipping(encoding: Encoding) -> Encoding:
    """Return an encoding under which outliers stay outliers, as a density model needs.

    Far values are not clipped. An unknown category gives all zeros, unless the column has an input for rare ones.
    """
    return tuple(
        replace(
            column,
            number=column.number and replace(column.number, clip=False),
            unseen=column.unseen if column.slots else (),
        )
        for column in encoding
    )
