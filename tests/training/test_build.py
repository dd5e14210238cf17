"""A model's outline: its shapes without its memory, as far as the model is one of ours."""

import subprocess
import sys
from dataclasses import replace

import pytest
import torch
from torch import nn

from anabranch.data import Dataset, Examples
from anabranch.data.legacy.rules import translate_rules
from anabranch.models import flat_parameters
from anabranch.objectives.numerics import FLOAT32, Numerics
from anabranch.training.build import build_for_shapes, build_model, resolve_model
from anabranch.training.config.model import ModelDescription
from anabranch.training.config.schema import ModelOptions


def dataset(width: int) -> Dataset:
    part = Examples(torch.rand(12, width), torch.arange(12) % 3)
    return Dataset("random", part, part, classes=3)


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
def test_sizes_that_nobody_gave(width: int, image_shape: tuple[int, int] | None, dbn: str, mlp: str) -> None:
    data = replace(dataset(width), image_shape=image_shape)
    assert [str(resolve_model(ModelDescription.parse(kind), data)) for kind in ("dbn", "mlp")] == [dbn, mlp]


def test_sizes_of_release_0_1_0() -> None:
    assert str(resolve_model(ModelDescription.parse("dbn"), dataset(13), translate_rules(1))) == "dbn:13-200-200-500"


@pytest.mark.parametrize("model", ["dbn:6-5-4", "mlp:6-5-3"])
def test_an_outline_has_the_shapes_of_the_model(model: str) -> None:
    outline, whole = (
        build_for_shapes(build_model, ModelOptions(model), dataset(6)),
        build_model(ModelOptions(model), dataset(6), 0, FLOAT32),
    )
    assert type(outline) is type(whole)
    for (name, mine), (other, theirs) in zip(outline.named_parameters(), whole.named_parameters(), strict=True):
        assert (name, mine.shape, mine.dtype) == (other, theirs.shape, theirs.dtype)
        assert mine.is_meta
        assert not theirs.is_meta


def test_an_outline_takes_no_memory() -> None:
    outline = build_for_shapes(build_model, ModelOptions("dbn:6-1000000-1000000"), dataset(6))
    assert sum(p.numel() for p in outline.parameters()) > 10**12


def test_what_a_user_builds_is_built() -> None:
    """It may compute with its weights."""

    def build(_options: ModelOptions, _dataset: Dataset, _seed: int, numerics: Numerics) -> nn.Module:
        return nn.Linear(6, 3, dtype=numerics.weight_dtype)

    outline = build_for_shapes(build, ModelOptions("mine:network"), dataset(6), numerics=Numerics("float64"))
    assert outline(torch.ones(2, 6, dtype=torch.float64)).isfinite().all()


@pytest.mark.processes
def test_an_outline_does_not_wait_for_the_compiler_of_torch() -> None:
    code = (
        "import sys, torch; from anabranch.models import DBN\n"
        "with torch.device('meta'): DBN([6, 5, 4]).classifier(3)\n"
        "sys.exit('torch._dynamo' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_flat_parameters_of_an_outline_are_its_own() -> None:
    with torch.device("meta"):
        network = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2))
    flat = flat_parameters(network)
    assert (flat.shape, flat.is_meta) == ((4 * 3 + 3 + 3 * 2 + 2,), True)
    assert flat_parameters(network).shape == flat.shape
