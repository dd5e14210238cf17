"""The private socket over which a relay's own machine opens lanes, which then need no TLS.

`anabranch host` names its folder to the commands that it starts. Any other site, and any failure here, uses the port.
"""

import os
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from anabranch.utils.platforms import is_private_folder, listen_at_path

LOCAL_FOLDER = "ANABRANCH_LOCAL_RELAY"
"""Name of the environment variable with the folder of the socket."""

_NAME_BYTES = 8  # The path of a socket has at most 103 characters.


@contextmanager
def listening_locally(fingerprint: bytes) -> Iterator[socket.socket | None]:
    """Yield a socket in a temporary folder for the relay with that `fingerprint`, or None if the system has none."""
    with ExitStack() as undo:
        listener = None
        with suppress(OSError):
            folder = undo.enter_context(tempfile.TemporaryDirectory(prefix="anabranch-", ignore_cleanup_errors=True))
            listener = undo.enter_context(listen_at_path(_get_path(folder, fingerprint)))
        yield listener


def describe_listener(listener: socket.socket | None) -> dict[str, str]:
    """Return the environment variables with which a site finds the `listener` of `listening_locally`."""
    return {LOCAL_FOLDER: str(Path(listener.getsockname()).parent)} if listener else {}


def find_local_socket(fingerprint: bytes) -> Path | None:
    """Return the socket of the relay with that `fingerprint`, if this process was given one."""
    folder = os.environ.get(LOCAL_FOLDER)
    # Once its relay has ended, another user could make a folder of the same name.
    return _get_path(folder, fingerprint) if folder and is_private_folder(Path(folder)) else None


def _get_path(folder: str, fingerprint: bytes) -> Path:
    return Path(folder, fingerprint[:_NAME_BYTES].hex())
