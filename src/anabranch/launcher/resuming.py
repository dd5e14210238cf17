"""The progress in a job's record, the question before a resume, and the wait for a site that has got further."""

import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from anabranch.errors import CommunicationError, UsageError
from anabranch.launcher.folder import JobRecord, SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.questions import confirm, has_terminal
from anabranch.sites import Visit
from anabranch.utils.formatting import format_name_list
from anabranch.utils.launch_info import JOIN_SECONDS, read_heartbeat_seconds, read_join_seconds

_REPORT_SECONDS = 3.0  # Within this time, each launcher that waits for the host has called.
_GONE_SECONDS = 10.0
_UNSAVED_TIMEOUTS = 3


def add_progress(record: JobRecord, status: Mapping[str, Any], saved: Mapping[str, int]) -> JobRecord:
    """Return `record` with the job's present `status`, and the steps that some sites have `saved`."""
    record = replace(record, saved={**record.saved, **saved})
    if status["state"] == "finished":  # No site will return with that state.
        record = replace(record, saved={})
    if not status["round"]:
        return record
    record = replace(record, state="begun" if record.state == "new" else record.state)
    if members := [site["name"] for site in status["sites"] if site["is_member"]]:
        record = replace(record, sites=sorted({*record.sites, *members}))
    return replace(record, round=status["round"], step=status["step"] or record.step)


def describe_resumption(record: JobRecord, own: int | None) -> str:
    """Return sentences on how far the job has come. `own` is the step that this site has saved, if that is known."""
    reached = f" It had reached step {record.step:,}." if record.step and record.step != own else ""
    if own is None:
        return reached
    return f"{reached} This site " + (f"resumes from step {own:,}." if own else "has no checkpoint.")


def ask_to_resume(record: JobRecord, site: SiteFolder) -> None:
    """Raise a `UsageError` unless the user agrees to resume the loop of `site`, if that has no `out` of its own."""
    own = site.read_saved_step()
    if not (site.has_loop_copy() and (own or set(record.sites) - {record.site_name})):
        return
    say(
        f"This folder has an unfinished job.{describe_resumption(record, own)} A resume restores the weights, the "
        "optimizer, the schedulers and the place in the data, but none of the script's own variables, such as a best "
        "score or a moving average. Files that the script replaces are kept aside."
    )
    if not (has_terminal() and confirm("Resume it?", "resume")):
        raise UsageError("Nothing has been started. Pass --resume to continue that job, or --new to start another.")


def await_other_sites(
    record: JobRecord, own: int, visits: dict[str, Visit], follow: Callable[[], Mapping[str, Any] | None]
) -> None:
    """Let any site with a later state than this one's `own` step restore the job, or say what is lost.

    `follow` waits a moment and returns the job's status, or None if the wait must end. It also updates the `visits`.

    Raises:
        CommunicationError: This site has no checkpoint, and no site that has one has returned.
    """
    others = [name for name in record.sites if name != record.site_name]
    holders = [name for name in others if record.saved.get(name, 0) > own]
    if not (holders or (others and record.step > own)):
        if record.step and not own:
            say("No site has saved the job, so it begins again at step 1.")
        return
    names = format_name_list(holders or others)
    patience = read_join_seconds() if holders else _UNSAVED_TIMEOUTS * read_heartbeat_seconds()
    patience = _REPORT_SECONDS if own else min(patience, read_join_seconds())
    if not own:
        say(f"Waiting up to {patience:,.0f} s for {names}, where the job has got further. To give that up, pass --new.")
    began = time.monotonic()
    while (status := follow()) and not status["round"]:
        now = time.monotonic()
        present = {name: visit for name, visit in visits.copy().items() if now - visit.time < _GONE_SECONDS}
        is_coming = any(visit.saved > own or visit.is_training for visit in present.values())
        is_hopeless = present.keys() >= set(others) or now - began > patience
        if (is_coming and now - began < read_join_seconds()) or not (is_hopeless or is_coming):
            continue
        if holders and not own and not present.keys() >= set(holders):
            raise CommunicationError(
                f"The job's state is at {names}, which has not returned. Start `anabranch join` there, and this "
                f"command again. {JOIN_SECONDS} lengthens the wait, and --new starts another job."
            )
        start = f"continues from step {own:,}" if own else "begins again at step 1"
        say(f"No later state has come from {names}, so the job {start}. A site that returns with one replaces that.")
        return
