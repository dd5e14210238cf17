"""Every class that a public result can pickle is found under the path that it had in each release."""

import io
import pickle
from pathlib import Path

import numpy as np
import pandas as pd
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
    assert len(LISTED) > 150
    for module, name in sorted(LISTED):
        assert callable(RecordingUnpickler(b"").find_class(module, name)), (module, name)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
def test_the_list_has_the_classes_in_todays_results(tmp_path):
    """A class that is missing here could be renamed without notice. Add it at the end of the list."""
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"day": pd.date_range("2021-01-01", periods=60), "kind": rng.choice(["a", "b"], 60)})
    table = table.assign(size=rng.random(60), cost=np.exp(3 * rng.normal(size=60)))
    table.to_csv(tmp_path / "table.csv", index=False)
    short = {"epochs": 1, "progress": False}
    x, y = rng.random((30, 16)), np.arange(30) % 2
    results = [
        anabranch.fit("mlp", table, target="cost", workers=2, **short),
        anabranch.fit("dbn", table, target="kind", finetune_epochs=1, out=tmp_path / "dbn", **short),
        anabranch.fit("cnn", "digits", subsample=0.05, **short),
        anabranch.fit("gpt:layers=1,width=8,heads=1,context=8", rng.integers(256, size=200), **short),
        anabranch.fit(
            "transformer:layers=1,hidden=8,heads=1,vocabulary=9,sequence_length=8", np.arange(200) % 9, **short
        ),
        anabranch.Predictor.load(tmp_path / "dbn"),
        anabranch.Density.load(tmp_path / "dbn"),
        anabranch.load(str(tmp_path / "table.csv"), target="cost"),
        anabranch.plan("1B", "h100", gpus=8, steps=10, strategies=["diloco"], curves=False),
        anabranch.compare("digits", ["diloco"], model="mlp", workers=2, timing_only=True, **short),
        anabranch.MLPClassifier((4,), max_iter=1).fit(x, y),
        anabranch.BernoulliRBM(4, n_iter=1).fit(x),
        anabranch.DiLoCo(anabranch.Rule("adamw")),
    ]
    assert set().union(*map(find_classes, results)) - LISTED == set()
