"""The `job.json` and the `offer.json` of `anabranch host` in earlier formats.

Format 1 had no measurements, 2 no seeds and no variables, and 3 no progress. Those fields have defaults. Format 4 had
the absolute path of a site that has taken over, which no longer holds once the working folder has moved. Format 5 had
no files, no salt and no rule for the data, and 6 no relay.
"""

import json
from collections.abc import Mapping
from pathlib import Path, PureWindowsPath
from typing import Any

JOB_FORMAT = 7
OFFER_FORMAT = 6
_RETIRED_FILES = 5
_RELATIVE_PATHS = 5
_DATA_RULE = 6


def upgrade_job_record(stored: Mapping[str, Any], folder_name: str) -> dict[str, Any]:
    """Return the fields of a `job.json` in the working folder with that name. It must not be newer than today's."""
    fields = {name: value for name, value in stored.items() if name != "format"}
    if stored["format"] < _RELATIVE_PATHS and fields.get("site_folder"):
        hidden, site = PureWindowsPath(fields["site_folder"]).parts[-2:]  # It reads both kinds of slash.
        fields["site_folder"] = f"{'../' if folder_name == f'job-{site}' else ''}{hidden}/{site}"
    if stored["format"] < _DATA_RULE and fields.get("state") == "begun":  # It may have admitted any examples.
        fields["has_own_data"] = True
    return fields


def upgrade_shared_files(stored: Mapping[str, Any], kept: Path) -> dict[str, Any]:
    """Return an `offer.json` in today's form. Until format 4, `kept` had only the files that the job rewrites."""
    if stored["format"] >= _RETIRED_FILES:
        return dict(stored)
    rewritten = [name for name, _, digest, _ in json.loads(stored["offer"])["files"] if Path(kept, digest).is_file()]
    return {"withdrawn": [], **stored, "rewritten": rewritten, "retired": {}}


def is_stored_site_run(path: Path) -> bool:
    """Return whether a run at `path` that no site has noted may be a site's unfinished one. 0.8 noted none."""
    return (path / "config.toml").is_file() and not (path / "summary.json").exists()
