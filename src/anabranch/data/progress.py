"""How far long reading has come, on a terminal."""

from collections.abc import Iterable, Iterator
from typing import TypeVar

from anabranch.utils.formatting import visible

T = TypeVar("T")

_PATIENCE = 2.0  # seconds before anything is shown


def with_progress(items: Iterable[T], total: int, what: str) -> Iterator[T]:
    """Pass on `items`, of which there are `total`; where that takes more than two seconds, a bar says how far it is."""
    from tqdm import tqdm  # here: it is rarely wanted, and takes its time to import

    # disable=None: no bar where nobody looks, which is so for all ranks that mpirun starts.
    yield from tqdm(items, desc=visible(what), total=total, delay=_PATIENCE, leave=False, disable=None)
