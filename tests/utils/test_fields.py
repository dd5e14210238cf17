"""Metadata and range validation of options that are declared as dataclass fields."""

from dataclasses import dataclass, field

import pytest

from anabranch.errors import UsageError
from anabranch.utils.fields import Range, check_ranges, option, options_of


@dataclass(frozen=True)
class Kettle:
    litres: float = option(1.5, "capacity", above=0, most=3)
    cups: int | None = option(None, "number of cups", flag="servings", default_text="unlimited", least=1)
    whistles: bool = option(True, "whistle when boiling", flag=None)
    colours: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        check_ranges(self)


@dataclass(frozen=True)
class Samovar(Kettle):
    litres: float = 2.5


def test_each_dataclass_field_is_listed_with_its_name_flag_and_default() -> None:
    litres, cups, whistles = options_of(Kettle)
    assert (litres.name, litres.flag, litres.default, litres.default_text) == ("litres", "litres", 1.5, "1.5")
    assert (cups.name, cups.flag, cups.default, cups.default_text) == ("cups", "servings", None, "unlimited")
    assert (whistles.flag, whistles.default_text) == (None, "True")


def test_overriding_an_option_default_in_a_subclass_keeps_its_help_text_and_valid_range() -> None:
    litres = options_of(Samovar)[0]
    assert (litres.default, litres.default_text, litres.help) == (2.5, "2.5", "capacity")
    with pytest.raises(UsageError, match=r"--litres must be .* up to 3, not 4\.0\. Default: 2\.5\."):
        Samovar(4.0)


@pytest.mark.parametrize("litres", [0.0, -1.0, 3.1, float("nan"), float("inf")])
def test_out_of_range_value_raises_usage_error(litres: float) -> None:
    with pytest.raises(UsageError, match=f"must be a number above 0 and up to 3, not {litres}. Default: 1.5."):
        Kettle(litres)


def test_range_error_names_both_flag_and_field() -> None:
    with pytest.raises(UsageError, match=r"--servings \(cups\) must be 1 or more, not 0\. Default: unlimited"):
        Kettle(cups=0)
    assert Kettle(3.0, 10**400).cups == 10**400


@pytest.mark.parametrize(
    ("numbers", "text", "inside", "outside"),
    [
        (Range(least=1), "1 or more", 1, 0.5),
        (Range(above=0), "a number above 0", 0.1, 0),
        (Range(least=0, below=1), "0 or more and below 1", 0, 1),
        (Range(most=5), "up to 5", 5, 6),
        (Range(), "", -7, float("inf")),
    ],
)
def test_numeric_range_formats_its_bounds_and_checks_membership(
    numbers: Range, text: str, inside: float, outside: float
) -> None:
    assert str(numbers) == text
    assert inside in numbers
    assert outside not in numbers
