"""Folders of pictures: which picture is of which class and part, and what is said of the rest."""

import re
from pathlib import Path

import pytest
from PIL import Image

from anabranch.data.formats.images.folder import read_image_folder
from anabranch.errors import UsageError


def draw(top: Path, **greys: int) -> Path:
    """Pictures of 2 x 3 by their paths, in which __ stands for a slash; each is all of one grey."""
    for name, grey in greys.items():
        file = top / f"{name.replace('__', '/')}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (3, 2), grey).save(file)
    return top


def seen(pixels: object) -> list[int]:
    """The grey of each picture."""
    return pixels[:, 0, 0].tolist()  # type: ignore[index]


def test_a_subfolder_for_each_class(tmp_path: Path) -> None:
    draw(tmp_path, dog__b=1, cat__z=2, dog__a=3, cat__kittens__a=4)
    content = read_image_folder(tmp_path)
    assert content.images
    assert (seen(content.x), content.x.shape) == ([4, 2, 3, 1], (4, 2, 3))
    assert content.y is not None
    assert content.y.tolist() == ["cat", "cat", "dog", "dog"]
    assert (content.x_test, content.y_test, content.notes) == (None, None, ())


def test_parts(tmp_path: Path) -> None:
    draw(tmp_path, train__a__1=1, train__b__1=2, test__b__1=3, val__a__1=4)
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert content.y_test is not None
    assert (seen(content.x), content.y.tolist()) == ([1, 2], ["a", "b"])
    assert (seen(content.x_test), content.y_test.tolist()) == ([3], ["b"])
    assert content.notes == (f"{tmp_path}/val is not used.",)


def test_a_validation_part_for_the_test(tmp_path: Path) -> None:
    """As torchvision's tutorials have ants and bees, below the folder that the archive makes."""
    top = draw(tmp_path / "hymenoptera", Train__ants__1=1, Train__bees__1=2, VAL__bees__1=3)
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert (seen(content.x), content.y.tolist(), seen(content.x_test)) == ([1, 2], ["ants", "bees"], [3])
    assert content.notes == (f"{top}/VAL is used as the test part.",)


def test_a_test_part_without_classes_is_not_used(tmp_path: Path) -> None:
    """Competitions keep the labels of their test part."""
    draw(tmp_path, train__a__1=1, train__b__1=2, test__1=3, valid__a__1=4)
    content = read_image_folder(tmp_path)
    assert seen(content.x_test) == [4]
    assert content.notes == (
        f"{tmp_path}/test is not used: its pictures lie in no folders of the same classes.",
        f"{tmp_path}/valid is used as the test part.",
    )


def test_parts_with_longer_names(tmp_path: Path) -> None:
    draw(tmp_path, seg_train__seg_train__a__1=1, seg_train__seg_train__b__1=2, seg_test__seg_test__a__1=3)
    draw(tmp_path, seg_pred__1=4)
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert (seen(content.x), content.y.tolist(), seen(content.x_test)) == ([1, 2], ["a", "b"], [3])
    assert content.notes == (f"Not used of {tmp_path}: seg_pred.",)


def test_a_folder_in_a_folder(tmp_path: Path) -> None:
    """As archives are unpacked, with what lies beside the pictures."""
    draw(tmp_path, objects__all__a__1=1, objects__all__b__1=2)
    (tmp_path / "annotations" / "a").mkdir(parents=True)
    (tmp_path / "annotations" / "a" / "1.xml").write_text("")
    (tmp_path / "LICENSE").write_text("")
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert content.y.tolist() == ["a", "b"]
    assert content.notes == (f"Not used of {tmp_path}: LICENSE, annotations.",)


def test_a_class_of_trains(tmp_path: Path) -> None:
    labels = read_image_folder(draw(tmp_path, train__1=1, car__1=2, train_station__1=3)).y
    assert labels is not None
    assert labels.tolist() == ["car", "train", "train_station"]


def test_a_training_part_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    draw(tmp_path, train__a__1=1, train__b__1=2)
    (tmp_path / "README.md").write_text("Pictures")
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert (content.y.tolist(), content.x_test) == (["a", "b"], None)
    assert content.notes == (f"Not used of {tmp_path}: README.md.",)
    monkeypatch.chdir(tmp_path)
    assert read_image_folder(Path()).notes == ("Not used of .: README.md.",)


def test_no_subfolders_no_labels(tmp_path: Path) -> None:
    content = read_image_folder(draw(tmp_path, b=1, a=2))
    assert (seen(content.x), content.y, content.notes) == ([2, 1], None, ())
    content = read_image_folder(draw(tmp_path / "parts", train__1=1, test__1=2))
    assert (seen(content.x), content.y, seen(content.x_test), content.y_test) == ([1], None, [2], None)


def test_one_subfolder_is_no_class(tmp_path: Path) -> None:
    content = read_image_folder(draw(tmp_path, scans__b=1, scans__a=2))
    assert (seen(content.x), content.y) == ([2, 1], None)
    assert content.notes == ("All pictures lie in one subfolder, scans: they are read without labels.",)


def test_what_systems_leave_is_skipped_and_other_files_are_named(tmp_path: Path) -> None:
    draw(tmp_path, a__1=1, b__1=2, loose=3)
    for name in (".DS_Store", "a/Thumbs.db", "a/._1.png", "__MACOSX/a/1.png", ".cache/1.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(b"")
    (tmp_path / "empty").mkdir()
    for number in range(5):
        (tmp_path / "b" / f"{number}.txt").write_text("")
    content = read_image_folder(tmp_path)
    assert seen(content.x) == [1, 2]
    assert content.notes == (f"Not used of {tmp_path}: empty, loose.png, b/0.txt, b/1.txt, b/2.txt and 2 more.",)


def test_links_in_a_circle(tmp_path: Path) -> None:
    draw(tmp_path, a__1=1, b__1=2)
    draw(tmp_path / "elsewhere", c__1=3)
    (tmp_path / "top").mkdir()
    for name, target in (("a", "a"), ("b", "b"), ("c", "elsewhere/c")):
        (tmp_path / "top" / name).symlink_to(tmp_path / target)
    (tmp_path / "a" / "back").symlink_to(tmp_path / "a")
    labels = read_image_folder(tmp_path / "top").y
    assert labels is not None
    assert labels.tolist() == ["a", "b", "c"]


def test_letters_with_accents_as_macos_writes_them(tmp_path: Path) -> None:
    (tmp_path / "e\u0301te\u0301").mkdir()
    draw(tmp_path, **{"e\u0301te\u0301__1": 1, "f__1": 2, "z__1": 3})
    labels = read_image_folder(tmp_path).y
    assert labels is not None
    assert labels.tolist() == ["f", "z", "\xe9t\xe9"]


def test_refusals(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=re.escape(f"there are no pictures in {tmp_path}: put them there")):
        read_image_folder(tmp_path)
    with pytest.raises(UsageError, match="whose labels are their folders: leave out --labels kind"):
        read_image_folder(tmp_path, "kind")
