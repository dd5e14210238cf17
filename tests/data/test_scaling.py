from typing import cast

import pytest
import torch
from torch import Tensor

from anabranch.data.examples import Examples
from anabranch.data.ranges import infer_data_kind
from anabranch.data.scaling import Scale, fit
from anabranch.errors import UsageError

BYTES = torch.tensor([[0, 51], [255, 102]], dtype=torch.uint8)


def values(rule: Scale, train: Tensor, test: Tensor | None = None, *, mapped: bool = False) -> Tensor:
    scaling = fit(rule, Examples(train, mapped=mapped))
    part = Examples(train if test is None else test, mapped=mapped)
    return torch.cat([batch.x for batch in scaling.apply(part).chunks()])


@pytest.mark.parametrize("mapped", [False, True])
@pytest.mark.parametrize(
    ("rule", "train", "expected"),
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
def test_rules_by_hand(rule: Scale, train: Tensor, expected: list[list[float]], mapped: bool) -> None:
    found = values(rule, train, mapped=mapped)
    assert found.dtype == torch.float32
    assert torch.allclose(found, torch.tensor(expected, dtype=torch.float32), atol=1e-6)


TABLE = torch.tensor([[1.0, 100, 5], [3, 300, 5], [2, 150, 5]])
PIXELS = torch.arange(64 * 3).view(3, 64)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.int16, torch.int64, torch.float32, torch.float64])
@pytest.mark.parametrize("mapped", [False, True])
def test_auto_goes_by_the_numbers_and_not_by_their_type(dtype: torch.dtype, mapped: bool) -> None:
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


def test_what_is_a_picture() -> None:
    assert infer_data_kind(Examples(PIXELS), pictures=False) == "pictures"
    assert infer_data_kind(Examples(PIXELS / 255), pictures=False) == "pictures"
    for table in (PIXELS[:, :63], PIXELS + 200, PIXELS + 0.5, PIXELS - 1, PIXELS[:, :49]):
        assert infer_data_kind(Examples(table), pictures=False) == "table"
        assert infer_data_kind(Examples(table), pictures=True) == "pictures"


@pytest.mark.parametrize(
    ("word", "first", "kind"), [("", 0, "pictures"), ("pixel", 1, "pictures"), ("", 400.5, "table")]
)
def test_names_tell_pictures_from_spectra(word: str, first: float, kind: str) -> None:
    names = [f"{word}{first + at}" for at in range(64)]
    assert infer_data_kind(Examples(PIXELS), pictures=False, names=names) == kind


def test_minmax_of_a_table_is_by_column() -> None:
    assert fit("minmax", Examples(TABLE), "table").apply(Examples(TABLE)).features.tolist()[2] == [0.5, 0.25, 0]
    assert fit("minmax", Examples(TABLE), "pictures").scale.ndim == 0


def test_fitted_to_the_training_part_alone() -> None:
    train, test = torch.tensor([[0.0], [2.0]]), torch.tensor([[3.0], [-1.0]])
    assert values("minmax", train, test).tolist() == [[1.5], [-0.5]]
    assert values("auto", train.short(), test.short()).tolist() == [[1.5], [-0.5]]


def test_all_bytes_stay_in_the_unit_interval() -> None:
    everything = torch.arange(256, dtype=torch.uint8).view(-1, 1)
    for mapped in (False, True):
        found = values("auto", everything, mapped=mapped)
        assert found.min() == 0
        assert found.max() == 1


@pytest.mark.parametrize("offset", [0.0, 1e6])
def test_standard_over_many_chunks(offset: float) -> None:
    x = torch.randn(9000, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64) * 2 + offset
    x[:, 2] = offset + 0.1  # constant, and no binary fraction
    found = values("standard", x).double()
    assert torch.allclose(found.mean(0), torch.zeros(3, dtype=torch.float64), atol=1e-6)
    assert torch.allclose(found.var(0, correction=0), torch.tensor([1.0, 1, 0], dtype=torch.float64), atol=1e-5)
    assert bool((found[:, 2] == 0).all())


def test_negative_integers_need_a_choice() -> None:
    with pytest.raises(UsageError, match="integer features run from -3 to 7, and --scale auto takes no negative"):
        fit("auto", Examples(torch.tensor([[-3, 7]])))


def test_unknown_rule() -> None:
    with pytest.raises(UsageError, match=r"unknown scale 'min-max': did you mean 'minmax'\?"):
        fit(cast(Scale, "min-max"), Examples(BYTES))


def test_brightness_is_that_of_the_stored_values() -> None:
    train = torch.tensor([[0.0, 100, 7], [20, 200, 7]])
    for rule in ("standard", "minmax"):
        scaling = fit(cast(Scale, rule), Examples(train), "table")
        seen = scaling.brightness(next(iter(scaling.apply(Examples(train)).chunks())).x)
        assert seen is not None
        assert torch.allclose(seen, train.double() / 200, atol=1e-6)
    assert fit("minmax", Examples(train)).brightness(train) is None  # one scale for all
