"""Tests of `anabranch sample`."""

import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest
import torch
from cli_helpers import error_message_of, train, write_data
from matplotlib import image
from safetensors import safe_open
from safetensors.torch import load_file

from anabranch.api.loading import load_trained_run
from anabranch.cli.main import main
from anabranch.cli.sample import choose_image_shape

Captured = pytest.CaptureFixture[str]
SHORT = ["--steps", "50"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sample")
    data = write_data(folder)
    assert train(data, folder / "dbn", "--epochs", "30", "--finetune-epochs", "30") == 0
    assert train(write_data(folder, "unlabelled.npz", y=None), folder / "stack") == 0
    assert train(data, folder / "gaussian", "--units", "gaussian", "--defaults", "plain", "--finetune-epochs", "0") == 0
    assert train(data, folder / "mlp", "--model", "mlp:16-4-3") == 0
    return folder


def run_sample(run: Path, out: Path, *options: str, steps: Sequence[str] = SHORT) -> dict[str, torch.Tensor]:
    assert main(["sample", str(run), *options, *steps, "--out", str(out / "pictures.png")]) == 0
    return load_file(out / "pictures.safetensors")


@pytest.mark.slow
def test_sample_writes_image_grid_and_tensor_file(folder: Path, tmp_path: Path, capsys: Captured) -> None:
    tensors = run_sample(folder / "dbn", tmp_path)
    assert set(tensors) == {"samples"}
    assert tensors["samples"].shape == (64, 16)
    assert 0 <= float(tensors["samples"].min()) <= float(tensors["samples"].max()) <= 1
    tiles = 8 * 4 + 7  # Eight images of 4 x 4 pixels with one-pixel gaps, before upscaling.
    assert image.imread(tmp_path / "pictures.png").shape[:2] == (900 // tiles * tiles,) * 2
    with safe_open(tmp_path / "pictures.safetensors", "pt") as file:
        assert json.loads(file.metadata()["anabranch"])["steps"] == 50
    lines = capsys.readouterr().out.splitlines()
    assert lines == [
        "64 chains of 50 Gibbs steps in layer 2 (8-6)",
        f"64 images in {tmp_path}/pictures.png, pixel values in pictures.safetensors",
    ]


def test_same_seed_gives_same_samples(folder: Path, tmp_path: Path) -> None:
    first, same = (run_sample(folder / "stack", tmp_path, "--count", "3")["samples"] for _ in range(2))
    other = run_sample(folder / "stack", tmp_path, "--count", "3", "--seed", "1")["samples"]
    assert first.shape == (3, 16)
    assert torch.equal(first, same)
    assert not torch.equal(first, other)


def test_class_conditional_samples_are_classified_as_requested_class(
    folder: Path, tmp_path: Path, capsys: Captured
) -> None:
    tensors = run_sample(folder / "dbn", tmp_path, "--class", "all", "--count", "40")
    network = load_trained_run(folder / "dbn").network
    assert network is not None
    assert tensors["labels"].tolist() == [0] * 40 + [1] * 40 + [2] * 40
    correct = network(tensors["samples"]).argmax(dim=1) == tensors["labels"]
    stdout = capsys.readouterr().out
    assert "Learning the label units of classes 0, 1, 2 from 48 examples" in stdout
    assert f"the run's classifier assigns {int(correct.sum())} of 120 images to the requested class" in stdout
    free = network(run_sample(folder / "dbn", tmp_path, "--count", "120")["samples"]).argmax(dim=1)
    assert int(correct.sum()) > int((free == tensors["labels"]).sum()) + 20
    for k in range(3):  # Every class is well above chance.
        assert correct[tensors["labels"] == k].double().mean() > 0.5


def test_class_option_labels_all_samples_with_that_class(folder: Path, tmp_path: Path) -> None:
    tensors = run_sample(folder / "dbn", tmp_path, "--class", "2", "--count", "5")
    assert tensors["labels"].tolist() == [2] * 5


@pytest.mark.slow
def test_sampling_from_first_layer_supports_binary_and_gaussian_units(folder: Path, tmp_path: Path) -> None:
    assert run_sample(folder / "dbn", tmp_path, "--layer", "1", "--count", "2")["samples"].shape == (2, 16)
    free = run_sample(folder / "gaussian", tmp_path, "--layer", "1", "--class", "1", "--count", "2")["samples"]
    assert torch.isfinite(free).all()
    shades = image.imread(tmp_path / "pictures.png")[..., 0]
    assert (float(shades.min()), float(shades.max())) == (0, 1)  # The minimum is black and the maximum is white.


def test_samples_are_written_to_run_directory_by_default(folder: Path) -> None:
    assert main(["sample", str(folder / "stack"), "--count", "1", *SHORT]) == 0
    assert (folder / "stack" / "samples.png").exists()
    assert (folder / "stack" / "samples.safetensors").exists()


@pytest.mark.slow
def test_sample_command_needs_the_training_data_only_for_class_conditional_samples(
    folder: Path, tmp_path: Path, capsys: Captured
) -> None:
    data = write_data(tmp_path, "gone.npz")
    assert train(data, tmp_path / "run") == 0
    Path(data).unlink()
    capsys.readouterr()
    assert run_sample(tmp_path / "run", tmp_path, "--count", "1")["samples"].shape == (1, 16)
    assert "cannot read the run's data" in capsys.readouterr().out
    assert "The run's data are no longer at" in error_message_of(
        capsys, 2, "sample", str(tmp_path / "run"), "--class", "1"
    )
    moved = write_data(tmp_path, "moved.npz")
    assert run_sample(tmp_path / "run", tmp_path, "--class", "1", "--data", moved)["labels"].tolist() == [1] * 64


@pytest.mark.parametrize(
    ("inputs", "known", "shape"),
    [
        (64, None, (8, 8)),
        (64, (4, 16), (4, 16)),
        (10, None, (1, 10)),
        (60, (3, 4, 5), (3, 4, 5)),
        (40, (2, 4, 5), (1, 40)),
    ],
)
def test_generated_images_of_unknown_shape_are_drawn_as_square_or_row(
    inputs: int, known: tuple[int, ...] | None, shape: tuple[int, ...]
) -> None:
    assert choose_image_shape(inputs, known) == shape


@pytest.mark.slow
def test_samples_of_rgb_data_are_drawn_in_color(tmp_path: Path) -> None:
    x = np.zeros((40, 3, 4, 5), np.uint8)
    x[:, 1] = 255  # green
    np.savez(tmp_path / "green.npz", x=x)
    assert train(str(tmp_path / "green.npz"), tmp_path / "run", "--model", "dbn:60-4", "--epochs", "100") == 0
    assert run_sample(tmp_path / "run", tmp_path, "--count", "2")["samples"].shape == (2, 60)
    pixels = image.imread(tmp_path / "pictures.png")
    assert pixels.shape[:2] == (4 * 81, 11 * 81)  # Two images of 5 x 4 pixels and a gap, upscaled.
    red, green, blue = pixels[0, 0, :3]
    assert green > 0.8 > 0.2 > max(red, blue)


def test_standardized_samples_are_drawn_in_original_pixel_scale(tmp_path: Path) -> None:
    x = np.random.default_rng(0).integers(0, 20, (80, 4, 4)).astype(np.uint8)
    x[:, :, 2:] += 200  # The right half is bright, which standardization removes.
    np.savez(tmp_path / "halves.npz", x=x)
    options = "--model", "dbn:16-4", "--units", "gaussian", "--scale", "standard", "--learning-rate", "0.001"
    assert train(str(tmp_path / "halves.npz"), tmp_path / "run", *options) == 0
    tensors = run_sample(tmp_path / "run", tmp_path, "--count", "1")["samples"]
    assert tensors.abs().max() < 10  # The tensor file keeps the standardized values.
    shades = image.imread(tmp_path / "pictures.png")[::225, ::225, 0]
    assert shades.shape == (4, 4)
    assert shades[:, :2].max() < 0.2 < 0.8 < shades[:, 2:].min()


def test_invalid_sample_options_give_usage_errors(folder: Path, capsys: Captured) -> None:
    def usage_error(run: str, *options: str) -> str:
        return error_message_of(capsys, 2, "sample", str(folder / run), *options)

    assert "its model mlp:16-4-3 is not generative" in usage_error("mlp")
    assert "--layer must be from 1 to 2 for" in usage_error("dbn", "--layer", "3")
    assert "--count must be 1 or more, not 0" in usage_error("dbn", "--count", "0")
    assert "--steps must be 1 or more, not -1" in usage_error("dbn", "--steps", "-1")
    assert "Choose one of 0, 1, 2, or all" in usage_error("dbn", "--class", "3")
    assert "Choose one of 0, 1, 2, or all" in usage_error("dbn", "--class", "any")
    assert "--class requires labeled data" in usage_error("stack", "--class", "0")
    assert "Use --out here.png" in usage_error("dbn", "--out", "here.jpg")
    for name in ("model", "pictures"):
        stem = folder / "dbn" / name
        message = usage_error("dbn", "--out", f"{stem}.png")
        assert f"--out {stem}.png would overwrite {stem}.safetensors, which is part of the run" in message
    assert "No run found in" in usage_error("nowhere")


def test_sample_help_shows_example_and_citation(capsys: Captured) -> None:
    assert main(["sample", "--help"]) == 0
    stdout = capsys.readouterr().out
    assert "anabranch sample RUN --class 3" in stdout
    assert "Hinton, Osindero & Teh 2006" in stdout
