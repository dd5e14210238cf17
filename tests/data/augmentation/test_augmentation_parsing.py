import pytest

from anabranch.data.augmentation.description import AUGMENT_PRESETS, Augmentation
from anabranch.errors import UsageError


def test_augmentation_parser_reads_each_transform_and_its_range() -> None:
    parsed = Augmentation.parse("rotate=15, scale=0.12,shear=.2,shift=1.5,elastic=34:5,flip,crop=4")
    assert parsed == Augmentation(15, 0.12, 0.2, 1.5, 34, 5, flip=True, crop=4)
    assert Augmentation.parse("elastic=8") == Augmentation(elastic=8, smoothness=4)


def test_transforms_after_a_preset_override_the_preset() -> None:
    assert Augmentation.parse("digits") == Augmentation.parse(AUGMENT_PRESETS["digits"])
    assert Augmentation.parse("digits,shift=3,flip") == Augmentation(15, 0.12, 0.2, 3, flip=True)
    assert Augmentation.parse("photos") == Augmentation(flip=True, crop=4)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "cannot parse ''. Use digits, photos, or transforms such as rotate=15, "),
        ("rotate=5,,flip", "--augment 'rotate=5,,flip': cannot parse ''"),
        ("flip=1", "cannot parse 'flip=1'"),
        ("rotate", "'rotate' needs a number above 0 and at most 180, such as rotate=15.$"),
        ("scale=1", "'scale=1' needs a number above 0 and at most 0.9"),
        ("shift=-1", "'shift=-1' needs a number above 0, such as shift=2"),
        ("shift=nan", "needs a number above 0,"),
        ("shift=inf", "needs a number above 0,"),
        ("elastic=3:", "'elastic=3:' needs a number above 0 and at most 100, such as elastic=34:4"),
        ("crop=1.5", "'crop=1.5' needs a positive integer number of pixels, such as crop=4"),
        ("crop=0", "'crop=0' needs a positive integer number of pixels"),
        ("flip,digits", "'digits' must come first"),
        ("shift=1,flip,shift=2", "'shift' appears more than once"),
        ("rotat=3", "Unknown --augment transform 'rotat'. Did you mean 'rotate'"),
        ("blur", "'blur'.* crop, digits, elastic, flip, photos, rotate, scale, shear, shift"),
    ],
)
def test_invalid_augment_string_raises_usage_error(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        Augmentation.parse(text)
