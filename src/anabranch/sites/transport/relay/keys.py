"""The coordinator's folder of keys: its certificate, and a record of each token that it has issued.

    tls/key.pem, tls/certificate.pem   made once. Every token pins this certificate
    tls/tunnel.key                     the 32 bytes of the Ed25519 key with which `host --internet` is found
    tokens/HASH.json                   the name and the rights of the token whose secret has this SHA-256 hash
    tokens/HASH.revoked                the same file, once the token has been revoked

Each change creates or renames one entry, so `invite` and `revoke` need no lock against a running coordinator.
"""

import datetime
import hashlib
import hmac
import json
import secrets
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from anabranch.errors import UsageError
from anabranch.sites.log.job import SITE_NAME
from anabranch.sites.transport.relay.tokens import SECRET_BYTES, Token, TunnelAddress, encode_bytes
from anabranch.utils.files import storage_error
from anabranch.utils.formatting import format_name_list
from anabranch.utils.notices import notice
from anabranch.utils.platforms import IS_WINDOWS, delete_tree, rename

SERVER_NAME = "anabranch-coordinator"
"""The name in the certificate, for clients that cannot pin its hash, such as curl and Prometheus."""

DEFAULT_KEYS = "keys"
"""The folder in which `anabranch coordinator` keeps its keys, unless it is given another."""

_FORMAT = 1  # of a token's file
_VALID_DAYS = 20 * 365  # Tokens pin the certificate, so its end would end them all.
_PRIVATE_FOLDER = 0o700
_PRIVATE_FILE = 0o600


class Invitation(NamedTuple):
    """The coordinator's record of a token: the hash of its secret, its name, and whether it can only read."""

    digest: str
    name: str
    is_read_only: bool


@dataclass(frozen=True)
class KeyFolder:
    """The folder at `path` in which a coordinator keeps its keys. Only its owner can read them."""

    path: Path

    @property
    def certificate(self) -> Path:
        """Path of the certificate, which is not secret."""
        return self.path / "tls" / "certificate.pem"

    @property
    def _key(self) -> Path:
        return self.path / "tls" / "key.pem"

    @property
    def _tunnel_key(self) -> Path:
        return self.path / "tls" / "tunnel.key"

    @property
    def _tokens(self) -> Path:
        return self.path / "tokens"

    def prepare(self) -> bool:
        """Create the keys unless they exist, and return whether they are new. Close them to all other users."""
        with self._reporting_errors():
            self.path.mkdir(_PRIVATE_FOLDER, parents=True, exist_ok=True)
            self._tokens.mkdir(_PRIVATE_FOLDER, exist_ok=True)
            is_new = not self._key.parent.exists() and self._create_certificate()
            folders = [self._key.parent, self._tokens]
            # A folder with other content, such as a home directory, keeps its permissions.
            for entry in [*folders, self._key, *([self.path] if set(self.path.iterdir()) == set(folders) else [])]:
                if entry.exists() and entry.stat().st_mode & 0o077:
                    with suppress(OSError):  # as on a read-only mount
                        entry.chmod(_PRIVATE_FOLDER if entry.is_dir() else _PRIVATE_FILE)
            if not IS_WINDOWS and self._key.exists() and self._key.stat().st_mode & 0o007:
                notice(f"Other users may read {self._key}, whose mode cannot be changed. Mount it with the mode 0400.")
        return is_new

    def make_context(self) -> ssl.SSLContext:
        """Return the coordinator's side of TLS."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        try:
            context.load_cert_chain(self.certificate, self._key, password=b"")  # OpenSSL must not ask for one.
        except OSError:
            raise self._make_damage_error() from None
        return context

    def read_fingerprint(self) -> bytes:
        """Return the SHA-256 hash of the certificate."""
        try:
            return hashlib.sha256(ssl.PEM_cert_to_DER_cert(self.certificate.read_text(encoding="ascii"))).digest()
        except (OSError, ValueError):
            raise self._make_damage_error() from None

    def read_tunnel_secret(self) -> bytes:
        """Return the secret key of the coordinator's tunnel, which is made at the first call."""
        if not self._tunnel_key.exists():
            self.write_tunnel_secret(secrets.token_bytes(SECRET_BYTES))
        with self._reporting_errors():
            secret = self._tunnel_key.read_bytes()
        if len(secret) != SECRET_BYTES:
            raise self._make_damage_error()
        return secret

    def write_tunnel_secret(self, secret: bytes) -> None:
        """Replace the secret key of the coordinator's tunnel."""
        partial = self._tunnel_key.with_name(f".tunnel-{secrets.token_hex(4)}")
        with self._reporting_errors():
            _write_private(partial, secret)
            rename(partial, self._tunnel_key)

    def find_tunnel(self, relay: str | None) -> TunnelAddress | None:
        """Return how sites find the coordinator's tunnel at the `relay` with that URL, if it has one."""
        if not relay:
            return None
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        key = Ed25519PrivateKey.from_private_bytes(self.read_tunnel_secret())
        return TunnelAddress(key.public_key().public_bytes_raw(), relay)

    def invite(self, name: str, *, is_read_only: bool = False) -> Token:
        """Return a new token for `name`. Its secret is not stored, and earlier tokens of that name stay valid."""
        check_name(name)
        token = Token(name, self.read_fingerprint(), encode_bytes(secrets.token_bytes(SECRET_BYTES)))
        self._record(name, token.secret, is_read_only=is_read_only)
        return token

    def admit(self, lasting: Invitation) -> Token:
        """Return the token for this coordinator that belongs to a `lasting` one. It is the same at each call.

        Its secret depends on the private key, so that nobody knows it without having been admitted.
        """
        secret = encode_bytes(hmac.digest(self._key.read_bytes(), lasting.digest.encode(), "sha256"))
        if not (self.find(secret) or self.was_revoked(secret)):
            self._record(lasting.name, secret, is_read_only=False)
        return Token(lasting.name, self.read_fingerprint(), secret)

    def _record(self, name: str, secret: str, *, is_read_only: bool) -> None:
        content = json.dumps({"format": _FORMAT, "name": name, "read_only": is_read_only})
        with self._reporting_errors():
            (path := self._tokens / f"{_hash_secret(secret)}.json").touch(_PRIVATE_FILE)
            path.write_text(content, "ascii")

    def has_name(self, name: str) -> bool:
        """Return whether `name` has a valid token."""
        return any(each.name == name for each in self.list_invitations())

    def revoke(self, name: str) -> int:
        """Make all tokens of `name` invalid, and return their number."""
        invitations = self.list_invitations()
        digests = [each.digest for each in invitations if each.name == name]
        if not digests:
            names = format_name_list(sorted({each.name for each in invitations}))
            others = f"These names have one: {names}." if names else "Check that this is the coordinator's folder."
            raise UsageError(f"{self.path} has no valid token for {name}. {others}")
        with self._reporting_errors():
            for digest in digests:
                rename(self._tokens / f"{digest}.json", self._tokens / f"{digest}.revoked")
        return len(digests)

    def list_invitations(self) -> list[Invitation]:
        """Return the tokens that are valid."""
        with self._reporting_errors():
            paths = sorted(self._tokens.iterdir()) if self._tokens.is_dir() else []
            return [each for path in paths if path.suffix == ".json" and (each := self._read(path.stem))]

    def find(self, secret: str) -> Invitation | None:
        """Return the valid token with this `secret`, or None. Raise an `OSError` if the folder cannot be read.

        It is found by its hash, so the time that this takes reveals nothing about any secret.
        """
        return self._read(_hash_secret(secret))

    def was_revoked(self, secret: str) -> bool:
        """Return whether the token with this `secret` has been revoked."""
        return (self._tokens / f"{_hash_secret(secret)}.revoked").exists()

    def is_withdrawn(self, invitation: Invitation) -> bool:
        """Return whether a token is no longer valid. A disk that fails for a moment withdraws none."""
        with suppress(OSError):
            return self._read(invitation.digest) is None
        return False

    def _read(self, digest: str) -> Invitation | None:
        try:
            content = json.loads((self._tokens / f"{digest}.json").read_bytes())
        except FileNotFoundError:
            self._tokens.stat()  # Without the folder, nothing is known of the token.
            return None
        except (ValueError, RecursionError):
            return None
        match content:
            case {"format": 1, "name": str(name), "read_only": bool(is_read_only)}:
                return Invitation(digest, name, is_read_only)
        return None

    def _create_certificate(self) -> bool:
        """Write a new key and its certificate, and return False if another process has been faster."""
        key, certificate = _generate_certificate()
        partial = Path(tempfile.mkdtemp(prefix=".tls-", dir=self.path))
        try:
            _write_private(partial / self._key.name, key)
            _write_private(partial / self.certificate.name, certificate)
            rename(partial, self._key.parent)
        except OSError:
            delete_tree(partial, ignore_errors=True)
            if self._key.exists():
                return False
            raise
        return True

    def _make_damage_error(self) -> UsageError:
        return UsageError(
            f"The key or the certificate in {self._key.parent} is damaged or cannot be read. Restore that folder from "
            "a backup, or use a new one and invite all sites again."
        )

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise storage_error(self.path, error) from None


def check_name(name: str) -> None:
    """Raise a `UsageError` unless `name` can be that of a token."""
    if not SITE_NAME.fullmatch(name):
        raise UsageError(f"The name must be up to 100 letters, digits and the signs . _ - / : @, got {name!r}.")


def _hash_secret(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


def _write_private(path: Path, content: bytes) -> None:
    path.touch(_PRIVATE_FILE, exist_ok=False)
    path.write_bytes(content)


def _generate_certificate() -> tuple[bytes, bytes]:
    """Return a new private key and a certificate that it has signed, both in PEM format."""
    from cryptography import x509  # Only this needs the package.
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

    key = ec.generate_private_key(ec.SECP256R1())  # Browsers do not accept Ed25519.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, SERVER_NAME)])
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=_VALID_DAYS))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private, certificate.public_bytes(pem)
