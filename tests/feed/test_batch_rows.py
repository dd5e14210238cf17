"""The fallback for loaders that show only finished batches, and the random state with which a pass is loaded."""

import random
from collections import UserDict, namedtuple

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from anabranch.errors import UsageError
from anabranch.feed.digests import mark_batch
from anabranch.feed.pass_state import PassState
from anabranch.feed.rows import RowSource, open_source

X = torch.arange(12.0).view(4, 3)
Pair = namedtuple("Pair", "x y")


class Wrapper:
    def __init__(self, batch, size=None):
        self.batch = batch
        self.inner = size and DataLoader(range(8), size)

    def __iter__(self):
        return iter([self.batch])


def take_middle(batch, size=None):
    source = RowSource(Wrapper(batch, size))
    [rows] = source.iter_own_pass(is_first=True)
    assert len(rows) == 4
    return source.collate(rows[1:3])


@pytest.mark.parametrize(
    ("batch", "part"),
    [
        (X, X[1:3]),
        ([X, X[:, 0].numpy()], [X[1:3], X[1:3, 0].numpy()]),
        (Pair(X, [X, X]), Pair(X[1:3], [X[1:3], X[1:3]])),
        ({"x": X, "shared": X[:1], "scale": 2.0}, {"x": X[1:3], "shared": X[:1], "scale": 2.0}),
        ((X, [[1], [2, 3], [4], []]), (X[1:3], [[2, 3], [4]])),
        ((X, [torch.ones(n + 2) for n in range(4)]), (X[1:3], [torch.ones(3), torch.ones(4)])),
    ],
)
def test_rows_are_taken_from_each_field(batch, part):
    taken = take_middle(batch)
    assert type(taken) is type(part)
    torch.testing.assert_close(taken, part)


def test_a_mapping_keeps_its_class_and_the_whole_batch_stays_whole():
    batch = UserDict(x=X, names=list("abcd"))
    taken = take_middle(batch)
    assert (type(taken), taken["names"], len(batch["x"])) == (UserDict, ["b", "c"], 4)


def test_size_of_the_inner_loader_tells_a_list_of_images_from_a_list_of_fields():
    images = [torch.full((3, 2, 2), float(number)) for number in range(4)]
    assert [float(x.mean()) for x in take_middle((images,), size=4)[0]] == [1, 2]


@pytest.mark.parametrize(
    ("batch", "size", "cause"),
    [
        ({"images": X, "boxes": torch.ones(7, 4)}, None, r"batch\['images'\] has 4, but batch\['boxes'\] has 7"),
        ((X, object()), None, r"batch\[1\] is a object"),
        ((X, X), 3, "3 examples are on the second axis"),
        (torch.tensor(1.0), None, "no tensor with any rows"),
    ],
)
def test_batch_whose_rows_cannot_be_told_apart_is_refused(batch, size, cause):
    with pytest.raises(UsageError, match=f"cannot be told apart: .*{cause}"):
        take_middle(batch, size)


def test_step_with_several_finished_batches_is_divided_into_whole_ones():
    assert isinstance(open_source(Wrapper(X), 1, 1), RowSource)
    assert open_source(Wrapper(X), 1, 2).is_collated


def test_generator_loses_no_batch_to_the_measurement_of_its_size():
    source = RowSource(X + number for number in range(3))
    assert [float(rows[0].batch[0, 0]) for rows in source.iter_own_pass(is_first=True)] == [0, 1, 2]


def draw():
    return torch.rand(1).item(), np.random.rand(), random.random()


def seed(number):
    torch.manual_seed(number)
    np.random.seed(number)
    random.seed(number)


def test_site_loads_with_the_state_of_the_first_and_trains_with_its_own():
    state = PassState([], is_plain=False)
    seed(1)
    text = state.describe()
    first = [draw(), draw()]
    seed(2)
    own = [draw(), draw()]
    seed(2)
    state.begin(text)
    for loaded, noise in zip(first, own, strict=True):
        with state.loading():
            assert draw() == loaded
        assert draw() == noise


@pytest.mark.parametrize("text", ["", "not base64!", "eJwzBAAAMgAy"])
def test_invalid_state_from_another_site_changes_nothing(text):
    state = PassState([], is_plain=False)
    before = state.describe()
    state.adopt(text)
    assert state.describe() == before


def test_mark_follows_the_labels_and_not_the_augmentation():
    labels = torch.tensor([0, 2, 1, 1])
    assert mark_batch((X, labels)) == mark_batch((X.flip(1), labels)) != mark_batch((X, labels.flip(0)))
