"""`CNNClassifier`: input forms, equivalence with `anabranch train --model cnn`, and continued training."""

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

_RNG = np.random.RandomState(3)
NUMBERS = np.arange(90) % 3
IMAGES = np.clip(_RNG.normal(0.3, 0.1, (90, 8, 8)), 0, 1).astype(np.float32)
for _number, _image in zip(NUMBERS, IMAGES, strict=True):
    _image[2 * _number + 1 : 2 * _number + 3, 1:7] += 0.4  # a bar whose height depends on the class
ROWS = IMAGES.reshape(90, 64)
NAMES = np.array(["high", "middle", "low"])[NUMBERS]
CNN = CNNClassifier("conv4@3-max2-8", max_iter=4, batch_size=10, random_state=5)


def assert_bitwise_equal(one: CNNClassifier, other: CNNClassifier) -> None:
    for actual, reference in zip([*one.coefs_, *one.intercepts_], [*other.coefs_, *other.intercepts_], strict=True):
        np.testing.assert_array_equal(actual, reference)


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
@pytest.mark.slow
def test_cnn_learns_to_classify_images_with_various_layers(options: dict[str, Any]) -> None:
    fitted = clone(CNN).set_params(max_iter=15, **options).fit(IMAGES, NAMES)
    assert fitted.score(IMAGES, NAMES) > 0.95
    np.testing.assert_allclose(fitted.predict_proba(IMAGES).sum(1), 1, atol=1e-6)


@pytest.mark.slow
def test_fitted_weights_do_not_depend_on_the_format_of_the_input_images() -> None:
    fitted = clone(CNN).fit(ROWS, NAMES)
    assert (fitted.image_shape_, fitted.n_features_in_) == ((1, 8, 8), 64)
    assert fitted.model_ == "cnn:1x8x8-conv4@3-max2-8-3"
    assert [each.shape for each in fitted.coefs_] == [(4, 1, 3, 3), (36, 8), (8, 3)]
    for x in (IMAGES, IMAGES[:, None], torch.from_numpy(IMAGES), IMAGES.tolist(), csr_matrix(ROWS)):
        assert_bitwise_equal(fitted, clone(CNN).fit(x, NAMES))
        np.testing.assert_allclose(fitted.predict_proba(x), fitted.predict_proba(ROWS), atol=1e-6)


@pytest.mark.slow
def test_passing_image_shape_is_equivalent_to_reshaping_the_input() -> None:
    wide = clone(CNN).set_params(image_shape=(4, 16)).fit(ROWS, NAMES)
    assert wide.image_shape_ == (1, 4, 16)
    assert_bitwise_equal(wide, clone(CNN).fit(ROWS.reshape(90, 4, 16), NAMES))
    color = clone(CNN).fit(ROWS.reshape(90, 4, 4, 4), NAMES)
    assert_bitwise_equal(color, clone(CNN).set_params(image_shape=(-1, 4, 4)).fit(ROWS, NAMES))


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
@pytest.mark.slow
def test_fit_gives_the_same_weights_as_the_train_command(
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
    saved = load_file(tmp_path / "run" / "model.safetensors")
    fitted_weights = [*(w.T if w.ndim == 2 else w for w in fitted.coefs_), *fitted.intercepts_]
    assert len(saved) == len(fitted_weights)
    for actual in fitted_weights:
        assert any(np.array_equal(actual, reference) for reference in saved.values())


def test_repeated_partial_fit_is_bitwise_identical_to_fit() -> None:
    augmented = clone(CNN).set_params(augment="shift=1", schedule="constant", workers=2)
    full_fit, incremental = clone(augmented).fit(IMAGES, NAMES), clone(augmented)
    for _ in range(4):
        incremental.partial_fit(IMAGES, NAMES, classes=np.unique(NAMES))
    assert_bitwise_equal(full_fit, incremental)


@pytest.mark.slow
def test_sparse_and_dense_images_are_augmented_identically() -> None:
    augmented = clone(CNN).set_params(augment="digits,shift=1")
    assert_bitwise_equal(clone(augmented).fit(ROWS, NAMES), clone(augmented).fit(csr_matrix(ROWS), NAMES))
    assert not np.array_equal(clone(augmented).fit(ROWS, NAMES).coefs_[0], clone(CNN).fit(ROWS, NAMES).coefs_[0])


def test_saved_and_loaded_cnn_predicts_and_trains_identically(tmp_path: Path) -> None:
    fitted = clone(CNN).fit(IMAGES, NAMES)
    fitted.save(tmp_path / "cnn.safetensors")
    again = CNNClassifier.load(tmp_path / "cnn.safetensors")
    np.testing.assert_array_equal(again.predict_proba(IMAGES), fitted.predict_proba(IMAGES))
    assert_bitwise_equal(fitted.partial_fit(IMAGES, NAMES), again.partial_fit(IMAGES, NAMES))


def test_warm_start_continues_training_and_raises_if_the_layers_changed() -> None:
    fitted = clone(CNN).set_params(warm_start=True, early_stopping=True, validation_fraction=0.2)
    first = fitted.fit(IMAGES, NAMES).best_validation_score_
    assert fitted.fit(IMAGES, NAMES).best_validation_score_ >= first
    assert len(fitted.loss_curve_) == 8
    with pytest.raises(ValueError, match=r"fitted model cnn:1x8x8-conv4@3-max2-8-3, got cnn:1x8x8-4-3\. Restore"):
        fitted.set_params(layers="4").fit(IMAGES, NAMES)


@pytest.mark.slow
def test_cnn_supports_multilabel_targets_and_cross_validation() -> None:
    multilabel = np.stack([NUMBERS == 0, NUMBERS > 0], axis=1).astype(int)
    assert clone(CNN).set_params(max_iter=15).fit(IMAGES, multilabel).score(IMAGES, multilabel) > 0.9
    wider = clone(CNN).set_params(layers="conv8@3-max2-32", max_iter=20)
    assert cross_val_score(wider, IMAGES, NAMES, cv=2).min() > 0.9


INVALID: list[tuple[dict[str, Any], tuple[int, ...], str]] = [
    ({}, (576, 10), r"from 10 features\. Pass image_shape=\(height, width\) or \(channels.*, or use MLPC"),
    ({}, (30, 192), r"Pass image_shape=\(3, 8, 8\), or"),
    ({}, (90, 8, 8, 1), "images of X are 8 x 8 x 1. Move the channels first, for example with numpy.moveaxis"),
    ({}, (90, 2, 2, 4, 4), r"X has 5 dimensions\. Pass images of shape \[n, height, width\] or"),
    ({"image_shape": (8, 9)}, (90, 64), r"image_shape=\(8, 9\) does not match the 64 features of X"),
    ({"image_shape": (4, 16)}, (90, 8, 8), r"image_shape is \(4, 16\), but X has images of shape \(1, 8, 8\)"),
    ({"image_shape": 8}, (90, 64), r"image_shape must be \(height, width\) or .*, got 8"),
    ({"layers": (8, 8)}, (90, 64), r"layers must be a string such as 'conv.*, got \(8, 8\)"),
    ({"layers": "conv8"}, (90, 64), r"Invalid layers 'conv8': .*item 1 .*not a valid layer.* conv32@5, "),
    ({"layers": "8x8-conv8@3"}, (90, 64), r"includes an image shape\. Pass the shape as image_shape"),
    ({"layers": "conv8@9"}, (90, 64), r"conv8@9.* 9x9 filters are larger than its 8x8 input"),
    ({"augment": "shift=8"}, (90, 64), r"augment would shift images of 8 x 8 pixels by up to 8 pixels, completely out"),
    ({"augment": "shft=1"}, (90, 64), r"Unknown augment transform 'shft'\. Did you mean 'shift'\?"),
    ({"augment": True}, (90, 64), r"augment must be a string such as 'digits'.*, got True"),
]


@pytest.mark.parametrize(("parameters", "shape", "message"), INVALID, ids=lambda each: str(each)[:40])
def test_invalid_parameter_or_input_shape_raises_one_line_value_error(
    parameters: dict[str, Any], shape: tuple[int, ...], message: str
) -> None:
    x = np.resize(IMAGES, shape)
    with pytest.raises(ValueError, match=message) as caught:
        clone(CNN).set_params(**parameters).fit(x, np.resize(NAMES, len(x)))
    assert "\n" not in str(caught.value)
    assert "--" not in str(caught.value)


def test_image_shape_different_from_fit_raises_value_error() -> None:
    fitted = clone(CNN).fit(IMAGES, NAMES)
    with pytest.raises(ValueError, match=r"X has images of shape \(1, 4, 16\), but .* fitted on shape \(1, 8, 8\)"):
        fitted.predict(IMAGES.reshape(90, 4, 16))
    with pytest.raises(ValueError, match=r"X has images of shape \(1, 4, 16\), but .* fitted on shape \(1, 8, 8\)"):
        fitted.set_params(warm_start=True, image_shape=(4, 16)).fit(ROWS, NAMES)


def test_warns_when_the_last_hidden_layer_size_equals_the_number_of_classes() -> None:
    with pytest.warns(Notice, match="layers ends with 3 units, which equals the number of classes"):
        clone(CNN).set_params(layers="conv4@3-3").fit(IMAGES, NAMES)


def test_unscaled_uint8_images_trigger_a_warning() -> None:
    with pytest.warns(Notice, match=r"^The values of X range from 0 to 255, .*: scale all pixels .* X / 255"):
        clone(CNN).fit((IMAGES / IMAGES.max() * 255).astype(np.uint8), NAMES)
