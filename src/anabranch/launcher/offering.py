"""The offer of `host` to further sites. A job has one version of it, which changes only if the host says so."""

import os
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace

from anabranch.errors import UsageError
from anabranch.launcher.check import run_check
from anabranch.launcher.folder import JobFolder, JobRecord
from anabranch.launcher.lines import say
from anabranch.launcher.sending import choose_files, format_files
from anabranch.sites import Offer, is_variable_name
from anabranch.utils.check_report import CheckReport
from anabranch.utils.formatting import escape_unprintable, format_name_list, shell_quote

_MAX_CHARACTERS = 8000


def check_variables(names: Sequence[str]) -> None:
    """Raise a `UsageError` unless all `names` of --env are variables that are set, and that may be sent."""
    for name in names:
        if not is_variable_name(name):
            shown = shell_quote(name.partition("=")[0])  # A value may be a secret.
            raise UsageError(
                f"--env takes only the name of a variable, and none that the launcher sets itself, but got {shown}"
                f"{' with a value' if '=' in name else ''}. Set the variable before `anabranch`, and pass its name."
            )
        if name not in os.environ:
            raise UsageError(f"--env {name} names a variable that is not set. Set it before `anabranch`.")
    if sum(len(os.environ[name]) + 1 for name in names) > _MAX_CHARACTERS:
        raise UsageError(f"The values of --env have over {_MAX_CHARACTERS:,} characters. Send a file instead.")


def offer_job(
    folder: JobFolder,
    record: JobRecord,
    report: CheckReport | None,
    sent: Sequence[str],
    *,
    may_change: bool,
    may_check: bool,
    allows_other_steps: bool,
) -> None:
    """Let the coordinator of the job in `folder` offer its command and its files, and list those.

    Args:
        folder: The job's folder.
        record: Its record.
        report: That of its check, if it has just had one.
        sent: The paths of --send.
        may_change: Whether a job that has begun may continue with other files or variables.
        may_check: Whether a changed program may run briefly, for its new fingerprint. Otherwise it has none.
        allows_other_steps: That of such a check.

    Raises:
        CheckFailed: A changed program has failed in that check.
    """
    earlier = folder.read_shared() if record.state == "begun" else None
    old = earlier.offer if earlier else Offer(())
    outputs = report.outputs if report else ()
    shared = choose_files(record.command, sent, earlier, outputs, sends_nothing=record.sends_nothing)
    variables = {name: os.environ[name] for name in record.variables if name in os.environ}
    offer = replace(shared.offer, seed=record.seed, hash_seed=record.hash_seed, variables=variables)
    changes = [*_iter_changes(old, offer, has_files=not record.sends_nothing)] if record.seed is not None else []
    if changes and not may_change:
        raise UsageError(
            f"This folder has an unfinished job, but this has changed since it began: "
            f"{escape_unprintable(format_name_list(changes))}. Pass --resume to continue that job with the changes, to "
            "which the other sites must then agree, or --new to start another."
        )
    fingerprint = report.fingerprint if report else old.fingerprint
    if earlier and (changes or list(old.command) != list(offer.command)):
        fingerprint = None
    if old.fingerprint and not fingerprint and may_check and not record.sends_nothing:
        say("Taking the fingerprint of the changed program, which the other sites must match.")
        settings = record.settings | {"check": "fingerprint"}
        report = run_check(record.command, times_steps=False, allows_other_steps=allows_other_steps, settings=settings)
        fingerprint = report.fingerprint
    offer = replace(offer, fingerprint=None if record.sends_nothing else fingerprint)
    folder.write_shared(shared._replace(offer=offer))
    _describe(offer)


def _iter_changes(old: Offer, new: Offer, *, has_files: bool) -> Iterator[str]:
    """Yield the name of each file and variable of the `old` offer that the `new` one lacks or has changed."""
    digests = {each.name: each.digest for each in new.files}
    yield from (each.name for each in old.files if has_files and digests.get(each.name) != each.digest)
    yield from (f"the variable {name}" for name, value in old.variables.items() if new.variables.get(name) != value)


def _describe(offer: Offer) -> None:
    if offer.variables:
        say(f"Further sites get the values of these variables: {', '.join(offer.variables)}")
    if not offer.files:
        say("Further sites get the command, but no files.")
        return
    more = "" if offer.data_arguments else " --send PATH adds any that a script or a configuration needs."
    say(f"Further sites get the command and these files.{more}")
    print(*format_files(offer.files), sep="\n", file=sys.stderr)
