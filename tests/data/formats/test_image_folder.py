"""Image folders: assignment of images to classes and splits, and notes about unused files."""

import re
from pathlib import Path

import pytest
from PIL import Image

from anabranch.data.formats.images.folder import read_image_folder
from anabranch.errors import UsageError


def write_images(top: Path, **grays: int) -> Path:
    """Write uniformly gray 2 x 3 images. Each keyword is a path, with `__` in place of a slash."""
    for name, gray in grays.items():
        file = top / f"{name.replace('__', '/')}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (3, 2), gray).save(file)
    return top


def gray_levels(pixels: object) -> list[int]:
    """Return the gray level of each image."""
    return pixels[:, 0, 0].tolist()  # type: ignore[index]


def test_subfolder_names_become_class_labels(tmp_path: Path) -> None:
    write_images(tmp_path, dog__b=1, cat__z=2, dog__a=3, cat__kittens__a=4)
    content = read_image_folder(tmp_path)
    assert content.images
    assert (gray_levels(content.x), content.x.shape) == ([4, 2, 3, 1], (4, 2, 3))
    assert content.y is not None
    assert content.y.tolist() == ["cat", "cat", "dog", "dog"]
    assert (content.x_test, content.y_test, content.notes) == (None, None, ())


def test_validation_folder_is_ignored_when_there_is_a_test_folder(tmp_path: Path) -> None:
    write_images(tmp_path, train__a__1=1, train__b__1=2, test__b__1=3, val__a__1=4)
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert content.y_test is not None
    assert (gray_levels(content.x), content.y.tolist()) == ([1, 2], ["a", "b"])
    assert (gray_levels(content.x_test), content.y_test.tolist()) == ([3], ["b"])
    assert content.notes == (f"Ignoring {tmp_path}/val, because there is already a test set.",)


def test_val_folder_is_the_test_set_when_there_is_no_test_folder(tmp_path: Path) -> None:
    """This is the layout of the extracted ants and bees dataset of the torchvision tutorials."""
    top = write_images(tmp_path / "hymenoptera", Train__ants__1=1, Train__bees__1=2, VAL__bees__1=3)
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert (gray_levels(content.x), content.y.tolist(), gray_levels(content.x_test)) == ([1, 2], ["ants", "bees"], [3])
    assert content.notes == (f"Using {top}/VAL as the test set.",)


def test_unlabeled_test_folder_is_ignored(tmp_path: Path) -> None:
    """Competitions withhold the labels of their test set."""
    write_images(tmp_path, train__a__1=1, train__b__1=2, test__1=3, valid__a__1=4)
    content = read_image_folder(tmp_path)
    assert gray_levels(content.x_test) == [4]
    assert content.notes == (
        f"Ignoring {tmp_path}/test, because it has no class subfolder in common with the training set.",
        f"Using {tmp_path}/valid as the test set.",
    )


def test_prefixed_train_and_test_folder_names_are_recognized(tmp_path: Path) -> None:
    write_images(tmp_path, seg_train__seg_train__a__1=1, seg_train__seg_train__b__1=2, seg_test__seg_test__a__1=3)
    write_images(tmp_path, seg_pred__1=4)
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert (gray_levels(content.x), content.y.tolist(), gray_levels(content.x_test)) == ([1, 2], ["a", "b"], [3])
    assert content.notes == (f"Ignoring seg_pred in {tmp_path}.",)


def test_class_folders_are_found_inside_nested_folders(tmp_path: Path) -> None:
    """Extracted archives often have this layout, with other files next to the images."""
    write_images(tmp_path, objects__all__a__1=1, objects__all__b__1=2)
    (tmp_path / "annotations" / "a").mkdir(parents=True)
    (tmp_path / "annotations" / "a" / "1.xml").write_text("")
    (tmp_path / "LICENSE").write_text("")
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert content.y.tolist() == ["a", "b"]
    assert content.notes == (f"Ignoring LICENSE, annotations in {tmp_path}.",)


def test_class_named_train_is_not_mistaken_for_the_training_set(tmp_path: Path) -> None:
    labels = read_image_folder(write_images(tmp_path, train__1=1, car__1=2, train_station__1=3)).y
    assert labels is not None
    assert labels.tolist() == ["car", "train", "train_station"]


def test_train_folder_without_test_folder_gives_no_test_set(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_images(tmp_path, train__a__1=1, train__b__1=2)
    (tmp_path / "README.md").write_text("Pictures")
    content = read_image_folder(tmp_path)
    assert content.y is not None
    assert (content.y.tolist(), content.x_test) == (["a", "b"], None)
    assert content.notes == (f"Ignoring README.md in {tmp_path}.",)
    monkeypatch.chdir(tmp_path)
    assert read_image_folder(Path()).notes == ("Ignoring README.md in ..",)


def test_images_without_class_subfolders_are_unlabeled(tmp_path: Path) -> None:
    content = read_image_folder(write_images(tmp_path, b=1, a=2))
    assert (gray_levels(content.x), content.y, content.notes) == ([2, 1], None, ())
    content = read_image_folder(write_images(tmp_path / "parts", train__1=1, test__1=2))
    assert (gray_levels(content.x), content.y, gray_levels(content.x_test), content.y_test) == ([1], None, [2], None)


def test_images_in_a_single_subfolder_are_unlabeled(tmp_path: Path) -> None:
    content = read_image_folder(write_images(tmp_path, scans__b=1, scans__a=2))
    assert (gray_levels(content.x), content.y) == ([2, 1], None)
    assert content.notes == ("All images are in one subfolder, scans, so they are read without labels.",)


def test_system_files_are_skipped_silently_and_other_files_are_reported(tmp_path: Path) -> None:
    write_images(tmp_path, a__1=1, b__1=2, loose=3)
    for name in (".DS_Store", "a/Thumbs.db", "a/._1.png", "__MACOSX/a/1.png", ".cache/1.png"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(b"")
    (tmp_path / "empty").mkdir()
    for number in range(5):
        (tmp_path / "b" / f"{number}.txt").write_text("")
    content = read_image_folder(tmp_path)
    assert gray_levels(content.x) == [1, 2]
    assert content.notes == (f"Ignoring empty, loose.png, b/0.txt, b/1.txt, b/2.txt and 2 more in {tmp_path}.",)


def test_symlinks_are_followed_without_looping_on_cycles(tmp_path: Path) -> None:
    write_images(tmp_path, a__1=1, b__1=2)
    write_images(tmp_path / "elsewhere", c__1=3)
    (tmp_path / "top").mkdir()
    for name, target in (("a", "a"), ("b", "b"), ("c", "elsewhere/c")):
        (tmp_path / "top" / name).symlink_to(tmp_path / target)
    (tmp_path / "a" / "back").symlink_to(tmp_path / "a")
    labels = read_image_folder(tmp_path / "top").y
    assert labels is not None
    assert labels.tolist() == ["a", "b", "c"]


def test_accented_class_names_from_macos_are_unicode_normalized(tmp_path: Path) -> None:
    (tmp_path / "e\u0301te\u0301").mkdir()
    write_images(tmp_path, **{"e\u0301te\u0301__1": 1, "f__1": 2, "z__1": 3})
    labels = read_image_folder(tmp_path).y
    assert labels is not None
    assert labels.tolist() == ["f", "z", "\xe9t\xe9"]


def test_image_folder_reader_rejects_an_empty_folder_and_the_labels_option(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match=re.escape(f"Found no images in {tmp_path}. Add images")):
        read_image_folder(tmp_path)
    with pytest.raises(UsageError, match=r"labeled by their subfolders. Remove --labels kind"):
        read_image_folder(tmp_path, "kind")
