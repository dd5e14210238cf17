"""The files with which a job has begun: their hashes, their order, the copies of the small ones, and any change."""

import hashlib
import os
import shutil
import stat
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from anabranch.hosted.check_report import Accesses
from anabranch.launcher.boot.anabranch_snapshot import rank_names, reorder
from anabranch.launcher.folder import JobFolder, JobRecord, SiteFolder
from anabranch.launcher.lines import ByteProgress
from anabranch.launcher.paths import is_configuration, list_named, list_output_values, shorten, shorten_command
from anabranch.sites import Offer, OfferedFile, SharedFiles, hash_file
from anabranch.utils.files import storage_error, write_json
from anabranch.utils.platforms import rename

_SMALL_BYTES = 16 << 20
_KEPT_BYTES = 128 << 20
_KEPT_FILES = 2000

_digests = dict[tuple[str, int, int, int], str]()  # A resume looks for changes before it makes its offer.


def hash_files(names: Sequence[str], earlier: SharedFiles | None) -> SharedFiles:
    """Return the files with these `names`. One that the `earlier` offer's job rewrites keeps its first version."""
    old = {each.name: each for each in earlier.offer.files} if earlier else {}
    states = {name: Path(name).stat() for name in names}
    keys = {name: (str(Path(name).absolute()), x.st_size, x.st_mtime_ns, x.st_ctime_ns) for name, x in states.items()}
    files = dict[str, OfferedFile]()
    for name, each in old.items() if earlier else ():
        assert earlier is not None
        if name in earlier.rewritten and earlier.find_kept(each):
            files[name] = each
        elif name in states and (each.size, earlier.stamps[name]) == keys[name][1:3]:
            _digests[keys[name]] = each.digest
    unknown = [name for name in names if name not in files and keys[name] not in _digests]
    with closing(ByteProgress("Reading", sum(states[name].st_size for name in unknown))) as progress:
        _digests.update({keys[name]: hash_file(Path(name), progress.count).hexdigest() for name in unknown})
    for name, state in states.items():
        if name not in files:
            files[name] = OfferedFile(name, state.st_size, _digests[keys[name]], bool(state.st_mode & stat.S_IXUSR))
    stamps = {name: state.st_mtime_ns for name, state in states.items()}
    return SharedFiles(Offer((), [files[name] for name in names]), Path.cwd().resolve(), stamps)


def list_in_order(names: Collection[str], earlier: Offer | None) -> list[str]:
    """Return these `names` of files as their folders list them. Those of an `earlier` offer keep their order."""
    folders = rank_names(sorted(names))
    ranks = rank_names([each.name for each in earlier.files] if earlier and earlier.is_ordered else [])

    def iter_folder(folder: str) -> Iterator[str]:
        listed = reorder(os.listdir(folder or "."), ranks.get(folder, {}))  # noqa: PTH208 - as the job's code calls it
        # A name may have been typed in another case than the disk has.
        for entry in dict.fromkeys([*(x for x in listed if x in folders[folder]), *folders[folder]]):
            name = f"{folder}/{entry}" if folder else entry
            yield from iter_folder(name) if name in folders else [name]

    return list(iter_folder("")) if names else []


def keep_copies(folder: JobFolder, shared: SharedFiles) -> None:
    """Copy the `shared` files that the job rewrites, and as many small ones as the limits allow, the code first."""
    files = [each for each in shared.offer.files if each.size <= _SMALL_BYTES]
    chosen = [each for each in shared.offer.files if each.name in shared.rewritten]
    total = 0
    for each in sorted(files, key=lambda x: (not x.name.endswith(".py"), not is_configuration(x.name), x.size))[
        :_KEPT_FILES
    ]:
        total += each.size
        chosen += [each] if total <= _KEPT_BYTES else []
    partial = folder.kept / "partial"
    try:
        for each in (each for each in chosen if not (folder.kept / each.digest).exists()):
            folder.kept.mkdir(exist_ok=True)
            if Path(each.name).is_file():
                shutil.copyfile(each.name, partial)
                rename(partial, folder.kept / hash_file(partial, int).hexdigest())  # It may just have been edited.
    except OSError as error:
        raise storage_error(folder.kept, error) from None


def hash_unsent(command: Sequence[str], seen: Accesses, others: Collection[str]) -> dict[str, str]:
    """Return the hashes of the small files that `command` names, and of the code that its check has `seen`.

    Those at or below the `others` are left out.
    """
    words = shorten_command(command, Path.cwd().resolve())
    excluded = set(map(Path, [*others, *seen.written, *list_output_values(words)])) - {Path()}
    used = map(Path, [*list_named(words), *seen.imported, *filter(is_configuration, seen.read)])
    paths = [x for x in dict.fromkeys(used) if excluded.isdisjoint([x, *x.parents]) and _is_small(x)]
    return {path.as_posix(): _hash_small(path) for path in paths[:_KEPT_FILES]}


def _is_small(path: Path) -> bool:
    return os.access(path, os.R_OK) and path.is_file() and path.stat().st_size <= _SMALL_BYTES


def _hash_small(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest() if _is_small(path) else ""


def list_changes(record: JobRecord, earlier: SharedFiles | None, withdrawn: Iterable[str]) -> list[str]:
    """Return the name of each file and variable that has changed in the job of `record`, except the `withdrawn`."""
    gone = [shorten(path, Path.cwd().resolve()) for path in withdrawn]
    offer = earlier.offer if earlier else Offer(())
    offered = {} if record.sends_nothing else {each.name: each.digest for each in offer.files}
    old = {name: x for name, x in (record.files | offered).items() if not any(map(Path(name).is_relative_to, gone))}
    present = hash_files([name for name in old if name in offered and Path(name).is_file()], earlier).offer.files
    new = {name: _hash_small(Path(name)) for name in old.keys() - offered.keys()} | {x.name: x.digest for x in present}
    variables = [f"the variable {name}" for name, value in offer.variables.items() if os.environ.get(name) != value]
    return [*sorted(name for name in old if new.get(name) != old[name]), *variables]


def write_snapshot(site: SiteFolder, folder: Path, offer: Offer | None, shared: SharedFiles | None = None) -> str:
    """Tell the processes of `site` the order of the `offer` in `folder`, and any copies of its `shared` code.

    Return the path for `HostedSite.snapshot`.
    """
    if not (offer and offer.files):
        return ""
    scripts = [x for x in offer.files if shared and x.name.endswith(".py") and x.name not in shared.rewritten]
    code = {x.name: str(copy) for x in scripts if shared and (copy := shared.find_kept(x))}
    order = [each.name for each in offer.files] if offer.is_ordered else []
    path = site.path.resolve() / "snapshot"
    write_json(path, {"folder": str(folder.resolve()), "order": order, "code": code})
    return str(path)
