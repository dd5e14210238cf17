"""`data.json`, which runs keep: what it says is read back to the last bit, also what release 0.1.0 wrote."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from anabranch.data import DataRecord, compute_fingerprint, load

FORMER = '{"examples": 3, "test_examples": 1, "features": 2, "classes": 2, "values": [[0.5, 1.0, 2.0], [0.0]]}'


def test_what_is_noted_comes_back(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.random.default_rng(0).normal(size=(30, 3)) * [1, 100, 1e-5], y=list("abc") * 10)
    dataset = load(str(tmp_path / "a.npz"))
    assert dataset.preparation is not None
    text = DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes), dataset.preparation).as_json()
    noted = json.loads(text)
    assert noted["format"] == 2
    assert [noted[name] for name in ("examples", "test_examples", "features", "classes")] == [24, 6, 3, 3]
    note = DataRecord.from_json(text)
    assert note.preparation is not None
    assert note.sketch == compute_fingerprint(dataset.train, dataset.test, dataset.classes)
    assert note.preparation.class_names == ("a", "b", "c")
    assert note.preparation.says == dataset.preparation.says
    mine, its = dataset.preparation.scaling, note.preparation.scaling
    assert torch.equal(mine.scale, its.scale)
    assert torch.equal(mine.shift, its.shift)
    assert mine.span == its.span


def test_format_1_is_a_sketch_alone() -> None:
    note = DataRecord.from_json(FORMER)
    assert note.preparation is None
    assert (note.sketch.examples, note.sketch.values) == (3, ((0.5, 1.0, 2.0), (0.0,)))
    assert DataRecord.from_json(DataRecord(note.sketch).as_json()).sketch == note.sketch


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"format": 2}', '{"format": 3}', '{"format": 2, "sketch": {}}'])
def test_what_is_no_note(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        DataRecord.from_json(text)


@pytest.mark.parametrize(
    ("number", "options"), [(2, {}), (3, {"binarise": "threshold"}), (4, {"find_ids": lambda *_: "int64"})]
)
def test_a_note_has_the_oldest_format_that_holds_it(number: int, options: dict[str, Any], tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.arange(120).reshape(30, 2, 2), y=np.arange(30) % 2)
    dataset = load(str(tmp_path / "a.npz"), **options)
    text = DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes), dataset.preparation).as_json()
    assert json.loads(text)["format"] == number
    assert ('"ids"' in text) == ('"shape"' in text) == (number == 4)
    assert DataRecord.from_json(text).as_json() == text
