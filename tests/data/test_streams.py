"""A stream with `state_dict` resumes by seeking, and gives the weights of the same items in a plain stream."""

import json
import random
import signal
import threading
import warnings
from contextlib import suppress
from itertools import count, islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import anabranch
from anabranch.errors import Interrupted

pytestmark = pytest.mark.slow

LENGTH, TOTAL, STOP = 2700, 2880, 2400  # The second pass begins after the resume.
READ = [0]


def make_item(number):
    READ[0] += 1
    return torch.tensor([number % 7 / 7, number % 11 / 11, number / LENGTH]), number % 2


class Plain(IterableDataset):
    def __iter__(self):
        return map(make_item, range(LENGTH))


class Restarting(IterableDataset):
    """Only the next iterator begins at a loaded state."""

    start = position = 0

    def __iter__(self):
        first, self.start = self.start, 0
        for number in range(first, LENGTH):
            self.position = number + 1
            yield make_item(number)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.start = self.position = state["position"]


class Continuing(Restarting):
    """Every iterator continues after the last item that was read, as in the tutorial of torchdata."""

    def __iter__(self):
        for number in range(self.position, LENGTH):
            self.position += 1
            yield make_item(number)
        self.position = 0


class CountingLate(Restarting):
    def __iter__(self):
        while self.position < LENGTH:
            yield make_item(self.position)
            self.position += 1
        self.position = 0


class OwnIterator(Restarting):
    def __iter__(self):
        return self

    def __next__(self):
        if self.position == LENGTH:
            raise StopIteration
        self.position += 1
        return make_item(self.position - 1)


class WithStatefulIterator(IterableDataset):
    def __iter__(self):
        return OwnIterator()


class Keeping(Restarting):
    """Every later iterator begins at a loaded state."""

    def __iter__(self):
        for number in range(self.start, LENGTH):
            self.position = number + 1
            yield make_item(number)


class Unstorable(Restarting):
    def state_dict(self):
        return super().state_dict() | {"rng": random.Random(0)}


class Uncopyable(Restarting):
    def state_dict(self):
        return super().state_dict() | {"lock": threading.Lock()}


class Prefetching(Restarting):
    """Its state is ahead of the items that it has yielded."""

    def __iter__(self):
        items = super().__iter__()
        while block := list(islice(items, 70)):
            yield from block


def from_hugging_face(*, shuffle=False):
    datasets = pytest.importorskip("datasets")
    data = datasets.Dataset.from_dict({"number": range(LENGTH)}).to_iterable_dataset(num_shards=3)
    data = data.shuffle(seed=0, buffer_size=50) if shuffle else data
    return data.map(
        lambda row: dict(zip(("input", "label"), make_item(row["number"]), strict=True)), remove_columns="number"
    )


class StopAt(anabranch.Callback):
    def __init__(self, steps):
        self.steps, self.seen = steps, count(1)

    def on_step(self, *_):
        if next(self.seen) == self.steps:
            signal.raise_signal(signal.SIGTERM)


def train(stream, out=None, *, workers=1, stop=None, strategy="diloco --every 2", **length):
    torch.manual_seed(0)
    model, test = nn.Linear(3, 2), (torch.rand(8, 3), torch.arange(8) % 2)
    length = length or {"steps_per_epoch": 10, "epochs": TOTAL // 480}
    options = {"strategy": strategy, "workers": workers, "batch_size": 48 // workers, "progress": False, **length}
    READ[0] = 0
    with warnings.catch_warnings(record=True) as caught, suppress(Interrupted):
        warnings.simplefilter("always")
        callbacks = [StopAt(stop)] if stop else []
        anabranch.fit(model, stream, test=test, out=out, resume=bool(out), callbacks=callbacks, **options)
    return model.weight.detach(), " ".join(str(each.message) for each in caught)


KINDS = [Restarting, Continuing, CountingLate, OwnIterator, WithStatefulIterator, Keeping]


@pytest.mark.parametrize(("make", "workers"), [*((make, n) for make in KINDS for n in (1, 3)), (from_hugging_face, 1)])
def test_a_stream_with_a_state_resumes_by_seeking(make, workers, tmp_path):
    wanted, _ = train(Plain(), workers=workers)
    train(make(), tmp_path, workers=workers, stop=STOP // 48)
    found, notices = train(make(), tmp_path, workers=workers)
    assert torch.equal(found, wanted)
    assert READ[0] < 1024 + 700 + workers * (TOTAL - STOP + 150)  # The first items are inspected.
    assert "again" not in notices
    assert "not reproducible" not in notices


@pytest.mark.parametrize("strategy", ["allreduce", "diloco --every 4"])
def test_a_loader_resumes_twice_within_an_epoch(strategy, tmp_path):
    options = {"workers": 3, "strategy": strategy, "max_steps": 60, "eval_every": 5}
    wanted, _ = train(Plain(), **options)
    for stop in (33, 18, None):
        found, notices = train(DataLoader(Keeping(), batch_size=16), tmp_path, stop=stop, **options)
        assert 1024 < READ[0] < 1024 + 700 + 3 * 48 * ((stop or 10) + 5)
    assert torch.equal(found, wanted)
    assert "again" not in notices


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (Unstorable, "holds a Random, which would need pickle"),
        (Uncopyable, "cannot be stored"),
        (Prefetching, ""),
        (lambda: from_hugging_face(shuffle=True), ""),
    ],
)
def test_a_state_that_does_not_lead_to_the_next_item_falls_back_to_replay(make, expected, tmp_path):
    wanted, _ = train(make())
    assert expected in train(make(), tmp_path, stop=STOP // 48)[1]
    found, notices = train(make(), tmp_path)
    assert torch.equal(found, wanted)
    assert "Reading the first 2,400 items of the training data again" in notices


def test_simulated_workers_resume_a_stream_of_hugging_face_by_seeking(tmp_path):
    train(from_hugging_face(), tmp_path, workers=3, stop=STOP // 48)
    found, notices = train(from_hugging_face(), tmp_path, workers=3)
    assert torch.equal(found, train(Plain(), workers=3)[0])
    assert "again" not in notices


def test_a_plain_stream_is_replayed(tmp_path):
    train(Plain(), tmp_path, stop=STOP // 48)
    assert torch.equal(train(Plain(), tmp_path)[0], train(Plain())[0])


def test_a_run_that_stored_no_values_of_its_stream_still_resumes(tmp_path):
    wanted, _ = train(Continuing())
    train(Continuing(), tmp_path, stop=10)
    record = json.loads((tmp_path / "data.json").read_text())
    del record["sketch"]["values"][:2]
    (tmp_path / "data.json").write_text(json.dumps(record))
    assert torch.equal(train(Continuing(), tmp_path)[0], wanted)
