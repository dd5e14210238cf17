"""Dataset fingerprints: which differences they detect and which they tolerate."""

from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from anabranch.data import Dataset, Examples, Fingerprint, compute_fingerprint
from anabranch.data.fingerprint import ROWS
from anabranch.errors import DataError


def dataset(seed: int = 0, n: int = 20, width: int = 6, labeled: bool = True) -> Dataset:
    rng = torch.Generator().manual_seed(seed)
    parts = [
        Examples(
            torch.rand(rows, width, generator=rng),
            torch.randint(0, 3, (rows,), generator=rng) if labeled else None,
        )
        for rows in (n, 5)
    ]
    return Dataset("drawn", parts[0], parts[1], 3 if labeled else 0)


def fingerprint(data: Dataset) -> Fingerprint:
    return compute_fingerprint(data.train, data.test, data.classes)


def test_dataset_fingerprint_records_sizes_and_weighted_row_sums() -> None:
    """The weights are 1, 8/7 and 9/7, so the row (7, 7, 7) gives 7 + 8 + 9."""
    rows = Examples(torch.tensor([[7.0, 7.0, 7.0], [7.0, 0.0, 14.0]]), torch.tensor([0, 1]))
    result = fingerprint(Dataset("by hand", rows, rows, 2))
    features, labels = pytest.approx((24.0, 25.0)), pytest.approx((0.0, 1.0))
    assert (result.examples, result.test_examples, result.features, result.classes) == (2, 2, 3, 2)
    assert list(result.values) == [features, labels, features, labels]


@pytest.mark.slow
@given(st.integers(0, 5), st.integers(1, 200), st.integers(1, 9), st.booleans())
def test_identical_datasets_have_equal_fingerprints(seed: int, n: int, width: int, labeled: bool) -> None:
    first, again = (fingerprint(dataset(seed, n, width, labeled)) for _ in range(2))
    assert first == again
    assert first.difference(again) is None
    assert len(first.values) == (4 if labeled else 2)
    assert len(first.values[0]) == min(n, ROWS)


def test_rounding_errors_are_not_reported_as_a_difference() -> None:
    """The mean used to scale the features may be rounded differently on another processor."""
    data = dataset()
    rounded = replace(data, train=replace(data.train, features=data.train.features * (1 + 1e-6) - 1e-6))
    assert fingerprint(data) != fingerprint(rounded)
    assert fingerprint(data).difference(fingerprint(rounded)) is None


@pytest.mark.parametrize(
    ("other", "description"),
    [
        (dataset(n=21), "21 examples instead of 20"),
        (dataset(width=7), "7 features instead of 6"),
        (dataset(labeled=False), "0 classes instead of 3"),
        (dataset(seed=1), "different values"),
    ],
)
def test_comparing_fingerprints_describes_how_the_datasets_differ(other: Dataset, description: str) -> None:
    assert fingerprint(dataset()).difference(fingerprint(other)) == description


def test_reordered_features_and_changed_labels_are_detected() -> None:
    data = dataset()
    for examples in (data.train, data.test):
        assert examples.labels is not None
        flipped = replace(examples, features=examples.features.flip(1))
        relabeled = replace(examples, labels=(examples.labels + 1) % 3)
        for changed in (flipped, relabeled):
            other = replace(data, train=changed) if examples is data.train else replace(data, test=changed)
            assert fingerprint(data).difference(fingerprint(other)) == "different values"


def test_fingerprint_detects_changed_labels_despite_large_feature_values() -> None:
    """Labels are compared on their own scale, so features of 1e6 do not hide a change."""
    large = Examples(torch.full((4, 2), 1e6), torch.tensor([0, 1, 0, 1]))
    other = replace(large, labels=torch.tensor([0, 1, 1, 1]))
    assert fingerprint(Dataset("large", large, large, 2)).difference(fingerprint(Dataset("large", other, large, 2)))
    targets = replace(large, labels=torch.tensor([[0.5, 1.0]] * 4))
    swapped = replace(large, labels=torch.tensor([[1.0, 0.5]] * 4))
    assert (
        fingerprint(Dataset("r", targets, targets)).difference(fingerprint(Dataset("r", swapped, targets)))
        == "different values"
    )


def test_fingerprint_reads_only_a_sample_of_memory_mapped_rows() -> None:
    """Only the first row, the last row and 62 in between are read, so a NaN in another row is not noticed."""
    part = Examples(torch.ones(1000, 2), mapped=True)
    part.features[1] = torch.nan
    assert list(map(len, fingerprint(Dataset("mapped", part, part)).values)) == [ROWS, ROWS]
    part.features[-1] = torch.nan
    with pytest.raises(DataError, match="Row 999 of the memory-mapped data contains nan"):
        fingerprint(Dataset("mapped", part, part))


def test_fingerprint_round_trips_through_json() -> None:
    assert Fingerprint.from_json(fingerprint(dataset()).as_json()) == fingerprint(dataset())


@pytest.mark.parametrize(
    "text", ["", "[1]", "null", '{"examples": 9}', '{"values": [1]}', '{"values": [], "colour": 3}']
)
def test_malformed_fingerprint_json_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        Fingerprint.from_json(text)
