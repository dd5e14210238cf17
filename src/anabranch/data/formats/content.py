"""What a reader finds: the arrays of a data set by their roles, nothing scaled and no label counted."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal, Protocol

from anabranch.data.encoding import Encoding, Words
from anabranch.data.tensors import Array, Origin

Header = Literal["yes", "no"]
"""Whether a table of text has a row with the names of its columns."""


@dataclass(frozen=True, eq=False)
class Content:
    """A data set as it is stored.

    Attributes:
        x: features [n, ...], numbers; images [n, height, width] or [n, channels, height, width].
        y: labels [n], [n, 1], or one-hot [n, classes]; whole numbers, or text. None where there are none.
        x_test: features of a test part of its own, if it has one.
        y_test: its labels.
        images: whether these are pictures although their shape may not tell.
        mapped: whether `x` stays in its file, which nobody has read through yet.
        columns: names of the features, if they have names.
        label_column: the name of the labels' column, if there is one and it has a name.
        origin: where each of the examples `x` is stored, if that is told otherwise than by their order.
        origin_test: likewise, of `x_test`.
        notes: sentences about what was found and not used, and about what was decided for the user.
        words: where `x` has gaps (NaN), or words by their numbers, these words; None where it has neither.
        weights: [n], of the examples `x`.
    """

    x: Array
    y: Array | None = None
    x_test: Array | None = None
    y_test: Array | None = None
    images: bool = False
    mapped: bool = False
    columns: tuple[str, ...] = ()
    label_column: str = ""
    origin: Origin | None = None
    origin_test: Origin | None = None
    notes: tuple[str, ...] = ()
    words: Words | None = None
    weights: Array | None = None


@dataclass(frozen=True)
class Schema:
    """What is known of a table's columns before it is read: from a run that has learnt from such, or from options.

    Attributes:
        columns: names of the features, in their order; empty where any will do.
        label_column: as of `Content`; None where the run has not noted it.
        encoding: how the run has encoded them; empty: it takes no words and gaps. None: that is yet to be decided.
        ignored: columns that are no features, named as labels are.
        weights: the column with the weight of each row.
        width: how many features there are, where labels are only to be shown, as they are written; else None.
    """

    columns: tuple[str, ...] = ()
    label_column: str | None = None
    encoding: Encoding | None = ()
    ignored: tuple[str, ...] = ()
    weights: str | None = None
    width: int | None = None


class Reader(Protocol):
    """Reads files, or folders, of some format."""

    def __call__(self, path: Path, labels: str | None = None, /) -> Content:
        """What is stored at `path`; `labels` names where the labels are, as `--labels` does: a column, an array.

        Raises:
            DataError: it is damaged, or holds no features.
            UsageError: it cannot be read, or has no such labels.
        """
        ...


class TableReader(Protocol):
    """Reads tables, whose columns may have names."""

    def __call__(self, path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
        """As `Reader`; with the `schema` of a run, its columns are found by their names."""
        ...
