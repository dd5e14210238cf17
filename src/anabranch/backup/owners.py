"""The checks that the backups at an address belong to this run, and to its job."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from anabranch.backup.bucket import Bucket, Listing, get_protocol
from anabranch.backup.manifest import Manifest, Record, get_number
from anabranch.errors import StorageError, UsageError, flag
from anabranch.utils.formatting import format_name_list


def check_outside(url: str, directory: Path) -> None:
    """Raise a `UsageError` if the backup at `url` and the `directory` are inside each other."""
    paths = [Path(url.removeprefix("file://")).expanduser().resolve(), directory.resolve()]
    if get_protocol(url) == "file" and any(map(Path.is_relative_to, paths, reversed(paths))):
        raise UsageError(f"{flag('backup')} and {flag('out')} overlap, and would be lost together. Use another disk.")


def check_same_run(bucket: Bucket, listing: Listing, record: Record, directory: Path) -> None:
    """Raise a `UsageError` if the newest backup in the `listing` of `bucket` is not of the run with that `record`."""
    if listing.manifests and listing.manifests[0].run != record.run:
        raise make_conflict_error(bucket, directory)


def check_current(bucket: Bucket, listing: Listing, record: Record, directory: Path) -> None:
    """Raise a `UsageError` unless the `directory` with that `record` knows every backup in the `listing`."""
    check_same_run(bucket, listing, record, directory)
    if any((each.claim, get_number(each.folder)) > (record.claim, record.number) for each in listing.manifests):
        raise make_conflict_error(bucket, directory, is_same_run=True)


def make_conflict_error(bucket: Bucket, directory: Path, *, is_same_run: bool = False) -> UsageError:
    """Return the error for a `directory` whose backups would push better ones out of `bucket`."""
    owner = "a later copy of the run in" if is_same_run else "another run than that in"
    return UsageError(
        f"{bucket.url} has backups of {owner} {directory}. To continue from those, use an empty {flag('out')}. "
        f"Otherwise delete them, or pass another {flag('backup')}."
    )


def check_unmixed(address: Bucket, site: str | None, run: str) -> None:
    """Raise a `UsageError` if `address` would hold both a job's sites and a separate run, which readers would confuse.

    `run` is the ID of the run that is about to write there, as the site with the name `site` or as none.
    """
    runs = {url: {manifest.run} for url, manifest in _read_last_uploads(address).items()}
    runs.setdefault(address.for_site(site).url, set()).add(run)
    lone_runs = runs.pop(address.for_site(None).url, set())
    site_runs = set[str]().union(*runs.values())
    if lone_runs and site_runs and lone_runs.isdisjoint(site_runs):
        owner = "a run without sites" if site else "a job across sites"
        raise UsageError(
            f"{address.url} has backups of {owner}, and this is another run. Pass another {flag('backup')}."
        )


def check_job(bucket: Bucket, job: str) -> None:
    """Raise a `UsageError` if a site of `job` would begin its place `bucket` among the sites of another job.

    A site that has backups there stays, since its job may have been replaced by another site's checkpoint.
    """
    uploads = _read_last_uploads(bucket.parent) if bucket.parent else {}
    others = {url: manifest.job for url, manifest in uploads.items() if manifest.job}
    if others and bucket.url not in uploads and job not in others.values():
        raise UsageError(
            f"{next(iter(others))} has the backup of another job than this site's. Pass another {flag('backup')}. To "
            "continue that job instead, first start the site to which that backup belongs."
        )


def check_one_job(sites: Sequence[Bucket]) -> None:
    """Raise a `UsageError` if these `sites` of one address have backups of several jobs, so that none is the newest."""
    newest = [(site, manifest) for site in sites for manifest in site.list_backups().manifests[:1]]
    jobs = {manifest.job: site.url for site, manifest in newest if manifest.job}
    if len(jobs) > 1:
        raise UsageError(
            f"{format_name_list([*jobs.values()])} have backups of different jobs. Pass the address of one site."
        )


def has_backups(url: str) -> bool:
    """Return whether any site has a backup at `url`."""
    return any(site.read_last_upload() for site in Bucket(url).list_sites())


def _read_last_uploads(address: Bucket) -> dict[str, Manifest]:
    uploads = {}
    for place in address.list_sites():
        with suppress(StorageError):  # The address may have folders of other owners.
            if manifest := place.read_last_upload():
                uploads[place.url] = manifest
    return uploads
