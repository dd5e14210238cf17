"""Advice for a run whose data are text or token ids, but whose model is no language model."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from anabranch.data.formats.catalogue import FORMATS, format_suffix
from anabranch.data.formats.plain_text import looks_like_prose
from anabranch.data.formats.token_files import RAW_SUFFIXES
from anabranch.data.tables.text import open_decompressed
from anabranch.errors import DataError, UsageError, flag
from anabranch.training.config.schema import Config


@contextmanager
def suggesting_language_model(config: Config, data: object, *, is_adopted: bool = False) -> Iterator[None]:
    """Add advice to the error of a built-in model that cannot read `data`, if that looks like text or token ids.

    If the model `is_adopted` from a job, only the data can be wrong.
    """
    try:
        yield
    except (DataError, UsageError) as error:
        has_labels = not is_adopted and (config.data.target is not None or config.data.labels is not None)
        if has_labels or not config.model.description.is_built_in or not isinstance(data, str | os.PathLike):
            raise
        if not (content := _guess_language_data(Path(data))):
            raise
        if is_adopted:
            raise type(error)(
                f"{data} seems to hold {content}, but the job trains {config.model.model} on a table or on images. "
                "Pass a copy of the job's data, or other data of that kind."
            ) from error.__cause__
        model = flag("model", "gpt") if content == "text" else flag("model", "125M")
        raise type(error)(
            f"{data} seems to hold {content}, which needs a language model. Pass one, such as {model}. If it is a "
            f"table or images: {error.marked}"
        ) from error.__cause__


def _guess_language_data(path: Path) -> str:
    """Return "text" or "token ids" if the file or folder seems to hold that, and otherwise ""."""
    with suppress(OSError, DataError, UsageError):
        if path.is_dir():
            return "token ids" if any(each.suffix.lower() in RAW_SUFFIXES for each in path.iterdir()) else ""
        suffix = format_suffix(path)
        if not path.is_file() or suffix in FORMATS.keys() - {".txt"}:
            return ""
        if suffix in RAW_SUFFIXES:
            return "token ids"
        with open_decompressed(path) as file:
            return "text" if looks_like_prose(file.read(1 << 16)) else ""
    return ""
