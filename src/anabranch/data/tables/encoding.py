"""Conversion of table rows to model inputs by a fitted encoding, with notes about values that training did not have.

`columns` defines the encoding, `column_fitting` fits it, and `decoding` inverts it.
"""

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields, replace
from decimal import Decimal

import numpy as np
import torch
from torch import Tensor, nn

from anabranch.data.examples import Examples
from anabranch.data.scaling import Scaling
from anabranch.data.tables.columns import (
    DAY,
    EPOCH_WEEKDAY,
    Calendar,
    CategoryNames,
    Column,
    Encoding,
    NumberScale,
    encoded_width,
    is_typed,
    without_scaling,
)
from anabranch.data.tables.hidden_categories import reveal_categories
from anabranch.errors import flag
from anabranch.utils.notices import notice

__all__ = [
    "MAX_CATEGORIES",
    "CategoryNames",
    "Column",
    "Encoder",
    "Encoding",
    "encode_examples",
    "encoded_width",
    "index_categories",
    "is_typed",
    "keep_indicators",
    "without_scaling",
]

MAX_CATEGORIES = 100
"""Maximum number of one-hot inputs for a column of a generative model, or for a column without a type."""

_BLOCK_VALUES = 1 << 18  # The encoder's float64 temporaries stay at 2 MB each.
_MISSING_EXCESS = 0.25  # Missing values get a note if their share is this far above training's, beyond chance.
_MAX_SEPARATE_NOTES = 3  # More columns with new categories share one note.
_NUMBER = re.compile(r"[+-]?(\d+\.?\d*|\.\d+)")
_UNSCALED = NumberScale(0.0, 0.0, clip=False)


class Encoder(nn.Module):
    """A module that converts table rows to model inputs. It computes in float64, so that timestamps stay exact.

    A category is passed as its index in `Column.categories`, or as -1 if it is unknown. A date is passed as seconds
    since 1970, and a missing value of any type as NaN.

    The module uses only operations that ONNX runtimes have for float64. Its constants are buffers, because the ONNX
    exporter rounds Python numbers to float32.

    Attributes:
        source: Column of each input, [inputs].
    """

    source: Tensor
    pick: Tensor
    slot: Tensor
    unseen: Tensor

    def __init__(self, encoding: Encoding) -> None:
        super().__init__()
        numeric = {index: column for index, column in enumerate(encoding) if not column.categories}
        categorical = {index: column for index, column in enumerate(encoding) if column.categories}
        dates = {index: column for index, column in numeric.items() if column.date}
        # Each step computes a few values per column. `forward` spreads them over the inputs.
        steps = [
            step(columns)
            for step, columns in ((_Numbers, numeric), (_Dates, dates), (_Categories, categorical))
            if columns
        ]
        self.steps = nn.ModuleList(steps)
        position = {key: place for place, key in enumerate(key for step in steps for key in step.outputs)}
        inputs = [
            (index, position[index, part], slot, unseen)
            for index, column in enumerate(encoding)
            for part, slot, unseen in _list_inputs(column)
        ]
        source, pick, slot, unseen = zip(*inputs, strict=True)
        _register(self, torch.int64, source=source, pick=pick)
        _register(self, torch.float64, slot=slot, unseen=unseen)

    def forward(self, x: Tensor) -> Tensor:
        """Encode table rows of shape [n, columns] as model inputs of shape [n, inputs]."""
        x = torch.cat([step(x) for step in self.steps], 1).index_select(1, self.pick)
        return torch.where(self.slot < 0, x, torch.where(x < 0, self.unseen, (x == self.slot).to(x.dtype)))


def _list_inputs(column: Column) -> Iterator[tuple[str, int, float]]:
    """Yield for each input the value that it reads, its one-hot slot or -1, and its value for an unknown category."""
    if column.categories:
        yield from (("slot", slot, column.unseen[slot] if column.unseen else 0.0) for slot in range(column.width))
        return
    date = column.date or Calendar()
    yield "value", -1, 0.0
    yield from ((f"wave {k}", -1, 0.0) for k in range(2 * len(date.periods)))
    if date.monthly:
        yield "day", -1, 0.0
    yield from (("weekday", slot, 1 / len(date.weekdays)) for slot in range(len(date.weekdays)))
    if column.indicator:
        yield "missing", -1, 0.0


def _register(module: nn.Module, dtype: torch.dtype, **buffers: Sequence[object]) -> None:
    for name, values in buffers.items():
        module.register_buffer(name, torch.tensor(values, dtype=dtype))


def compress_tails(x: Tensor, lower: Tensor, upper: Tensor, softness: Tensor) -> Tensor:
    """Compress the values below the knot `lower` and above the knot `upper`, as `NumberScale` describes."""
    inner = x.maximum(lower).minimum(upper)
    excess = (x - inner) / softness
    compressed = softness * (1 + excess.abs()).log()
    return inner + torch.where(excess < 0, -compressed, compressed)


class _Numbers(nn.Module):
    """The step that imputes, clips and scales numbers and the trends of dates, and marks the missing ones."""

    index: Tensor
    fill: Tensor
    limits: Tensor
    knots: Tensor
    softness: Tensor
    center: Tensor
    spread: Tensor

    def __init__(self, columns: dict[int, Column]) -> None:
        super().__init__()
        scales, unbounded = [column.number or _UNSCALED for column in columns.values()], (-math.inf, math.inf)
        self.outputs = [(index, part) for part in ("value", "missing") for index in columns]
        self._compresses = any(scale.knots for scale in scales)
        _register(self, torch.int64, index=list(columns))
        _register(
            self,
            torch.float64,
            fill=[column.fill for column in columns.values()],
            limits=[scale.limits if scale.clip else unbounded for scale in scales],
            knots=[scale.knots or unbounded for scale in scales],
            softness=[scale.softness for scale in scales],
            center=[scale.center for scale in scales],
            spread=[scale.spread for scale in scales],
        )

    def forward(self, x: Tensor) -> Tensor:
        x = x.index_select(1, self.index)
        missing = x.isnan()
        x = torch.where(missing, self.fill, x).maximum(self.limits[:, 0]).minimum(self.limits[:, 1])
        if self._compresses:
            x = compress_tails(x, self.knots[:, 0], self.knots[:, 1], self.softness)
        return torch.cat([(x - self.center) / self.spread, missing.to(x.dtype)], 1)


class _Dates(nn.Module):
    """The step that computes the weekday slots and the waves of dates. Unlike the trend, they are never clipped."""

    index: Tensor
    fill: Tensor
    first: Tensor
    slots: Tensor
    wave_column: Tensor
    waves: Tensor
    lowest: Tensor

    def __init__(self, columns: dict[int, Column]) -> None:
        super().__init__()
        dates = [column.date or Calendar() for column in columns.values()]
        self.outputs = [(index, "weekday") for index in columns]
        wave_column, waves = [], []
        for position, (index, date) in enumerate(zip(columns, dates, strict=True)):
            amplitude = 0.5 if date.unit_interval else 1.0
            # A cosine is a shifted sine here, because ONNX Runtime has long lacked a float64 cosine.
            harmonics = [(math.tau / period, phase) for period in date.periods for phase in (0, math.pi / 2)]
            waves += [(*wave, amplitude, 1 - amplitude) for wave in harmonics]
            wave_column += [position] * len(harmonics)
            self.outputs += [(index, f"wave {k}") for k in range(len(harmonics))]
        self._has_days = any(date.monthly for date in dates)
        if self._has_days:
            self.outputs += [(index, "day") for index in columns]
        _register(self, torch.float64, lowest=[0.0 if date.unit_interval else -1.0 for date in dates])
        slots = [date.weekdays.index(day) if day in date.weekdays else -1 for date in dates for day in range(7)]
        _register(self, torch.int64, index=list(columns), wave_column=wave_column, first=range(0, len(slots), 7))
        _register(self, torch.float64, fill=[column.fill for column in columns.values()], slots=slots, waves=waves)

    def forward(self, x: Tensor) -> Tensor:
        x = x.index_select(1, self.index)
        x = torch.where(x.isnan(), self.fill, x)
        days = (x / DAY).floor() + EPOCH_WEEKDAY  # These constants are exact in float32.
        slots = self.slots[self.first + (days - 7 * (days / 7).floor()).long().clamp(0, 6)]
        outputs = [slots]
        if len(self.waves):
            frequency, phase, amplitude, offset = self.waves.unbind(1)
            outputs.append((x.index_select(1, self.wave_column) * frequency + phase).sin() * amplitude + offset)
        if self._has_days:
            outputs.append(self.lowest + (1 - self.lowest) * _count_days_in_month(days - EPOCH_WEEKDAY) / 30)
        return torch.cat(outputs, 1)


def _count_days_in_month(days: Tensor) -> Tensor:
    """Return the day of the month, from 0, for `days` since 1970. Years begin in March, so leap days come last."""
    days = days + 719_468  # since 1 March of the year 0
    days = days - (146_097 * ((4 * days + 3) / 146_097).floor() / 4).floor()  # in the century
    days = days - (1461 * ((4 * days + 3) / 1461).floor() / 4).floor()  # in the year
    return days - ((153 * ((5 * days + 2) / 153).floor() + 2) / 5).floor()  # Five months have 153 days.


class _Categories(nn.Module):
    """The step that looks up the one-hot slot of each category, which is -1 for an unknown one."""

    index: Tensor
    first: Tensor
    count: Tensor
    missing: Tensor
    slots: Tensor

    def __init__(self, columns: dict[int, Column]) -> None:
        super().__init__()
        self.outputs = [(index, "slot") for index in columns]
        names = [column.categories for column in columns.values()]
        first, slots = [], [-1]
        for column in columns.values():
            first.append(len(slots))
            slots += column.slots or range(len(column.categories))
        missing = [categories.index("") if "" in categories else -1 for categories in names]
        _register(self, torch.int64, index=list(columns))
        _register(self, torch.float64, first=first, count=list(map(len, names)), missing=missing, slots=slots)

    def forward(self, x: Tensor) -> Tensor:
        x = x.index_select(1, self.index)
        x = torch.where(x.isnan(), self.missing, x)
        known = (x >= 0) & (x < self.count) & (x == x.floor())
        return self.slots[torch.where(known, x + self.first, torch.zeros_like(x)).long()]


@dataclass(frozen=True, eq=False, kw_only=True)
class CodedExamples(Examples):
    """Table rows as `encoder` takes them, which become model inputs only when a batch is read."""

    encoder: Encoder

    @property
    def width(self) -> int:
        return len(self.encoder.source)

    @property
    def is_coded(self) -> bool:
        return True

    def _values(self, stored: Tensor, dtype: torch.dtype) -> Tensor:
        inputs, step = torch.empty(len(stored), self.width, dtype=dtype), max(16, _BLOCK_VALUES // self.width)
        for start in range(0, len(stored), step):
            inputs[start : start + step] = self.encoder(stored[start : start + step])
        return inputs


def code_examples(
    examples: Examples, category_names: CategoryNames, encoding: Encoding, *, quiet: bool = False
) -> CodedExamples:
    """Like `encode_examples`, but with one stored value for each column."""
    stored = examples.features if examples.rows is None else examples.features[examples.rows]
    values = {field.name: getattr(examples, field.name) for field in fields(Examples)}
    values.update(features=index_categories(stored, category_names, encoding, quiet=quiet), rows=None)
    return CodedExamples(**values, encoder=Encoder(encoding))


def encode_examples(
    examples: Examples,
    category_names: CategoryNames,
    encoding: Encoding,
    dtype: torch.dtype = torch.float64,
    *,
    quiet: bool = False,
) -> Examples:
    """Return `examples` with their columns encoded as model inputs, using little more memory than the result.

    The result has the given `dtype` if the encoding is typed. Otherwise it is float64, because it is still to be
    scaled. The other arguments are those of `index_categories`.
    """
    features, rows = examples.features, examples.rows
    indexer, encoder, width = _Indexer(category_names, encoding), Encoder(encoding), encoded_width(encoding)
    inputs = torch.empty(len(examples), width, dtype=dtype if is_typed(encoding) else torch.float64)
    step = max(16, _BLOCK_VALUES // width)
    for start in range(0, len(examples), step):
        block = slice(start, start + step)
        inputs[block] = encoder(indexer.convert(features[block] if rows is None else features[rows[block]]))
    if not quiet:
        indexer.report()
    return replace(examples, features=inputs, rows=None)


def index_categories(
    x: Tensor,
    category_names: CategoryNames,
    encoding: Encoding,
    *,
    quiet: bool = False,
) -> Tensor:
    """Return the table rows `x` as `Encoder` takes them, and warn about values that training did not have.

    Args:
        x: Rows as a reader returns them, [n, columns].
        category_names: Names of the category codes in `x`.
        encoding: Fitted encoding.
        quiet: Whether to issue no warnings.
    """
    indexer = _Indexer(category_names, encoding)
    converted = indexer.convert(x)
    if not quiet:
        indexer.report()
    return converted


class _Indexer:
    """A converter from a reader's category codes to those of an encoding, which also records unusual values."""

    def __init__(self, category_names: CategoryNames, encoding: Encoding) -> None:
        self._names, self._encoding = category_names, encoding
        self._matches = {
            index: torch.tensor(_match_categories(category_names[index], column), dtype=torch.float64)
            for index, column in enumerate(encoding)
            if column.categories and index in category_names
        }
        limits = [c.number.limits if c.number and c.number.clip else (-math.inf, math.inf) for c in encoding]
        self._low, self._high = torch.tensor(limits, dtype=torch.float64).T
        self._categorical = [index for index, column in enumerate(encoding) if column.categories]
        self._rows, self._missing = 0, torch.zeros(len(encoding), dtype=torch.int64)
        self._unknown: dict[int, str] = {}
        self._far: dict[int, float] = {}

    def convert(self, stored: Tensor) -> Tensor:
        x = stored.to(torch.float64, copy=True)
        for index in self._categorical:
            names, codes = factorize(x[:, index], self._names.get(index))
            matches = self._matches.get(index)
            if matches is None:
                matches = torch.tensor(_match_categories(names, self._encoding[index]), dtype=torch.float64)
            x[:, index] = matches[codes]
            if "" in names:
                x[codes == names.index(""), index] = torch.nan
            if index not in self._unknown and len(unknown := codes[x[:, index] < 0]):
                self._unknown[index] = names[int(unknown[0])]
        self._rows += len(x)
        self._missing += x.isnan().sum(0)
        far = (x < self._low) | (x > self._high)
        for index in far.any(0).nonzero().view(-1).tolist():
            self._far.setdefault(index, float(x[far[:, index], index][0]))
        return x

    def report(self) -> None:
        unknown = self._unknown
        if is_typed(self._encoding) and len(unknown) > _MAX_SEPARATE_NOTES:
            names, unknown = ", ".join(f"'{self._encoding[index].name}'" for index in sorted(unknown)), {}
            notice(f"The columns {names} have new categories, whose effects the model has not learned.")
        for index, (column, missing) in enumerate(zip(self._encoding, self._missing.tolist(), strict=True)):
            problems = (
                index in unknown and _describe_unknown(column, unknown[index]),
                index in self._far and _describe_far(column, self._far[index]),
                missing and _describe_missing(column, missing / self._rows, self._rows),
            )
            for problem in filter(None, problems):
                notice(f"Column '{column.name}' has {problem}.")


def _describe_unknown(column: Column, example: str) -> str:
    kind = "new" if column.is_typed else "new or rare"
    return f"{kind} categories, such as '{example}'. They are {_describe_unseen_inputs(column)}"


def _describe_unseen_inputs(column: Column) -> str:
    if not column.unseen:
        return "encoded as zeros"
    return "treated like its rare categories" if column.slots else "treated as the average of its known categories"


def _describe_far(column: Column, example: float) -> str:
    assert column.number is not None
    low, high = (_format_value(column, value) for value in (column.number.low, column.number.high))
    lower, upper = (_format_value(column, value) for value in column.number.limits)
    seen, limits = (f"always {low}", low) if column.is_constant else (f"{low} to {high}", f"[{lower}, {upper}]")
    return (
        f"values far outside its training range ({seen}), such as {_format_value(column, example)}. "
        f"{'Their trend is' if column.is_date else 'They are'} clipped to {limits}. To extrapolate, train a new "
        f"run with {flag('scale', 'standard')}"
    )


def _describe_missing(column: Column, share: float, rows: int) -> str:
    if column.categories and "" not in column.categories:
        if not column.is_typed:
            return _describe_unknown(column, "")
        return f"missing values, but had none in training. They are {_describe_unseen_inputs(column)}"
    if not (column.categories or column.indicator):
        median = _format_value(column, column.fill) if column.is_typed else f"{column.fill:.4g}"
        return f"missing values, but had none in training. They are replaced by the training median, {median}"
    training_share = column.missing
    # By Hoeffding's inequality, chance exceeds the second term less than once in 3,000 times.
    if training_share is None or share - training_share <= max(_MISSING_EXCESS, 2 / math.sqrt(rows)):
        return ""
    return (
        f"far more missing values than in training: {share:.0%} of the rows instead of {column.missing:.0%}. Check "
        "that it was read and written in the same way"
    )


def _format_value(column: Column, value: float) -> str:
    if column.is_date and abs(value) < 2**62:
        return str(np.datetime64(round(value), "s")).replace("T", " ").removesuffix(" 00:00:00")
    return f"{value:.10g}" if abs(value) >= 1e6 else f"{value:.6g}"


def keep_indicators(scaling: Scaling, encoding: Encoding) -> Scaling:
    """Return `scaling`, which was fitted to encoded inputs, changed to leave one-hot and indicator inputs alone."""
    if not is_typed(encoding) or not scaling.scale.ndim:
        return scaling
    scaled = torch.tensor([not column.categories and k == 0 for column in encoding for k in range(column.width)])
    return replace(scaling, scale=scaling.scale.where(scaled, 1.0), shift=scaling.shift.where(scaled, 0.0))


def factorize(values: Tensor, names: Sequence[str] | None) -> tuple[Sequence[str], Tensor]:
    """Return a column's category names and the category index of each row.

    If `names` is not given, each distinct number is a category.
    """
    if names is not None:
        return names, values.long()
    distinct, codes = np.unique(values.double().numpy(), return_inverse=True)
    return ["" if np.isnan(value) else str(value).removesuffix(".0") for value in distinct.tolist()], torch.from_numpy(
        codes
    )


def _match_categories(names: Sequence[str], column: Column) -> list[int]:
    """Return the index in `column.categories` of each name in `names`, or -1 if it is unknown.

    Differences in case and leading zeros are tolerated, because spreadsheets turn True into TRUE and 07 into 7. A
    typed column also accepts other spellings of a number, such as 1.1 for 1.10.
    """
    categories, tolerant = reveal_categories(column.categories, names), column.is_typed
    numbers = {_parse_number(name): number for number, name in enumerate(categories)} if tolerant else {}
    numbers.pop(None, None)
    known = {name.lstrip("0") or "0": number for number, name in enumerate(categories) if name.isdecimal()}
    known |= {name.casefold(): number for number, name in enumerate(categories)}
    known |= {name: number for number, name in enumerate(categories)}
    # Our own samples have an apostrophe before what looks like a formula.
    names = [
        " ".join(text.removeprefix("'").split()) if tolerant and text.casefold() not in known else text
        for text in names
    ]
    return [known.get(text, known.get(text.casefold(), numbers.get(_parse_number(text), -1))) for text in names]


def _parse_number(text: str) -> Decimal | None:
    """Return the exact number that `text` spells, or None. Floats would confuse long codes."""
    return Decimal(text) if _NUMBER.fullmatch(text) else None
