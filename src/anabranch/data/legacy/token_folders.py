"""The roles of the files in a folder of token ids under `rules` up to version 6, so that those runs can resume."""

import re
from pathlib import Path

from anabranch.data.formats.token_folders import TokenFolder
from anabranch.data.tables.text import translate_read_errors
from anabranch.errors import UsageError, flag

ARRAY_SUFFIXES = (".npy", ".bin")


def sort_by_file_names(folder: Path) -> TokenFolder:
    """Return the roles of the files in `folder`. All arrays are trained on, except for those like val.bin."""
    with translate_read_errors(folder):
        entries = sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    files = [path for path in entries if path.suffix.lower() in ARRAY_SUFFIXES and not path.is_dir()]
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
