"""The environment variable that turns off automatic HTML reports and sweep plots."""

import os

REPORTS_ENV_VAR = "ANABRANCH_PAGES"
"""Name of the environment variable that turns off automatic HTML reports when it is set to "none".

`train`, `simulate` and `reproduce` then skip the report, which takes 5 MB. `simulate` also skips its plots, which take
longer than a small run. Experiments set the variable for their runs. `anabranch report` ignores it.
"""


def are_reports_enabled() -> bool:
    """Return whether commands should write an HTML report and plots when they finish."""
    return os.environ.get(REPORTS_ENV_VAR) != "none"
