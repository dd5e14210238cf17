"""The offer of `host` to other sites. A job has one version of it, which changes only if the host says so."""

import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from anabranch.errors import UsageError
from anabranch.hosted.check_report import CheckReport
from anabranch.launcher.credentials import list_secret_arguments
from anabranch.launcher.folder import JobFolder, JobRecord, SiteFolder
from anabranch.launcher.lines import say
from anabranch.launcher.packages import add_packages
from anabranch.launcher.paths import shorten, shorten_command
from anabranch.launcher.sending import choose_files, find_train_arguments, format_files
from anabranch.launcher.snapshot import keep_copies
from anabranch.sites import MAX_COMMAND_CHARACTERS, Offer, SharedFiles, is_variable_name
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


def check_secrets(command: Sequence[str]) -> None:
    """Raise a `UsageError` if `command` has a credential, which every site would get."""
    if names := list_secret_arguments(command):
        raise UsageError(
            f"The command has what looks like a credential in {escape_unprintable(format_name_list(names))}, and every "
            "site would get the command. Remove it, and let the program read it from an environment variable, such as "
            "HF_TOKEN."
        )


def offer_job(
    folder: JobFolder,
    record: JobRecord,
    report: CheckReport | None,
    sent: Sequence[str],
    withdrawn: Sequence[str],
    *,
    is_edited: bool,
) -> None:
    """Let the coordinator of the job in `folder` offer its command and its files, and list those.

    Args:
        folder: The job's folder.
        record: Its record.
        report: That of its check, if it has just had one.
        sent: The paths of --send.
        withdrawn: Those of --withdraw.
        is_edited: Whether the job has begun, and now continues with other files, variables or arguments.
    """
    if record.sends_nothing and _is_too_long(record.command):
        say("The command is too long to be sent, so the other sites must name their own after their tokens.")
        return
    earlier = folder.read_shared() if record.state == "begun" else None
    outputs = report.outputs if report else ()
    seen = report.accesses if report else None
    command = _find_typed_command(record)
    shared = choose_files(
        command, sent, earlier, outputs, sends_nothing=record.sends_nothing, seen=seen, withdrawn=withdrawn
    )
    variables = {name: os.environ[name] for name in record.variables if name in os.environ}
    offer = replace(shared.offer, seed=record.seed, hash_seed=record.hash_seed, variables=variables)
    if seen:
        offer = add_packages(offer, seen)
    elif earlier:
        offer = replace(offer, versions={**earlier.offer.versions, **offer.versions}, unindexed=earlier.offer.unindexed)
    if lineage := folder.get_own_site(record).describe("").read_lineage():
        offer = replace(offer, origin=lineage.origin, hosts=lineage.hosts)
    old = earlier.offer if earlier and not is_edited else None
    fingerprint = report.fingerprint if report else old.fingerprint if old else None
    offer = replace(offer, fingerprint=None if record.sends_nothing else fingerprint, has_own_data=record.has_own_data)
    offer = replace(offer, edition=(old.edition or old.digest) if old and old.variables == variables else offer.digest)
    _publish(folder, shared._replace(offer=offer))
    if record.salt and find_train_arguments(offer.command) is not None:
        say(
            "Of a table, they get the names of the columns, their scaling and the target's classes. The categories of "
            "the input columns leave only as hashes."
        )


def _publish(folder: JobFolder, shared: SharedFiles) -> None:
    folder.write_shared(shared)
    keep_copies(folder, shared)
    _describe(shared.offer)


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
    named = {Path(shorten(path, Path.cwd().resolve())).as_posix() for path in sent}
    versions = {each.name: each for each in old.files}
    for each in shared.offer.files:
        first = versions[each.name].digest if each.name in versions else earlier.retired.get(each.name, each.digest)
        if first != each.digest and (each.name in named or each.name not in versions):
            raise UsageError(
                f"{shell_quote(each.name)} has changed, but a job keeps the version with which it began. To continue "
                "with the new one, stop the job, and run its command with --resume."
            )
    files = [versions.get(each.name, each) for each in shared.offer.files]
    stamps = {each.name: (earlier if each.name in versions else shared).stamps[each.name] for each in files}
    gone = {x.name: x for x in old.files if x.name not in stamps}
    for name in [name for name in gone if not any(map(Path(name).is_relative_to, shared.withdrawn))]:
        files.append(gone.pop(name))  # The user has deleted it, but the job may have a copy.
        stamps[name] = earlier.stamps[name]
    retired = {**earlier.retired, **{name: each.digest for name, each in gone.items()}}
    if withdrawn and {each.name for each in old.files} <= stamps.keys() and old.folders == shared.offer.folders:
        raise UsageError(f"The job offers nothing at {format_name_list([*map(shell_quote, withdrawn)])}. Check that.")
    offer = replace(old, files=files, folders=shared.offer.folders, data_arguments=shared.offer.data_arguments)
    offer = replace(offer, edition=old.edition or old.digest, is_ordered=True)
    _publish(folder, shared._replace(offer=offer, stamps=stamps, retired=retired))
    say("This holds for each site that joins from now on. Those that already train keep what they have.")


def _is_too_long(command: Sequence[str]) -> bool:
    return len(" ".join(shorten_command(command, Path.cwd().resolve()))) > MAX_COMMAND_CHARACTERS


def _describe(offer: Offer) -> None:
    if offer.variables:
        say(f"Other sites get the values of these variables: {', '.join(offer.variables)}")
    if not offer.files:
        say("Other sites get the command, but no files.")
        return
    say("Other sites get the command and these files. --send PATH adds one, and --withdraw PATH takes one back.")
    print(*format_files(offer.files, offer.folders), sep="\n", file=sys.stderr)
