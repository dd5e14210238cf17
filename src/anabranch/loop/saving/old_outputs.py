"""A new hosted job's treatment of the checkpoints that an earlier job has left in a loop's `out`."""

from anabranch.errors import UsageError
from anabranch.hosted.site import HostedSite
from anabranch.loop.saving.directory import LoopDirectory
from anabranch.utils.launch_info import get_launcher_rank
from anabranch.utils.notices import notice


def claim_directory(directory: LoopDirectory, *, has_extended: bool = False) -> UsageError | None:
    """Make `directory` that of this site's job, or return the error that ends the loop unless it `has_extended`."""
    hosted = HostedSite.read()
    outputs = hosted.read_outputs()
    path = hosted.name_path(directory.path)
    if outputs is None or path in outputs["paths"]:
        return None
    header = {} if has_extended else directory.read_newest_header()
    rule = outputs["rule"]
    error = None
    if header and (rule == "set aside" or (header["has_ended"] and not hosted.is_first)):
        notice(f"This job begins afresh. The checkpoints of an earlier one are now in {directory.set_all_aside()}.")
    elif header:
        notice(
            f"This job is new here, but continues from step {header['steps']:,}, which an earlier job has saved in "
            f"{directory.path}. To begin afresh, pass --new to the launcher."
        )
        if rule == "extend" and header["has_ended"]:
            error = UsageError(
                f"The job has taken no step, because {directory.path} has the finished training of another command. "
                "To train this one, pass --new to the launcher, or give the loop another out."
            )
    if error is None and get_launcher_rank() == 0:
        hosted.write_outputs(outputs | {"paths": [*outputs["paths"], path]})
    return error
