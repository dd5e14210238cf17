"""Runs that a reader names by the address of their backup. Their files stay in a cache until the last reader exits."""

import atexit
import json
from contextlib import ExitStack, suppress
from pathlib import Path

from anabranch.backup import MANIFEST, Bucket, Manifest, check_one_job, download_files, locking_downloads, use_newest
from anabranch.errors import UsageError, flag
from anabranch.training.run_directory import RunDirectory, split_run_step
from anabranch.utils.files import is_url, make_folder
from anabranch.utils.formatting import format_name_list
from anabranch.utils.platforms import delete_tree, try_lock

_READERS = ".readers.lock"
_LISTED_STEPS = 8

_locks = ExitStack()
_opened = dict[str, RunDirectory]()


def is_backup(source: str | Path) -> bool:
    """Return whether `source`, which may end in ":STEP", names a backup and not a run directory."""
    if is_url(str(source)):
        return True
    path = split_run_step(source)[0]
    patterns = (f"{parent}[0-9]*-*/{MANIFEST}" for parent in ("", "*/"))
    with suppress(OSError, ValueError):
        return not RunDirectory(path).config.exists() and any(any(path.glob(each)) for each in patterns)
    return False


def open_run(
    source: str | Path, *, needs_weights: bool = True, may_reuse: bool = False
) -> tuple[RunDirectory, int | None]:
    """Return the directory and the step of the run in `source`, which is "RUN", "RUN:STEP", "URL" or "URL:STEP".

    With `may_reuse`, a backup that this process has opened stays in use, even if a newer one has replaced it.
    """
    path, step = split_run_step(source)
    if not is_backup(source):
        return RunDirectory(path), step
    url = str(source) if step is None else str(source).rpartition(":")[0]
    if may_reuse and str(source) in _opened:
        return _opened[str(source)], step

    def download(bucket: Bucket, manifest: Manifest) -> RunDirectory:
        folder = _hold(manifest.folder)
        if folder.config.name not in manifest.files:
            raise UsageError(f"{url} has the backup of a loop with spread. Run that script again to restore its model.")
        with locking_downloads(folder.path):
            small = [name for name in manifest.files if not name.endswith((".safetensors", ".jsonl"))]
            download_files(bucket, manifest, small, folder.path)
            if needs_weights:
                download_files(bucket, manifest, _list_weights(manifest, folder), folder.path)
                _opened[f"{url}:{manifest.step}"] = folder
        return folder

    sites = Bucket(url).list_sites()
    check_one_job(sites)
    if folder := use_newest(sites, download, step):
        return folder, step
    steps = sorted({manifest.step for site in sites for manifest in site.list_backups().manifests})
    if not steps:
        raise UsageError(f"No backup found at {url}. Pass the address that the run had as {flag('backup')}.")
    listed = format_name_list([*map(str, steps[-_LISTED_STEPS:])])
    raise UsageError(f"{url} has no backup at step {step}. Its last steps are {listed}.")


def _list_weights(manifest: Manifest, folder: RunDirectory) -> list[str]:
    """Return the files from which the model is read, given the small ones in `folder`."""
    if folder.summary.name in manifest.files:
        return [name for name in manifest.files if name == folder.model.name]
    copies = set[str]()
    for path in folder.checkpoints.glob("*/state.json"):
        replicated = json.loads(path.read_bytes()).get("replicated", {})
        copies = {name for name, tensors in replicated.items() if "weights" in tensors}
    return [name for name in manifest.files if name.endswith(".safetensors") and Path(name).name not in copies]


def _hold(name: str) -> RunDirectory:
    """Return the folder `name` of the cache, which stays until this process exits."""
    from platformdirs import user_cache_path

    cache = user_cache_path("anabranch") / "backups"
    with locking_downloads(cache):
        make_folder(cache / name)
        (cache / name / _READERS).touch()
        _locks.enter_context(try_lock(cache / name / _READERS, shared=True))
    atexit.unregister(_clean)
    atexit.register(_clean, cache)
    return RunDirectory(cache / name)


def _clean(cache: Path) -> None:
    """Delete the folders in `cache` that no process reads, also those of one that was killed."""
    _locks.close()
    if not cache.is_dir():
        return
    with locking_downloads(cache):
        for lock in list(cache.glob(f"*/{_READERS}")):
            with try_lock(lock, shared=False) as is_unused:
                if is_unused:
                    delete_tree(lock.parent, ignore_errors=True)
