"""The default scaling suits small fractions, channels and far tails, and `predict` notices unlike pictures."""

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.datasets import load_digits

import anabranch
from anabranch.data import as_dataset
from anabranch.utils.notices import Notice

RNG, Y = np.random.default_rng(0), np.arange(400) % 4
CLOUDS = RNG.normal(size=(400, 64)) + 0.6 * RNG.normal(size=(4, 64))[Y]
DATA = {
    "small fractions": (CLOUDS[:, :40] + 6) / 1e4,
    "square rows of small fractions": (CLOUDS + 6) / 1e4,
    "far tails": np.exp(2.5 * CLOUDS[:, :40]),
    "channels": np.stack([CLOUDS / 1e3, RNG.normal(size=(400, 64)) * 1e3], 1),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::anabranch.utils.notices.Notice")
@pytest.mark.parametrize("model", ["mlp", "dbn"])
@pytest.mark.parametrize("name", DATA)
def test_numbers_learn_from_an_array_as_from_a_table(name, model, tmp_path):
    x = DATA[name]
    np.savez(tmp_path / "a.npz", x=x, y=Y)
    pd.DataFrame(x.reshape(400, -1)).add_prefix("x").assign(label=Y).to_csv(tmp_path / "a.csv", index=False)
    for file in ("a.csv", "a.npz"):
        result = anabranch.fit(model, str(tmp_path / file), out=tmp_path / file[2:], progress=False)
        assert result.test_error < 0.2
    predictor = anabranch.Predictor.load(tmp_path / "npz")
    assert (predictor.predict(x) == predictor.predict(tmp_path / "a.npz")).all()
    assert (predictor.predict(x) == Y).mean() > 0.8


@pytest.mark.parametrize("shape", [(3, 8, 8), (3, 64), (64, 3)])
def test_channels_in_different_units_each_get_their_range(shape):
    axis = shape.index(3) + 1
    x = np.moveaxis(np.moveaxis(RNG.normal(size=(50, *shape)), axis, -1) * [1e-3, 1, 1e3], -1, axis)
    scaled = as_dataset((x, Y[:50]))[0].train.features.view(-1, *shape).movedim(axis, 0).flatten(1)
    torch.testing.assert_close(torch.stack(scaled.aminmax(dim=1)), torch.tensor([[0.0] * 3, [1.0] * 3]))


def test_small_last_row_is_no_row_of_totals():
    table = pd.DataFrame(CLOUDS / 1e4).add_prefix("x").assign(label=Y)
    assert as_dataset(table, test_fraction=0)[0].examples == 400


@pytest.mark.slow
def test_inverted_pictures_get_a_notice_and_usual_ones_do_not(tmp_path):
    digits = load_digits()
    pictures = (digits.images * 15.9).astype(np.uint8)
    anabranch.fit("mlp", (pictures[100:], digits.target[100:]), epochs=1, out=tmp_path, progress=False)
    predictor = anabranch.Predictor.load(tmp_path)
    for picture in pictures[:100]:
        predictor.predict(picture[None])
    with pytest.warns(Notice, match="much brighter than the training data"):
        predictor.predict(255 - pictures[:1])
