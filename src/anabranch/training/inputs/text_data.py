"""The data of a run that trains a named language model: windows of tokens from a text or from token ids."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch

from anabranch.data import DataRecord, Dataset, Examples, Preparation
from anabranch.data.formats.catalogue import format_suffix
from anabranch.data.formats.plain_text import (
    Tokenizer,
    make_windows,
    read_text,
)
from anabranch.data.formats.token_files import (
    RAW_SUFFIXES,
    TokenFile,
    check_is_written,
)
from anabranch.data.preparation import NO_TEST_SET, TextReading
from anabranch.data.scaling import affine
from anabranch.data.sources import report_out_of_memory
from anabranch.data.tokens import Corpus, TokenWindows
from anabranch.errors import DataError, UsageError, flag
from anabranch.migrations.data import upgrade_text_reading
from anabranch.models.transformer import BYTES
from anabranch.training.config.schema import DEFAULT_VALIDATION_FRACTION, Config
from anabranch.training.language import get_context, get_vocabulary, load_tokenizer
from anabranch.training.token_sources import as_folder, describe_roles, find_token_ids, sort_training_folder
from anabranch.utils.formatting import format_count, format_name_list
from anabranch.utils.notices import notice

_TABLE_OPTIONS = (
    *("labels", "problem", "ignore", "class_weight", "sample_weight", "partition", "header", "scale"),
    *("binarise", "classes", "augment", "outputs", "categorical", "numeric", "log_target"),
)
_HELD_OUT_TOKENS = 1 << 24  # A default fraction of a file of token ids holds out no more than this.


def check_text_inputs(data: object, test: object, *, partitioned: bool, others: Mapping[str, object]) -> None:
    """Reject arguments of `fit` that a named language model cannot use. `others` must all be None."""
    for name, source in (("data", data), ("test", "" if test is None else test)):
        if not isinstance(source, str | os.PathLike | np.ndarray | torch.Tensor):
            raise UsageError(
                f"A named language model needs the path of a text file as {name}, or token ids in a file or an array, "
                f"got {type(source).__name__}. To train on other data, pass the model as a module."
            )
    if unused := (["partitioned"] if partitioned else []) + [
        name for name, value in others.items() if value is not None
    ]:
        raise UsageError(f"{unused[0]} does not apply to a named language model, which reads one text file. Remove it.")


def get_text_reading(config: Config, record: DataRecord | None, tokenizer: Tokenizer) -> TextReading:
    """Return how the run whose data `record` describes reads its text, or how a new run does if `record` is None."""
    reading = TextReading(converted=True, start_tokens=tokenizer.find_start_tokens(), token_files=True)
    if record is not None:
        reading = (record.preparation and record.preparation.text) or TextReading()
    return upgrade_text_reading(reading, config.data.reader) if config.data.reader else reading


def load_text_data(config: Config, data: object, test: object = None, record: DataRecord | None = None) -> Dataset:
    """Read `data` for the language model of `config`, and split it. It is a path, or an array of token ids.

    The tokens are cut into windows that share none. The last ones of each file are the test set, unless there is a
    `test` or a folder has files for testing. Those before them are the validation set. A stored run passes the `record`
    of its data.
    """
    _check_options(config)
    test = config.data.test_data if test is None else test
    model, options, name = config.model.description, config.data, _get_name(data)
    tokenizer, context = load_tokenizer(model, options.tokenizer), get_context(model)
    reading = get_text_reading(config, record, tokenizer)
    test_name, roles = "" if test is None else _get_name(test), []
    if path := as_folder(data):
        folder = sort_training_folder(path, test, reading)
        data = folder.training
        if folder.held_out:
            test, test_name = folder.held_out, folder.list_names(folder.held_out)
        roles = describe_roles(folder, test_name, reading)
    validation_fraction = config.monitored_fraction or options.validation_fraction
    tests_on_training = test is None and options.test_fraction == 0
    parts = 1 + (test is None and not tests_on_training) + bool(validation_fraction)
    files = [_read(data, name, config, tokenizer, reading, parts)]
    train = files[0].examples
    if options.target and "JSON" not in files[0].source:
        content = "holds token ids" if files[0].has_ids else "is plain text"
        raise UsageError(f"{flag('target')} names the text field of a JSON file, but {name} {content}. Remove it.")
    if tests_on_training:
        held_out = train
    elif test is None:
        train, held_out = _hold_out(train, reading, options.test_fraction, "test_fraction", parts - 1)
    else:
        files.append(_read(test, test_name, config, tokenizer, reading))
        held_out = files[1].examples
    has_ids = any(file.has_ids for file in files)
    if options.token_dtype and not has_ids:
        raise UsageError(f"{flag('token_dtype')} is for .bin files of token ids, but {name} is text. Remove it.")
    validation = None
    if validation_fraction:
        train, validation = _hold_out(train, reading, validation_fraction, "validation_fraction", 1)
    if options.subsample is not None:
        train = _subsample(train, max(1, round(options.subsample * len(train))))
    if validation is not None and not config.monitored_fraction:  # The run is tuned, and must not see the test set.
        held_out, validation = validation, None
        tests_on_training = False
    elif tests_on_training:
        held_out = train
    test_count = "no" if tests_on_training else f"{len(held_out):,}"
    counts = f"{len(train):,} training{f', {len(validation):,} validation' if validation else ''}"
    left_out, unit = sum(file.left_out for file in files), files[0].unit
    start = train.corpus.start if isinstance(train, TokenWindows) else reading.start_tokens
    # A folder's test files have the type of its training files, and `roles` names them.
    described = [] if isinstance(test, list) else [file for file in files[1:] if file.source]
    description = (
        f"{files[0].name}: {counts} and {test_count} {config.evaluation_split} windows of {context:,} {unit}s"
        + (f" that start with {tokenizer.decode(list(start))}" if start else "")
        + "".join(f"; test text from {file.name}" for file in described)
        + (
            f"; {'' if has_ids else 'the last '}{left_out:,} {unit}{'s' if left_out > 1 else ''} left out"
            if left_out
            else ""
        )
    )
    held_out, validation = _sample_for_evaluation(held_out), validation and _sample_for_evaluation(validation)
    for split, windows in (("validation", validation), (config.evaluation_split, held_out)):
        if isinstance(windows, TokenWindows) and len(windows) < len(windows.span):
            description += f"; evaluation uses a sample of {len(windows):,} {split} windows"
    scaling = replace(affine(1.0), description=f"{unit}s, not scaled", ids="int64")
    text = replace(reading, token_files=has_ids)
    notes = (NO_TEST_SET,) if tests_on_training else ()
    preparation = Preparation(scaling, description=description, notes=notes, text=text, file_roles=tuple(roles))
    return Dataset(name, train, held_out, preparation=preparation, validation=validation)


@dataclass(frozen=True)
class Windows:
    """The windows of tokens from one file, folder or array.

    Attributes:
        examples: The windows.
        left_out: Number of tokens that fill no window.
        path: Path of the file.
        source: How the tokens were obtained from the file. Empty if the text is the file's bytes.
        unit: The word for one token in messages.
    """

    examples: Examples
    left_out: int
    path: str
    source: str
    unit: str = "token"

    @property
    def name(self) -> str:
        """The path and the source, for messages."""
        return f"{self.path} ({self.source})" if self.source else self.path

    @property
    def has_ids(self) -> bool:
        """Whether the source holds token ids, not text."""
        return isinstance(self.examples, TokenWindows)


def read_windows(name: str, config: Config, tokenizer: Tokenizer, reading: TextReading) -> Windows:
    """Read the file or folder `name` as windows on which to evaluate the finished run of `config`."""
    if not reading.token_files:  # Only a run that read a .bin file as text continues to do so.
        reading = replace(reading, token_files=format_suffix(Path(config.data.data)) not in RAW_SUFFIXES)
    return _read(name, name, config, tokenizer, reading)


def _get_name(source: object) -> str:
    if isinstance(source, str | os.PathLike):
        return str(source)
    return str(getattr(source, "filename", None) or "the data")


def _read(
    source: object, name: str, config: Config, tokenizer: Tokenizer, reading: TextReading, least: int = 1
) -> Windows:
    """Read `source` as `least` or more windows. It is a path, a list of the paths of token files, or an array."""
    model, start = config.model.description, reading.start_tokens
    context = get_context(model)
    if (length := context - len(start)) < 1:
        raise UsageError(f"The tokenizer's {len(start)} start tokens fill the context of {context}. Use a longer one.")
    if parts := find_token_ids(source, name, config, tokenizer, reading):
        corpus = Corpus(name, parts, context, start, get_vocabulary(model))
        windows = Windows(TokenWindows.from_corpus(corpus), corpus.left_out, name, corpus.describe())
        count = len(corpus) * corpus.length + corpus.left_out
        check_is_written(name, parts)
        if len(corpus) >= least:
            _report_short_files(corpus)
    else:
        with report_out_of_memory(name):
            text = read_text(
                name,
                tokenizer,
                config.data.target,
                raw=not reading.converted,
                takes_binary=get_vocabulary(model) <= BYTES,
                keeps_mark=reading.keeps_mark,
            )
        count = len(text.tokens)
        windows = Windows(make_windows(text.tokens, context, start), count % length, name, text.source, tokenizer.unit)
    if len(windows.examples) < least:
        shorter = min([count // least, *(part.shape[-1] for part in parts)]) + len(start)
        alternative = f", or a model with context={shorter} or less" if shorter > 1 and count >= least > 1 else ""
        purpose = "one window" if least == 1 else f"{least} windows (for training and held-out text)"
        raise DataError(
            f"{name} has {format_count(count, windows.unit)}, too few for {purpose} of {context:,}. Use a "
            f"longer text{alternative}."
        )
    return windows


def _report_short_files(corpus: Corpus) -> None:
    spans = zip(corpus.parts, corpus.list_spans().ranges, strict=True)
    if names := [str(part.path) for part, span in spans if not span and isinstance(part, TokenFile)]:
        notice(f"Ignoring {format_name_list(names)}: too few tokens for a window of {corpus.context:,}.")


def _hold_out(
    windows: Examples, reading: TextReading, fraction: float, option: str, keep: int
) -> tuple[Examples, Examples]:
    """Split the last `fraction` off each file of `windows`. The first part gets at least `keep` windows."""
    if not 0 < fraction < 1:
        raise UsageError(f"{flag(option)} must be at least 0 and below 1, got {fraction}.")
    count = round(fraction * len(windows))
    if isinstance(windows, TokenWindows) and fraction == (Config()[option] or DEFAULT_VALIDATION_FRACTION):
        count = min(count, _HELD_OUT_TOKENS // windows.width)
    count = min(len(windows) - keep, max(1, count))
    if not isinstance(windows, TokenWindows):
        first, second = windows.features[:-count], windows.features[-count:]
        return replace(windows, features=first, labels=first), replace(windows, features=second, labels=second)
    if reading.sort_folder:
        rest, held_out = windows.span.split_off_end(count)
    elif any(len(span) > 1 for span in windows.span.ranges):
        rest, held_out = windows.span.split_off_each_end(count)
    else:
        notice(f"No file of {windows.corpus.name} has two windows, so the last {count:,} are held out whole.")
        rest, held_out = windows.span.split_off_end(count)
    return windows.select(rest), windows.select(held_out)


def _subsample(windows: Examples, count: int) -> Examples:
    if isinstance(windows, TokenWindows):
        return windows.select(windows.span, count)
    return windows.subset(torch.arange(count) * len(windows) // count)


def _sample_for_evaluation(windows: Examples) -> Examples:
    if not isinstance(windows, TokenWindows):
        return windows
    sample = windows.sample()
    sample.take(torch.arange(len(sample)))  # An invalid id must stop the run now, not after training.
    return sample


def _check_options(config: Config) -> None:
    defaults, subsample = Config(), config.data.subsample
    if unused := [flag(name) for name in _TABLE_OPTIONS if config[name] != defaults[name]]:
        raise UsageError(
            f"{' and '.join(unused)} cannot be used with the language model {config.model.model}, which reads plain "
            f"text. Remove {'it' if len(unused) == 1 else 'them'}."
        )
    if subsample is not None and not 0 < subsample <= 1:
        raise UsageError(f"{flag('subsample')} must be above 0 and at most 1, got {subsample}.")
