"""Dataset fingerprints: checksums that detect changed data without reading all examples."""

import json
from dataclasses import asdict, dataclass
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.utils.notices import notice

ROWS = 64  # Number of evenly spaced rows that are sampled from each split.
TOLERANCE = 1e-3  # Relative to the largest value. CPUs round the statistics that scale the features differently.

_CHECKSUM_CACHE: WeakKeyDictionary[LazyExamples, list[tuple[float, ...]]] = WeakKeyDictionary()


@dataclass(frozen=True)
class Fingerprint:
    """Sizes and checksums that identify a dataset, used to check that ranks and resumed runs see the same data.

    Attributes:
        examples: Number of training examples.
        test_examples: Number of test examples.
        features: Number of features per example.
        classes: Number of classes. 0 for unlabeled data.
        values: Weighted row sums of the features and labels of a sample of the training and test examples.
        unlabeled: The number of rows without a label, and then their sums. Empty if there are none.
    """

    examples: int
    test_examples: int
    features: int
    classes: int
    values: tuple[tuple[float, ...], ...]
    unlabeled: tuple[tuple[float, ...], ...] = ()

    def as_json(self) -> str:
        """Serialize the fingerprint as JSON text that `from_json` can read."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> "Fingerprint":
        """Parse the JSON text that `as_json` returned.

        Raises:
            ValueError: The text is not a valid fingerprint.
        """
        try:
            content = json.loads(text)
            sums = {name: tuple(map(tuple, content[name])) for name in ("values", "unlabeled") if name in content}
            return cls(**content | sums)
        except (TypeError, KeyError) as error:
            raise ValueError("The dataset fingerprint has missing or invalid fields") from error

    def difference(self, other: "Fingerprint") -> str | None:
        """Describe how `other` differs from this fingerprint, or return None if they match."""
        has_same_total = self.examples + self.test_examples == other.examples + other.test_examples
        if has_same_total and self.examples != other.examples:  # A stored cut holds out examples by their values.
            return "different values"
        for name in ("examples", "test_examples", "features", "classes"):
            expected, actual = getattr(self, name), getattr(other, name)
            if expected != actual:
                return f"{actual:,} {name.replace('_', ' ')} instead of {expected:,}"
        if self.unlabeled[:1] != other.unlabeled[:1] or not all(map(_close, self.unlabeled, other.unlabeled)):
            return "different unlabeled rows"
        if len(self.values) == len(other.values) and all(map(_close, self.values, other.values)):
            return None
        # A run that could not rewind its stream has stored only the test set's values.
        if 2 * len(self.values) == len(other.values) and all(map(_close, self.values[::-1], other.values[::-1])):
            return None
        return "different values"


def compute_fingerprint(
    train: Examples, test: Examples, classes: int, unlabeled: Examples | None = None
) -> Fingerprint:
    """Compute the fingerprint of a dataset from its scaled training and test examples.

    Raises:
        DataError: A sampled row of memory-mapped features has a NaN or an infinite value.
    """
    others = () if unlabeled is None else ((float(len(unlabeled)),), *_values(unlabeled))
    return Fingerprint(len(train), len(test), train.width, classes, (*_values(train), *_values(test)), others)


def _values(examples: Examples) -> list[tuple[float, ...]]:
    """Return checksums of `examples`, or an empty list if reading them is not deterministic."""
    if not isinstance(examples, LazyExamples):
        return _read(examples)
    if (
        examples not in _CHECKSUM_CACHE
    ):  # Cached, because simulated workers share the examples and items can be slow to read.
        _CHECKSUM_CACHE[examples] = values = _read(examples)
        if values != _read(examples):
            _CHECKSUM_CACHE[examples] = []
            notice(
                "The dataset returns random items that the seed does not control, so this run is not reproducible. Use "
                "the global RNG of torch, NumPy or Python, which are seeded for each item."
            )
    return _CHECKSUM_CACHE[examples]


def _read(examples: Examples) -> list[tuple[float, ...]]:
    count = min(ROWS, len(examples))
    last = count if isinstance(examples, LazyExamples) and examples.is_stream else len(examples)
    rows = torch.linspace(0, last - 1, count, dtype=torch.float64).long()
    batch = examples.take(rows, torch.float64)
    args, kwargs = batch.inputs or ((batch.x,), {})
    return [_weighted_row_sums(x) for x in (*args, *kwargs.values(), batch.y) if x is not None]


def _weighted_row_sums(x: Tensor) -> tuple[float, ...]:
    """Return a checksum for each row of `x`: a weighted sum that depends on the order of the values."""
    flat = x.double().flatten(1) if x.ndim > 1 else x.double().reshape(-1, 1)
    weights = 1 + torch.arange(flat.shape[1], dtype=torch.float64) % 7 / 7
    return tuple((flat @ weights).tolist())


def _close(expected: tuple[float, ...], actual: tuple[float, ...]) -> bool:
    allowed = TOLERANCE * max(map(abs, expected), default=0.0)
    return len(expected) == len(actual) and all(abs(a - b) <= allowed for a, b in zip(expected, actual, strict=True))
