"""Reading of an iterable dataset by position, which seeks if the dataset has `state_dict` and `load_state_dict`.

A state is never trusted: it may lag by an item, belong to another iterator, or omit a shuffle buffer. It is stored with
a checksum of the items that follow it, and the stream is read from its start unless a seek leads to those items.
"""

import copy
import zlib
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, Literal

import numpy as np
from torch import Tensor

from anabranch.data.lazy.samples import array_of
from anabranch.errors import DataError, UsageError
from anabranch.seeding import derive_item_seeds, private_generators, seed_global_generators
from anabranch.utils.notices import notice

_CHECKED_ITEMS = 8
_QUIET_REPLAY = 1024  # Reading fewer items again is not worth a notice.

State = dict[str, Any]
"""The results of `state_dict()` of the "dataset" and of its "iterator", as in torchdata. Either may be missing."""

Kind = Literal["plain", "restarts", "continues", "random"]
"""A stream has no state, or a new iterator of it restarts, continues after the last item read, or is unpredictable."""


@dataclass(frozen=True)
class Bookmark:
    """A place in a stream to which a reader can return.

    Attributes:
        place: Position of the next item.
        state: The stream's state there.
        checksum: Checksum of the next few items.
        lags: Numbers of items by which `state` may lie before `place`.
        initial: The stream's state before its first item.
    """

    place: int
    state: State
    checksum: int
    lags: tuple[int, ...]
    initial: State


class _Reader:
    """A forward-only cursor over a stream, which restarts the dataset when it is exhausted.

    Attributes:
        place: Position of the next item that `at` can return.
        iterator: The dataset's current iterator.
        bookmark: The last bookmark that was made of this reader.
    """

    def __init__(self, stream: "Stream", place: int = 0) -> None:
        self.place, self._stream, self._ahead = place, stream, deque[Any]()
        self.iterator: Any = None
        self.bookmark: Bookmark | None = None
        self._items = self._cycle(0, None)

    @property
    def end(self) -> int:
        """Position of the next item that the dataset will produce."""
        return self.place + len(self._ahead)

    def at(self, position: int) -> Any:
        """Advance to `position`, which must not be before `place`, and return the item there."""
        while True:
            item = self._ahead.popleft() if self._ahead else next(self._items)
            self.place += 1
            if self.place > position:
                return item

    def peek(self) -> int:
        """Read a few items ahead, keep them for `at`, and return their checksum."""
        before = len(self._ahead)
        try:
            self._ahead.extend(islice(self._items, _CHECKED_ITEMS))
        except Exception as error:  # Training may end before it needs the item that failed.
            self._items = _raise_later(error)
            raise
        return _checksum(list(self._ahead)[before:])

    def seek(self, bookmark: Bookmark, *, check: bool = True) -> bool:
        """Make the dataset continue after the items that `bookmark` has checked, and return whether that worked.

        A reader that has not seen these items yet gets them.
        """
        for lag in (lag for lag in bookmark.lags if lag <= bookmark.place):
            with suppress(Exception):  # User code may raise anything.
                items = self._cycle(bookmark.place - lag, bookmark.state)
                checked = list(islice(items, lag, lag + _CHECKED_ITEMS))
                if not check or _checksum(checked) == bookmark.checksum:
                    self._ahead.extend(checked[self.end - bookmark.place :])
                    self._items = items
                    return True
        return False

    def replay(self) -> None:
        """Make the dataset continue at `end`, by reading it from its start."""
        self._items = islice(self._cycle(0, None), self.end, None)

    def _cycle(self, place: int, state: State | None) -> Iterator[Any]:
        stream, rewind = self._stream, False
        while True:
            before = place
            self.iterator = stream.start_pass(place, state, rewind=rewind)
            for item in stream.iter_seeded(self.iterator, place):
                place += 1
                yield item
            is_empty = place == before and state is None  # A state from the end of a pass has no item left.
            if is_empty and (rewind or not stream.can_rewind):
                raise DataError(f"No examples in {stream.name}. Provide at least one.")
            state, rewind = None, is_empty


class Stream:
    """The items of an iterable dataset by position, continuing into a new pass whenever one ends.

    The global RNGs are seeded before each item. Simulated workers share a stream, and use a reader each.

    Args:
        dataset: The iterable dataset.
        seed: Base seed of the items.
        name: Name of the dataset in messages.
    """

    def __init__(self, dataset: Any, seed: int, name: str) -> None:
        self._dataset, self._seed, self.name = dataset, seed, name
        self._readers: list[_Reader] = []
        self._active: _Reader | None = None  # the one that was read last
        self._bookmarks: list[Bookmark] = []  # from checkpoints
        self._saved: Bookmark | None = None
        self._initial: State = {}
        self._first_items = 0
        self._is_training = self._keeps_loaded_state = self._has_failed = False
        self._kind: Kind | None = None

    @property
    def can_rewind(self) -> bool:
        """Whether a new iterator continues where the last one stopped, unless the initial state is loaded."""
        return self._kind == "continues"

    def read(self, positions: list[int]) -> list[Any]:
        """Return the items at the increasing `positions`. Call this inside `private_generators`."""
        self._kind = self._kind or self._find_kind()
        reader = self._find_reader(positions[0])
        items = [reader.at(position) for position in positions]
        if self.can_rewind and not (self._is_training or positions[0]):  # The data may be loaded a second time.
            self._readers, self._active = [], None
            self._dataset.load_state_dict(copy.deepcopy(self._initial["dataset"]))
        return items

    def start_training(self, saved: dict[str, Any] | None) -> None:
        """Accept the bookmark that a checkpoint has `saved`, if any, and close the readers that inspected the data."""
        if self._kind != "plain" and not self._is_training:  # The state may describe only the newest iterator.
            self._readers, self._active, self._is_training = [], None, True
        self._bookmarks += [Bookmark(**saved)] if saved else []

    def make_bookmark(self, position: int) -> dict[str, Any] | None:
        """Return the fields of the latest possible bookmark up to `position`, or None if the stream has no state."""
        if self._kind == "plain" or self._has_failed:
            return None
        if self._active and all(reader.end <= position for reader in self._readers):
            furthest = max(self._readers, key=lambda reader: reader.end)
            with private_generators(self._seed):
                self._mark(self._active if self.can_rewind else furthest)
        known = [self._saved, *self._bookmarks, *(reader.bookmark for reader in self._readers)]
        self._saved = _find_latest(known, position)
        return None if self._saved is None else vars(self._saved)

    def give_up(self, reason: str) -> None:
        """Stop making bookmarks, and tell the user the `reason`."""
        self._has_failed = True
        notice(
            f"The state of {self.name} cannot be stored ({reason}). A resumed run will read it again from its start."
        )

    def start_pass(self, place: int, state: State | None, *, rewind: bool = False) -> Any:
        """Return a new iterator of the dataset, whose first item has the position `place`."""
        if state is None and (rewind or self._keeps_loaded_state or (self.can_rewind and not place)):
            state = self._initial
        state = copy.deepcopy(state or {})  # The dataset may go on to change what it is given.
        self._seed_item(place)
        if "dataset" in state:
            self._dataset.load_state_dict(state["dataset"])
        iterator: Any = iter(self._dataset)
        if self._kind == "plain" and iterator is not self._dataset and _has_state(iterator):
            self._kind = "restarts"
        if "iterator" in state:
            iterator.load_state_dict(state["iterator"])
        if iterator is self._dataset and self._kind not in (None, "continues"):
            raise UsageError(
                f"Cannot restart {self.name}, because its __iter__ returns self. Return a new iterator on each call, "
                "for example by using yield."
            )
        return iterator

    def iter_seeded(self, iterator: Iterator[Any], place: int) -> Iterator[Any]:
        """Yield the items of `iterator`, the first of which has the position `place`."""
        for position in count(place):
            self._seed_item(position)
            try:
                item = next(iterator)
            except StopIteration:
                return
            yield item

    def _seed_item(self, place: int) -> None:
        seed_global_generators(int(derive_item_seeds(self._seed, np.array([place]))[0]))

    def _find_kind(self) -> Kind:
        """Find out whether the dataset has a state, and whether each new iterator begins with the same items."""
        if not _has_state(self._dataset):
            return "plain"
        with suppress(Exception):  # There may be no state before the first item.
            self._initial = self._get_state(None)
        self._first_items = self._check_pass(0, None)
        if self._check_pass(0, None) == self._first_items:
            return "restarts"
        return "continues" if self._initial and self._is_start(self._initial) else "random"

    def _check_pass(self, place: int, state: State | None) -> int:
        """Return the checksum of the first items of a new iterator."""
        return _checksum(list(islice(self.iter_seeded(self.start_pass(place, state), place), _CHECKED_ITEMS)))

    def _is_start(self, state: State) -> bool:
        with suppress(Exception):  # User code may raise anything.
            return self._check_pass(0, state) == self._first_items
        return False

    def _get_state(self, iterator: Any) -> State:
        holders = {"dataset": self._dataset, "iterator": None if iterator is self._dataset else iterator}
        return {name: copy.deepcopy(holder.state_dict()) for name, holder in holders.items() if _has_state(holder)}

    def _mark(self, reader: _Reader) -> None:
        """Give `reader` a bookmark at its `end`."""
        place = reader.end
        try:
            state = self._get_state(reader.iterator)
        except Exception as error:  # User code may raise anything.
            if not self._has_failed:
                self.give_up(f"{type(error).__name__}: {error}")
            return
        # A dataset describes the iterator that was read last, or the newest. It may count an item only after its yield.
        owners = [reader] if self.can_rewind else [reader, self._active or reader, self._readers[-1]]
        lags = sorted({place - owner.end + late for owner in owners for late in (0, 1)})
        with suppress(Exception):
            reader.bookmark = Bookmark(place, state, reader.peek(), tuple(lags), self._initial) if state else None
        self._active = reader

    def _find_reader(self, position: int) -> _Reader:
        """Return the reader that is closest to `position` without being past it, opening one if needed."""
        near = max((each for each in self._readers if each.place <= position), key=lambda x: x.place, default=None)
        if self.can_rewind and near is not self._active and self._active:
            self._mark(self._active)  # Readers take turns with the one position that such a dataset has.
        bookmark = _find_latest(self._bookmarks, position)
        if bookmark and (near is None or near.place < bookmark.place) and (resumed := self._resume(bookmark)):
            self._readers.append(near := resumed)
        elif near is None:
            if self._kind != "plain" and position > _QUIET_REPLAY:
                notice(
                    f"Reading the first {position:,} items of {self.name} again, because the checkpoint has no state "
                    "that leads to the next item. The state may omit a shuffle buffer, or mix those of simulated "
                    "workers."
                )
            self._readers.append(near := _Reader(self))
        elif self.can_rewind and near is not self._active:
            paused = near.bookmark
            if not (paused and paused.place + _CHECKED_ITEMS == near.end and near.seek(paused)):
                near.replay()
        self._active = near
        return near

    def _resume(self, bookmark: Bookmark) -> _Reader | None:
        """Return a reader at the `bookmark` of a checkpoint, or None if its state does not lead there."""
        if not (self.can_rewind or self._keeps_loaded_state) and "dataset" in bookmark.state:
            self._find_whether_state_is_kept(bookmark)
        if (reader := _Reader(self, bookmark.place)).seek(bookmark, check=self._kind != "random"):
            return reader
        self._bookmarks = [each for each in self._bookmarks if each.place != bookmark.place]
        return None

    def _find_whether_state_is_kept(self, bookmark: Bookmark) -> None:
        """Prepare for a dataset that begins every later pass at a loaded state, as those of Hugging Face do."""
        is_kept = self._kind == "random"  # Its items prove nothing, and a needless rewind does no harm.
        with suppress(Exception):  # `seek` rejects a state that cannot be loaded.
            loaded = self._check_pass(bookmark.place, bookmark.state)
            is_kept = is_kept or loaded == self._check_pass(bookmark.place, None) != self._first_items
        if is_kept and self._kind != "random":
            # A dataset that has been read before may not report its start as its state.
            if (initial := next(filter(self._is_start, (self._initial, bookmark.initial)), None)) is None:
                raise DataError(
                    f"Cannot return to the start of {self.name} after loading its state. Pass a dataset that has not "
                    "been read before, or one without load_state_dict."
                )
            self._initial = initial
        self._keeps_loaded_state = is_kept


def _raise_later(error: Exception) -> Iterator[Any]:
    yield from ()
    raise error


def _has_state(holder: object) -> bool:
    return all(callable(getattr(holder, name, None)) for name in ("state_dict", "load_state_dict"))


def _find_latest(bookmarks: list[Bookmark] | list[Bookmark | None], position: int) -> Bookmark | None:
    usable = (bookmark for bookmark in bookmarks if bookmark and bookmark.place <= position)
    return max(usable, key=lambda bookmark: bookmark.place, default=None)


def _checksum(value: Any, start: int = 0, depth: int = 8) -> int:
    """Return a CRC of the numbers and text in `value`, which may be any item of a dataset."""
    if isinstance(value, str | bytes | int | float | None):
        return zlib.crc32(value if isinstance(value, bytes) else ascii(value).encode(), start)
    if isinstance(value, Tensor) or hasattr(value, "__array_interface__"):
        with suppress(TypeError):  # a sparse tensor
            if not (array := array_of(value)).dtype.hasobject:
                return zlib.crc32(array.tobytes(), start)
    if isinstance(value, list | tuple):
        parts = value
    else:
        parts = list((value if isinstance(value, Mapping) else getattr(value, "__dict__", {})).values())
    for part in parts if depth else ():
        start = _checksum(part, start, depth - 1)
    return start
