"""Options that a dataclass declares: what is known of them, and the numbers that they refuse."""

from dataclasses import dataclass, field

import pytest

from anabranch.errors import UsageError
from anabranch.utils.fields import Range, check_ranges, option, options_of


@dataclass(frozen=True)
class Kettle:
    litres: float = option(1.5, "how much it holds", above=0, most=3)
    cups: int | None = option(None, "how many it fills", flag="servings", default_text="as many as there are", least=1)
    whistles: bool = option(True, "whether one hears it", flag=None)
    colours: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        check_ranges(self)


@dataclass(frozen=True)
class Samovar(Kettle):
    litres: float = 2.5


def test_a_field_says_all_by_itself() -> None:
    litres, cups, whistles = options_of(Kettle)
    assert (litres.name, litres.flag, litres.default, litres.default_text) == ("litres", "litres", 1.5, "1.5")
    assert (cups.name, cups.flag, cups.default, cups.default_text) == ("cups", "servings", None, "as many as there are")
    assert (whistles.flag, whistles.default_text) == (None, "True")


def test_another_default_keeps_the_rest_of_a_declaration() -> None:
    litres = options_of(Samovar)[0]
    assert (litres.default, litres.default_text, litres.help) == (2.5, "2.5", "how much it holds")
    with pytest.raises(UsageError, match=r"--litres must be .* up to 3, not 4\.0; it is 2\.5 unless given"):
        Samovar(4.0)


@pytest.mark.parametrize("litres", [0.0, -1.0, 3.1, float("nan"), float("inf")])
def test_numbers_out_of_range_are_refused(litres: float) -> None:
    with pytest.raises(UsageError, match=f"must be a number above 0 and up to 3, not {litres}; it is 1.5 unless given"):
        Kettle(litres)


def test_a_refusal_names_flag_and_field() -> None:
    with pytest.raises(UsageError, match=r"--servings \(cups\) must be 1 or more, not 0; it is as many as there are"):
        Kettle(cups=0)
    assert Kettle(3.0, 10**400).cups == 10**400


@pytest.mark.parametrize(
    ("numbers", "words", "inside", "outside"),
    [
        (Range(least=1), "1 or more", 1, 0.5),
        (Range(above=0), "a number above 0", 0.1, 0),
        (Range(least=0, below=1), "0 or more and below 1", 0, 1),
        (Range(most=5), "up to 5", 5, 6),
        (Range(), "", -7, float("inf")),
    ],
)
def test_ranges(numbers: Range, words: str, inside: float, outside: float) -> None:
    assert str(numbers) == words
    assert inside in numbers
    assert outside not in numbers
