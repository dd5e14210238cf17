"""The examples of runs whose files today's readers would read otherwise.

A stored run applies its own preparation, which leaves few differences. Its option `reader` has the number that
`migrations.config` explains.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from anabranch.data.config import DataConfig, Holdout, Upgrade
from anabranch.data.dataset import Dataset
from anabranch.data.formats.catalogue import TEXT_SUFFIXES, format_suffix, read_content
from anabranch.data.formats.token_folders import TokenFolder
from anabranch.data.parts import from_arrays, from_content
from anabranch.data.preparation import DataRecord, Preparation, TextReading
from anabranch.data.splits import RawSplits
from anabranch.data.tables.text import open_decompressed, translate_read_errors
from anabranch.errors import DataError, UsageError, flag
from anabranch.migrations import first_release
from anabranch.utils.notices import hiding_notices

_COMMENT = rb"[ \t]*(?:#(?!N/A|DIV/|VALUE!|REF!|NAME\?|NUM!|NULL!)|%|//|@)[^\r\n]*"  # Excel's errors are cells.
_READINGS: tuple[tuple[Holdout, int | None], ...] = (
    ("content", None),
    ("stratified", None),
    ("random", None),
    ("random", 5),
    ("random", 3),
    ("random", 1),
)


def find_upgrade(reader: int | None) -> Upgrade | None:
    """Return the argument `upgrade` of `load` for a stored run that has this `reader`."""
    return partial(_upgrade_reading, reader) if reader else None


def _upgrade_reading(reader: int, config: DataConfig) -> DataConfig:
    if config.shared:
        config = replace(config, holdout=find_stored_holdout(config.holdout, reader, config.shared))
    if reader <= 5:
        config = replace(config, schema=replace(config.schema, is_verbatim=True))
    if reader <= 4 and config.shared is None:  # Columns had no types.
        config = replace(config, schema=replace(config.schema, encoding=()))
    if reader <= 3:
        config = replace(config, read_file=partial(_read_file, reader), keeps_labels=reader == 1)
    return config


def find_stored_holdout(holdout: Holdout, reader: int | None, preparation: Preparation | None) -> Holdout:
    """Return how a stored run has chosen its test rows. Up to 0.8, its `holdout` applied only to typed columns."""
    return "random" if reader and not (preparation and preparation.kind == "table" and preparation.table) else holdout


def _read_file(reader: int, path: Path, config: DataConfig) -> RawSplits:
    if reader == 1 and path.suffix.lower() in first_release.SUFFIXES:
        return first_release.read_arrays(path, regression=config.regression)
    labels = config.labels
    stored = config.shared
    if stored and path.is_file() and not (stored.class_names or stored.targets or config.regression):
        labels = "none"  # No labels were taken from the files beside it.
    with _without_comments(path) as clean:
        content = read_content(clean, labels, config.schema, header=config.header)
    if reader == 1:
        return from_arrays(content.x, content.y, content.x_test, content.y_test, str(path))
    own_numbers = config.own_module and path.suffix.lower() != ".mat"
    return from_content(content, str(path), config, keep_features=config.own_module, own_numbers=own_numbers)


@contextmanager
def _without_comments(path: Path) -> Iterator[Path]:
    """Yield `path`, or a copy of that table without the rows that begin like a comment, which were all skipped."""
    if not path.is_file() or format_suffix(path) not in TEXT_SUFFIXES:
        yield path
        return
    with translate_read_errors(path), open_decompressed(path) as file:
        content = file.read()
    head = re.match(rb"(?:(?:%s)?\r?\n)*" % _COMMENT, content)  # It may name the columns.
    start = head.end() if head else 0
    rows, count = re.subn(rb"(?m)^" + _COMMENT, b"", content[start:])
    if not count:
        yield path
        return
    with TemporaryDirectory() as folder:
        copy = Path(folder, path.name)
        copy.write_bytes(content[:start] + rows)
        yield copy


def find_stored_reading(
    load: Callable[..., Dataset], record: DataRecord, matches: Callable[[Dataset], bool]
) -> tuple[dict[str, Any], Dataset] | None:
    """Return the arguments with which `load` gives the data of the run with this `record`, and those data.

    `matches` recognizes them. A run does not store how `anabranch.load` was called, and its defaults have changed.
    """
    readings = _READINGS
    if record.preparation and (plan := record.preparation.holdout):
        readings = ((next((holdout for holdout, _ in _READINGS if holdout == plan.rule), "auto"), None),)
    for holdout, reader in readings:
        arguments = {"holdout": holdout, "upgrade": find_upgrade(reader)}
        with suppress(UsageError, DataError), hiding_notices():
            dataset = first_release.match_first_scaling(load(**arguments, shared=record.preparation), record)
            if matches(dataset):
                return arguments, dataset
    return None


def upgrade_text_reading(reading: TextReading, reader: int) -> TextReading:
    """Return the `reading` of a stored language model that has this `reader`, with what it has not stored."""
    return replace(reading, keeps_mark=reader <= 8, sort_folder=_sort_by_file_names if reader <= 6 else None)


def _sort_by_file_names(folder: Path) -> TokenFolder:
    """Return the roles of the files in `folder`. All arrays are trained on, except for those like val.bin."""
    with translate_read_errors(folder):
        entries = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    files = [path for path in entries if path.suffix.lower() in (".npy", ".bin") and not path.is_dir()]
    if not files:
        raise UsageError(
            f"A language model needs text or token ids, but the folder {folder} has no .npy or .bin file. Pass a text "
            f"file, or a folder with such files, as {flag('data')}."
        )
    validation, test = (
        [path for path in files if words & set(re.split("[^a-z]+", path.stem.lower()))]
        for words in ({"val", "valid", "validation"}, {"test"})
    )
    training = sorted(set(files) - {*validation, *test})
    training, held_out = (training, validation or test) if training else (files, [])
    used = {each for path in (*training, *held_out) for each in (path, path.with_suffix(".idx"))}
    return TokenFolder(folder, training, held_out, [path for path in entries if path not in used])
