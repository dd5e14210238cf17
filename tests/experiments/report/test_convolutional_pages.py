"""HTML reports of convolutional networks: filters, feature maps and misclassified examples."""

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from PIL import Image
from report_helpers import EVIL, write_run
from safetensors.numpy import load_file, save_file
from torch import nn

import anabranch
from anabranch.api.report.html import render_html
from anabranch.api.report.layers import NEGATIVE_COLOR, POSITIVE_COLOR, ZERO_COLOR
from anabranch.api.report.page import Picture, Section
from anabranch.experiments.report.render import build_page

GRAY_FILTERS = [[[[1.0, 0.0], [0.0, -1.0]]], [[[-4.0, 0.0], [0.0, 4.0]]]]  # [2, 1, 2, 2]


def layers_of(folder: Path) -> Section:
    return next(section for section in build_page(folder).sections if section.name == "layers")


def picture(section: Section, title: str) -> Picture:
    (match,) = [part for part in section.parts if isinstance(part, Picture) and part.title == title]
    return match


def pixels(of: Picture) -> NDArray[np.uint8]:
    with Image.open(io.BytesIO(of.png)) as image:
        return np.asarray(image)


def write_convolutional(folder: Path, filters: Any, *, module: str = "Conv2d") -> Path:
    """Write a run whose first layer has `filters`. Its second layer has 16 inputs, the same as the pixel count."""
    write_run(folder)
    weights = {"network.1.weight": np.array(filters, np.float32), "network.0.weight": np.ones((3, 16), np.float32)}
    save_file(weights, folder / "model.safetensors")
    maps = np.array([[[0.0, 2.0], [1.0, 0.0]], [[0.0, -1.0], [0.0, 0.0]]], np.float32)
    images = load_file(folder / "pictures.safetensors")
    tensors = {name: images[name] for name in ("originals", "mistakes")}
    save_file(tensors | {"maps.1": maps}, folder / "pictures.safetensors")
    layer = {"layer": 1, "modules": [module, "Tanh"], "shape": [5, 2, 2], "maps": [4, 1]}
    evaluation = json.loads((folder / "evaluation.json").read_text())
    evaluation |= {"first_layer": "1.weight", "convolutions": 1, "feature_maps": [layer]}
    (folder / "evaluation.json").write_text(json.dumps(evaluation))
    return folder


def test_grayscale_filters_are_colored_by_sign(tmp_path: Path) -> None:
    section = layers_of(write_convolutional(tmp_path / "run", GRAY_FILTERS))
    assert [part.title for part in section.parts if isinstance(part, Picture)] == [
        "Filters of layer 1", "Test example", "Feature maps of layer 1"
    ]  # fmt: skip
    filters = picture(section, "Filters of layer 1")
    assert filters.numbers is not None
    assert filters.numbers.rows == (("1", "5.657", "-4", "4"), ("0", "1.414", "-1", "1"))  # largest norm first
    rgb = pixels(filters)[..., :3].tolist()
    assert [rgb[y][x] for y, x in ((0, 0), (0, 1), (1, 1))] == [[*NEGATIVE_COLOR], [*ZERO_COLOR], [*POSITIVE_COLOR]]
    assert [rgb[y][x] for y, x in ((0, 3), (0, 4), (1, 4))] == [[*POSITIVE_COLOR], [*ZERO_COLOR], [*NEGATIVE_COLOR]]


def test_three_channel_filters_are_shown_in_rgb(tmp_path: Path) -> None:
    filters = [[[[1.0, 0.0]], [[-1.0, 0.0]], [[0.0, 0.5]]]]  # red without green; a little blue
    rgba = pixels(picture(layers_of(write_convolutional(tmp_path / "run", filters)), "Filters of layer 1"))
    assert rgba[0, :, :3].tolist() == [[255, 0, 128], [128, 128, 191]]


def test_four_channel_filters_are_not_shown(tmp_path: Path) -> None:
    section = layers_of(write_convolutional(tmp_path / "run", np.ones((2, 4, 3, 3))))
    assert [part.title for part in section.parts if isinstance(part, Picture)] == [
        "Test example", "Feature maps of layer 1"
    ]  # fmt: skip


def test_feature_maps_of_a_layer_share_one_color_scale(tmp_path: Path) -> None:
    maps = picture(layers_of(write_convolutional(tmp_path / "run", GRAY_FILTERS)), "Feature maps of layer 1")
    assert maps.note.startswith("The 2 most active of 5 maps, 2 by 2 pixels each, after Conv2d and Tanh.")
    assert maps.numbers is not None
    assert maps.numbers.rows == (("4", "2.236", "0", "2"), ("1", "1", "-1", "0"))
    rgb = pixels(maps)[..., :3]
    assert rgb[0, 1].tolist() == [*POSITIVE_COLOR]
    assert rgb[0, 4].tolist() == pytest.approx(np.mean([ZERO_COLOR, NEGATIVE_COLOR], axis=0), abs=0.5)  # half as much


def test_module_names_are_html_escaped(tmp_path: Path) -> None:
    html = render_html(build_page(write_convolutional(tmp_path / "run", GRAY_FILTERS, module=EVIL)))
    assert EVIL not in html
    assert "after &lt;script&gt;" in html


def test_report_omits_layer_visualizations_for_a_cnn_trained_with_release_0_1_0(tmp_path: Path) -> None:
    folder = write_convolutional(tmp_path / "run", GRAY_FILTERS)
    for name in ("evaluation.json", "pictures.safetensors"):
        (folder / name).unlink()
    assert "layers" not in {section.name for section in build_page(folder).sections}


@pytest.mark.parametrize("channels", [1, 3])
def test_report_shows_convolution_filters_of_a_model_that_unflattens_its_input(channels: int, tmp_path: Path) -> None:
    """Only the module knows the image shape."""
    torch.manual_seed(0)  # With other weights, all 8 test examples may be classified correctly.
    rng = np.random.default_rng(0)
    x, y = rng.random((40, channels * 36), np.float32), rng.integers(0, 2, 40)
    network = nn.Sequential(
        nn.Unflatten(1, (channels, 6, 6)), nn.Conv2d(channels, 4, 3), nn.ReLU(), nn.Flatten(), nn.Linear(64, 2)
    )
    anabranch.fit(network, (x, y), epochs=1, out=tmp_path / "run", progress=False)
    page = build_page(tmp_path / "run")
    section = layers_of(tmp_path / "run")
    assert [part.title for part in section.parts if isinstance(part, Picture)] == [
        "Filters of layer 1", "Test example", "Feature maps of layer 1"
    ]  # fmt: skip
    (mistakes,) = [
        part for part in next(s for s in page.sections if s.name == "mistakes").parts if hasattr(part, "tags")
    ]
    with Image.open(io.BytesIO(mistakes.tags[0].png)) as image:
        assert (image.size, len(image.getbands())) == ((6, 6), channels)
    tensors = load_file(tmp_path / "run/pictures.safetensors")
    values = torch.from_numpy(tensors["originals"][0].reshape(6, 6, channels).astype(np.float32) / 255).movedim(2, 0)
    maps = network[:3](values.reshape(1, -1))[0]
    chosen = json.loads((tmp_path / "run/evaluation.json").read_text())["feature_maps"][0]["maps"]
    assert torch.allclose(
        maps[chosen], torch.from_numpy(tensors["maps.1"]), atol=0.02
    )  # The images are stored as uint8.
