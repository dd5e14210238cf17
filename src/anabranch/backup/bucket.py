"""Access to backups at any address of fsspec, with only what every store offers: list, read, write and delete."""

import copy
import hashlib
import os
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import quote

from anabranch.backup.manifest import FOLDER, MANIFEST, Claim, DamagedBackup, Manifest, StoredFile, get_number
from anabranch.errors import AnabranchError, MissingPackage, StorageError, UsageError
from anabranch.utils.files import make_folder, replacing
from anabranch.utils.formatting import escape_unprintable

_CREDENTIALS = re.compile(r"://[^/@]*:[^@]*@|://.*\?|::\w+://")
_SECRET_VARIABLE = re.compile("KEY|SECRET|TOKEN|PASSWORD|CONNECTION_STRING")
_PACKAGES = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs", "az": "adlfs", "abfs": "adlfs"}
_OBJECT_STORES = frozenset((*_PACKAGES, "abfss", "cos", "hf", "lakefs", "oci", "oss", "r2", "tos"))
_BLOCK_BYTES = 16 << 20
_MAX_BLOCKS = 9000  # S3 takes 10,000 parts.
_READ_BYTES = 1 << 20
_MAX_MANIFEST_BYTES = 8 << 20


class Listing(NamedTuple):
    """The content of a site's place.

    Attributes:
        folders: All folders, from the highest number on.
        manifests: Those of the complete backups, from the newest on.
        damaged: What is wrong with each folder whose manifest cannot be used.
        claims: The claims of the writers.
    """

    folders: list[str]
    manifests: list[Manifest]
    damaged: dict[str, str]
    claims: list[Claim]

    @property
    def last_number(self) -> int:
        """The highest number of a folder, or 0."""
        return get_number(self.folders[0]) if self.folders else 0

    @property
    def last_publisher(self) -> Claim:
        """The latest claim under which a backup was completed."""
        return max((manifest.claim for manifest in self.manifests), default=Claim())


def check_address(url: str) -> None:
    """Raise a `UsageError` if `url` may hold credentials, which would end up in files and logs."""
    if not url.strip():
        raise UsageError("The address of the backup is empty. Pass a URL such as s3://bucket/job, or a directory.")
    if _CREDENTIALS.search(url):
        raise UsageError(
            "The URL of a backup must have no password, query or second protocol. Put credentials where the library "
            "looks for them, such as in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."
        )


def get_protocol(url: str) -> str:
    """Return the protocol of `url`, which is "file" for a directory."""
    return url.partition("://")[0] if "://" in url else "file"


def is_object_store(url: str) -> bool:
    """Return whether `url` is in a store that has buckets and no folders."""
    return get_protocol(url) in _OBJECT_STORES


def is_repository(url: str) -> bool:
    """Return whether `url` is in a repository on the Hugging Face hub, where each write and deletion is a commit."""
    return get_protocol(url) == "hf" and not url.startswith("hf://buckets/")


def make_absolute(url: str) -> str:
    """Return an address for the place at `url` that does not depend on the working directory."""
    check_address(url)
    path = Path(url.removeprefix("file://"))
    if get_protocol(url) != "file" or path.is_absolute() or url.startswith(("file:///", "~")):
        return url
    return str(path.absolute())


class Bucket:
    """The place at `url`, which holds the backups of one site, or a folder for each site.

    Attributes:
        parent: The place of all sites, if this one was found there.
    """

    def __init__(self, url: str) -> None:
        import fsspec

        self._address = make_absolute(url).rstrip("/")
        self.url = url.rstrip("/")
        self.parent: Bucket | None = None
        self._known = dict[str, Manifest]()
        protocol = get_protocol(url)
        try:
            fsspec.get_filesystem_class(protocol)
        except ImportError as error:
            remedy = f"Run: pip install {_PACKAGES[protocol]}" if protocol in _PACKAGES else str(error)
            raise MissingPackage(f"{protocol}:// needs a package that is not installed. {remedy}") from None
        except ValueError:
            raise UsageError(f"fsspec knows no protocol {protocol}://. Use s3://, gs:// or a directory.") from None
        with self._reporting("open"):
            self._connection, self._root = self._connect()

    def _connect(self) -> tuple[Any, str]:
        from fsspec.core import url_to_fs

        # A cached instance keeps its credentials and its connection, even if they have expired.
        system, root = url_to_fs(self._address, skip_instance_cache=True)
        return system, root

    @property
    def _system(self) -> Any:
        if self._connection is None:
            self._connection, _ = self._connect()
        return self._connection

    # The sites.

    def for_site(self, name: str | None) -> "Bucket":
        """Return the place of the site `name`, or of a run that is no site."""
        return self._descend(quote(name or "run", safe="").replace(".", "%2E").replace("%", "+"))

    def list_sites(self) -> list["Bucket"]:
        """Return the places of the sites, or this one if it is a site's."""
        folders, _ = self._list_names()
        return [self] if any(map(FOLDER.fullmatch, folders)) else list(map(self._descend, folders))

    def _descend(self, name: str) -> "Bucket":
        place = copy.copy(self)
        place.url = f"{self.url}/{name}"
        place.parent = self
        place._root = f"{self._root}/{name}"
        place._known = {}
        return place

    # Reading.

    def list_backups(self) -> Listing:
        """Return what is stored here."""
        folders, claims = self._list_entries()
        self._known = {folder: self._known[folder] for folder in folders if folder in self._known}
        damaged = {}
        for folder in folders:
            try:
                self._read_manifest(folder)
            except DamagedBackup as error:
                damaged[folder] = str(error)
        manifests = sorted(self._known.values(), key=lambda each: (each.sequence, each.claim), reverse=True)
        return Listing(folders, manifests, damaged, claims)

    def list_folders(self) -> list[str]:
        """Return the folders, from the highest number on."""
        return self._list_entries()[0]

    def list_claims(self) -> list[Claim]:
        """Return the claims of the writers."""
        return self._list_entries()[1]

    def read_last_upload(self) -> Manifest | None:
        """Return the intact manifest with the highest number, or None. This reads no other."""
        for folder in self.list_folders():
            with suppress(DamagedBackup):
                if manifest := self._read_manifest(folder):
                    return manifest
        return None

    def has_files(self, manifest: Manifest) -> bool:
        """Return whether all files in the folder of `manifest` exist."""
        names = [name for name, stored in manifest.files.items() if stored.folder == manifest.folder]
        with self._reporting("read"), suppress(FileNotFoundError):
            for name in (*names, MANIFEST):
                self._system.info(f"{self._root}/{manifest.folder}/{name}")
            return True
        return False

    def download(self, name: str, stored: StoredFile, directory: Path) -> None:
        """Write the file `name` into `directory`, or raise `DamagedBackup` and write nothing."""
        digest = hashlib.sha256()
        make_folder((directory / name).parent)
        with replacing(directory / name) as partial, partial.open("wb") as target:
            for block in self._iter_blocks(name, stored):
                digest.update(block)
                target.write(block)
            if digest.hexdigest() != stored.sha256:
                raise DamagedBackup(f"{name} does not match its checksum")

    def _read_manifest(self, folder: str) -> Manifest | None:
        if folder not in self._known:
            with self._reporting("read"), suppress(FileNotFoundError), self._open(folder, MANIFEST) as file:
                self._known[folder] = Manifest.parse(folder, file.read(_MAX_MANIFEST_BYTES))
        return self._known.get(folder)

    def _iter_blocks(self, name: str, stored: StoredFile) -> Iterator[bytes]:
        with self._reporting("read"):
            try:
                with self._open(stored.folder, name) as source:
                    while source.tell() < stored.size and (block := source.read(_BLOCK_BYTES)):
                        yield block
            except FileNotFoundError:
                raise DamagedBackup(f"{name} is missing") from None

    def _open(self, folder: str, name: str) -> Any:
        return self._system.open(f"{self._root}/{folder}/{name}", "rb", cache_type="none")

    def _list_entries(self) -> tuple[list[str], list[Claim]]:
        folders, files = self._list_names()
        numbered = sorted(filter(FOLDER.fullmatch, folders), key=get_number, reverse=True)
        return numbered, [claim for name in files if (claim := Claim.parse(name))]

    def _list_names(self) -> tuple[list[str], list[str]]:
        """Return the names of the folders and those of the files."""
        entries = []
        with self._reporting("read"), suppress(FileNotFoundError):  # `exists` and `glob` would hide a refusal.
            self._system.invalidate_cache()
            entries = self._system.ls(self._root, detail=True)
        kinds = {entry["name"].rstrip("/").rpartition("/")[2]: entry["type"] for entry in entries}
        folders = sorted(name for name, kind in kinds.items() if kind == "directory")
        return folders, sorted(kinds.keys() - set(folders))

    # Writing.

    def probe(self) -> None:
        """Raise a `StorageError` unless files can be written, listed, read and deleted here."""
        path = f"{self._root}/probe-{secrets.token_hex(4)}"
        with self._reporting("write to"):
            self._make_parent(path)
            try:
                self._system.pipe_file(path, b"probe")
                self._system.cat_file(path)
            except Exception:
                with suppress(Exception):  # A full disk leaves an empty file.
                    self._system.rm_file(path)
                raise
            self._system.rm_file(path)
        self._list_names()

    def store_claim(self, claim: Claim) -> None:
        """Write the file of `claim`."""
        with self._reporting("write to"):
            self._make_parent(path := f"{self._root}/{claim.name}")
            self._system.pipe_file(path, b"")

    def delete_claim(self, claim: Claim) -> None:
        """Delete the file of `claim`."""
        with self._reporting("write to"), suppress(FileNotFoundError):
            self._system.rm_file(f"{self._root}/{claim.name}")

    def upload(self, folder: str, name: str, source: IO[bytes], size: int, report: Callable[[int], None]) -> StoredFile:
        """Store up to `size` bytes of `source` as the file `name` in `folder`.

        `report` gets the number of bytes that have been written so far, after each block.
        """
        path = f"{self._root}/{folder}/{name}"
        digest = hashlib.sha256()
        with self._reporting("write to"):
            self._make_parent(path)
            with self._system.open(path, "wb", block_size=max(_BLOCK_BYTES, size // _MAX_BLOCKS)) as target:
                while block := source.read(min(_READ_BYTES, size - source.tell())):
                    digest.update(block)
                    target.write(block)
                    report(source.tell())
        return StoredFile(folder, source.tell(), digest.hexdigest())

    def publish(self, manifest: Manifest) -> None:
        """Complete a backup whose files have been uploaded."""
        with self._reporting("write to"):
            self._system.pipe_file(f"{self._root}/{manifest.folder}/{MANIFEST}", manifest.encode())

    def delete(self, folder: str) -> None:
        """Delete `folder`, beginning with its manifest."""
        has_folders = not is_object_store(self.url)
        self._known.pop(folder, None)
        with self._reporting("delete old backups at"):
            with suppress(FileNotFoundError):
                self._system.rm_file(f"{self._root}/{folder}/{MANIFEST}")
            for path in self._system.find(f"{self._root}/{folder}", withdirs=has_folders)[::-1]:
                is_folder = has_folders and self._system.isdir(path)
                with suppress(FileNotFoundError):
                    (self._system.rmdir if is_folder else self._system.rm_file)(path)

    def _make_parent(self, path: str) -> None:
        # In an object store, this would create a bucket with a mistyped name.
        if is_repository(self.url) or not is_object_store(self.url):
            self._system.makedirs(path.rpartition("/")[0], exist_ok=True)

    @contextmanager
    def _reporting(self, action: str) -> Iterator[None]:
        try:
            yield
        except AnabranchError:
            raise
        except Exception as error:  # Each library has its own kinds.
            self._connection = None
            raise StorageError(
                f"Cannot {action} {self.url}: {_describe(error)}. Check that address, its credentials and the network."
            ) from None


def _describe(error: Exception) -> str:
    """Return the text of `error` without the credentials that a library may have quoted."""
    text = re.sub(r"(?<=://)[^/@\s]*@|\?[^\s\"']+", "", getattr(error, "strerror", None) or str(error))
    for name, value in os.environ.items():
        if _SECRET_VARIABLE.search(name) and len(value) > 5:
            text = text.replace(value, f"${name}")
    return escape_unprintable(text[:300]).rstrip(".") or type(error).__name__
