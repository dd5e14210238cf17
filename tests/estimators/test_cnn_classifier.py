"""`CNNClassifier`: pictures in every form, the bits of `anabranch train --model cnn`, and how it goes on."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from estimators_data import Array
from safetensors.torch import load_file
from scipy.sparse import csr_matrix
from sklearn.base import clone
from sklearn.model_selection import cross_val_score

from anabranch import CNNClassifier
from anabranch.cli.main import main
from anabranch.data import load
from anabranch.strategies import Averaging
from anabranch.utils.notices import Notice

_CHANCE = np.random.RandomState(3)
NUMBERS = np.arange(90) % 3
PICTURES = np.clip(_CHANCE.normal(0.3, 0.1, (90, 8, 8)), 0, 1).astype(np.float32)
for _number, _picture in zip(NUMBERS, PICTURES, strict=True):
    _picture[2 * _number + 1 : 2 * _number + 3, 1:7] += 0.4  # a bar, lower from class to class
ROWS = PICTURES.reshape(90, 64)
NAMES = np.array(["high", "middle", "low"])[NUMBERS]
CNN = CNNClassifier("conv4@3-max2-8", max_iter=4, batch_size=10, random_state=5)


def assert_same_bits(one: CNNClassifier, other: CNNClassifier) -> None:
    for mine, its in zip([*one.coefs_, *one.intercepts_], [*other.coefs_, *other.intercepts_], strict=True):
        np.testing.assert_array_equal(mine, its)


@pytest.mark.parametrize(
    "options",
    [
        {"layers": None},
        {"layers": "local3@3s2-norm3-12", "activation": "tanh", "dtype": "float64"},
        {"layers": "conv4@3-avg2-dropout0.1", "solver": "adam", "learning_rate": 0.01, "workers": 2},
        {"layers": ""},
    ],
    ids=str,
)
def test_it_tells_pictures_apart(options: dict[str, Any]) -> None:
    fitted = clone(CNN).set_params(max_iter=15, **options).fit(PICTURES, NAMES)
    assert fitted.score(PICTURES, NAMES) > 0.95
    np.testing.assert_allclose(fitted.predict_proba(PICTURES).sum(1), 1, atol=1e-6)


def test_pictures_in_every_form_are_the_same_pictures() -> None:
    fitted = clone(CNN).fit(ROWS, NAMES)
    assert (fitted.image_shape_, fitted.n_features_in_) == ((1, 8, 8), 64)
    assert fitted.model_ == "cnn:1x8x8-conv4@3-max2-8-3"
    assert [each.shape for each in fitted.coefs_] == [(4, 1, 3, 3), (36, 8), (8, 3)]
    for x in (PICTURES, PICTURES[:, None], torch.from_numpy(PICTURES), PICTURES.tolist(), csr_matrix(ROWS)):
        assert_same_bits(fitted, clone(CNN).fit(x, NAMES))
        np.testing.assert_allclose(fitted.predict_proba(x), fitted.predict_proba(ROWS), atol=1e-6)


def test_shapes_are_said_where_nothing_tells_them() -> None:
    wide = clone(CNN).set_params(image_shape=(4, 16)).fit(ROWS, NAMES)
    assert wide.image_shape_ == (1, 4, 16)
    assert_same_bits(wide, clone(CNN).fit(ROWS.reshape(90, 4, 16), NAMES))
    colour = clone(CNN).fit(ROWS.reshape(90, 4, 4, 4), NAMES)
    assert_same_bits(colour, clone(CNN).set_params(image_shape=(-1, 4, 4)).fit(ROWS, NAMES))


def as_array(rows: Any) -> Array:
    return np.asarray(rows.take(torch.arange(len(rows))).x)


@pytest.mark.parametrize(
    ("layers", "options", "parameters"),
    [
        ("conv4@3-max2-16-dropout0.5", [], {}),
        (
            "conv4@3p1-max3s2",
            ["--augment", "rotate=10,shift=1", "--workers", "2", "--every", "4", "--penalty", "0.1"],
            {"augment": "rotate=10,shift=1", "workers": 2, "alpha": 0.1},
        ),
    ],
    ids=["one worker", "augmented, two workers"],
)
def test_it_is_the_same_training_as_the_command(
    layers: str, options: list[str], parameters: dict[str, Any], tmp_path: Path
) -> None:
    common = ["--data", "digits", "--batch-size", "50", "--seed", "7", "--threads", "1", "--early-epochs", "0"]
    model = ["--model", f"cnn:8x8-{layers}-10", "--epochs", "2"]
    assert main(["train", *common, *model, *options, "--out", str(tmp_path / "run")]) == 0
    data = load("digits", seed=7)
    labels = data.train.take(torch.arange(len(data.train))).y
    strategy = Averaging(every=4) if "workers" in parameters else "averaging"
    fitted = CNNClassifier(layers, max_iter=2, batch_size=50, random_state=7, strategy=strategy, **parameters)
    fitted.fit(as_array(data.train), labels)
    kept = load_file(tmp_path / "run" / "model.safetensors")
    learnt = [*(w.T if w.ndim == 2 else w for w in fitted.coefs_), *fitted.intercepts_]
    assert len(kept) == len(learnt)
    for mine in learnt:
        assert any(np.array_equal(mine, its) for its in kept.values())


def test_partial_fits_give_the_bits_of_a_fit() -> None:
    augmented = clone(CNN).set_params(augment="shift=1", schedule="constant", workers=2)
    whole, parts = clone(augmented).fit(PICTURES, NAMES), clone(augmented)
    for _ in range(4):
        parts.partial_fit(PICTURES, NAMES, classes=np.unique(NAMES))
    assert_same_bits(whole, parts)


def test_sparse_pictures_are_augmented_alike() -> None:
    augmented = clone(CNN).set_params(augment="digits,shift=1")
    assert_same_bits(clone(augmented).fit(ROWS, NAMES), clone(augmented).fit(csr_matrix(ROWS), NAMES))
    assert not np.array_equal(clone(augmented).fit(ROWS, NAMES).coefs_[0], clone(CNN).fit(ROWS, NAMES).coefs_[0])


def test_a_file_keeps_it(tmp_path: Path) -> None:
    fitted = clone(CNN).fit(PICTURES, NAMES)
    fitted.save(tmp_path / "cnn.safetensors")
    again = CNNClassifier.load(tmp_path / "cnn.safetensors")
    np.testing.assert_array_equal(again.predict_proba(PICTURES), fitted.predict_proba(PICTURES))
    assert_same_bits(fitted.partial_fit(PICTURES, NAMES), again.partial_fit(PICTURES, NAMES))


def test_it_goes_on_and_stops_early() -> None:
    fitted = clone(CNN).set_params(warm_start=True, early_stopping=True, validation_fraction=0.2)
    first = fitted.fit(PICTURES, NAMES).best_validation_score_
    assert fitted.fit(PICTURES, NAMES).best_validation_score_ >= first
    assert len(fitted.loss_curve_) == 8
    with pytest.raises(ValueError, match=r"goes on with cnn:1x8x8-conv4@3-max2-8-3, not cnn:1x8x8-4-3: leave layers"):
        fitted.set_params(layers="4").fit(PICTURES, NAMES)


def test_several_labels_and_searches() -> None:
    several = np.stack([NUMBERS == 0, NUMBERS > 0], axis=1).astype(int)
    assert clone(CNN).set_params(max_iter=15).fit(PICTURES, several).score(PICTURES, several) > 0.9
    wider = clone(CNN).set_params(layers="conv8@3-max2-32", max_iter=20)
    assert cross_val_score(wider, PICTURES, NAMES, cv=2).min() > 0.9


WRONG: list[tuple[dict[str, Any], tuple[int, ...], str]] = [
    ({}, (576, 10), r"rows of 10 features, and .* give image_shape=\(height, width\) or \(channels.*, or use MLPC"),
    ({}, (30, 192), r"give image_shape=\(3, 8, 8\), or"),
    ({}, (90, 8, 8, 1), "but those of X are 8 x 8 x 1: move the channels to the front, as numpy.moveaxis"),
    ({}, (90, 2, 2, 4, 4), r"X has 5 dimensions: give \[n, height, width\] or"),
    ({"image_shape": (8, 9)}, (90, 64), r"image_shape is \(8, 9\), but X has 64 features: give the shape"),
    ({"image_shape": (4, 16)}, (90, 8, 8), r"image_shape is \(4, 16\), but X has pictures \(1, 8, 8\): leave"),
    ({"image_shape": 8}, (90, 64), r"image_shape is 8: give \(height, width\) or"),
    ({"layers": (8, 8)}, (90, 64), r"layers is \(8, 8\): give a text, such as 'conv"),
    ({"layers": "conv8"}, (90, 64), r"layers is 'conv8': part 1, 'conv8' is no layer: write conv32@5, "),
    ({"layers": "8x8-conv8@3"}, (90, 64), r"the shape of the pictures goes into image_shape\."),
    ({"layers": "conv8@9"}, (90, 64), r"conv8@9, has filters of 9 by 9 pixels, but what it gets is 8 by 8: use"),
    ({"augment": "shift=8"}, (90, 64), r"augment would move pictures of 8 x 8 pixels by up to 8, out of sight: use"),
    ({"augment": "shft=1"}, (90, 64), r"unknown term of augment 'shft': did you mean 'shift'\?"),
    ({"augment": True}, (90, 64), r"augment is True: give a text, such as 'digits'"),
]


@pytest.mark.parametrize(("parameters", "shape", "sentence"), WRONG, ids=lambda each: str(each)[:40])
def test_what_cannot_be_is_one_sentence(parameters: dict[str, Any], shape: tuple[int, ...], sentence: str) -> None:
    x = np.resize(PICTURES, shape)
    with pytest.raises(ValueError, match=sentence) as caught:
        clone(CNN).set_params(**parameters).fit(x, np.resize(NAMES, len(x)))
    assert "\n" not in str(caught.value)
    assert "--" not in str(caught.value)


def test_pictures_of_another_shape_are_not_what_it_has_learnt() -> None:
    fitted = clone(CNN).fit(PICTURES, NAMES)
    with pytest.raises(ValueError, match=r"X has pictures \(1, 4, 16\), but fit saw \(1, 8, 8\): give the same"):
        fitted.predict(PICTURES.reshape(90, 4, 16))
    with pytest.raises(ValueError, match=r"X has pictures \(1, 4, 16\), but fit saw \(1, 8, 8\): give the same"):
        fitted.set_params(warm_start=True, image_shape=(4, 16)).fit(ROWS, NAMES)


def test_outputs_among_the_layers_are_told() -> None:
    with pytest.warns(Notice, match="layers ends with 3 units, as many as there are classes: the outputs come after"):
        clone(CNN).set_params(layers="conv4@3-3").fit(PICTURES, NAMES)


def test_bytes_are_to_be_scaled_as_pictures() -> None:
    with pytest.warns(Notice, match=r"^X runs from 0 to 255, .*: bring all pixels to \[0, 1\] alike, as X / 255 does"):
        clone(CNN).fit((PICTURES / PICTURES.max() * 255).astype(np.uint8), NAMES)
