"""Compatibility settings for each version of the data loading behavior, whose number is stored as `rules`."""

from dataclasses import replace
from typing import Literal, cast

from anabranch.data.config import CURRENT, Behavior
from anabranch.utils.fields import DefaultInt

Rules = Literal[1, 2, 3, 4, 5, 6, 7, 8, 9]
"""Version of the rules that read files, number classes, scale features and choose defaults.

The versions are 1 (release 0.1.0), 3, 4, 5 (release 0.2), 6 (release 0.3), 7 (release 0.4), 8 (release 0.5) and 9.
Up to release 0.2, 2 meant the current one. It still does as the option of a new run. A stored 2 is translated when it
is read, and `load` takes it as 5.
"""
CURRENT_RULES: Rules = 9
TODAY = CURRENT_RULES  # deprecated

TYPED_RULES: Rules = 5
"""The first version in which table columns had types."""

STABLE_RULES = cast(Rules, DefaultInt(2))
"""The default of `load`, on whose inputs users' own loops rely: version 5, without its misreading of rows and cells."""

UNTYPED_RULES: Rules = 4
"""The last version before table columns had types."""

POSITIONAL_RULES: Rules = 8
"""The last version that chose a table's test rows by their positions."""

_RELEASE_0_5 = Behavior(content_order=False, drops_byte_order_mark=False)
_RELEASE_0_4 = replace(_RELEASE_0_5, binary_two_values=False, suited_period=False)
_CHECKED = replace(
    _RELEASE_0_4,
    checked_token_files=False,
    unlabeled_pretraining=False,
    adopted_day_order=False,
    allreduce_in_short_runs=False,
    suited_outer_settings=False,
)
_TYPED = replace(_CHECKED, spreadsheet_notation=False, checked_tables=False)
_UNTYPED = replace(_TYPED, typed_columns=False)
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
    if rules is STABLE_RULES:
        return replace(_TYPED, spreadsheet_notation=True)
    earlier = {1: _FIRST_RELEASE, 2: _TYPED, 3: _INTERMEDIATE, 4: _UNTYPED, 5: _TYPED, 6: _CHECKED, 7: _RELEASE_0_4}
    return (earlier | {POSITIONAL_RULES: _RELEASE_0_5, CURRENT_RULES: CURRENT})[rules]
