import pytest

from anabranch.data.augmentation.description import AUGMENT_PRESETS, Augmentation
from anabranch.errors import UsageError


def test_terms_say_what_happens() -> None:
    found = Augmentation.parse("rotate=15, scale=0.12,shear=.2,shift=1.5,elastic=34:5,flip,crop=4")
    assert found == Augmentation(15, 0.12, 0.2, 1.5, 34, 5, flip=True, crop=4)
    assert Augmentation.parse("elastic=8") == Augmentation(elastic=8, smoothness=4)


def test_recipes_are_changed_by_the_terms_behind_them() -> None:
    assert Augmentation.parse("digits") == Augmentation.parse(AUGMENT_PRESETS["digits"])
    assert Augmentation.parse("digits,shift=3,flip") == Augmentation(15, 0.12, 0.2, 3, flip=True)
    assert Augmentation.parse("photos") == Augmentation(flip=True, crop=4)


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("", "'' is no term: use digits, photos, or some of rotate=15, "),
        ("rotate=5,,flip", "--augment 'rotate=5,,flip': '' is no term"),
        ("flip=1", "'flip=1' is no term"),
        ("rotate", "'rotate' needs a number above 0 and at most 180, such as rotate=15.$"),
        ("scale=1", "'scale=1' needs a number above 0 and at most 0.9"),
        ("shift=-1", "'shift=-1' needs a number above 0, such as shift=2"),
        ("shift=nan", "needs a number above 0,"),
        ("shift=inf", "needs a number above 0,"),
        ("elastic=3:", "'elastic=3:' needs a number above 0 and at most 100, such as elastic=34:4"),
        ("crop=1.5", "'crop=1.5' needs a whole number of pixels, such as crop=4"),
        ("crop=0", "needs a whole number of pixels"),
        ("flip,digits", "'digits' must come first"),
        ("shift=1,flip,shift=2", "'shift' stands twice"),
        ("rotat=3", "unknown term of --augment 'rotat': did you mean 'rotate'"),
        ("blur", "choose one of: crop, digits, elastic, flip, photos, rotate, scale, shear, shift"),
    ],
)
def test_what_is_no_description_is_refused(text: str, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        Augmentation.parse(text)
