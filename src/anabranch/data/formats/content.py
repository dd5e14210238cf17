"""The interface of file readers: `Content`, which holds the raw arrays of a dataset, and the reader protocols."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, Protocol

from anabranch.data.holdout.columns import SideColumn
from anabranch.data.tables.encoding import CategoryNames, Encoding
from anabranch.data.tables.schema import TableSchema
from anabranch.data.tensors import Array, Origin

Header = Literal["yes", "no"]
"""Whether a text table has a header row with column names."""


@dataclass(frozen=True, eq=False)
class Content:
    """The raw arrays of a dataset as a file reader returns them, before scaling and label encoding.

    Attributes:
        x: Numeric features of shape [n, ...]. Images are [n, height, width] or [n, channels, height, width].
        y: Integer or text labels of shape [n] or [n, 1], or one-hot labels [n, classes]. None if there are no labels.
        x_test: Features of the test set, if the dataset has one.
        y_test: Labels of the test set.
        images: Whether the examples are known to be images, even if their shape does not show it.
        mapped: Whether `x` is memory-mapped and has not been read yet.
        columns: Names of the features, if available.
        label_column: Name of the label column, or "" if there is none or it has no name.
        origin: Source of each example in `x`, such as its line or file. None if the index alone identifies it.
        origin_test: Source of each example in `x_test`.
        notes: Messages about unused content and about decisions made for the user.
        words: Category names for each column of `x` that holds category codes. None if `x` has neither categorical
            columns nor missing values (NaN).
        weights: Sample weights of shape [n] for the examples in `x`.
        table: Types of the columns, if the data are a table that was read with them. Dates are
            in `x` as seconds since 1970.
        rows: Index in the source table of each row of `x`, or None if no row was dropped.
        raw_cells: Cells of the columns in `Schema.keep`, by name, as strings that are exactly as written.
        unlabeled: Number of rows at the end of `x` that have no label. `y` repeats its first label for them.
        side_columns: Columns that are no features, but may name groups or hold dates.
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
    words: CategoryNames | None = None
    weights: Array | None = None
    table: TableSchema | None = None
    rows: Array | None = None
    raw_cells: Mapping[str, Array] = field(default_factory=dict)
    unlabeled: int = 0
    side_columns: tuple[SideColumn, ...] = ()


@dataclass(frozen=True)
class Schema:
    """The expected columns of a data table, taken from the user's options or from a model's training data.

    Attributes:
        columns: Names of the features, in order. Empty if any names are accepted.
        label_column: Name of the label column, "" if the training data had no named one, or None if not recorded.
        encoding: Feature encoding used in training. Empty if categorical and missing values are not accepted, and
            None if the encoding has not been fitted yet.
        ignored: Columns to exclude from the features, each given by name, by number, or as "first" or "last".
        weights: Column that contains the sample weights.
        width: Number of features, set only for prediction, where labels are passed through as text for display.
        table: Column types of the training table. If given, nothing is inferred, and `encoding` is not needed.
        categorical: Columns that are categorical whatever their values, given like `ignored`.
        numeric: Columns that are numeric whatever their values, given like `ignored`.
        keep: Columns whose cells are returned unparsed in `Content.raw_cells`, given like `ignored`.
        keep_constant: Whether text columns with a single value are features, as a model of the data needs. They always
            are in a table without labels.
        is_verbatim: Whether a row of totals is an example, and categories that differ in their spaces are distinct.
        is_training: Whether the table is the one on which the stored `table` was inferred.
        problem: The user's choice between classes and regression, if there is one.
        keep_unlabeled: Whether a training table keeps its rows without a label; see `Content.unlabeled`.
        may_lack_classes: Whether the classes are known, so that a single subfolder of images is one of them.
    """

    columns: tuple[str, ...] = ()
    label_column: str | None = None
    encoding: Encoding | None = ()
    ignored: tuple[str, ...] = ()
    weights: str | None = None
    width: int | None = None
    table: TableSchema | None = None
    categorical: tuple[str, ...] = ()
    numeric: tuple[str, ...] = ()
    keep: tuple[str, ...] = ()
    keep_constant: bool = False
    is_verbatim: bool = False
    is_training: bool = False
    problem: str | None = None
    keep_unlabeled: bool = False
    may_lack_classes: bool = False

    @property
    def is_typed(self) -> bool:
        """Whether the table's columns have types: stored ones, or new ones that are inferred."""
        return self.table is not None or self.encoding is None


class Reader(Protocol):
    """A function that reads the files or folders of one data format."""

    def __call__(self, path: Path, labels: str | None = None, /) -> Content:
        """Read the dataset at `path`. `labels` names the column or array with the labels, as `--labels` does.

        Raises:
            DataError: If the file is corrupt or contains no features.
            UsageError: If the file cannot be read or does not contain the requested labels.
        """
        ...


class TableReader(Protocol):
    """Protocol for a function that reads a table file whose columns may have names."""

    def __call__(self, path: Path, labels: str | None = None, schema: Schema | None = None, /) -> Content:
        """Read the table at `path`, taking the labels from the column `labels`.

        The feature columns are matched to `schema` by name.
        """
        ...
