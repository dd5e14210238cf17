"""Exact round trips of a run's `data.json`, and reading of the format of release 0.1.0."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from anabranch.data import DataRecord, compute_fingerprint, load

FORMAT_1_JSON = '{"examples": 3, "test_examples": 1, "features": 2, "classes": 2, "values": [[0.5, 1.0, 2.0], [0.0]]}'


def test_data_json_contents_survive_saving_and_loading(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.random.default_rng(0).normal(size=(30, 3)) * [1, 100, 1e-5], y=list("abc") * 10)
    dataset = load(str(tmp_path / "a.npz"))
    assert dataset.preparation is not None
    text = DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes), dataset.preparation).as_json()
    stored = json.loads(text)
    assert stored["format"] == 13
    assert [stored[name] for name in ("examples", "test_examples", "features", "classes")] == [24, 6, 3, 3]
    record = DataRecord.from_json(text)
    assert record.preparation is not None
    assert record.fingerprint == compute_fingerprint(dataset.train, dataset.test, dataset.classes)
    assert record.preparation.class_names == ("a", "b", "c")
    assert record.preparation.description == dataset.preparation.description
    original, restored = dataset.preparation.scaling, record.preparation.scaling
    assert torch.equal(original.scale, restored.scale)
    assert torch.equal(original.shift, restored.shift)
    assert original.span == restored.span


def test_oldest_data_json_format_loads_without_preprocessing_settings() -> None:
    record = DataRecord.from_json(FORMAT_1_JSON)
    assert record.preparation is None
    assert (record.fingerprint.examples, record.fingerprint.values) == (3, ((0.5, 1.0, 2.0), (0.0,)))
    assert DataRecord.from_json(DataRecord(record.fingerprint).as_json()).fingerprint == record.fingerprint


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"format": 2}', '{"format": 3}', '{"format": 2, "sketch": {}}'])
def test_malformed_data_json_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match=r".+"):
        DataRecord.from_json(text)


@pytest.mark.parametrize("options", [{}, {"binarise": "threshold"}, {"find_ids": lambda *_: "int64"}])
def test_data_json_has_the_fields_in_use(options: dict[str, Any], tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", x=np.arange(120).reshape(30, 2, 2), y=np.arange(30) % 2)
    dataset = load(str(tmp_path / "a.npz"), **options)
    text = DataRecord(compute_fingerprint(dataset.train, dataset.test, dataset.classes), dataset.preparation).as_json()
    assert ('"ids"' in text) == ('"shape"' in text) == ("find_ids" in options)
    assert DataRecord.from_json(text).as_json() == text
