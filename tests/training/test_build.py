"""Default layer sizes, and building models on the meta device to get their shapes."""

import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from torch import nn

from anabranch.data import Dataset, Examples
from anabranch.models import flat_parameters
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.training.build import build_for_shapes, build_model, resolve_model
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import ModelOptions


def dataset(width: int) -> Dataset:
    examples = Examples(torch.rand(12, width), torch.arange(12) % 3)
    return Dataset("random", examples, examples, classes=3)


@pytest.mark.parametrize(
    ("width", "image_shape", "dbn", "mlp"),
    [
        (13, None, "dbn:13-100", "mlp:13-200-3"),
        (16, None, "dbn:16-100", "mlp:16-200-3"),
        (16, (4, 4), "dbn:16-200-200-500", "mlp:16-200-3"),
        (64, None, "dbn:64-200-200-500", "mlp:64-200-3"),  # 8 by 8 pixels, stored as rows
        (65, None, "dbn:65-100", "mlp:65-200-3"),
        (300, None, "dbn:300-100", "mlp:300-500-3"),
        (300, (15, 20), "dbn:300-500-500-2000", "mlp:300-500-3"),
        (784, None, "dbn:784-500-500-2000", "mlp:784-500-3"),
    ],
)
def test_default_layer_sizes_depend_on_input_width_and_image_shape(
    width: int, image_shape: tuple[int, int] | None, dbn: str, mlp: str
) -> None:
    data = replace(dataset(width), image_shape=image_shape)
    assert [str(resolve_model(ModelDescription.parse(kind), data)) for kind in ("dbn", "mlp")] == [dbn, mlp]


@pytest.mark.parametrize("model", ["dbn:6-5-4", "mlp:6-5-3"])
def test_meta_model_has_the_same_parameter_shapes_as_the_real_model(model: str) -> None:
    meta_model, real_model = (
        build_for_shapes(build_model, ModelOptions(model), dataset(6)),
        build_model(ModelOptions(model), dataset(6), 0, FLOAT32),
    )
    assert type(meta_model) is type(real_model)
    for (name, meta_parameter), (other, real_parameter) in zip(
        meta_model.named_parameters(), real_model.named_parameters(), strict=True
    ):
        assert (name, meta_parameter.shape, meta_parameter.dtype) == (other, real_parameter.shape, real_parameter.dtype)
        assert meta_parameter.is_meta
        assert not real_parameter.is_meta


def test_meta_model_with_a_trillion_parameters_can_be_built() -> None:
    meta_model = build_for_shapes(build_model, ModelOptions("dbn:6-1000000-1000000"), dataset(6))
    assert sum(p.numel() for p in meta_model.parameters()) > 10**12


def test_user_defined_model_is_not_built_on_the_meta_device() -> None:
    """User code may compute with the weights while it builds the model."""

    def build(_options: ModelOptions, _dataset: Dataset, _seed: int, numerics: Numerics) -> nn.Module:
        return nn.Linear(6, 3, dtype=numerics.weight_dtype)

    meta_model = build_for_shapes(build, ModelOptions("mine:network"), dataset(6), numerics=Numerics("float64"))
    assert meta_model(torch.ones(2, 6, dtype=torch.float64)).isfinite().all()


@pytest.mark.processes
def test_building_a_meta_model_does_not_import_torch_dynamo() -> None:
    code = (
        "import sys, torch; from anabranch.models import DBN\n"
        "with torch.device('meta'): DBN([6, 5, 4]).classifier(3)\n"
        "sys.exit('torch._dynamo' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_flattening_the_parameters_of_a_meta_model_gives_a_meta_tensor() -> None:
    with torch.device("meta"):
        network = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))
    flat = flat_parameters(network)
    assert (flat.shape, flat.is_meta) == ((4 * 3 + 3 + 3 * 2 + 2,), True)
    assert flat_parameters(network).shape == flat.shape
