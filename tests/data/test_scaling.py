from typing import cast

import pytest
import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.ranges import infer_data_kind
from anabranch.data.scaling import Scale, fit
from anabranch.errors import UsageError

BYTES = torch.tensor([[0, 51], [255, 102]], dtype=torch.uint8)


def scaled_values(method: Scale, train: Tensor, test: Tensor | None = None, *, mapped: bool = False) -> Tensor:
    scaling = fit(method, Examples(train, mapped=mapped))
    part = Examples(train if test is None else test, mapped=mapped)
    return torch.cat([batch.x for batch in scaling.apply(part).chunks()])


@pytest.mark.parametrize("mapped", [False, True])
@pytest.mark.parametrize(
    ("method", "train", "expected"),
    [
        ("auto", BYTES, [[0, 0.2], [1, 0.4]]),
        ("auto", torch.tensor([[0, 8], [16, 4]]), [[0, 0.5], [1, 0.25]]),
        ("auto", torch.tensor([[0, 1], [1, 0]], dtype=torch.uint8), [[0, 1], [1, 0]]),
        ("auto", torch.tensor([[0, 8], [16, 4]], dtype=torch.uint8), [[0, 0.5], [1, 0.25]]),
        ("auto", torch.tensor([[0, 51], [64, 0]], dtype=torch.uint8), [[0, 0.2], [64 / 255, 0]]),
        ("auto", torch.zeros(2, 2, dtype=torch.int16), [[0, 0], [0, 0]]),
        ("auto", torch.tensor([[-3.0, 8]]), [[-3, 8]]),
        ("auto", torch.tensor([[True, False]]), [[1, 0]]),
        ("none", BYTES, [[0, 51], [255, 102]]),
        ("minmax", torch.tensor([[-1.0, 0], [3, 1]]), [[0, 0.25], [1, 0.5]]),
        ("minmax", torch.full((2, 2), 7.0), [[0, 0], [0, 0]]),
        ("standard", torch.tensor([[1.0, 5], [3, 5]]), [[-1, 0], [1, 0]]),
        ("standard", BYTES[:, :1], [[-1], [1]]),
    ],
)
def test_scaling_methods_give_the_expected_values(
    method: Scale, train: Tensor, expected: list[list[float]], mapped: bool
) -> None:
    result = scaled_values(method, train, mapped=mapped)
    assert result.dtype == torch.float32
    assert torch.allclose(result, torch.tensor(expected, dtype=torch.float32), atol=1e-6)


TABLE = torch.tensor([[1.0, 100, 5], [3, 300, 5], [2, 150, 5]])
PIXELS = torch.arange(64 * 3).view(3, 64)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.int16, torch.int64, torch.float32, torch.float64])
@pytest.mark.parametrize("mapped", [False, True])
def test_auto_scaling_depends_on_values_not_dtype(dtype: torch.dtype, mapped: bool) -> None:
    def scaled(stored: Tensor, *, pictures: bool = False) -> Tensor:
        train = Examples(stored.to(dtype), mapped=mapped)
        scaling = fit("auto", train, infer_data_kind(train, pictures=pictures))
        return next(scaling.apply(train).chunks()).x

    if dtype != torch.uint8:
        expected = torch.tensor([[0, 0, 0], [1, 1, 0], [0.5, 0.25, 0]])
        assert torch.allclose(scaled(TABLE), expected)
        assert torch.allclose(scaled(TABLE, pictures=True), (TABLE - 1) / 299)
    assert torch.allclose(scaled(PIXELS), PIXELS / 255)
    assert torch.allclose(scaled(PIXELS // 12), (PIXELS // 12) / 15)
    assert torch.equal(scaled(PIXELS % 2), (PIXELS % 2).float())
    assert torch.allclose(scaled(PIXELS[:, :3], pictures=True), PIXELS[:, :3] / 255)


def test_flattened_images_are_recognized_by_row_length_and_value_range() -> None:
    """The length must be a perfect square, and the values must look like pixels."""
    assert infer_data_kind(Examples(PIXELS), pictures=False) == "pictures"
    assert infer_data_kind(Examples(PIXELS / 255), pictures=False) == "pictures"
    for table in (PIXELS[:, :63], PIXELS + 200, PIXELS + 0.5, PIXELS - 1, PIXELS[:, :49]):
        assert infer_data_kind(Examples(table), pictures=False) == "table"
        assert infer_data_kind(Examples(table), pictures=True) == "pictures"


@pytest.mark.parametrize(
    ("prefix", "first", "kind"), [("", 0, "pictures"), ("pixel", 1, "pictures"), ("", 400.5, "table")]
)
def test_column_names_are_used_to_tell_flattened_images_from_tabular_data(prefix: str, first: float, kind: str) -> None:
    names = [f"{prefix}{first + i}" for i in range(64)]
    assert infer_data_kind(Examples(PIXELS), pictures=False, names=names) == kind


def test_minmax_scales_tables_per_column_and_images_globally() -> None:
    assert fit("minmax", Examples(TABLE), "table").apply(Examples(TABLE)).features.tolist()[2] == [0.5, 0.25, 0]
    assert fit("minmax", Examples(TABLE), "pictures").scale.ndim == 0


def test_scaling_is_fitted_on_the_training_set_only() -> None:
    train, test = torch.tensor([[0.0], [2.0]]), torch.tensor([[3.0], [-1.0]])
    assert scaled_values("minmax", train, test).tolist() == [[1.5], [-0.5]]
    assert scaled_values("auto", train.short(), test.short()).tolist() == [[1.5], [-0.5]]


def test_auto_scaling_maps_0_and_255_exactly_to_0_and_1() -> None:
    everything = torch.arange(256, dtype=torch.uint8).view(-1, 1)
    for mapped in (False, True):
        result = scaled_values("auto", everything, mapped=mapped)
        assert result.min() == 0
        assert result.max() == 1


@pytest.mark.parametrize("offset", [0.0, 1e6])
def test_standardization_is_accurate_across_chunks_and_with_large_offsets(offset: float) -> None:
    x = torch.randn(9000, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64) * 2 + offset
    x[:, 2] = offset + 0.1  # constant, and no binary fraction
    result = scaled_values("standard", x).double()
    assert torch.allclose(result.mean(0), torch.zeros(3, dtype=torch.float64), atol=1e-6)
    assert torch.allclose(result.var(0, correction=0), torch.tensor([1.0, 1, 0], dtype=torch.float64), atol=1e-5)
    assert bool((result[:, 2] == 0).all())


def test_auto_scaling_rejects_negative_integers() -> None:
    with pytest.raises(UsageError, match=r"--scale auto does not support negative integers, .* from -3 to 7"):
        fit("auto", Examples(torch.tensor([[-3, 7]])))


def test_unknown_scaling_method_raises_with_a_suggestion() -> None:
    with pytest.raises(UsageError, match=r"Unknown scale 'min-max'\. Did you mean 'minmax'\?"):
        fit(cast(Scale, "min-max"), Examples(BYTES))


def test_scaled_features_are_converted_back_to_original_brightness_for_display() -> None:
    train = torch.tensor([[0.0, 100, 7], [20, 200, 7]])
    for method in ("standard", "minmax"):
        scaling = fit(cast(Scale, method), Examples(train), "table")
        brightness = scaling.brightness(next(iter(scaling.apply(Examples(train)).chunks())).x)
        assert brightness is not None
        assert torch.allclose(brightness, train.double() / 200, atol=1e-6)
    assert fit("minmax", Examples(train)).brightness(train) is None  # all features share one scale
