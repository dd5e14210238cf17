"""The `job.json` of `anabranch host` in earlier formats.

Format 1 had no measurements, 2 no seeds and no variables, and 3 no progress. Those fields have defaults. Format 4 had
the absolute path of a site that has taken over, which no longer holds once the working folder has moved.
"""

from collections.abc import Mapping
from pathlib import PureWindowsPath
from typing import Any

JOB_FORMAT = 5


def upgrade_job_record(stored: Mapping[str, Any], folder_name: str) -> dict[str, Any]:
    """Return the fields of a `job.json` in the working folder with that name. It must not be newer than today's."""
    fields = {name: value for name, value in stored.items() if name != "format"}
    if stored["format"] < JOB_FORMAT and fields.get("site_folder"):
        hidden, site = PureWindowsPath(fields["site_folder"]).parts[-2:]  # It reads both kinds of slash.
        fields["site_folder"] = f"{'../' if folder_name == f'job-{site}' else ''}{hidden}/{site}"
    return fields
