"""Compatibility settings for each version of the data loading behavior, whose number is stored as `rules`."""

from dataclasses import replace
from typing import Literal

from anabranch.data.config import CURRENT, Behavior

Rules = Literal[1, 2, 3, 4]
"""Version of the rules that read files, number classes, scale features and choose defaults.

In chronological order, the versions are 1 (release 0.1.0), 3, 4 and 2 (this release). The current version is always
2, so a 2 that an earlier release has stored is translated when it is read.
"""
CURRENT_RULES: Rules = 2
TODAY = CURRENT_RULES  # deprecated

UNTYPED_RULES: Rules = 4
"""The last version before table columns had types."""

_UNTYPED = Behavior(typed_columns=False)
_INTERMEDIATE = replace(
    _UNTYPED,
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
    return {1: _FIRST_RELEASE, 2: CURRENT, 3: _INTERMEDIATE, 4: _UNTYPED}[rules]
