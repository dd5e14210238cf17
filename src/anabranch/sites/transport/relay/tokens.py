"""The token with which a site proves its name and recognizes its coordinator, and that coordinator's address."""

import base64
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from anabranch.errors import ANY_TOKEN_PREFIX, TOKEN_PREFIX, UsageError, flag
from anabranch.sites.log.job import SITE_NAME
from anabranch.utils.notices import notice

TOKEN = "ANABRANCH_TOKEN"
"""Name of the environment variable that holds a token."""

SECRET_BYTES = 32

_ADDRESSED_PREFIX = "anabranch2."
_HOSTED_PREFIX = "anabranch3."
_TUNNELED_PREFIX = "anabranch4."
_LASTING_PREFIX = "anabranch5."
_PLACED_PREFIXES = (_ADDRESSED_PREFIX, _HOSTED_PREFIX, _TUNNELED_PREFIX, _LASTING_PREFIX)
_RELAY_URL = re.compile(r"https?://(?:[A-Za-z0-9.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(?::[1-9][0-9]{0,4})?/?")
_FORM = re.compile(r"anabranch(?:1|[2-5]\.([\w-]+))\.([\w-]+)\.([\w-]{43})\.([\w-]{43})", re.ASCII)
MAX_ADDRESSES = 8
"""The number of addresses in a token."""

LASTING_NAME = "lasting.anabranch.invalid"
"""The server name in TLS with which a lasting token asks for the folder's certificate, in place of the job's."""

_MAX_FILE_BYTES = 4096
_SCHEME = "https://"
_given: ContextVar[str | None] = ContextVar("token", default=None)


class TunnelAddress(NamedTuple):
    """The public `key` of a host's tunnel, and the URL of the `relay` of iroh at which that is found."""

    key: bytes
    relay: str


@dataclass(frozen=True)
class Token:
    """The permission to use one coordinator under one name.

    Attributes:
        name: The name of the site, or of the reader.
        fingerprint: The SHA-256 hash of the coordinator's certificate, which is checked before the secret is sent.
        secret: The random text by which the coordinator knows the token.
        address: The coordinator's address, https://HOST:PORT. A token of version 1 has none.
        hosts: In a token from `anabranch host`, the names and IP addresses that may reach the port of `address`. Its
            own is the first. Such a token is of version 3, and its coordinator offers the job's command and files.
        tunnel: The way to a host whose `hosts` do not answer. Such a token is of version 4.
        is_lasting: Whether it only fetches a token for each job of the host's folder. Such a token is of version 5.
    """

    name: str
    fingerprint: bytes
    secret: str = field(repr=False)
    address: str | None = None
    hosts: tuple[str, ...] = ()
    tunnel: TunnelAddress | None = None
    is_lasting: bool = False

    @classmethod
    def parse(cls, text: str, source: str) -> "Token":
        """Return the token that `reveal` has written as `text`. An error names its `source`, but never quotes it."""
        if match := _FORM.fullmatch(strip_invitation(text)):
            with suppress(ValueError, UsageError):
                if SITE_NAME.fullmatch(name := _decode(match[2]).decode()):
                    token = cls(name, _decode(match[3]), match[4], is_lasting=match[0].startswith(_LASTING_PREFIX))
                    place = _decode(match[1] or "").decode()
                    if match[0].startswith(_TUNNELED_PREFIX) or (token.is_lasting and " " in place):
                        place, key, relay = place.split()
                        if len(_decode(key)) != SECRET_BYTES:
                            raise ValueError(key)
                        token = replace(token, tunnel=TunnelAddress(_decode(key), check_relay_url(relay)))
                    if match[0].startswith((_HOSTED_PREFIX, _TUNNELED_PREFIX, _LASTING_PREFIX)):
                        return token.with_hosts(place)
                    return token.with_address(place) if match[1] else token
        prefix = ANY_TOKEN_PREFIX.search(text)
        if prefix and prefix[0] not in (TOKEN_PREFIX, *_PLACED_PREFIXES):
            raise UsageError(f"{source} holds a token of a newer release. Use the coordinator's release of Anabranch.")
        problem = "holds a damaged or incomplete token" if prefix else "holds no token"
        raise UsageError(f"{source} {problem}. Copy all of what `host` or `invite` has printed, without a line break.")

    def with_address(self, address: str) -> "Token":
        """Return this token with only that `address`, as HOST:PORT or https://HOST:PORT."""
        return replace(self, address=normalize_relay_address(address), hosts=())

    def with_hosts(self, place: str) -> "Token":
        """Return this token as one of `anabranch host`, whose `place` is HOST:PORT or HOST,HOST:PORT."""
        names, _, port = place.removeprefix(_SCHEME).rpartition(":")
        addresses = [normalize_relay_address(f"{name}:{port}") for name in names.split(",")[:MAX_ADDRESSES]]
        return replace(self, address=addresses[0], hosts=tuple(parse_relay_address(each)[0] for each in addresses))

    def reveal(self) -> str:
        """Return the token as one line of ASCII text, which includes the secret."""
        prefix = TOKEN_PREFIX
        if self.address and self.hosts:
            place = f"{','.join(map(format_host, self.hosts))}:{parse_relay_address(self.address)[1]}"
            if self.tunnel:
                place = f"{place} {encode_bytes(self.tunnel.key)} {self.tunnel.relay}"
            version = _LASTING_PREFIX if self.is_lasting else _TUNNELED_PREFIX if self.tunnel else _HOSTED_PREFIX
            prefix = f"{version}{encode_bytes(place.encode())}."
        elif self.address:
            prefix = f"{_ADDRESSED_PREFIX}{encode_bytes(self.address.removeprefix(_SCHEME).encode())}."
        return f"{prefix}{encode_bytes(self.name.encode())}.{encode_bytes(self.fingerprint)}.{self.secret}"


@dataclass(frozen=True)
class Relay:
    """A coordinator that relays all traffic over TLS, and the token with which this process uses it."""

    host: str
    port: int
    token: Token

    def __str__(self) -> str:
        return f"{_SCHEME}{format_host(self.host)}:{self.port}"

    def choose_name(self, site: str | None) -> str:
        """Return the name of this site, which is the token's. Raise a `UsageError` if the user's `site` is another."""
        if self.token.is_lasting:
            raise UsageError(
                "A lasting token works only with `anabranch join`. Use that, or ask for an ordinary token."
            )
        if site not in (None, self.token.name):
            raise UsageError(
                f"This site is named {site}, but its token is for {self.token.name}. Remove {flag('site')}, or use the "
                f"token of {site}."
            )
        return self.token.name


def is_relay_address(address: object) -> bool:
    """Return whether the coordinator's `address` asks for TLS."""
    return isinstance(address, str) and address.lower().startswith(_SCHEME)


def parse_relay_address(address: str) -> tuple[str, int]:
    """Return the host and the port of "https://HOST:PORT". The port defaults to 443."""
    with suppress(ValueError):
        parts = urlsplit(address)
        has_extras = "@" in parts.netloc or parts.path.strip("/") or parts.query or parts.fragment
        if parts.hostname and re.fullmatch(r"[\w.:%-]+", parts.hostname) and parts.port != 0 and not has_extras:
            return parts.hostname, parts.port or 443
    # The address is not quoted, since its other parts may hold a password.
    raise UsageError(
        f"The coordinator's address must be {_SCHEME}HOST:PORT, with a port from 1 to 65535, and without a path or a "
        "user. Pass the token separately. `anabranch coordinator` prints its address."
    )


def normalize_relay_address(address: str) -> str:
    """Return "https://HOST:PORT" for that or for "HOST:PORT", or raise a `UsageError`."""
    host, port = parse_relay_address(address if is_relay_address(address) else f"{_SCHEME}{address}")
    return f"{_SCHEME}{format_host(host)}:{port}"


def check_relay_url(url: str) -> str:
    """Return `url`, or raise a `UsageError` unless it can be that of a relay of iroh."""
    if not _RELAY_URL.fullmatch(url):  # It is not quoted, since it may hold a password.
        raise UsageError("--relay must be https://HOST or https://HOST:PORT, without a path or a user.")
    return url


def read_token(*, token_file: str | None = None, token: str | None = None) -> Token | None:
    """Return `token`, or the one in `token_file`, or else that in the environment variable, if there is one."""
    if token is None and token_file is None:
        token = _given.get()
    if token is not None:
        return Token.parse(str(token), "The argument token")
    if token_file is not None:
        return Token.parse(_read_token_file(Path(token_file)), f"The file {token_file}")
    if text := os.environ.get(TOKEN):
        return Token.parse(text, f"The environment variable {TOKEN}")
    return None


def check_same_coordinator(launched_file: str, address: object, token: object, token_file: object) -> None:
    """Raise a `UsageError` if a command's own `address` or token is not for the job of the token in `launched_file`."""
    is_other = address is not None and not is_relay_address(address)
    if token is not None or token_file is not None:
        named = read_token(token=None if token is None else str(token), token_file=str(token_file))
        launched = read_token(token_file=launched_file)
        is_other |= not (named and launched and named.fingerprint == launched.fingerprint)
    if is_other:
        raise UsageError(
            "The command names a coordinator or a token of its own, so it would join another job. Remove that, or run "
            "the command without `anabranch host` or `join`."
        )
    if address is not None and (launched := read_token(token_file=launched_file)):
        own = normalize_relay_address(str(address))
        if own != launched.address:  # It may be another way to the same coordinator, whose certificate is checked.
            notice(f"The command's own address {own} replaces the job's. Remove it, unless it leads to the same host.")


@contextmanager
def using_token(token: str) -> Iterator[None]:
    """Let `token` take the place of the environment variable. It cannot be an option, since a run stores those."""
    earlier = _given.set(token)
    try:
        yield
    finally:
        _given.reset(earlier)


def is_token_file(word: str) -> bool:
    """Return whether the argument `word` of a command is meant as a token's file, and not as an address."""
    return word.endswith(".token") or os.path.isfile(word)  # noqa: PTH113 - it never raises


def strip_invitation(text: str) -> str:
    """Return the token in `text`, which may be the whole line that `anabranch host` has printed."""
    return text.strip().removeprefix("anabranch join ").strip()


def has_address(text: str) -> bool:
    """Return whether `text` is meant as a token of a version that holds an address."""
    return any(prefix in text for prefix in _PLACED_PREFIXES)


def find_relay(address: object, *, token_file: str | None = None, token: str | None = None) -> Relay | None:
    """Return the relay at `address`, or None if that is not an https:// address.

    The token is `token`, or the content of `token_file`, or else that of the environment variable.
    """
    if not is_relay_address(address):
        check_no_token(token_file=token_file, token=token)
        if os.environ.get(TOKEN):
            notice(
                f"{TOKEN} is ignored, and the traffic is not encrypted, because the address is not {_SCHEME}HOST:PORT."
            )
        return None
    host, port = parse_relay_address(str(address))
    if own_token := read_token(token_file=token_file, token=token):
        return Relay(host, port, own_token)
    raise UsageError(
        f"The coordinator at {address} needs a token. Make one there with `anabranch invite NAME --keys DIR`, and pass "
        f"it in the environment variable {TOKEN}, with --token-file, or in Python as token_file or token. A "
        "coordinator with --no-keys needs none, and its address has no https://."
    )


def check_no_token(*, token_file: str | None = None, token: str | None = None) -> None:
    """Raise a `UsageError` if a token is given for a coordinator without TLS, where it would protect nothing."""
    if token_file is not None or token is not None:
        option = flag("token_file") if token is None else "token"
        raise UsageError(
            f"{option} needs a coordinator at an address {_SCHEME}HOST:PORT. Any other is neither authenticated nor "
            f"encrypted. Add {_SCHEME} to the address, or remove {option}."
        )


def format_host(host: str) -> str:
    """Return `host` as it is written before a port, which for an IPv6 address is in brackets."""
    return f"[{host}]" if ":" in host else host


def encode_bytes(data: bytes) -> str:
    """Return `data` as text that is safe in a shell, a file name and an HTTP header."""
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decode(text: str) -> bytes:
    return base64.urlsafe_b64decode(text + "==")


def _read_token_file(path: Path) -> str:
    if ANY_TOKEN_PREFIX.search(path.name) and not path.is_file():
        raise UsageError(f"{flag('token_file')} takes the name of a file, and not the token. Save that in a file.")
    try:
        with path.expanduser().open("rb") as file:
            data = file.read(_MAX_FILE_BYTES)
    except OSError as error:
        raise UsageError(
            f"Cannot read the token in {path}: {error.strerror}. Use the token that `anabranch host` or `anabranch "
            "invite` has printed."
        ) from None
    is_wide = data.startswith((b"\xff\xfe", b"\xfe\xff"))  # as PowerShell redirects output
    return data.decode("utf-16" if is_wide else "utf-8-sig", errors="replace")
