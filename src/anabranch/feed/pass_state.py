"""The random state with which a loader runs through one pass, so that all sites get the batches of the lone run.

The first site describes its generators at the start of a pass. Every site loads with a private copy of those, and
trains with its own. If the loop draws nothing in between, the first site's advance with the copy, as they do alone.
"""

import base64
import json
import random
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import numpy as np
import torch

from anabranch.feed.loaders import list_parts
from anabranch.utils.global_state import exclusive

_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_DEPTH = 5  # as far as the generator of the sampler of a wrapped loader
_MAX_GENERATORS = 8
_MAX_BYTES = 1 << 20


class PassState:
    """The generators and the epochs by which some `owners` arrange a pass, apart from those in what is `avoided`.

    A pass that `is_plain` draws only from the generators of torch.
    """

    def __init__(self, owners: Sequence[object], *, is_plain: bool, avoided: object = None) -> None:
        self._list_parts = partial(list_parts, list(owners), _DEPTH, avoided)
        self._global: list[Any] = [torch.default_generator, *([] if is_plain else [np.random, random])]
        self._private = list[Any]()

    def _list_own(self) -> list[Any]:
        parts = self._list_parts()
        return [x for x in parts if isinstance(x, _GENERATORS) and x is not torch.default_generator][:_MAX_GENERATORS]

    def _list_counters(self) -> list[Any]:
        parts = self._list_parts()
        return [x for x in parts if hasattr(type(x), "set_epoch") and type(getattr(x, "epoch", None)) is int]

    def keep_own(self) -> Callable[[], None]:
        """Return a function that gives the loader's own generators their present state back."""
        generators = self._list_own()
        return partial(_write_all, generators, list(map(_read, generators)))

    def describe(self) -> str:
        """Return the present state as a text."""
        states = [list(map(_read, generators)) for generators in (self._global, self._list_own())]
        content = json.dumps([*states, [x.epoch for x in self._list_counters()]], separators=(",", ":"))
        return base64.b64encode(zlib.compress(content.encode())).decode()

    def begin(self, text: str) -> None:
        """Let the following loads continue from the state with that `text`, as far as it fits this loader."""
        with exclusive(nullcontext()):
            site_states = list(map(_read, self._global))
            self.adopt(text)
            self._private = list(map(_read, self._global))
            _write_all(self._global, site_states)

    def adopt(self, text: str, *, with_torch: bool = True, with_epochs: bool = True) -> None:
        """Give all generators the state with that `text`, by default `with_torch`'s global one and `with_epochs`."""
        # It comes from another machine. If it does not fit, the sites notice that their batches differ.
        with suppress(ValueError, TypeError, LookupError, RuntimeError, ArithmeticError, zlib.error):
            content = zlib.decompressobj().decompress(base64.b64decode(text), _MAX_BYTES)
            global_states, own_states, epochs = json.loads(content)
            first = 0 if with_torch else 1
            _write_all(self._global[first:], global_states[first:])
            _write_all(self._list_own(), own_states)
            for counter, epoch in zip(self._list_counters(), epochs if with_epochs else (), strict=False):
                if counter.epoch != epoch:
                    counter.set_epoch(int(epoch))

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Give the global generators the pass's state for the duration of the context."""
        with exclusive(nullcontext()):
            site_states = list(map(_read, self._global))
            apart = [number for number, state in enumerate(site_states) if state != self._private[number]]
            for number in apart:
                _write(self._global[number], self._private[number])
            try:
                yield
            finally:
                self._private = list(map(_read, self._global))
                for number in apart:
                    _write(self._global[number], site_states[number])


def _read(generator: Any) -> Any:
    """Return the state of a `generator` of torch, NumPy or Python as plain values."""
    if isinstance(generator, torch.Generator):
        return generator.get_state().numpy().tobytes().hex()
    if isinstance(generator, np.random.Generator):
        return _to_plain(generator.bit_generator.state)
    return _to_plain(generator.get_state(legacy=False)) if hasattr(generator, "get_state") else generator.getstate()


def _to_plain(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _to_plain(x) for name, x in value.items()}
    return value.tolist() if isinstance(value, np.ndarray) else value


def _write(generator: Any, state: Any) -> None:
    if isinstance(generator, torch.Generator):
        generator.set_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    elif hasattr(generator, "set_state"):
        generator.set_state(state)
    else:
        generator.setstate((state[0], tuple(state[1]), state[2]))


def _write_all(generators: Sequence[Any], states: Sequence[Any]) -> None:
    for generator, state in zip(generators, states, strict=False):
        _write(generator, state)
