"""Tests of `fit` on an IterableDataset: an epoch has `steps_per_epoch` steps, and each item goes to one worker."""

import itertools
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

import anabranch
from anabranch import simulated
from anabranch.data import as_dataset
from anabranch.errors import DataError, UsageError
from anabranch.strategies import Shard

OPTIONS: dict[str, Any] = {"threads": 1, "progress": False, "learning_rate": 0.05}
X = torch.randn(50, 3, generator=torch.Generator().manual_seed(0))
TEST = TensorDataset(X, (X[:, 0] > 0).long())


class Counting(IterableDataset[Any]):
    """A stream whose items contain their position and a random number."""

    def __init__(self, end: int | None = None) -> None:
        self.end = end

    def __iter__(self) -> Iterator[Any]:
        for number in itertools.islice(itertools.count(), self.end):
            yield torch.tensor([number / 1000, float(torch.rand(())), 1.0]), number % 2


class RecordingClassifier(nn.Module):
    """A linear classifier whose copies all record their training examples in one list."""

    seen: list[tuple[float, ...]]

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.linear, self.seen = nn.Linear(3, 2), []

    def forward(self, x: Tensor) -> Tensor:
        if self.training and torch.is_grad_enabled():
            self.seen += map(tuple, x.tolist())
        return self.linear(x)

    def __deepcopy__(self, memo: Any) -> "RecordingClassifier":
        """Return a copy that records into the same list."""
        twin = RecordingClassifier()
        twin.seen = self.seen
        return twin


def numbers(module: RecordingClassifier) -> list[int]:
    return [round(row[0] * 1000) for row in module.seen]


@pytest.mark.parametrize("strategy", ["averaging", "allreduce", "downpour"])
def test_each_stream_item_goes_to_exactly_one_worker(strategy: str) -> None:
    fitted = anabranch.fit(
        module := RecordingClassifier(),
        Counting(),
        test=TEST,
        steps_per_epoch=4,
        batch_size=5,
        workers=3,
        epochs=2,
        strategy=strategy,
        **OPTIONS,
    )
    seen = numbers(module)
    assert len(set(seen)) == len(seen)
    if strategy == "downpour":  # asynchronous workers continue until enough items are used in total
        assert len(seen) >= 120
    else:
        assert sorted(seen) == list(range(2 * 4 * 5 * 3))
        assert [worker.examples for worker in fitted.workers] == [40] * 3


def test_random_items_of_a_stream_do_not_depend_on_worker_count() -> None:
    options = OPTIONS | {"test": TEST, "steps_per_epoch": 6, "epochs": 2}
    anabranch.fit(alone := RecordingClassifier(), DataLoader(Counting(), batch_size=4), **options)
    anabranch.fit(shared := RecordingClassifier(), Counting(), batch_size=2, workers=2, **options)
    assert numbers(alone) == list(range(48))
    assert set(alone.seen) == set(shared.seen)
    assert len({noise for _, noise, _ in alone.seen}) == 48


def test_stream_batches_use_the_collate_fn_of_the_dataloader() -> None:
    def negate_inputs(items: list[Any]) -> Any:
        x, y = default_collate(items)
        return -x, y

    loader = DataLoader(Counting(), batch_size=4, collate_fn=negate_inputs)
    anabranch.fit(module := RecordingClassifier(), loader, test=TEST, steps_per_epoch=5, epochs=1, **OPTIONS)
    assert numbers(module) == [-number for number in range(20)]


def test_exhausted_stream_restarts_from_the_beginning() -> None:
    anabranch.fit(
        module := RecordingClassifier(), Counting(10), test=TEST, steps_per_epoch=5, batch_size=4, epochs=2, **OPTIONS
    )
    assert numbers(module) == list(range(10)) * 4
    assert len(set(module.seen)) == 40


@pytest.mark.core
@pytest.mark.slow
def test_run_on_a_stream_resumes_to_bitwise_identical_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("anabranch.training.checkpoint.manager.CheckpointManager.is_due", lambda _: True)
    options = OPTIONS | {"test": TEST, "steps_per_epoch": 5, "batch_size": 4, "epochs": 4, "workers": 2}
    uninterrupted = anabranch.fit(RecordingClassifier(), Counting(), **options)

    def stop(epoch: anabranch.Epoch) -> None:
        if epoch.number == 2:
            raise KeyError

    with pytest.raises(KeyError):
        anabranch.fit(RecordingClassifier(), Counting(), out=tmp_path / "run", on_epoch=stop, **options)
    resumed = anabranch.fit(RecordingClassifier(), Counting(), out=tmp_path / "run", resume=True, **options)
    assert resumed.summary["weights_sha256"] == uninterrupted.summary["weights_sha256"]


def test_stream_items_of_a_failed_worker_are_redistributed_in_order() -> None:
    stream, _ = as_dataset(Counting(), TEST, own_module=True, length=24)
    shards = simulated(3).run(lambda comm: Shard.for_rank(stream.train, comm, 2, 0))
    surviving = [shards[rank].redistribute(frozenset({1})) for rank in (0, 2)]
    batches = [[round(float(x) * 1000) for batch in shard.batches(1) for x in batch.x[:, 0]] for shard in surviving]
    assert batches == [
        [24, 25, 27, 30, 31, 33, 36, 37, 39, 42, 43, 45],
        [26, 28, 29, 32, 34, 35, 38, 40, 41, 44, 46, 47],
    ]


@pytest.mark.slow
def test_stream_is_not_read_far_beyond_the_items_used() -> None:
    read = Counter[str]()

    class CountingReads(Counting):
        def __iter__(self) -> Iterator[Any]:
            for item in super().__iter__():
                read["items"] += 1
                yield item

    anabranch.fit(
        RecordingClassifier(), CountingReads(), test=TEST, steps_per_epoch=500, batch_size=10, epochs=2, **OPTIONS
    )
    assert 10_000 <= read["items"] < 12_000


SAMPLED = {"strategy": "sampled-averaging", "learning_rate": None}


class SelfIterator(IterableDataset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return X[0], 1


@pytest.mark.parametrize(
    ("model", "data", "options", "error_type", "message"),
    [
        (
            RecordingClassifier(),
            Counting(),
            {"steps_per_epoch": None},
            UsageError,
            "no fixed length.* pass steps_per_epoch",
        ),
        (RecordingClassifier(), Counting(), {"batch_size": None}, UsageError, "has no length.* Pass batch_size"),
        (
            RecordingClassifier(),
            Counting(),
            {"test": None},
            UsageError,
            "Cannot split a test set from an IterableDataset.* test=",
        ),
        (
            RecordingClassifier(),
            Counting(),
            {"test": Counting()},
            UsageError,
            "Counting as the test data, .* no fixed length",
        ),
        (
            RecordingClassifier(),
            Counting(),
            SAMPLED,
            UsageError,
            "samples minibatches at random, which a streaming dataset",
        ),
        (
            RecordingClassifier(),
            Counting(),
            {"steps_per_epoch": 0},
            UsageError,
            "steps_per_epoch must be at least 1, got 0",
        ),
        (
            RecordingClassifier(),
            Counting(),
            {"patience": 2},
            UsageError,
            "patience .* cannot be split from an IterableDataset",
        ),
        (RecordingClassifier(), TEST, {}, UsageError, "steps_per_epoch applies only to an IterableDataset"),
        (RecordingClassifier(), Counting(0), {}, DataError, "No examples in the training data"),
        (RecordingClassifier(), SelfIterator(), {}, UsageError, "__iter__ returns self.* Return a new iterator"),
        ("mlp", Counting(), {}, UsageError, "Built-in models cannot train on an IterableDataset"),
    ],
)
def test_unsupported_stream_or_options_raise_a_descriptive_error(
    model: Any, data: Any, options: Any, error_type: type[Exception], message: str
) -> None:
    defaults = OPTIONS | {"test": TEST, "steps_per_epoch": 2, "batch_size": 4, "epochs": 1}
    with pytest.raises(error_type, match=message):
        anabranch.fit(model, data, **defaults | options)
