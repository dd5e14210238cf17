"""The choice of the files that `host` offers to other sites, and the list that it prints of them."""

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath

from anabranch import __version__
from anabranch.errors import UsageError
from anabranch.hosted.check_report import Accesses
from anabranch.launcher.finder import Finder
from anabranch.launcher.lines import say
from anabranch.launcher.paths import list_named, list_output_values, read_configured, shorten, shorten_command
from anabranch.launcher.snapshot import hash_files, list_in_order
from anabranch.sites import MAX_FILES, Offer, OfferedFile, SharedFiles
from anabranch.utils.formatting import escape_unprintable, format_bytes, format_count, shell_quote

_LISTED_FILES = 12
_LIKE_FILES = 4  # If a check has read this many of one kind in a folder, the job probably reads them all.


def choose_files(
    command: Sequence[str],
    sent: Sequence[str],
    earlier: SharedFiles | None,
    outputs: Collection[str],
    *,
    sends_nothing: bool,
    seen: Accesses | None = None,
    withdrawn: Sequence[str] = (),
) -> SharedFiles:
    """Return the offer of `command`, with the files that it names or imports, and those that the host agrees to.

    Args:
        command: The job's command.
        sent: The paths of --send.
        earlier: The offer with which the job has begun, whose files stay.
        outputs: The folders to which the command is known to write.
        sends_nothing: Whether only the command is offered.
        seen: What its check has imported, read and written.
        withdrawn: The paths of --withdraw.
    """
    root = Path.cwd().resolve()
    words = shorten_command(command, root)
    is_same = earlier is not None and list(earlier.offer.command) == words
    data_arguments = earlier.offer.data_arguments if earlier and is_same else _find_data_arguments(words)
    seen = seen if seen and data_arguments is None else Accesses()
    sent = [shorten(path, root) for path in sent]
    held = [path for path in (earlier.withdrawn if earlier else ()) if not any(map(Path(path).is_relative_to, sent))]
    gone = [Path(shorten(path, root)).as_posix() for path in withdrawn]
    held += gone
    old_files = earlier.offer.files if earlier else ()
    old = {each.name: each.digest for each in old_files if not any(map(Path(each.name).is_relative_to, gone))}
    names = set[str]()
    folders = set(earlier.offer.folders if earlier else ())
    if not sends_nothing:
        values = [value for value in list_output_values(words) if value not in sent]
        finder = Finder(root, [*outputs, *values], seen, sent, old, held)
        named = [] if is_same else list_named(words if data_arguments is None else data_arguments)
        named = [path for path in named if path not in values or not root.is_relative_to(Path(path).resolve())]
        names = finder.find([*filter(os.path.lexists, old), *named, *seen.imported, *sent])
        if data_arguments is not None and not names <= finder.find(list_named(data_arguments)):
            data_arguments = None  # The host has sent more than data.
        if not is_same and data_arguments is None:
            wanted, configured_outputs = _list_wanted(root, seen, [*seen.read, *seen.imported, *named])
            names |= _ask({path: files for path in wanted if (files := finder.find([path]) - names)})
            folders |= finder.list_folders([*named, *sent], [*values, *configured_outputs, *seen.written])
        finder.report()
    _check_count(names)
    shared = hash_files(list_in_order(names, earlier.offer if earlier else None), earlier)
    folders = {each for each in folders if not any(map(PurePosixPath(each).is_relative_to, held))}
    folders -= {parent.as_posix() for name in [*names, *folders] for parent in PurePosixPath(name).parents}
    offer = Offer(words, shared.offer.files, data_arguments, folders=sorted(folders) if names else [])
    offer = replace(offer, versions={"anabranch": __version__}, is_ordered=True)
    if name := offer.find_collision():
        raise UsageError(f"{name} differs from another name only in its case, as some systems forbid. Rename it.")
    rewritten = sorted(names & {*seen.written, *(earlier.rewritten if earlier else ())})
    return shared._replace(offer=offer, withdrawn=held, rewritten=rewritten)


def check_sent(paths: Sequence[str], flag: str = "--send") -> None:
    """Raise a `UsageError` unless all `paths` of that `flag` exist inside the working folder."""
    for path in (Path(shorten(each, Path.cwd().resolve())) for each in paths):
        if flag == "--send" and not path.exists():
            raise UsageError(
                f"--send {shell_quote(path)} does not exist. Check its name. For several paths, repeat --send."
            )
        if not path.resolve().is_relative_to(Path.cwd().resolve()):
            raise UsageError(f"{flag} {shell_quote(path)} leads out of the working folder. Copy it into that.")


def format_files(files: Sequence[OfferedFile], folders: Sequence[str] = ()) -> list[str]:
    """Return a line with the size of each of the `files`, and one for each of the empty `folders`.

    Of many files, those in one folder share a line, and so do many with one suffix in the working folder.
    """
    suffixes = Counter(PurePosixPath(each.name).suffix for each in files if "/" not in each.name)
    groups = dict[str, list[OfferedFile]]()
    for each in sorted(files):
        folder, slash, _ = each.name.partition("/")
        suffix = PurePosixPath(each.name).suffix
        name = folder + slash if slash or suffixes[suffix] <= _LISTED_FILES else f"*{suffix}"
        groups.setdefault(each.name if len(files) <= _LISTED_FILES else name, []).append(each)
    lines = []
    for name, members in groups.items():
        text = members[0].name if len(members) == 1 else f"{name} ({format_count(len(members), 'file')})"
        lines.append(f"  {format_bytes(sum(each.size for each in members)):>9}  {escape_unprintable(text)}")
    return [*lines, *(f"  {'empty':>9}  {escape_unprintable(name)}/" for name in folders)]


def _list_wanted(root: Path, seen: Accesses, used: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the paths that the command seems to read, and the outputs that the `used` configurations name."""
    kinds = Counter((Path(name).parent, Path(name).suffix) for name in seen.read)
    wanted = [*seen.read, *seen.listed, *(str(x) for (x, _), n in kinds.items() if n >= _LIKE_FILES and x.parts)]
    outputs = list[str]()
    output_folders = {parent for name in seen.written for parent in Path(name).parents}
    for words in (shorten_command(each, root) for each in seen.commands):
        outputs += list_output_values(words)
        wanted += [path for path in list_named(words) if path not in outputs]
    for name in dict.fromkeys(used):
        named, values = read_configured(Path(name), root)
        wanted += [path for path in named if Path(path) not in output_folders]
        outputs += values
    paths = {Path(path) for path in wanted if Path(path).parts and not Path(path).is_absolute()}
    return sorted(path.as_posix() for path in paths if paths.isdisjoint(path.parents)), outputs


def _ask(wanted: dict[str, set[str]]) -> set[str]:
    """Return the names of the files of all `wanted` paths if the host agrees to send them, and otherwise none."""
    if not wanted:
        return set()
    say("The command does not name these files, but it has read them, or its scripts and settings name them:")
    for path, names in wanted.items():
        size = format_bytes(sum(Path(name).stat().st_size for name in names))
        text = path if names == {path} else f"{path}/ ({format_count(len(names), 'file')})"
        print(f"  {size:>9}  {escape_unprintable(text)}", file=sys.stderr)
    if sys.stdin and sys.stdin.isatty() and sys.stderr.isatty():
        print("Send them to the other sites? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return set[str]().union(*wanted.values())
    flags = " ".join(f"--send {shell_quote(Path(path))}" for path in wanted)
    say("They are not sent. If a friend needs them, run this here, also while the job runs:", f"anabranch host {flags}")
    return set()


def find_train_arguments(words: Sequence[str]) -> Sequence[str] | None:
    """Return the arguments of `anabranch train` in the command `words`, or None if that is another program."""
    start = 3 if list(words[1:3]) == ["-m", "anabranch"] else 1 if Path(words[0]).stem == "anabranch" else 0
    return words[start + 1 :] if start and list(words[start : start + 1]) == ["train"] else None


def _find_data_arguments(words: Sequence[str]) -> list[str] | None:
    if (of_train := find_train_arguments(words)) is None:
        return None
    command = [sys.executable, "-P", "-m", "anabranch.training.joining.offering", *of_train]
    with suppress(ValueError, IndexError):
        output = subprocess.run(command, capture_output=True, check=False).stdout
        arguments = json.loads(output.splitlines()[-1])
        return arguments and [shorten(word, Path.cwd().resolve()) for word in arguments]
    return None


def _check_count(names: Collection[str]) -> None:
    if len(names) > MAX_FILES:
        raise UsageError(
            f"The job has {len(names):,} files to send, and the limit is {MAX_FILES:,}. Pack them into a few, or pass "
            "--send-nothing and copy them by hand."
        )
