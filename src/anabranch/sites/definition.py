"""The definition of a job, which its first site publishes, and from which every other takes what it was not given.

It comes from another machine, so it is plain JSON, and `JobDefinition.parse` trusts nothing. This module checks its
form. The code that adopts an option checks what that means.
"""

import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from anabranch.errors import UsageError
from anabranch.migrations.config import upgrade_definition

Scalar = str | int | float | bool | None
Property = str | list[float]

DEFINITION_FORMAT = 2
LOCAL = "(local)"
"""The value of an option that stands for code or for a path. Each site must name its own."""

SPLIT_BATCHES = "split_batches"
"""The option that tells whether the sites divide each batch."""
KEEPS_EXACT = "keeps_exact"
"""The option, and the entry of a choice, of a job that must not take local steps since it has named no strategy."""
ORDER_SITE = "order_site"
"""The option with the name of the first site, if the sites divide each batch."""
LONE_ORDER = "lone_order"
"""The option of such a job that draws the batches of a run without sites, and not those of its first site."""

MAX_DEFINITION_BYTES = 3 << 20
MAX_ENTRIES = 6000
MAX_TEXT = 1000
FROZEN_PROPERTY = "the frozen parameter "
"""The start of the name of a property that has projections of a tensor, its squared norm, and its dtype's epsilon."""

ROUNDING = 2e-4
"""The fraction of their size by which the numbers of a property may differ."""

_BATCH_OPTIONS = {
    "batch_size": "the batch size",
    "accumulate": "the accumulation",
    "finetune_batch_size": "the batch size in fine-tuning",
    ORDER_SITE: "the site that orders the batches",
    LONE_ORDER: "the order of a lone run",
}
_NEUTRAL_VALUES = {"accumulate": 1, "momentum": 0, "early_momentum": 0, "min_sites": 1, "push": "gradients"}
_MAX_OPTIONS = 200
_MAX_NUMBERS = 16
_FIELDS = ("format", "options", "settings", "properties", "preparation")


@dataclass(frozen=True)
class JobDefinition:
    """The description of what a job trains, and how.

    Attributes:
        options: The job's options, by their names in `config.toml`. One that is missing has its default. Anyone who
            may read the status sees them.
        settings: What must be exactly equal at all sites, such as the shapes of the parameters, by its name in a
            message. These describe the effect of the options, however a site has spelled them.
        properties: What gives the weights their meaning, such as the tokenizer. A property is compared only if both
            sites have it, since releases of a library differ in their fields. Numbers may differ by rounding.
        preparation: How rows become inputs and targets, as in `data.json`, or None if sites cannot adopt that.
    """

    options: Mapping[str, Scalar] = field(default_factory=dict)
    settings: Mapping[str, str] = field(default_factory=dict)
    properties: Mapping[str, Property] = field(default_factory=dict)
    preparation: Mapping[str, Any] | None = None

    @classmethod
    def parse(cls, text: str) -> "JobDefinition":
        """Return the definition with that `text`, or raise a `UsageError` that names what is invalid."""
        if len(text) > MAX_DEFINITION_BYTES:
            raise make_definition_error(f"it has {len(text):,} bytes, and the limit is {MAX_DEFINITION_BYTES:,}")
        try:
            content = dict(json.loads(text))
        except (ValueError, TypeError, RecursionError):
            raise make_definition_error("it is not a JSON object") from None
        if content.get("format") not in range(1, DEFINITION_FORMAT + 1) or content.keys() != set(_FIELDS):
            raise make_definition_error(f"it does not have format {DEFINITION_FORMAT}")
        _check_entries(content, "options", _MAX_OPTIONS, _is_scalar)
        _check_entries(content, "settings", MAX_ENTRIES, _is_text)
        _check_entries(content, "properties", MAX_ENTRIES, _is_property)
        if not isinstance(content["preparation"], dict | None):
            raise make_definition_error("its preparation is not a JSON object")
        if content["format"] < DEFINITION_FORMAT:
            content = upgrade_definition(content)
        return cls(content["options"], content["settings"], content["properties"], content["preparation"])

    def to_json(self) -> dict[str, Any]:
        """Return the definition as a JSON-serializable dictionary."""
        return {"format": DEFINITION_FORMAT} | {name: getattr(self, name) for name in _FIELDS[1:]}

    @cached_property
    def text(self) -> str:
        """The definition as it is published."""
        return json.dumps(self.to_json(), separators=(",", ":"))

    @cached_property
    def id(self) -> str:
        """The hash under which the coordinator keeps the text."""
        return hash_text(self.text)

    @property
    def min_sites(self) -> Scalar:
        """The number of sites below which the job waits."""
        return self.options.get("min_sites", 1)

    @property
    def splits(self) -> bool | None:
        """Whether the sites divide each batch, or None if this does not say."""
        value = self.options.get(SPLIT_BATCHES)
        return None if value is None else bool(value)

    def list_batch_differences(self, job: "JobDefinition") -> dict[str, str]:
        """Return a phrase for each way in which this site's batches do not fit the `job`."""
        splits = bool(job.splits)
        if self.splits not in (None, splits):
            return {SPLIT_BATCHES: format_difference(SPLIT_BATCHES, self.splits, splits)}
        return {
            phrase: format_difference(phrase, self.options.get(name), job.options.get(name))
            for name, phrase in _BATCH_OPTIONS.items()
            if (self.splits or splits) and self.options.get(name) != job.options.get(name)
        }

    def list_differences(self, job: "JobDefinition") -> dict[str, str]:
        """Return a phrase for each setting and property in which this site's definition differs from the `job`'s."""
        differences = {
            name: format_difference(name, self.settings.get(name), job.settings.get(name))
            for name in {**job.settings, **self.settings}
            if self.settings.get(name) != job.settings.get(name)
        }
        return differences | compare_properties(self.properties, job.properties)


def is_neutral_option(name: str, value: object, optimizer: object = None) -> bool:
    """Return whether the option `name` has no effect with that `value`, so that a list for people can omit it."""
    if name == "momentum" and optimizer == "sgd":  # SGD has momentum by default, so 0 is a choice.
        return False
    return (name, value) in _NEUTRAL_VALUES.items()


def parse_choice(text: str) -> dict[str, Scalar]:
    """Return the options in the `choice` of a commit, which complete the job's definition, or raise a `UsageError`."""
    try:
        content = {"choice": json.loads(text or "{}")}
    except (ValueError, RecursionError):
        raise make_definition_error("its choice is not JSON") from None
    _check_entries(content, "choice", _MAX_OPTIONS, _is_scalar)
    return dict(content["choice"])


def _are_close(name: str, own: Sequence[float], other: Sequence[float]) -> bool:
    if not name.startswith(FROZEN_PROPERTY):
        return math.dist(own, other) <= ROUNDING * math.hypot(*own)
    *sums, square, precision = own
    tolerance = ROUNDING * math.hypot(*sums)
    if precision != other[-1]:
        tolerance += max(precision, other[-1]) * math.sqrt(square)
    return math.dist(sums, other[:-2]) <= tolerance


def compare_properties(own: Mapping[str, Property], job: Mapping[str, Property]) -> dict[str, str]:
    """Return a phrase for each property that a site and its `job` both have, and in which they differ."""
    differences = {}
    for name, value in own.items():
        other = job.get(name, value)
        if isinstance(value, str) or isinstance(other, str):
            if value != other:
                differences[name] = format_difference(name, value, other)
        elif len(value) != len(other) or not _are_close(name, value, other):
            differences[name] = f"{name} has other values here than in the job"
    return differences


def format_difference(name: str, own: object, job: object) -> str:
    """Return a phrase that gives a site's `own` value of something, and the `job`'s."""
    return f"{name} is {'unset' if own is None else own} here, but {'unset' if job is None else job} in the job"


def make_definition_error(problem: str) -> UsageError:
    """Return the error for a definition that no site of this release would have published."""
    return UsageError(
        f"This site refuses the job's definition, because {problem}. Use the same release of Anabranch at all sites, "
        "and join only a job whose sites you trust."
    )


def shorten(text: str, limit: int = 200) -> str:
    """Return `text`, or if it is longer than `limit` its start and its hash, which still tell it from others."""
    return text if len(text) <= limit else f"{text[: limit // 2]}… (hash {hash_text(text)})"


def hash_text(text: str) -> str:
    """Return 16 hexadecimal digits that identify `text`."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:16]


def _check_entries(content: Mapping[str, Any], part: str, limit: int, is_valid: Callable[[object], bool]) -> None:
    entries = content[part]
    if not isinstance(entries, dict) or len(entries) > limit:
        raise make_definition_error(f"its {part} are not a JSON object of at most {limit:,} entries")
    for name, value in entries.items():
        if not (_is_text(name) and is_valid(value)):
            raise make_definition_error(f"the entry {name[:60]!r} of its {part} is too large or has the wrong type")


def _is_text(value: object) -> bool:
    return isinstance(value, str) and len(value) <= MAX_TEXT and "\0" not in value


def _is_number(value: object) -> bool:
    if isinstance(value, int):
        return abs(value) < 1 << 64
    return isinstance(value, float) and math.isfinite(value)


def _is_scalar(value: object) -> bool:
    return value is None or _is_text(value) or _is_number(value)


def _is_property(value: object) -> bool:
    if isinstance(value, list):
        return len(value) <= _MAX_NUMBERS and all(map(_is_number, value))
    return _is_text(value)
