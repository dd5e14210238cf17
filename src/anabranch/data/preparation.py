"""What was done to stored examples before a network saw them, and how a run keeps that: `data.json`.

Format 1 (release 0.1.0) is a sketch alone. Format 2 adds the preparation, so that later data are scaled and their
classes numbered without the first. Format 3 adds an encoding of words and gaps, binary values, or a scaling of targets;
a run that has none writes format 2, which older releases read. Format 4 adds the dtype and shape of ids, and only runs
on ids write it.
"""

import json
from dataclasses import asdict, dataclass
from typing import Any

from torch import Tensor

from anabranch.data.encoding import Column, Encoding
from anabranch.data.ranges import Kind
from anabranch.data.scaling import Scaling
from anabranch.data.sketch import Sketch
from anabranch.utils.formatting import amount

FORMAT, _ENCODED, _PLAIN = 4, 3, 2


@dataclass(frozen=True, eq=False)
class Preparation:
    """How a data set was read.

    Attributes:
        scaling: of its features, fitted to the training part.
        class_names: what the data call the classes 0, 1, 2, …; empty without labels.
        says: all that in a line.
        columns: names of the features, if they have names.
        kind: what the examples were taken for.
        notes: what was found and not used, and what was decided for the user.
        label_column: the name of the labels' column, if there is one and it has a name; None where it was not noted.
        encoding: of the columns, before the scaling; empty where they are the inputs.
        targets: the scaling of the numbers that a regression predicts.
        shape: of an example of ids that is not a row, as in `Dataset.shape`.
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

    def cells(self, inputs: Tensor) -> dict[str, str]:
        """The row of a table that has become these `inputs` [features], by the names of its columns."""
        values = self.scaling.undone(inputs)
        values[(values * self.scaling.scale).abs() < 1e-6] = 0  # what rounding has left of it
        left, found = iter(values.tolist()), dict[str, str]()
        for column in self.encoding or map(Column, self.columns):
            if column.categories:
                text = ([word for word in column.categories if next(left) > 0.5] or ["(other)"])[0]
            else:
                text = amount(next(left))
            found[column.name] = "(gap)" if not text or (column.indicator and next(left) > 0.5) else text
        return found

    def as_json(self) -> dict[str, Any]:
        """As JSON has it, to the last bit."""
        more: dict[str, Any] = {"encoding": list(map(asdict, self.encoding))} if self.encoding else {}
        more |= {"targets": self.targets.as_json()} if self.targets else {}
        more |= {"shape": list(self.shape)} if self.shape else {}
        return {
            "says": self.says,
            "notes": list(self.notes),
            "class_names": list(self.class_names),
            "columns": list(self.columns),
            "kind": self.kind,
            "label_column": self.label_column,
            "scaling": self.scaling.as_json(),
        } | more

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Preparation":
        """What `as_json` gave.

        Raises:
            KeyError, TypeError, ValueError: it gave no such thing.
        """
        encoding = tuple(Column(**one) for one in content.get("encoding", ()))
        targets = Scaling.from_json(content["targets"]) if "targets" in content else None
        names = tuple(map(str, content["class_names"]))
        described = content["says"], tuple(content["notes"]), tuple(content["columns"]), content["kind"]
        scaling, shape = Scaling.from_json(content["scaling"]), tuple(content.get("shape", ())) or None
        return cls(scaling, names, *described, content.get("label_column"), encoding, targets, shape)


@dataclass(frozen=True, eq=False)
class Note:
    """Of a run's data.

    Attributes:
        sketch: tells them from others.
        preparation: how they were read; None of a run that began under release 0.1.0, whose rules tell it.
    """

    sketch: Sketch
    preparation: Preparation | None = None

    def as_json(self) -> str:
        """As text, of which `from_json` makes the same."""
        sketch = asdict(self.sketch)
        counts = {name: count for name, count in sketch.items() if name != "values"}  # where format 1 has them, too
        content = {"format": self._format, **counts, "sketch": sketch}
        return json.dumps(content | (self.preparation.as_json() if self.preparation else {}))

    @property
    def _format(self) -> int:
        """The oldest format that can hold this note."""
        if (preparation := self.preparation) is None:
            return _PLAIN
        if preparation.scaling.ids:
            return FORMAT
        return _ENCODED if preparation.encoding or preparation.targets or preparation.scaling.binary else _PLAIN

    @classmethod
    def from_json(cls, text: str) -> "Note":
        """What `as_json` wrote, or release 0.1.0.

        Raises:
            ValueError: neither wrote such text.
        """
        content = json.loads(text)
        if not isinstance(content, dict) or "format" not in content:
            return cls(Sketch.from_json(text))
        if content["format"] not in (_PLAIN, _ENCODED, FORMAT):
            raise ValueError(f"its format is {content['format']}, of a later release")
        try:
            sketch = Sketch.from_json(json.dumps(content["sketch"]))
            return cls(sketch, Preparation.from_json(content) if "scaling" in content else None)
        except (KeyError, TypeError) as error:
            raise ValueError("it says nothing of a data set") from error
