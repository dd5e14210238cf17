"""What was done to stored examples before a network saw them, and how a run keeps that: `data.json`.

What a run keeps of its data, `data.json`: how to know them again, and how they were read.

Format 1 (release 0.1.0) is a sketch alone. Format 2 adds the preparation, so that later data are scaled and their
classes numbered without the first.
"""

import json
from dataclasses import asdict, dataclass
from typing import Any

import torch

from anabranch.data.ranges import Kind
from anabranch.data.scaling import Scaling
from anabranch.data.sketch import Sketch

FORMAT = 2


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
    """

    scaling: Scaling
    class_names: tuple[str, ...] = ()
    says: str = ""
    notes: tuple[str, ...] = ()
    columns: tuple[str, ...] = ()
    kind: Kind = "given"
    label_column: str | None = None

    def as_json(self) -> dict[str, Any]:
        """As JSON has it, to the last bit."""
        s = self.scaling
        return {
            "says": self.says,
            "notes": list(self.notes),
            "class_names": list(self.class_names),
            "columns": list(self.columns),
            "kind": self.kind,
            "label_column": self.label_column,
            "scaling": {"scale": s.scale.tolist(), "shift": s.shift.tolist(), "span": s.span, "says": s.says},
        }

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> "Preparation":
        """What `as_json` gave.

        Raises:
            KeyError, TypeError, ValueError: it gave no such thing.
        """
        scaling = content["scaling"]
        scale, shift = (torch.tensor(scaling[name], dtype=torch.float64) for name in ("scale", "shift"))
        span = scaling["span"] and (float(scaling["span"][0]), float(scaling["span"][1]))
        names = tuple(map(str, content["class_names"]))
        told = content["says"], tuple(content["notes"]), tuple(content["columns"]), content["kind"]
        return cls(Scaling(scale, shift, span, scaling["says"]), names, *told, content.get("label_column"))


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
        content = {"format": FORMAT, **counts, "sketch": sketch}
        return json.dumps(content | (self.preparation.as_json() if self.preparation else {}))

    @classmethod
    def from_json(cls, text: str) -> "Note":
        """What `as_json` wrote, or release 0.1.0.

        Raises:
            ValueError: neither wrote such text.
        """
        content = json.loads(text)
        if not isinstance(content, dict) or "format" not in content:
            return cls(Sketch.from_json(text))
        if content["format"] != FORMAT:
            raise ValueError(f"its format is {content['format']}, of a later release")
        try:
            sketch = Sketch.from_json(json.dumps(content["sketch"]))
            return cls(sketch, Preparation.from_json(content) if "scaling" in content else None)
        except (KeyError, TypeError) as error:
            raise ValueError("it says nothing of a data set") from error
