"""The hashes by which a site sees whether it has the examples of another, and the likely cause if it does not."""

import hashlib
from collections.abc import Iterator
from itertools import chain
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from anabranch.data import Dataset, Examples
from anabranch.data.lazy.lazy_dataset import LazyExamples
from anabranch.sites import hash_text

_MAX_VALUES = 1 << 25
_MAX_ROWS_FROM_FILES = 1 << 12  # Each may cost a seek.
_VALUES_AT_ONCE = 1 << 20
_MODULUS = 1 << 48  # A float holds the sum of two such numbers exactly.
_HALF = np.uint64(32)
_NEAR = 0.1


def hash_training_examples(dataset: Dataset) -> str:
    """Return a hash of the training examples of `dataset`. Of many or slow ones, it covers evenly spaced rows."""
    examples = dataset.for_pretraining.train
    if isinstance(examples, LazyExamples) or dataset.partitions:  # A user's dataset may take long for each item.
        fingerprint = dataset.fingerprint
        return hash_text(f"{fingerprint.examples} {fingerprint.values[: len(fingerprint.values) // 2]}")
    digest = hashlib.sha256(str(len(examples)).encode())
    for values in chain.from_iterable(_iter_samples(examples)):
        digest.update(values.flatten().view(torch.uint8).numpy().data)
    return digest.hexdigest()[:16]


def _iter_samples(examples: Examples) -> Iterator[list[Tensor]]:
    """Yield the inputs and any targets of all `examples` in batches, or of evenly spaced ones if they are many."""
    width = max(1, examples.width)
    count = min(len(examples), max(1, _MAX_VALUES // width), _MAX_ROWS_FROM_FILES if examples.mapped else _MAX_VALUES)
    rows = torch.linspace(0, len(examples) - 1, count, dtype=torch.float64, device="cpu").round().long()
    for index in torch.split(rows, max(1, _VALUES_AT_ONCE // width)):
        batch = examples.take(index)
        yield [values.cpu().contiguous() for values in (batch.x, batch.y) if values is not None]


class DataMarks(NamedTuple):
    """The numbers by which sites compare their data. They travel as floats, and reveal no example.

    Attributes:
        examples: The number of training and test examples.
        order: The hash of the training examples in their order.
        train: The sum of their single hashes, which is the same in any order.
        test: The same for the test examples.
        is_doubted: Whether the site has met another that may train on its test examples.
    """

    examples: float
    order: float
    train: float
    test: float
    is_doubted: float = 0

    @classmethod
    def measure(cls, dataset: Dataset, examples_hash: str) -> "DataMarks":
        """Return the marks of `dataset`, for which `hash_training_examples` has given that `examples_hash`."""
        order = int(examples_hash, 16) % _MODULUS
        if isinstance(dataset.train, LazyExamples) or isinstance(dataset.test, LazyExamples) or dataset.partitions:
            fingerprint = dataset.fingerprint
            test = hash_text(f"{fingerprint.test_examples} {fingerprint.values[len(fingerprint.values) // 2 :]}")
            return cls(fingerprint.examples + fingerprint.test_examples, order, order, int(test, 16) % _MODULUS)
        train = _add_hashes(dataset.train) + (_add_hashes(dataset.validation) if dataset.validation else 0)
        examples = len(dataset.train) + len(dataset.validation or ()) + len(dataset.test)
        return cls(examples, order, train % _MODULUS, _add_hashes(dataset.test))

    def may_leak(self, other: "DataMarks") -> bool:
        """Return whether a site with the `other` marks may train on this one's test examples."""
        return self.train != other.train and self.test != other.test

    def explain(self, other: "DataMarks", *, is_text: bool) -> str:
        """Return how the data with the `other` marks differ and why, as the end of a sentence, or "" if they do not."""
        if self[:4] == other[:4]:
            return ""
        if self.train == other.train:
            if self.test == other.test:
                return "has the same examples in another order"
            return "has other test examples, probably from another file"
        if (self.train + self.test - other.train - other.test) % _MODULUS == 0:
            return "holds out other examples of the same data, probably because its copy has another order"
        if self.examples == other.examples:
            cause = "other line endings or an edit" if is_text else "an edit, or rounding by a spreadsheet"
            return f"has as many examples, but other values, as after {cause}"
        is_near = abs(self.examples - other.examples) <= _NEAR * self.examples
        cause = "an edit, or other line endings" if is_text else "rows were added or removed"
        return f"has {other.examples:,.0f} examples, and this one {self.examples:,.0f}, " + (
            f"as after {cause}" if is_near else "so it probably has another file"
        )


def _add_hashes(examples: Examples) -> int:
    total = 0
    for tensors in _iter_samples(examples):
        values = torch.cat([x.reshape(len(x), -1).double() for x in tensors], 1).numpy().view(np.uint64)
        factors = np.random.default_rng(0).integers(1 << 64, size=(values.shape[1],), dtype=np.uint64)
        hashes = (values ^ values >> _HALF) @ (factors | np.uint64(1))
        total += int(((hashes ^ hashes >> _HALF) * factors[0]).sum())  # A sum of linear hashes would miss a swap.
    return total % _MODULUS
