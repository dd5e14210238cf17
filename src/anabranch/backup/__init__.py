"""Backups of a directory in a bucket or on another disk, and restoring from them.

    manifest.py   the stored formats: a backup's manifest, a writer's claim, and the directory's record
    bucket.py     reading and writing them at any address of fsspec
    locating.py   finding them again in a directory that has moved with its run
    owners.py     the checks that an address belongs to this run and this job
    writer.py     the one machine that may publish and delete a site's backups
    uploader.py   the thread that drives the writer during training
    restoring.py  choosing a backup, and filling a directory from it

docs/reference/backups.md describes what users see.
"""

from typing import TYPE_CHECKING

from anabranch._exports import export_lazily

if TYPE_CHECKING:
    from anabranch.backup.bucket import Bucket, check_address, is_object_store, make_absolute
    from anabranch.backup.locating import find_backups, iter_copies
    from anabranch.backup.manifest import MANIFEST, RECORD, Manifest, format_job, read_record
    from anabranch.backup.owners import check_job, check_one_job, has_backups, make_conflict_error
    from anabranch.backup.restoring import (
        DOWNLOAD_LOCK,
        download_files,
        locking_downloads,
        opening_backups,
        restore,
        use_newest,
    )
    from anabranch.backup.uploader import Uploader, finishing
    from anabranch.backup.writer import SavedState

__all__ = [
    "DOWNLOAD_LOCK",
    "MANIFEST",
    "RECORD",
    "Bucket",
    "Manifest",
    "SavedState",
    "Uploader",
    "check_address",
    "check_job",
    "check_one_job",
    "download_files",
    "find_backups",
    "finishing",
    "format_job",
    "has_backups",
    "is_object_store",
    "iter_copies",
    "locking_downloads",
    "make_absolute",
    "make_conflict_error",
    "opening_backups",
    "read_record",
    "restore",
    "use_newest",
]

export_lazily(
    __name__,
    {
        "backup.bucket": "Bucket check_address is_object_store make_absolute",
        "backup.locating": "find_backups iter_copies",
        "backup.manifest": "MANIFEST RECORD Manifest format_job read_record",
        "backup.owners": "check_job check_one_job has_backups make_conflict_error",
        "backup.restoring": "DOWNLOAD_LOCK download_files locking_downloads opening_backups restore use_newest",
        "backup.uploader": "Uploader finishing",
        "backup.writer": "SavedState",
    },
)
