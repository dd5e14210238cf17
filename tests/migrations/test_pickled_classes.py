"""Pickled estimators and saved modules name classes by their paths, so those must stay."""

import io
import pickle
from pathlib import Path

import numpy as np
import pytest

import anabranch

LINES = [line.split() for line in Path(__file__).with_name("pickled_classes.txt").read_text().splitlines()]
LISTED = {(module, name) for module, *names in LINES if module != "#" for name in names}


class RecordingUnpickler(pickle.Unpickler):
    def __init__(self, content):
        super().__init__(io.BytesIO(content))
        self.classes = set()

    def find_class(self, module, name):
        if module.startswith("anabranch"):
            self.classes.add((module, name))
        return super().find_class(module, name)


def find_classes(result):
    unpickler = RecordingUnpickler(pickle.dumps(result))
    unpickler.load()
    return unpickler.classes


@pytest.mark.slow
def test_pickles_find_every_listed_class():
    assert len(LISTED) > 60
    for module, name in sorted(LISTED):
        assert callable(RecordingUnpickler(b"").find_class(module, name)), (module, name)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_the_list_has_the_classes_in_todays_estimators_and_models():
    """A class that is missing here could be renamed without notice. Add it at the end of the list."""
    rng = np.random.default_rng(0)
    short = {"epochs": 1, "progress": False}
    x, y = rng.random((30, 16)), np.arange(30) % 2
    results = [
        anabranch.fit("cnn", "digits", subsample=0.05, **short).model,
        anabranch.fit("gpt:layers=1,width=8,heads=1,context=8", rng.integers(256, size=200), **short).model,
        anabranch.DBNClassifier((4,), max_iter=1).fit(x, y),
        anabranch.MLPClassifier((4,), max_iter=1).fit(x, y),
        anabranch.BernoulliRBM(4, n_iter=1).fit(x),
        anabranch.DiLoCo(anabranch.Rule("adamw")),
    ]
    assert set().union(*map(find_classes, results)) - LISTED == set()
