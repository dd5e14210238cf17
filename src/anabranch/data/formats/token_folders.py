"""The roles of the files in a folder of token ids: trained on, held out or ignored."""

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from anabranch.data.formats.token_files import TOKEN_SUFFIXES, holds_side_data, list_companions
from anabranch.data.formats.token_tables import TABLE_SUFFIXES, list_token_columns
from anabranch.data.tables.text import translate_read_errors
from anabranch.errors import DataError, UsageError, flag
from anabranch.utils.formatting import format_name_list
from anabranch.utils.notices import notice

_ENDING = "(s?ets?|data|split|ids|tokens)?"
_TRAIN = re.compile(f"(train|training){_ENDING}")
_VALIDATION = re.compile(f"(val|valid|validation|validate|eval|evals|evaluation|dev|heldout|holdout){_ENDING}")
_TEST = re.compile(f"(test|tests|testing){_ENDING}")
_SIDE_DATA = re.compile(
    "(loss|label|attention|attn)?masks?|labels?|targets?|loss|weights|positions?|pos|segments?"
    "|(doc)?(index|idx|offsets?)|indices|boundaries|starts|ends|(doc|seq)?(lens?|lengths?)|sizes|counts"
    "|metadata|vocab|cache|unshuffled"
)
_LISTED_USED, _LISTED_IGNORED = 3, 12


@dataclass(frozen=True)
class TokenFolder:
    """The files of a folder by their roles, each in the order of their names.

    Attributes:
        path: Path of the folder.
        training: Files to train on.
        held_out: Files of the test set.
        ignored: Other files and folders. Indexes that only state the type of a file are not among them.
    """

    path: Path
    training: list[Path]
    held_out: list[Path]
    ignored: list[Path]

    def list_names(self, paths: Sequence[Path], limit: int = _LISTED_USED) -> str:
        """Return the names of `paths` in this folder for a message. Many numbered files are given as a range."""
        names = [path.relative_to(self.path).as_posix() for path in paths]
        if len(names) <= limit:
            return ", ".join(names)
        series = defaultdict[str, list[str]](list)
        for name in names:
            series[re.sub("[0-9]+", "0", name)].append(name)
        ranges = [f"{group[0]} to {group[-1]}" if len(group) > 1 else group[0] for group in series.values()]
        return f"{format_name_list(ranges, limit)} ({len(names):,} files)"

    def report_ignored(self) -> None:
        """Issue a notice that names the ignored files, if there are any."""
        if self.ignored:
            notice(f"Ignoring {self.list_names(self.ignored, _LISTED_IGNORED)} in {self.path}.")


def sort_token_folder(folder: Path, test: Path | None = None) -> TokenFolder:
    """Return the roles of the files in `folder`, from their names and a sample of each.

    `test` is the file or folder that the user has named as the test set. It is not trained on, even if it is in here.
    """
    entries = list(_walk(folder, is_recursive=False, parents=()))
    if not any(map(_has_token_suffix, entries)):
        entries = list(_walk(folder, is_recursive=True, parents=()))
    files = [path for path in entries if _holds_ids(path, is_optional=len(entries) > 1)]
    if not files:
        raise UsageError(
            f"A language model needs text or token ids, but the folder {folder} has no .npy or .bin file, no .ds file "
            f"and no table with a column input_ids. Pass a text file, or a folder with such files, as {flag('data')}."
        )
    words = {path: _split_words(path.relative_to(folder)) for path in files}
    files = _drop_side_files(files, words)
    training, held_out = _split_by_names(folder, files, words)
    unseen = {path.resolve() for path in held_out}  # One may be a link to a shard.
    if test is not None and test.resolve() != folder.resolve():
        named = _find_within(test, files)
        unseen |= {path.resolve() for path in named}
        entries = [path for path in entries if path not in named]
        held_out = [path for path in held_out if path not in named]
    training = [path for path in training if path.resolve() not in unseen] if unseen else training
    used = {each for path in (*training, *held_out) for each in (path, *list_companions(path))}
    return TokenFolder(folder, training, held_out, [path for path in entries if path not in used])


def _walk(folder: Path, *, is_recursive: bool, parents: tuple[Path, ...]) -> Iterator[Path]:
    """Yield the entries of `folder`. Unless `is_recursive`, only subfolders with the name of a split are entered."""
    with translate_read_errors(folder):
        entries = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    parents = (*parents, folder.resolve())
    for path in entries:
        if not path.is_dir() or path.resolve() in parents:
            yield path
        elif is_recursive or _names_split(_split_words(Path(path.name))):
            yield from _walk(path, is_recursive=True, parents=parents)
        else:
            yield path


def _has_token_suffix(path: Path) -> bool:
    return path.suffix.lower() in TOKEN_SUFFIXES and not path.is_dir()


def _holds_ids(path: Path, *, is_optional: bool) -> bool:
    if not _has_token_suffix(path):
        return False
    if path.suffix.lower() not in TABLE_SUFFIXES:
        return True
    try:
        return bool(list_token_columns(path))
    except UsageError as error:  # The table may be only the text from which the other files were made.
        if not is_optional:
            raise
        notice(error.marked)
        return False


def _split_words(path: Path) -> set[str]:
    """Return the words in the relative `path`, such as "val" and "tokens" for valTokens_01.bin."""
    name = re.sub("(?<=[a-z])(?=[A-Z])", " ", path.as_posix()).lower()
    return set(re.findall("[a-z]+", re.sub("(held|hold)[^a-z]out", r"\1out", name)))


def _matches(pattern: re.Pattern[str], words: set[str]) -> bool:
    return any(map(pattern.fullmatch, words))


def _names_split(words: set[str]) -> bool:
    return _matches(_TRAIN, words) or _is_held_out(words)


def _is_held_out(words: set[str]) -> bool:
    return _matches(_VALIDATION, words) or _matches(_TEST, words)


def _drop_side_files(files: list[Path], words: dict[Path, set[str]]) -> list[Path]:
    """Return `files` without masks, indexes and the like."""
    # A word in the name of every training file, as in max_len_512_0001.bin, describes the corpus.
    candidates = [words[path] for path in files if not _is_held_out(words[path])] or [set()]
    common = set.intersection(*candidates) - {"mask", "masks"}
    files = [path for path in files if not _matches(_SIDE_DATA, words[path] - common)]
    # If all files look alike, they are a made-up corpus.
    return [path for path in files if not holds_side_data(path)] or files


def _split_by_names(folder: Path, files: list[Path], words: dict[Path, set[str]]) -> tuple[list[Path], list[Path]]:
    """Return the training files and the held-out files. A test set is used only if there is no validation set."""
    named_train = [path for path in files if _matches(_TRAIN, words[path])]
    # In dev_docs_train.bin and dev_docs_val.bin, "dev" names the corpus.
    common = set.intersection(*(words[path] for path in files)) if named_train else set()
    validation = [path for path in files if _matches(_VALIDATION, words[path] - common)]
    test = [path for path in files if _matches(_TEST, words[path] - common)]
    held_out = {*validation, *test}
    training = [path for path in named_train if path not in held_out]
    others = sorted(set(files) - held_out - set(training))
    if not training:
        return others, validation or test
    if others and not held_out:
        names = TokenFolder(folder, training, others, []).list_names(others, _LISTED_IGNORED)
        notice(f"Holding out {names} in {folder}. To train on a file, put 'train' in its name, as the others have.")
    return training, validation or test or others


def _find_within(place: Path, files: Sequence[Path]) -> set[Path]:
    """Return those `files` that are the file `place`, or lie in the folder `place`."""
    place = place.resolve()
    return {path for path in files if path.resolve().is_relative_to(place)}


def check_has_training_files(folder: TokenFolder) -> None:
    """Raise `DataError` if the folder has nothing to train on."""
    if not folder.training:
        names = folder.list_names([*folder.held_out, *folder.ignored], _LISTED_IGNORED) or "the test data"
        raise DataError(
            f"{folder.path} has nothing to train on, only test sets, masks or indexes: {names}. Rename the training "
            "files, as in train_0.bin, or pass one of them instead of the folder."
        )
