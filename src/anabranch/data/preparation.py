"""The description of a run's data preprocessing, which is saved in the run's `data.json`.

A format only adds keys to the one before, so that one reader takes all. docs/reference/compatibility.md lists them.
"""

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from anabranch.data.appearance import Appearance
from anabranch.data.fingerprint import Fingerprint
from anabranch.data.holdout.plan import HoldoutPlan
from anabranch.data.ranges import Kind
from anabranch.data.scaling import Scaling
from anabranch.data.tables.column_summary import tabulate_columns
from anabranch.data.tables.columns import Column, Encoding, NumberScale, is_typed, without_clipping
from anabranch.data.tables.decoding import decode_inputs
from anabranch.data.tables.schema import TableSchema
from anabranch.data.targets import LogScaling, read_target_scaling
from anabranch.utils.formatting import format_amount

FORMAT = 13

NO_TEST_SET = "No test set is held out, so the test scores are those of training examples. New data will score worse."
"""The note of data whose test fraction is 0."""


@dataclass(frozen=True)
class TextReading:
    """The way in which a language model's files become windows. By default, files are taken as they are.

    Attributes:
        converted: Whether JSON and UTF-16 files are converted to their text, instead of being taken as they are.
        start_tokens: Tokens at the start of each window.
        token_files: Whether `.bin` files hold token ids, instead of text.
        keeps_mark: Whether a byte-order mark is part of the text. This and the next are set only by a migration.
        sort_folder: Function that gives the files of a folder their roles. The end of the last is then held out.
    """

    converted: bool = False
    start_tokens: tuple[int, ...] = ()
    token_files: bool = False
    keeps_mark: bool = False
    sort_folder: Callable[[Path], Any] | None = None

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return {"converted": self.converted, "start_tokens": self.start_tokens, "token_files": self.token_files}

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "TextReading":
        """Restore the reading from the dict that `as_json` returned."""
        return cls(content["converted"], tuple(map(int, content["start_tokens"])), content.get("token_files", False))


@dataclass(frozen=True, eq=False)
class Preparation:
    """The preprocessing fitted to a dataset, kept so that new data can be preprocessed in the same way.

    Attributes:
        scaling: Feature scaling, fitted to the training set.
        class_names: Names of the classes in the source, ordered by class index. Empty for unlabeled data.
        description: One-line summary of the data and their preprocessing.
        columns: Names of the features, if they have names.
        kind: Whether the data were treated as images, as a table or as arrays passed from Python.
        notes: Messages about unused content and about decisions made for the user.
        label_column: Name of the label column. Empty if there is no named one, and None if it was not recorded.
        encoding: Encoding of the columns, applied before scaling. Empty if the columns are used directly. The
            encoding of a table with column types also scales the numbers, and `scaling` then leaves them unchanged.
        targets: Scaling of the regression targets.
        shape: Shape of one example of ids, if it is not a flat row. See `Dataset.shape`.
        table: Types and writing conventions of the columns, if the data are a table with column types.
        text: Reading of a language model's text. None for other data.
        file_roles: Lines that say which files or examples are trained on and held out. They are not stored.
        is_shared: Whether it is that of a job across sites, and may have been fitted to another site's rows.
        has_unlabeled: Whether it was also fitted to rows without a label. The fingerprint stores that.
        holdout: Rule and cuts by which examples were held out. None for a text, and before format 13.
        appearance: Usual look of the training data, if they are pictures.
    """

    scaling: Scaling
    class_names: tuple[str, ...] = ()
    description: str = ""
    notes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    kind: Kind = "given"
    label_column: str | None = None
    encoding: Encoding = ()
    targets: Scaling | None = None
    shape: tuple[int, ...] | None = None
    table: TableSchema | None = None
    text: TextReading | None = None
    file_roles: tuple[str, ...] = ()
    is_shared: bool = False
    has_unlabeled: bool = False
    holdout: HoldoutPlan | None = None
    appearance: Appearance | None = None

    @property
    def owner(self) -> str:
        """The words for the one whose data it describes, for messages."""
        return "the job's" if self.is_shared else "the run's"

    def describe_columns(self) -> list[str]:
        """Return the lines of a short table of the columns by type, or no lines if the columns have no types."""
        return tabulate_columns(self.table, self.encoding) if self.table and is_typed(self.encoding) else []

    def without_clipping(self) -> "Preparation":
        """Return a copy that neither clips far values nor averages unknown categories, so that outliers stand out."""
        return replace(self, encoding=without_clipping(self.encoding))

    def describe_meaning(self) -> dict[str, Any]:
        """Return, by topic, the JSON-serializable values that decide how training rows become inputs and targets.

        Two datasets with equal values can train one model. Left out are descriptions, and statistics that affect only
        rows unlike any training row: clipping limits, unknown categories, and the fill value of a complete column.
        """
        encoding, scaling = self.encoding, self.scaling
        numbers = [(column, column.number) for column in encoding if column.number]
        dates = [
            [column.name, column.date and asdict(column.date), *_list_scale(x)]
            for column, x in numbers
            if column.is_date
        ]
        scales = [[column.name, *_list_scale(x)] for column, x in numbers if not column.is_date]
        # Unscaled columns are left out, so that a difference in the columns is not also one in the scaling.
        scales = [scale for scale in scales if scale[1:] != [0, 1, None]]
        factors = None if scaling.changes_nothing else [scaling.scale.tolist(), scaling.shift.tolist()]
        targets = self.targets and [self.targets.scale.tolist(), self.targets.shift.tolist()]
        log_offset = self.targets.offset.tolist() if isinstance(self.targets, LogScaling) else None
        return {
            "columns": [[column.name for column in encoding] or list(self.columns), self.shape, scaling.ids],
            "classes": list(self.class_names),
            "categories": [[x.name, list(x.categories), list(x.slots)] for x in encoding if x.categories],
            "scaling": [scales, factors, scaling.binary],
            "fill values": [[column.name, column.fill] for column in encoding if column.indicator],
            "dates": dates,
            "target scaling": [targets, log_offset],
        }

    def decode_row(self, inputs: Tensor) -> dict[str, str]:
        """Convert one example's model `inputs` back to its original table row, as a map from column name to text."""
        values = self.scaling.inverse_transform(inputs)
        values[(values * self.scaling.scale).abs() < 1e-6] = 0  # Remove the rounding error around zero.
        encoding = self.encoding or tuple(map(Column, self.columns))
        blocks = values.split_with_sizes([column.width for column in encoding])
        return {column.name: _format_cell(block, column) for column, block in zip(encoding, blocks, strict=True)}

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `from_json` restores the preprocessing exactly."""
        optional: dict[str, Any] = {"encoding": [column.as_json() for column in self.encoding]} if self.encoding else {}
        optional |= {"targets": self.targets.as_json()} if self.targets else {}
        optional |= {"shape": list(self.shape)} if self.shape else {}
        optional |= {"table": self.table.as_json()} if self.table else {}
        optional |= {"text": self.text.as_json()} if self.text else {}
        optional |= {"shared": True} if self.is_shared else {}
        optional |= {"holdout": self.holdout.as_json()} if self.holdout else {}
        optional |= {"appearance": asdict(self.appearance)} if self.appearance else {}
        return {
            "says": self.description,
            "notes": list(self.notes),
            "class_names": list(self.class_names),
            "columns": list(self.columns),
            "kind": self.kind,
            "label_column": self.label_column,
            "scaling": self.scaling.as_json(),
        } | optional

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Preparation":
        """Restore the preprocessing from the dict that `as_json` returned.

        Raises:
            KeyError, TypeError, ValueError: `content` is malformed.
        """
        encoding = tuple(Column.from_json(column) for column in content.get("encoding", ()))
        targets = read_target_scaling(content["targets"]) if "targets" in content else None
        names = tuple(map(str, content["class_names"]))
        metadata = content["says"], tuple(content["notes"]), tuple(content["columns"]), content["kind"]
        scaling, shape = Scaling.from_json(content["scaling"]), tuple(content.get("shape", ())) or None
        table = TableSchema.from_json(content["table"]) if "table" in content else None
        text = TextReading.from_json(content["text"]) if content.get("text") else None
        fitted = cls(scaling, names, *metadata, content.get("label_column"), encoding, targets, shape, table, text)
        holdout = HoldoutPlan.from_json(content["holdout"]) if "holdout" in content else None
        appearance = Appearance.from_json(content["appearance"]) if "appearance" in content else None
        return replace(fitted, is_shared=bool(content.get("shared")), holdout=holdout, appearance=appearance)


def _list_scale(number: NumberScale) -> list[Any]:
    return [number.center, number.spread, number.knots and [*number.knots, number.softness]]


def _format_cell(inputs: Tensor, column: Column) -> str:
    """Return the text of the table cell that `column` has encoded as `inputs`."""
    value = decode_inputs(inputs[None], (column,))[0][0]
    if column.categories and (inputs.max() < 1 - 1e-6 or column.slots.count(int(inputs.argmax())) > 1):
        return "(other)"
    if value != value:
        return "(missing)"
    if column.date:
        return str(np.datetime_as_string(value, "s")).replace("T", " ").removesuffix(" 00:00:00")
    if column.categories:
        return str(value)
    rounding = 1e-6 * column.number.spread if column.number else 0.0
    return format_amount(0.0 if abs(value) < rounding else float(value))


@dataclass(frozen=True, eq=False)
class DataRecord:
    """The contents of a run's `data.json`: the fingerprint and the preprocessing of its dataset.

    Attributes:
        fingerprint: Fingerprint that identifies the dataset.
        preparation: Preprocessing of the dataset. None in format 1, and for a `Dataset` that a user has built.
    """

    fingerprint: Fingerprint
    preparation: Preparation | None = None

    def find_difference(self, fingerprint: Fingerprint) -> str | None:
        """Describe how data with that `fingerprint` differ from the run's, or return None if they do not."""
        expected = self.fingerprint
        if self.preparation is None and not fingerprint.classes:  # Format 1 counts integer targets as classes.
            expected = replace(expected, classes=0)
        return expected.difference(fingerprint)

    def as_json(self) -> str:
        """Serialize the dataset's fingerprint and preprocessing as the JSON text of `data.json`."""
        sketch = asdict(self.fingerprint)
        counts = {name: count for name, count in sketch.items() if name not in ("values", "unlabeled")}
        content = {"format": FORMAT, **counts, "sketch": sketch}
        return json.dumps(content | (self.preparation.as_json() if self.preparation else {}))

    @classmethod
    def from_json(cls, text: str) -> "DataRecord":
        """Parse the text of a run's `data.json`, of any format.

        Raises:
            ValueError: The text is malformed or was written by a newer release.
        """
        content = json.loads(text)
        if not isinstance(content, dict) or "format" not in content:
            return cls(Fingerprint.from_json(text))
        if content["format"] not in range(2, FORMAT + 1):
            raise ValueError(f"The run's data.json has format {content['format']}, which requires a newer release")
        try:
            fingerprint = Fingerprint.from_json(json.dumps(content["sketch"]))
            if "scaling" not in content:
                return cls(fingerprint)
            return cls(fingerprint, replace(Preparation.from_json(content), has_unlabeled=bool(fingerprint.unlabeled)))
        except (KeyError, TypeError) as error:
            raise ValueError("The run's data.json has missing or invalid fields") from error
