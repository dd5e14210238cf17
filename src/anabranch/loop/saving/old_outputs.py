"""The rule that a checkpoint in a hosted loop's `out` belongs to one training of one job."""

import os
from pathlib import Path

from anabranch.hosted.site import HostedSite, process
from anabranch.loop.saving.directory import LoopDirectory
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.notices import notice


def choose_out(hosted: HostedSite, out: object) -> object:
    """Return `out`, or a folder in it if an earlier training of the command has had the same."""
    if not isinstance(out, str | os.PathLike):
        return out  # `LoopDirectory` explains that.
    name = hosted.name_path(Path(out).expanduser())
    hosted.write_note("out", name)
    is_taken = any(hosted.read_note("out", number) == name for number in range(1, process.job_number))
    return Path(out, f"training-{process.job_number}") if is_taken else out


def claim_directory(directory: LoopDirectory) -> None:
    """Make `directory` that of this site's job, and move the checkpoints of any other aside."""
    hosted = HostedSite.read()
    outputs = hosted.read_outputs()
    path = hosted.name_path(directory.path)
    if outputs is None or path in outputs["paths"]:
        return
    header = directory.read_newest_header()
    # A backup exists to bring an unfinished job to another machine.
    is_recovered = directory.is_restored and outputs["rule"] != "set aside" and not header.get("has_ended")
    if header and not is_recovered:
        notice(f"This job begins afresh. The checkpoints of an earlier one are now in {directory.set_all_aside()}.")
    if get_launcher_rank() == 0:
        hosted.write_outputs(outputs | {"paths": [*outputs["paths"], path]})
