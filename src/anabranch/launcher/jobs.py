"""The choice of the job that a user means, in a folder that may have several, and the change of its strategy."""

import difflib
import sys
from collections.abc import Sequence
from contextlib import suppress

from anabranch.errors import UsageError
from anabranch.launcher.command import format_command
from anabranch.launcher.folder import JobFolder, JobRecord
from anabranch.launcher.lines import say
from anabranch.utils.formatting import escape_unprintable

_KEPT_BY_NEW_JOB = ("address", "listen", "invited_address", "relay", "sends_nothing", "has_own_data", "seed")
_SHOWN_CHARACTERS = 56


def find_meant_job(number: int | None) -> JobFolder | None:
    """Return the job with that `number`, or else the folder's running, unfinished or last one. Ask if several are."""
    jobs = JobFolder.list_all()
    if number is not None:
        return _get_job(number)
    if len(jobs) < 2:
        return jobs[0] if jobs else None
    running = [job for job in jobs if job.is_running()]
    unfinished = [job for job in jobs if _read_state(job) == "begun" or (job == jobs[-1] and _read_state(job) == "new")]
    job = _ask(running or unfinished or jobs[-1:])
    say(f"This folder has several jobs. This is for job {job.number}, and --job N chooses another.")
    return job


def choose_job(
    command: list[str], number: int | None, *, is_new: bool, may_change: bool
) -> tuple[JobFolder, JobRecord]:
    """Return the unfinished job that `host` continues with `command` and its stored record, or else a new one.

    `number`, `is_new` and `may_change` stand for --job, --new and --resume.
    """
    jobs = JobFolder.list_all()
    fresh = JobFolder(jobs[-1].number + 1 if jobs else 1), JobRecord(command)
    last = jobs[-1].read() if jobs and not is_new else None
    begun = [job for job in jobs if last and _read_state(job) == "begun"]
    alike = [job for job in begun if job.read().command == command]
    if number is not None:
        job = _get_job(number)
    elif may_change and (alike or (begun and not (last and last.state == "new" and last.command == command))):
        job = _ask(alike or begun)
    elif last and last.state != "finished":
        job = alike[-1] if alike and last.command != command else jobs[-1]
    elif may_change:
        raise UsageError("This folder has no unfinished job. Remove --resume, or change to the job's folder.")
    else:
        if alike:
            say(f"This begins a new job. To continue job {alike[-1].number}, which is unfinished, pass --resume.")
        return fresh
    record = job.read()
    if record.state == "finished":
        raise UsageError(f"Job {job.number} has finished. To start another, remove --job.")
    if record.state == "new":  # Nothing has been trained, and a friend may already have its token.
        earlier = {name: getattr(record, name) for name in _KEPT_BY_NEW_JOB}
        return job, JobRecord(command, run_name=record.run_name if record.command == command else None, **earlier)
    if record.command != command and not may_change:
        raise UsageError(
            f"This folder has an unfinished job with another command: {_describe_changes(record.command, command)}. "
            "Pass --resume to continue that job with this command, or --new to start another."
        )
    return job, record


def change_to_auto(job: JobFolder) -> None:
    """Let the running or unfinished `job`, which has named no strategy, take whatever steps `auto` chooses."""
    record = job.read()
    site = job.get_own_site(record).describe("")
    consent = site.read_consent()
    if record.state == "finished":
        raise UsageError(f"Job {job.number} has finished. To start another, pass its command after two dashes.")
    if "auto" in (consent, record.strategy):
        say(f"Job {job.number} already has the strategy auto.")
        return
    if consent is None and (record.state == "begun" or record.strategy or not record.split_batches):
        raise UsageError(
            f"Job {job.number} keeps the strategy with which it began. Only one that has taken exact steps by default "
            "can change. Stop it, and start another with --new --strategy auto."
        )
    site.write_consent("auto")
    when = "after one of its next steps" if job.get_own_site(record).is_running() else "when it is resumed"
    say(f"Job {job.number} changes to the strategy auto {when}. Its result may then be only close to one machine's.")


def _get_job(number: int) -> JobFolder:
    jobs = JobFolder.list_all()
    if JobFolder(number) not in jobs:
        known = f"Its last is {jobs[-1].number}." if jobs else "Change to the folder of `anabranch host`."
        raise UsageError(f"This folder has no job {number}. {known}")
    return JobFolder(number)


def _read_state(job: JobFolder) -> str:
    with suppress(UsageError):  # A damaged job must not block the others.
        return job.read().state
    return "damaged"


def _ask(jobs: Sequence[JobFolder]) -> JobFolder:
    if len(jobs) == 1:
        return jobs[0]
    print(_format_jobs(jobs), file=sys.stderr)
    if sys.stdin and sys.stdin.isatty():
        print("Which of these jobs? ", end="", file=sys.stderr, flush=True)
        if job := {str(job.number): job for job in jobs}.get(sys.stdin.readline().strip()):
            return job
    raise UsageError("This folder has several such jobs. Pass --job N with one of those above.")


def _format_jobs(jobs: Sequence[JobFolder]) -> str:
    lines = []
    for job in jobs:
        state = "running" if job.is_running() else _read_state(job)
        command = "" if _read_state(job) == "damaged" else escape_unprintable(format_command(job.read().command))
        lines.append(f"  {job.number}  {state.replace('begun', 'unfinished'):10}  {command[:_SHOWN_CHARACTERS]}")
    return "\n".join(lines)


def _describe_changes(old: Sequence[str], new: Sequence[str]) -> str:
    phrases = []
    for kind, start, stop, new_start, new_stop in difflib.SequenceMatcher(None, old, new).get_opcodes():
        if kind == "replace" and start and old[start - 1].startswith("-"):  # A value means little without its flag.
            start -= 1
            new_start -= 1
        before = format_command(old[start:stop])
        after = format_command(new[new_start:new_stop])
        wordings = {
            "replace": f"`{before}` is now `{after}`",
            "delete": f"`{before}` is gone",
            "insert": f"`{after}` is new",
        }
        if kind in wordings:
            phrases.append(wordings[kind])
    return ", and ".join(phrases)
