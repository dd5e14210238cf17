"""Compatibility settings for each version of the data loading behavior, whose number is stored as `rules`."""

from dataclasses import replace
from typing import Literal

from anabranch.data.config import CURRENT, Behavior

Rules = Literal[1, 2, 3]
"""Version of the rules that read files, number classes, scale features and choose defaults.

The numbers are not in chronological order: 1 is release 0.1.0, 2 is this release, and 3 lies between them.
"""
CURRENT_RULES: Rules = 2
TODAY = CURRENT_RULES  # deprecated

_INTERMEDIATE = Behavior(
    line_by_line_tables=True,
    find_sidecars=False,
    reject_unclear_layout=False,
    matlab_text_arrays=False,
    exact_deep_images=False,
    detect_background=False,
    use_column_names=False,
    scale_wide_integers="never",
)
_FIRST_RELEASE = replace(
    _INTERMEDIATE,
    fixed_array_names=True,
    raw_labels=True,
    scale_wide_integers="always",
    scaling_by_dtype=True,
    minimum_batch=False,
    table_layers=False,
    suited_steps=False,
)


def translate_rules(rules: Rules) -> Behavior:
    """Return the flags that reproduce a given version of the data loading, so that old runs can resume.

    `rules` is the version number.
    """
    if rules == CURRENT_RULES:
        return CURRENT
    return _FIRST_RELEASE if rules == 1 else _INTERMEDIATE
