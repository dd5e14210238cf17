"""The offer of `host` to other sites. A job has one version of it, which changes only if the host says so."""

import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.hosted.check_report import CheckReport
from anabranch.launcher.check import run_check
from anabranch.launcher.credentials import list_secret_arguments
from anabranch.launcher.folder import JobFolder, JobRecord, SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.paths import shorten, shorten_command
from anabranch.launcher.sending import choose_files, format_files
from anabranch.sites import MAX_COMMAND_CHARACTERS, Offer, OfferedFile, is_variable_name
from anabranch.utils.files import storage_error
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
    withdrawn: Sequence[str],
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
        withdrawn: Those of --withdraw.
        may_change: Whether a job that has begun may continue with other files or variables.
        may_check: Whether a changed program may run briefly, for its new fingerprint. Otherwise it has none.
        allows_other_steps: That of such a check.

    Raises:
        CheckFailed: A changed program has failed in that check.
    """
    if record.sends_nothing and _is_too_long(record.command):
        say("The command is too long to be sent, so the other sites must name their own after their tokens.")
        return
    earlier = folder.read_shared() if record.state == "begun" else None
    old = earlier.offer if earlier else Offer(())
    outputs = report.outputs if report else ()
    seen = report.accesses if report else None
    command = _find_typed_command(record)
    shared = choose_files(
        command, sent, earlier, outputs, sends_nothing=record.sends_nothing, seen=seen, withdrawn=withdrawn
    )
    old = replace(old, files=[x for x in old.files if not any(map(Path(x.name).is_relative_to, shared.withdrawn))])
    variables = {name: os.environ[name] for name in record.variables if name in os.environ}
    offer = replace(shared.offer, seed=record.seed, hash_seed=record.hash_seed, variables=variables)
    if lineage := folder.get_own_site(record).describe("").read_lineage():
        offer = replace(offer, origin=lineage.origin, hosts=lineage.hosts)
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
    is_same = earlier and not changes and list(old.command) == list(offer.command) and old.variables == variables
    offer = replace(offer, edition=(old.edition or old.digest) if is_same else offer.digest)
    folder.write_shared(shared._replace(offer=offer))
    _keep_first_content(folder, [each for each in offer.files if seen and each.name in seen.written])
    _describe(offer)
    if names := list_secret_arguments(offer.command):
        say(
            f"The command has what looks like a credential in {escape_unprintable(format_name_list(names))}, and every "
            "site gets the command. To keep it here, stop the job, and put it in an environment variable."
        )


def _find_typed_command(record: JobRecord) -> Sequence[str]:
    """Return the job's command. After --take-over, that is without the path at which `join` has found its program."""
    run = SiteFolder(Path(record.site_folder)).read_run() if record.site_folder else None
    return run.offer.command if run and run.offer and run.command == record.command else record.command


def check_length(command: Sequence[str]) -> None:
    """Raise a `UsageError` if no other site would accept `command`."""
    if _is_too_long(command):
        raise UsageError(
            f"The command is too long for the other sites, which accept {MAX_COMMAND_CHARACTERS:,} characters. Name a "
            "folder or a quoted pattern in place of many files, or put the command in a script."
        )


def change_offer(folder: JobFolder, sent: Sequence[str], withdrawn: Sequence[str]) -> None:
    """Add the `sent` paths to the offer of the job in `folder`, and remove the `withdrawn`. No site stops for that."""
    earlier = folder.read_shared()
    record = folder.read()
    if earlier is None or record.state == "finished":
        raise UsageError("This folder's job offers nothing now. Pass the option with a command, after two dashes.")
    if record.sends_nothing:
        raise UsageError("This job has --send-nothing. To send files, stop it, and pass --send with its command.")
    old = earlier.offer
    shared = choose_files(old.command, sent, earlier, (), sends_nothing=False, withdrawn=withdrawn)
    named = [shorten(path, Path.cwd().resolve()) for path in sent]
    # Any other file keeps the job's version, so that a resume still notices its change.
    unchanged = {each.name: each for each in old.files if not any(map(Path(each.name).is_relative_to, named))}
    files = [unchanged.get(each.name, each) for each in shared.offer.files]
    stamps = {each.name: (earlier if each.name in unchanged else shared).stamps[each.name] for each in files}
    if withdrawn and {each.name for each in old.files} <= stamps.keys() and old.folders == shared.offer.folders:
        raise UsageError(f"The job offers nothing at {format_name_list([*map(shell_quote, withdrawn)])}. Check that.")
    offer = replace(old, files=files, folders=shared.offer.folders, data_arguments=shared.offer.data_arguments)
    offer = replace(offer, edition=old.edition or old.digest)
    folder.write_shared(shared._replace(offer=offer, stamps=stamps))
    _describe(offer)
    say("This holds for each site that joins from now on. Those that already train keep what they have.")


def _is_too_long(command: Sequence[str]) -> bool:
    return len(" ".join(shorten_command(command, Path.cwd().resolve()))) > MAX_COMMAND_CHARACTERS


def _keep_first_content(folder: JobFolder, files: Sequence[OfferedFile]) -> None:
    """Copy the `files` that the job reads and later rewrites, so that a late site can still fetch them."""
    for each in files:
        try:
            folder.kept.mkdir(exist_ok=True)
            shutil.copyfile(each.name, folder.kept / each.digest)
        except OSError as error:
            raise storage_error(folder.kept, error) from None


def _iter_changes(old: Offer, new: Offer, *, has_files: bool) -> Iterator[str]:
    """Yield the name of each file and variable of the `old` offer that the `new` one lacks or has changed."""
    digests = {each.name: each.digest for each in new.files}
    yield from (each.name for each in old.files if has_files and digests.get(each.name) != each.digest)
    yield from (f"the variable {name}" for name, value in old.variables.items() if new.variables.get(name) != value)


def _describe(offer: Offer) -> None:
    if offer.variables:
        say(f"Other sites get the values of these variables: {', '.join(offer.variables)}")
    if not offer.files:
        say("Other sites get the command, but no files.")
        return
    say("Other sites get the command and these files. --send PATH adds one, and --withdraw PATH takes one back.")
    print(*format_files(offer.files, offer.folders), sep="\n", file=sys.stderr)
