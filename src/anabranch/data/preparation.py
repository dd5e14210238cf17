"""The description of a run's data preprocessing, which is saved in the run's `data.json`.

Format 1 (release 0.1.0) holds only the dataset fingerprint. Format 2 adds the preprocessing, so that new data can be
scaled and their labels numbered without the training data. Format 3 adds the encoding of categorical and missing
values, binarization and target scaling. A run that uses none of these writes format 2, which older releases can read.
Format 4 adds the dtype and shape of ids, and only runs on ids write it.
"""

import json
from dataclasses import asdict, dataclass
from typing import Any

from torch import Tensor

from anabranch.data.encoding import Column, Encoding
from anabranch.data.ranges import Kind
from anabranch.data.scaling import Scaling
from anabranch.data.sketch import Fingerprint
from anabranch.utils.formatting import format_amount

FORMAT, _ENCODED_FORMAT, _PLAIN_FORMAT = 4, 3, 2


@dataclass(frozen=True, eq=False)
class Preparation:
    """The preprocessing fitted to a dataset, kept so that new data can be preprocessed in the same way.

    Attributes:
        scaling: Feature scaling, fitted to the training set.
        class_names: Names of the classes in the source, ordered by class index. Empty for unlabeled data.
        says: One-line summary of the data and their preprocessing. Also available as `description`.
        columns: Names of the features, if they have names.
        kind: Whether the data were treated as images, as a table or as arrays passed from Python.
        notes: Messages about unused content and about decisions made for the user.
        label_column: Name of the label column. Empty if there is no named one, and None if it was not recorded.
        encoding: Encoding of the columns, applied before scaling. Empty if the columns are used directly.
        targets: Scaling of the regression targets.
        shape: Shape of one example of ids, if it is not a flat row. See `Dataset.shape`.
    """

    scaling: Scaling
    class_names: tuple[str, ...] = ()
    says: str = ""
    notes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    kind: Kind = "given"
    label_column: str | None = None
    encoding: Encoding = ()
    targets: Scaling | None = None
    shape: tuple[int, ...] | None = None

    @property
    def description(self) -> str:
        """One-line summary of the data and their preprocessing."""
        return self.says

    def decode_row(self, inputs: Tensor) -> dict[str, str]:
        """Convert one example's model `inputs` back to its original table row, as a map from column name to text."""
        values = self.scaling.inverse_transform(inputs)
        values[(values * self.scaling.scale).abs() < 1e-6] = 0  # Remove the rounding error around zero.
        remaining, row = iter(values.tolist()), dict[str, str]()
        for column in self.encoding or map(Column, self.columns):
            if column.categories:
                text = ([category for category in column.categories if next(remaining) > 0.5] or ["(other)"])[0]
            else:
                text = format_amount(next(remaining))
            row[column.name] = "(missing)" if not text or (column.indicator and next(remaining) > 0.5) else text
        return row

    cells = decode_row  # deprecated

    def as_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict from which `from_json` restores the preprocessing exactly."""
        optional: dict[str, Any] = {"encoding": list(map(asdict, self.encoding))} if self.encoding else {}
        optional |= {"targets": self.targets.as_json()} if self.targets else {}
        optional |= {"shape": list(self.shape)} if self.shape else {}
        return {
            "says": self.says,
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
        encoding = tuple(Column(**column) for column in content.get("encoding", ()))
        targets = Scaling.from_json(content["targets"]) if "targets" in content else None
        names = tuple(map(str, content["class_names"]))
        metadata = content["says"], tuple(content["notes"]), tuple(content["columns"]), content["kind"]
        scaling, shape = Scaling.from_json(content["scaling"]), tuple(content.get("shape", ())) or None
        return cls(scaling, names, *metadata, content.get("label_column"), encoding, targets, shape)


@dataclass(frozen=True, eq=False)
class DataRecord:
    """The contents of a run's `data.json`: the fingerprint and the preprocessing of its dataset.

    Attributes:
        sketch: Fingerprint that identifies the dataset. Also available as `fingerprint`.
        preparation: Preprocessing of the dataset. None for a run started under release 0.1.0, where it was fixed.
    """

    sketch: Fingerprint
    preparation: Preparation | None = None

    @property
    def fingerprint(self) -> Fingerprint:
        """Fingerprint that identifies the dataset."""
        return self.sketch

    def as_json(self) -> str:
        """Serialize the dataset's fingerprint and preprocessing as the JSON text of `data.json`."""
        sketch = asdict(self.sketch)
        # The counts are repeated at the top level, where format 1 has them.
        counts = {name: count for name, count in sketch.items() if name != "values"}
        content = {"format": self._format, **counts, "sketch": sketch}
        return json.dumps(content | (self.preparation.as_json() if self.preparation else {}))

    @property
    def _format(self) -> int:
        """The oldest `data.json` format version that can represent this dataset's preprocessing."""
        if (preparation := self.preparation) is None:
            return _PLAIN_FORMAT
        if preparation.scaling.ids:
            return FORMAT
        return (
            _ENCODED_FORMAT
            if preparation.encoding or preparation.targets or preparation.scaling.binary
            else _PLAIN_FORMAT
        )

    @classmethod
    def from_json(cls, text: str) -> "DataRecord":
        """Parse the text of a run's `data.json`, including files written by release 0.1.0.

        Raises:
            ValueError: The text is malformed or was written by a newer release.
        """
        content = json.loads(text)
        if not isinstance(content, dict) or "format" not in content:
            return cls(Fingerprint.from_json(text))
        if content["format"] not in (_PLAIN_FORMAT, _ENCODED_FORMAT, FORMAT):
            raise ValueError(f"The run's data.json has format {content['format']}, which requires a newer release")
        try:
            sketch = Fingerprint.from_json(json.dumps(content["sketch"]))
            return cls(sketch, Preparation.from_json(content) if "scaling" in content else None)
        except (KeyError, TypeError) as error:
            raise ValueError("The run's data.json has missing or invalid fields") from error


Note = DataRecord  # deprecated
