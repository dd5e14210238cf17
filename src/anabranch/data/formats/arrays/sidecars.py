"""Labels and a test part that lie in files of their own, beside a file of features: y_train.npy beside x_train.npy."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from anabranch.data.formats.arrays.choice import NO_LABELS, Meaning, is_column, meaning, plain, rows_fit, says_labels
from anabranch.data.formats.arrays.stored import Stored, listed
from anabranch.errors import DataError, UsageError, flag

Header = Callable[[Path], Stored]


@dataclass(frozen=True)
class Sidecars:
    """Files by the roles of their arrays (y, x_test, y_test), and sentences about what was guessed or is not used."""

    files: dict[str, Path] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def beside(path: Path, x: Stored, header: Header, labels: str | None = None) -> Sidecars:
    """What belongs to the features `x` of `path`; `header` opens a file of its kind, `labels` names that of the labels.

    Raises:
        DataError: two files have its labels.
        UsageError: there is no file `labels`, or a file may not be read.
    """
    files: dict[str, Path] = {}
    notes: list[str] = []
    others = _others(path)
    if is_column(labels, (file.stem for file in others)):
        labels = NO_LABELS
    if (y := labels_beside(path, x, header, labels, notes)) is not None:
        files["y"] = y
    x_test = _test(path, x, others, header)
    if x_test is not None:
        y_test = None if labels == NO_LABELS else _labels(x_test, header(x_test), others, header, notes)
        if ("y" in files) == (y_test is not None):
            files |= {"x_test": x_test} | ({} if y_test is None else {"y_test": y_test})
        else:
            notes.append(f"not used beside {path}: {x_test.name}, since only one of the two has labels.")
    sure = {_own_labels(path)} | ({files["y"]} if labels is not None and "y" in files else set())
    says = {"y": "its labels", "x_test": "its test part", "y_test": "the labels of that"}
    guessed = [
        f"{files[role].name} as {what}" for role, what in says.items() if role in files and files[role] not in sure
    ]
    if guessed:
        notes.insert(0, f"used beside {path}: {', '.join(guessed)}.")
    if held := _validation(path, others):
        notes.append(f"not used beside {path}: {listed(held)}, a validation part.")
    return Sidecars(files, notes)


def labels_beside(path: Path, x: Stored, header: Header, labels: str | None, notes: list[str]) -> Path | None:
    """The file beside `path` that has its labels, as for `beside`; `notes` gets sentences about what does not fit."""
    if labels is None:
        return _labels(path, x, _others(path), header, notes)
    return None if labels == NO_LABELS else _of_user(path, _others(path), labels)


def _others(path: Path) -> list[Path]:
    return sorted(file for file in path.parent.glob("*") if file.suffix == path.suffix and file != path)


def _of_user(path: Path, others: list[Path], labels: str) -> Path:
    names = (labels, labels + path.suffix)
    found = next((file for name in names if (file := path.parent / name).is_file()), None)
    if found is None:
        raise UsageError(
            f"there is no file {path.parent / labels} for {flag('labels')}: name the file beside {path.name} that has "
            f"its labels ({listed(file.name for file in others) or 'none is there'}), or {NO_LABELS}."
        )
    return found


def _own_labels(path: Path) -> Path:
    return path.with_suffix(f".labels{path.suffix}")


def _labels(path: Path, x: Stored, others: list[Path], header: Header, notes: list[str]) -> Path | None:
    """The labels of the features `x` of `path`: NAME.labels.npy, NAME_labels.npy, y_train.npy for x_train.npy."""
    if _own_labels(path) in others:
        return _own_labels(path)
    stem, part, before = plain(path.stem), *_place(path)
    ranks: dict[tuple[int, bool], list[Path]] = {}
    for file in others:
        found = meaning(file.stem)
        if found is None or found.role != "y":
            continue
        name = plain(file.stem)
        if (name.startswith(stem) and says_labels(name.removeprefix(stem))) or name == _like(path, found.word):
            ranks.setdefault((0, found.weak), []).append(file)
        elif found.part == part and found.before in ("", before):
            ranks.setdefault((1 if found.before == before else 2, found.weak), []).append(file)
    for files in (ranks[rank] for rank in sorted(ranks)):
        fitting = [file for file in files if rows_fit(header(file), x)]
        if len(fitting) > 1:
            raise DataError(
                f"both {fitting[0]} and {fitting[1].name} have labels for {path.name}: say which by {flag('labels')}."
            )
        if fitting:
            return fitting[0]
        notes.append(
            f"not used beside {path}: {files[0].name}, of shape {list(header(files[0]).shape)} for features of shape "
            f"{list(x.shape)}."
        )
    return None


def _like(path: Path, word: str) -> str:
    """The name of labels that is as that of the features: of `x_train`, with the word y, ytrain."""
    found = meaning(path.stem)
    return plain(path.stem).replace(found.word, word, 1) if found is not None and found.word else ""


def _test(path: Path, x: Stored, others: list[Path], header: Header) -> Path | None:
    """Features of the test part that belong to the training part `x` of `path`."""
    own = meaning(path.stem)
    if own is not None and own.part != "train":
        return None
    before = {plain(path.stem)} if own is None else {plain(path.stem), own.before}
    found = [file for file in others if _is_test(meaning(file.stem), before)]
    fitting = [file for file in found if header(file).shape[1:] == x.shape[1:]]
    return fitting[0] if len(fitting) == 1 else None


def _validation(path: Path, others: list[Path]) -> list[str]:
    """The files of a validation part that belongs to the training part `path`."""
    own = meaning(path.stem)
    found = {file.name: meaning(file.stem) for file in others} if own is not None and own.part == "train" else {}
    same = own and own.before
    return [name for name, each in found.items() if each and (each.part, each.before) == ("validation", same)]


def _is_test(found: Meaning | None, before: set[str]) -> bool:
    return found is not None and (found.role, found.part) == ("x", "test") and found.before in before


def _place(path: Path) -> tuple[str, str]:
    """The part that a file's name says, and the words before that: those of `mnist_x_train` are train and mnist."""
    found = meaning(path.stem)
    return ("train", "") if found is None else (found.part, found.before)
