"""Discovery of sidecar files, which hold the labels or test data for a feature file in the same folder.

For example, y_train.npy is a sidecar of x_train.npy.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from anabranch.data.formats.arrays.choice import (
    NO_LABELS,
    NameInfo,
    is_column_position,
    is_label_keyword,
    labels_match_features,
    normalize_array_name,
    parse_array_name,
)
from anabranch.data.formats.arrays.stored import StoredArray, join_names
from anabranch.errors import DataError, UsageError, flag

HeaderReader = Callable[[Path], StoredArray]


@dataclass(frozen=True)
class Sidecars:
    """The paths of the label and test files found next to a feature file, with notes for the user.

    The paths are keyed by role: y, x_test or y_test.
    """

    files: dict[str, Path] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def find_sidecar_files(path: Path, x: StoredArray, read_header: HeaderReader, labels: str | None = None) -> Sidecars:
    """Find the label and test files in the same folder as the feature file `path`.

    Args:
        path: File that contains the features.
        x: Feature array in `path`.
        read_header: Function that opens a file of the same format without reading its values.
        labels: Name of the label file, a column position, or "none". Default: detect the file by its name.
    """
    files: dict[str, Path] = {}
    notes: list[str] = []
    others = _sibling_files(path)
    if is_column_position(labels, (file.stem for file in others)):
        labels = NO_LABELS
    if (y := find_label_file(path, x, read_header, labels, notes)) is not None:
        files["y"] = y
    x_test = _find_test_file(path, x, others, read_header)
    if x_test is not None:
        y_test = (
            None if labels == NO_LABELS else _guess_label_file(x_test, read_header(x_test), others, read_header, notes)
        )
        if ("y" in files) == (y_test is not None):
            files |= {"x_test": x_test} | ({} if y_test is None else {"y_test": y_test})
        else:
            notes.append(f"Ignoring {x_test.name} next to {path}, because only one of the two has labels.")
    explicit = {_default_label_path(path)} | ({files["y"]} if labels is not None and "y" in files else set())
    descriptions = {"y": "labels", "x_test": "test features", "y_test": "test labels"}
    guessed = [
        f"{files[role].name} as {description}"
        for role, description in descriptions.items()
        if role in files and files[role] not in explicit
    ]
    if guessed:
        notes.insert(0, f"Using {', '.join(guessed)} for {path}.")
    if validation := _find_validation_files(path, others):
        notes.append(f"Ignoring the validation set next to {path} ({join_names(validation)}).")
    return Sidecars(files, notes)


def find_label_file(
    path: Path, x: StoredArray, read_header: HeaderReader, labels: str | None, notes: list[str]
) -> Path | None:
    """Return the label file for the features in `path`, or None. Files of the wrong shape are reported in `notes`."""
    if labels is None:
        return _guess_label_file(path, x, _sibling_files(path), read_header, notes)
    return None if labels == NO_LABELS else _resolve_label_file(path, _sibling_files(path), labels)


def _sibling_files(path: Path) -> list[Path]:
    return sorted(file for file in path.parent.glob("*") if file.suffix == path.suffix and file != path)


def _resolve_label_file(path: Path, others: list[Path], labels: str) -> Path:
    names = (labels, labels + path.suffix)
    label_file = next((file for name in names if (file := path.parent / name).is_file()), None)
    if label_file is None:
        raise UsageError(
            f"Label file {path.parent / labels} does not exist. Pass the name of a file next to {path.name} "
            f"(found: {join_names(file.name for file in others) or 'no files'}), or {flag('labels', NO_LABELS)}."
        )
    return label_file


def _default_label_path(path: Path) -> Path:
    return path.with_suffix(f".labels{path.suffix}")


def _guess_label_file(
    path: Path, x: StoredArray, others: list[Path], read_header: HeaderReader, notes: list[str]
) -> Path | None:
    """Guess which of the neighboring files holds the labels for the feature file `path`.

    The guess uses names and shapes: NAME.labels.npy, NAME_labels.npy, or y_train for x_train.
    """
    if _default_label_path(path) in others:
        return _default_label_path(path)
    stem, split, prefix = normalize_array_name(path.stem), *_split_and_prefix(path)
    candidates: dict[tuple[int, bool], list[Path]] = {}
    for file in others:
        info = parse_array_name(file.stem)
        if info is None or info.role != "y":
            continue
        name = normalize_array_name(file.stem)
        if (name.startswith(stem) and is_label_keyword(name.removeprefix(stem))) or name == _matching_label_name(
            path, info.keyword
        ):
            candidates.setdefault((0, info.is_ambiguous), []).append(file)
        elif info.split == split and info.prefix in ("", prefix):
            candidates.setdefault((1 if info.prefix == prefix else 2, info.is_ambiguous), []).append(file)
    for files in (candidates[rank] for rank in sorted(candidates)):
        matching = [file for file in files if labels_match_features(read_header(file), x)]
        if len(matching) > 1:
            raise DataError(
                f"Both {matching[0]} and {matching[1].name} could be the labels for {path.name}. Select one with "
                f"{flag('labels')}."
            )
        if matching:
            return matching[0]
        notes.append(
            f"Ignoring {files[0].name} next to {path}, because its shape {list(read_header(files[0]).shape)} does "
            f"not match the features of shape {list(x.shape)}."
        )
    return None


def _matching_label_name(path: Path, word: str) -> str:
    """Return the expected name of the label file for the feature file `path`.

    The name is normalized, with `word` in place of the feature keyword: `x_train` and "y" give "ytrain".
    """
    info = parse_array_name(path.stem)
    return normalize_array_name(path.stem).replace(info.keyword, word, 1) if info is not None and info.keyword else ""


def _find_test_file(path: Path, x: StoredArray, others: list[Path], read_header: HeaderReader) -> Path | None:
    """Return the file with the test features for the training features in `path`, if exactly one file matches."""
    info = parse_array_name(path.stem)
    if info is not None and info.split != "train":
        return None
    prefixes = {normalize_array_name(path.stem)} if info is None else {normalize_array_name(path.stem), info.prefix}
    candidates = [file for file in others if _is_test(parse_array_name(file.stem), prefixes)]
    matching = [file for file in candidates if read_header(file).shape[1:] == x.shape[1:]]
    return matching[0] if len(matching) == 1 else None


def _find_validation_files(path: Path, others: list[Path]) -> list[str]:
    """Return the names of the validation files that belong to the training file `path`."""
    info = parse_array_name(path.stem)
    other_infos = (
        {file.name: parse_array_name(file.stem) for file in others}
        if info is not None and info.split == "train"
        else {}
    )
    prefix = info and info.prefix
    return [
        name for name, other in other_infos.items() if other and (other.split, other.prefix) == ("validation", prefix)
    ]


def _is_test(info: NameInfo | None, prefixes: set[str]) -> bool:
    return info is not None and (info.role, info.split) == ("x", "test") and info.prefix in prefixes


def _split_and_prefix(path: Path) -> tuple[str, str]:
    """Parse a file name into (split, prefix). For example, `mnist_x_train` gives ("train", "mnist")."""
    info = parse_array_name(path.stem)
    return ("train", "") if info is None else (info.split, info.prefix)
