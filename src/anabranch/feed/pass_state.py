"""The random state with which a loader runs through one pass, so that all sites get the batches of the lone run.

The first site describes its generators at the start of a pass. Every site loads with a private copy of those, and
trains with its own. If the loop draws nothing in between, the first site's advance with the copy, as they do alone.
The other sites follow the first site's generators in `JobGenerators`, so any of them can describe the next pass.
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
from torch import Tensor

from anabranch.feed.loaders import list_parts
from anabranch.utils.global_state import exclusive

_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_DEPTH = 5  # as far as the generator of the sampler of a wrapped loader
_MAX_GENERATORS = 8
_MAX_BYTES = 1 << 20
_MAX_DRAWS = 1024  # More are noise, of which each site draws its own.
_MATCHED_DRAWS = 4
# A text comes from another machine. If it does not fit, the sites notice that their batches differ.
_MISFITS = (ValueError, TypeError, LookupError, RuntimeError, ArithmeticError, zlib.error)


class JobGenerators:
    """The global generators of the job's first site. Unless this one `is_first_site`, it follows them in a copy.

    Loading advances that copy. So does what the script draws from torch's generator beside its noise, such as the seed
    of each pass over a validation loader.
    """

    def __init__(self, *, is_first_site: bool) -> None:
        self.is_first_site = is_first_site
        self._job = dict[Any, Any]()  # the first site's state of each generator
        self._own = dict[Any, Any]()  # this site's, as of the last call of `follow`

    def follow(self, *, may_be_seeded: bool = False) -> None:
        """Repeat the script's draws since the last call. If a generator `may_be_seeded`, any other change counts so."""
        with exclusive(nullcontext()):
            for generator, earlier in self._own.items():
                if (now := _read(generator)) == earlier:
                    continue
                job = self._job[generator]
                advanced = _repeat_draws(earlier, now, job) if generator is torch.default_generator else None
                self._job[generator] = advanced or (now if may_be_seeded else job)
                self._own[generator] = now

    @contextmanager
    def installed(self, generators: Sequence[Any]) -> Iterator[None]:
        """Give these global `generators` the first site's state for the duration of the context."""
        followed = [] if self.is_first_site else generators
        with exclusive(nullcontext()):
            self.follow()
            for generator in followed:
                if generator not in self._own:
                    self._own[generator] = _read(generator)
                _write(generator, self._job.setdefault(generator, self._own[generator]))
            try:
                yield
            finally:
                for generator in followed:
                    self._job[generator] = _read(generator)
                    _write(generator, self._own[generator])


class PassState:
    """The generators and the epochs by which some `owners` arrange a pass, apart from those in what is `avoided`.

    A pass that `is_plain` draws only from the generators of torch. The global ones are the `job`'s, or this site's.
    """

    def __init__(
        self, owners: Sequence[object], *, is_plain: bool, avoided: object = None, job: JobGenerators | None = None
    ) -> None:
        self._list_parts = partial(list_parts, list(owners), _DEPTH, avoided)
        self._global: list[Any] = [torch.default_generator, *([] if is_plain else [np.random, random])]
        self._private = list[Any]()
        self._as_first_site = partial((job or JobGenerators(is_first_site=True)).installed, self._global)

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
        with self._as_first_site():
            states = [list(map(_read, generators)) for generators in (self._global, self._list_own())]
        content = json.dumps([*states, [x.epoch for x in self._list_counters()]], separators=(",", ":"))
        return base64.b64encode(zlib.compress(content.encode())).decode()

    def begin(self, text: str) -> None:
        """Let the following loads continue from the state with that `text`, as far as it fits this loader."""
        with self._as_first_site():
            site_states = list(map(_read, self._global))
            self._write_text(text)
            self._private = list(map(_read, self._global))
            _write_all(self._global, site_states)

    def adopt(self, text: str) -> None:
        """Give all generators and epochs the state with that `text`."""
        with self._as_first_site():
            self._write_text(text)

    def resume(self, text: str, restored: Tensor | None, *, is_in_pass: bool) -> None:
        """Continue from the `text` of a checkpoint or another site. A loader that `is_in_pass` keeps its generators.

        If the site has `restored` a state of torch's generator with that checkpoint, its draws since then count too.
        """
        now = _read(torch.default_generator)
        with self._as_first_site(), suppress(*_MISFITS):
            global_states, own_states, _ = _parse(text)
            if restored is not None:
                earlier = restored.numpy().tobytes().hex()
                advanced = earlier != global_states[0] and _repeat_draws(earlier, now, global_states[0])
                global_states[0] = advanced or now
            _write_all(self._global, global_states)
            _write_all([] if is_in_pass else self._list_own(), own_states)

    def _write_text(self, text: str) -> None:
        with suppress(*_MISFITS):
            global_states, own_states, epochs = _parse(text)
            _write_all(self._global, global_states)
            _write_all(self._list_own(), own_states)
            for counter, epoch in zip(self._list_counters(), epochs, strict=False):
                if counter.epoch != epoch:
                    counter.set_epoch(int(epoch))

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Give the global generators the pass's state for the duration of the context."""
        with self._as_first_site():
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


def _parse(text: str) -> Any:
    return json.loads(zlib.decompressobj().decompress(base64.b64decode(text), _MAX_BYTES))


def count_draws(earlier: Tensor) -> int:
    """Return the draws of torch's generator since its `earlier` state, or 0 if there were more than a few."""
    return _count_draws(earlier.numpy().tobytes().hex(), _read(torch.default_generator)) or 0


def skip_draws(count: int) -> None:
    """Advance torch's generator as another site's `count_draws` tells."""
    _draw(torch.default_generator, min(count, _MAX_DRAWS))


def _draw(generator: torch.Generator, count: int) -> Tensor:
    return torch.randint(1 << 16, [count], generator=generator, device="cpu")  # Each takes one word of 32 bits.


def _restore(state: str) -> torch.Generator:
    generator = torch.Generator()
    _write(generator, state)
    return generator


def _count_draws(earlier: str, now: str) -> int | None:
    """Return the few draws that lead torch's generator from `earlier` to `now`, or None if none do."""
    windows = _draw(_restore(earlier), _MAX_DRAWS + _MATCHED_DRAWS).unfold(0, _MATCHED_DRAWS, 1)
    counts = (windows == _draw(_restore(now), _MATCHED_DRAWS)).all(1).nonzero()
    return int(counts[0]) if len(counts) else None


def _repeat_draws(earlier: str, now: str, state: str) -> str | None:
    """Return `state` after the draws that `_count_draws` finds, if it does."""
    if (count := _count_draws(earlier, now)) is None:
        return None
    generator = _restore(state)
    _draw(generator, count)
    return str(_read(generator))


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
