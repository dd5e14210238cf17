"""Images and evaluation files that a run writes for its HTML report."""

import json
from pathlib import Path
from typing import cast

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save
from torch import nn

from anabranch.api.report.layers import read_layer_weights
from anabranch.api.report.records import Run
from anabranch.data import Dataset, load
from anabranch.models import DBN
from anabranch.objectives.evaluation.classification import evaluate_classifier
from anabranch.training.report_assets import (
    SHOWN_EXAMPLES,
    get_display_range,
    make_layer_images,
    to_uint8_images,
    write_report_assets,
)
from anabranch.training.run_directory import RunDirectory


@pytest.fixture(scope="module")
def dataset() -> Dataset:
    return load("digits")


@pytest.fixture(scope="module")
def dbn() -> DBN:
    return DBN([64, 20, 10], std=0.3, generator=torch.Generator().manual_seed(0))


def test_report_assets_of_a_dbn_classifier_include_images_and_evaluation_json(
    dataset: Dataset, dbn: DBN, tmp_path: Path
) -> None:
    result = evaluate_classifier(dbn.classifier(10), dataset.test.chunks(100))
    write_report_assets(RunDirectory(tmp_path), dataset, dbn, result, torch.float32, 0)
    images = load_file(tmp_path / "pictures.safetensors")
    assert set(images) == {
        "mistakes", "originals", "reconstructions.1", "reconstructions.2", "samples.1", "samples.2"
    }  # fmt: skip
    assert all(image.dtype == torch.uint8 and image.shape[1:] == (8, 8) for image in images.values())
    assert {len(image) for name, image in images.items() if name != "mistakes"} == {SHOWN_EXAMPLES}
    content = json.loads((tmp_path / "evaluation.json").read_text())
    assert (content["image_shape"], content["gibbs_steps"]) == ([8, 8], 100)
    assert sum(map(sum, content["confusion"])) == content["examples"] == len(dataset.test)
    row = content["mistakes"][0]["row"]
    pixels = (255 * dataset.test.take(torch.tensor([row])).x).round().view(8, 8)
    assert torch.equal(images["mistakes"][0], pixels.to(torch.uint8))


def test_image_file_is_byte_identical_for_the_same_seed(dataset: Dataset, dbn: DBN, tmp_path: Path) -> None:
    for name, seed in (("a", 0), ("b", 0), ("c", 1)):
        (tmp_path / name).mkdir()
        write_report_assets(RunDirectory(tmp_path / name), dataset, dbn, None, torch.float32, seed)
    a, b, c = ((tmp_path / name / "pictures.safetensors").read_bytes() for name in "abc")
    assert a == b != c


def test_reconstruction_images_match_the_dbn_reconstructions(dataset: Dataset, dbn: DBN) -> None:
    x = dataset.test.take(torch.arange(5)).x
    images = make_layer_images(dbn, x, 0)
    assert torch.equal(images["reconstructions.2"], dbn.reconstruct(x))
    assert torch.equal(images["reconstructions.1"], dbn.layers[0].visible_mean(dbn.layers[0](x)))
    assert all(float(image.min()) >= 0 and float(image.max()) <= 1 for image in images.values())


def test_samples_of_a_saturated_rbm_follow_its_visible_biases() -> None:
    dbn = DBN([4, 3], std=0.0)
    dbn.layers[0].visible_bias.copy_(torch.tensor([50.0, -50.0, 50.0, -50.0]))
    sampled = make_layer_images(dbn, torch.rand(2, 4, generator=torch.Generator().manual_seed(0)), 0)["samples.1"]
    assert sampled.round().tolist() == [[1.0, 0.0, 1.0, 0.0]] * 2


def test_dbn_report_images_omit_generated_samples_when_sampling_is_disabled() -> None:
    dbn = DBN([4, 3, 2], std=0.1)
    x = torch.rand(2, 4, generator=torch.Generator().manual_seed(0))
    unsampled, sampled = make_layer_images(dbn, x, 0, sampled=False), make_layer_images(dbn, x, 0)
    assert sorted(unsampled) == ["reconstructions.1", "reconstructions.2"]
    assert all(torch.equal(unsampled[name], sampled[name]) for name in unsampled)


def test_values_are_scaled_from_the_display_range_to_uint8() -> None:
    assert get_display_range(torch.tensor([0.2, 0.7])) == (0.0, 1.0)
    assert get_display_range(torch.tensor([-2.0, 6.0])) == (-2.0, 6.0)
    scaled = to_uint8_images({"x": torch.tensor([[-2.0, 2.0, 6.0, 99.0]])}, (2, 2), (-2.0, 6.0))["x"]
    assert scaled.tolist() == [[[0, 128], [255, 255]]]


def test_color_images_are_stored_channels_last(tmp_path: Path) -> None:
    x = np.zeros((10, 3, 4, 5), np.uint8)
    x[:, 1] = 200  # green
    np.savez(tmp_path / "a.npz", x=x, y=np.arange(10) % 2)
    dataset = load(str(tmp_path / "a.npz"))
    assert (dataset.image_shape, dataset.shape) == (None, (3, 4, 5))
    write_report_assets(RunDirectory(tmp_path), dataset, DBN([60, 2]), None, torch.float32, 0)
    originals = load_file(tmp_path / "pictures.safetensors")["originals"]
    assert originals.shape == (2, 4, 5, 3)
    assert originals[1, 3, 4].tolist() == [0, 200, 0]


def test_standardized_inputs_are_shown_with_their_original_pixel_values(dataset: Dataset, tmp_path: Path) -> None:
    for scale in ("auto", "standard"):
        (tmp_path / scale).mkdir()
        write_report_assets(
            RunDirectory(tmp_path / scale), load("digits", scale=scale), DBN([64, 2]), None, torch.float32, 0
        )
    plain, standard = (
        load_file(tmp_path / scale / "pictures.safetensors")["originals"] for scale in ("auto", "standard")
    )
    assert (plain.int() - standard.int()).abs().max() <= 1


def test_report_shows_the_first_layer_in_module_order_not_alphabetical_order(dataset: Dataset, tmp_path: Path) -> None:
    """The safetensors file stores its tensors in alphabetical order."""

    class Named(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.lower, self.act, self.head = nn.Linear(64, 30), nn.ReLU(), nn.Linear(30, 10)

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return cast(torch.Tensor, self.head(self.act(self.lower(x))))

    network = Named()
    result = evaluate_classifier(network, dataset.test.chunks(100))
    write_report_assets(RunDirectory(tmp_path), dataset, network, result, torch.float32, 0)
    tensors = {f"network.{name}": tensor for name, tensor in network.state_dict().items()}
    (tmp_path / "model.safetensors").write_bytes(save(tensors))
    evaluation = json.loads((tmp_path / "evaluation.json").read_text())
    (first,) = read_layer_weights(Run(tmp_path, "a run", {}, evaluation=evaluation))
    assert np.array_equal(first, network.lower.weight.detach().numpy())


def test_tabular_data_writes_evaluation_json_but_no_images(dataset: Dataset, tmp_path: Path) -> None:
    shapeless = Dataset("table", dataset.train, dataset.test, dataset.classes)
    result = evaluate_classifier(nn.Linear(64, 10), shapeless.test.chunks(100))
    write_report_assets(RunDirectory(tmp_path), shapeless, nn.Linear(64, 10), result, torch.float32, 0)
    assert [path.name for path in tmp_path.iterdir()] == ["evaluation.json"]
    assert json.loads((tmp_path / "evaluation.json").read_text())["image_shape"] is None
