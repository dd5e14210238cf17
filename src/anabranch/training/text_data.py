"""The data of a run that trains a named language model: windows of tokens from a file."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace

import torch

from anabranch.data import DataRecord, Dataset, Examples, Preparation
from anabranch.data.formats.plain_text import Tokenizer, make_windows, read_text
from anabranch.data.preparation import TextReading
from anabranch.data.scaling import affine
from anabranch.data.sources import report_out_of_memory
from anabranch.errors import DataError, UsageError, flag
from anabranch.training.config.schema import Config
from anabranch.training.language import get_context, load_tokenizer
from anabranch.utils.formatting import format_count

_TABLE_OPTIONS = (
    *("labels", "problem", "ignore", "class_weight", "sample_weight", "deal", "header", "scale"),
    *("binarise", "classes", "augment", "outputs", "categorical", "numeric", "log_target"),
)


def check_text_inputs(data: object, test: object, *, partitioned: bool, others: Mapping[str, object]) -> None:
    """Reject arguments of `fit` that a named language model cannot use. `others` must all be None."""
    for name, source in (("data", data), ("test", "" if test is None else test)):
        if not isinstance(source, str | os.PathLike):
            raise UsageError(
                f"A named language model needs the path of a text file as {name}, got {type(source).__name__}. To "
                "train on other data, pass the model as a module."
            )
    if unused := ["partitioned"] * partitioned + [name for name, value in others.items() if value is not None]:
        raise UsageError(f"{unused[0]} does not apply to a named language model, which reads one text file. Remove it.")


def get_text_reading(record: DataRecord | None, tokenizer: Tokenizer) -> TextReading:
    """Return how the run whose data `record` describes reads its text, or how a new run does if `record` is None."""
    if record is None:
        return TextReading(converted=True, start_tokens=tokenizer.find_start_tokens())
    return (record.preparation and record.preparation.text) or TextReading()


def load_text_data(config: Config, data: object, test: object = None, record: DataRecord | None = None) -> Dataset:
    """Read the text file at the path `data` for the language model of `config`, and split it.

    The file is cut into windows that share no token. The last ones are the test set, unless `test` is the path of
    another file, and those before them are the validation set. A stored run passes the `record` of its data.
    """
    _check_options(config)
    test = config.data.test_data if test is None else test
    model, options, name = config.model.description, config.data, str(data)
    tokenizer, context = load_tokenizer(model), get_context(model)
    reading = get_text_reading(record, tokenizer)
    validation_fraction = config.monitored_fraction or options.validation_fraction
    parts = 1 + (test is None) + bool(validation_fraction)
    files = [read_windows(name, config, tokenizer, reading, parts)]
    train = files[0].examples
    if options.target and "JSON" not in files[0].source:
        raise UsageError(f"{flag('target')} names the text field of a JSON file, but {name} is plain text. Remove it.")
    if test is None:
        train, held_out = _split_off_end(train, options.test_fraction, "test_fraction", parts - 1)
    else:
        files.append(read_windows(str(test), config, tokenizer, reading))
        held_out = files[1].examples
    validation = None
    if validation_fraction:
        train, validation = _split_off_end(train, validation_fraction, "validation_fraction", 1)
    if options.subsample is not None:
        count = max(1, round(options.subsample * len(train)))
        train = train.subset(torch.arange(count) * len(train) // count)
    if validation is not None and not config.monitored_fraction:  # The run is tuned, and must not see the test set.
        held_out, validation = validation, None
    counts = f"{len(train):,} training{f', {len(validation):,} validation' if validation else ''}"
    left_out, start = sum(file.left_out for file in files), reading.start_tokens
    says = (
        f"{files[0].name}: {counts} and {len(held_out):,} {config.evaluation_split} windows of {context:,} "
        f"{tokenizer.unit}s"
        + (f" that start with {tokenizer.decode(list(start))}" if start else "")
        + "".join(f"; test text from {file.name}" for file in files[1:] if file.source)
        + (f"; the last {format_count(left_out, tokenizer.unit)} left out" if left_out else "")
    )
    scaling = replace(affine(1.0), says=f"{tokenizer.unit}s, not scaled", ids="int64")
    text = reading if start or any(file.source for file in files) else None
    return Dataset(name, train, held_out, preparation=Preparation(scaling, says=says, text=text), validation=validation)


@dataclass(frozen=True)
class Windows:
    """The windows of tokens from one file.

    Attributes:
        examples: The windows.
        left_out: Number of tokens at the end of the text that fill no window.
        path: Path of the file.
        source: How the text was obtained from the file. Empty if it is the file's bytes.
    """

    examples: Examples
    left_out: int
    path: str
    source: str

    @property
    def name(self) -> str:
        """The path and the source, for messages."""
        return f"{self.path} ({self.source})" if self.source else self.path


def read_windows(name: str, config: Config, tokenizer: Tokenizer, reading: TextReading, least: int = 1) -> Windows:
    """Read the text file `name` as `least` or more windows for the language model of `config`."""
    context, start = get_context(config.model.description), reading.start_tokens
    if (length := context - len(start)) < 1:
        raise UsageError(f"The tokenizer's {len(start)} start tokens fill the context of {context}. Use a longer one.")
    with report_out_of_memory(name):
        text = read_text(name, tokenizer, config.data.target, raw=not reading.converted)
    if (count := len(text.tokens)) < least * length:
        shorter = count // least + len(start)
        alternative = f", or a model with context={shorter} or less" if shorter > 1 and count >= least > 1 else ""
        purpose = "one window" if least == 1 else f"{least} windows (for training and held-out text)"
        raise DataError(
            f"{name} has {format_count(count, tokenizer.unit)}, too few for {purpose} of {context:,}. Use a "
            f"longer text{alternative}."
        )
    return Windows(make_windows(text.tokens, context, start), count % length, name, text.source)


def _split_off_end(windows: Examples, fraction: float, option: str, keep: int) -> tuple[Examples, Examples]:
    """Split off the last `fraction` of `windows`. The first part gets at least `keep` windows, and the second one."""
    if not 0 < fraction < 1:
        raise UsageError(f"{flag(option)} must be above 0 and below 1, got {fraction}.")
    count = max(keep, len(windows) - max(1, round(fraction * len(windows))))
    first, second = windows.features[:count], windows.features[count:]
    return replace(windows, features=first, labels=first), replace(windows, features=second, labels=second)


def _check_options(config: Config) -> None:
    defaults, subsample = Config(), config.data.subsample
    if unused := [flag(name) for name in _TABLE_OPTIONS if config[name] != defaults[name]]:
        raise UsageError(
            f"{' and '.join(unused)} cannot be used with the language model {config.model.model}, which reads plain "
            f"text. Remove {'it' if len(unused) == 1 else 'them'}."
        )
    if subsample is not None and not 0 < subsample <= 1:
        raise UsageError(f"{flag('subsample')} must be above 0 and at most 1, got {subsample}.")
