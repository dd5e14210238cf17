"""Numba's on-disk cache, with a checksum on every entry.

Numba neither locks nor syncs its cache files. A power failure can truncate them, and two nodes that compile at the same
time can store one processor's code under the other's key. Loading such an entry raises an error or crashes the process.
Here an entry that fails its checksum is a cache miss, so it is compiled again and overwritten.
"""

import hashlib
import pickle
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from numba.core.caching import FunctionCache, IndexDataCacheFile
from numba.core.serialize import dumps

SOURCES = Path(__file__).parent


class CheckedCache(FunctionCache):
    """Numba's on-disk cache for one function, in which a read or write error only causes a recompilation.

    The constructor raises `RuntimeError` if Numba finds no writable cache directory.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function)
        # Numba's own stamp covers only the file that defines the function, not the helpers that it inlines.
        stamp = self._impl.locator.get_source_stamp(), _hash_sources(SOURCES)
        self._cache_file = _CheckedFiles(self._cache_path, self._impl.filename_base, stamp)

    def save_overload(self, sig: Any, data: Any) -> None:
        """Store the code compiled for `sig`, unless the disk or the quota is full."""
        with suppress(OSError):
            super().save_overload(sig, data)


class _CheckedFiles(IndexDataCacheFile):
    def save(self, key: Any, data: Any) -> None:
        payload = dumps(data)
        super().save(key, (self._checksum(key, payload), payload))

    def load(self, key: Any) -> Any:
        with suppress(Exception):  # unpickling damaged bytes can raise almost anything
            checksum, payload = super().load(key)
            if checksum == self._checksum(key, payload):
                return pickle.loads(payload)
        return None

    def _load_index(self) -> dict[Any, str]:
        with suppress(Exception):
            index = super()._load_index()
            return {key: name for key, name in index.items() if name == self._data_name(int(name.split(".")[-2]))}
        return {}

    def _checksum(self, key: Any, payload: bytes) -> bytes:
        """Return a checksum of the compiled code `payload` and its cache `key` (signature, processor and sources)."""
        return hashlib.sha256(repr((key, self._source_stamp, self._version)).encode() + payload).digest()


@cache
def _hash_sources(folder: Path) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(folder.rglob("*.py")))).hexdigest()
