"""Seeds derived from tuples such as (seed, epoch, rank), so that each use of randomness has its own RNG stream."""

import random
from contextlib import AbstractContextManager
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from numpy.random.mtrand import get_bit_generator, set_bit_generator

from anabranch.utils.global_state import exclusive
from anabranch.utils.portable import DeviceGenerator, is_portable

_UINT64 = 1 << 64
_CPU = torch.device("cpu")


def derive_seed(*parts: int) -> int:
    """Return a deterministic seed in [0, 2^63) derived from the integers `parts`.

    The seed depends on their values, order and count: (1,) and (1, 0) give different seeds. Values are taken modulo
    2^64, so they may be negative.
    """
    # SeedSequence ignores trailing zeros and needs nonnegative words, hence the count and the modulus.
    return _mix(len(parts), *(int(part) % _UINT64 for part in parts))


@lru_cache(maxsize=4096)  # Simulated ranks, and the runs of a comparison, derive the same seeds.
def _mix(*entropy: int) -> int:
    words = [word for value in entropy for word in (value & 0xFFFFFFFF, value >> 32)]
    state = np.random.SeedSequence(words).generate_state(1, np.uint64)
    return int(state[0]) >> 1


def generator(*parts: int) -> torch.Generator:
    """Return a CPU `torch.Generator` seeded with `derive_seed(*parts)`."""
    return torch.Generator().manual_seed(derive_seed(*parts))


def numpy_generator(*parts: int) -> np.random.Generator:
    """Return a NumPy generator seeded with `derive_seed(*parts)`. It draws scalars ten times faster than torch."""
    return np.random.Generator(np.random.SFC64(derive_seed(*parts)))


def global_generators(device: torch.device) -> list[torch.Generator | DeviceGenerator]:
    """Return torch's global RNGs for code that runs on `device`: the CPU generator, plus the device's if it has one."""
    if device.type in ("cpu", "meta"):
        return [torch.default_generator]
    if is_portable(device):
        return [torch.default_generator, DeviceGenerator(device)]
    generators = getattr(torch.get_device_module(device), "default_generators", None)
    return [torch.default_generator, generators[device.index]] if generators else [torch.default_generator]


_script_seeds: dict[int, int] = {}  # by the seed that has replaced each


def get_script_seed() -> int:
    """Return torch's seed as the user's script has set it, whatever `replace_script_seed` has done since."""
    seed = torch.initial_seed()
    return _script_seeds.get(seed, seed)


def replace_script_seed(seed: int, device: torch.device) -> None:
    """Seed torch's global RNGs for `device`, without changing the order of the data in a later job of this process."""
    _script_seeds[seed] = get_script_seed()
    for torch_generator in global_generators(device):
        torch_generator.manual_seed(seed)


def seed_global_generators(seed: int, device: torch.device = _CPU) -> None:
    """Seed the global RNGs of NumPy, Python and torch.

    Call this only inside a `private_generators` block, which restores their state afterwards.
    """
    for torch_generator in global_generators(device):
        torch_generator.manual_seed(seed)
    np.random.seed(seed % 2**32)
    random.seed(seed)


def private_generators(seed: int, device: torch.device = _CPU) -> AbstractContextManager[None]:
    """Return a context that temporarily seeds the global RNGs of NumPy, Python and torch with `seed`.

    The program's generators are restored afterwards. Other threads wait to enter such a context, so keep it short.
    """
    return exclusive(_PrivateGenerators(seed, device))


def have_generators_advanced(seed: int) -> bool:
    """Return whether anything has drawn from the global RNGs within `private_generators(seed)`. It draws itself."""
    drawn = _draw_from_each()
    with private_generators(seed):
        return _draw_from_each() != drawn


def _draw_from_each() -> tuple[float, ...]:
    return random.random(), np.random.random(), torch.rand((), dtype=torch.float64, device=_CPU).item()


class _PrivateGenerators:
    """A context manager that seeds the global RNGs on entry and restores their previous state on exit.

    It surrounds every training step. Copying NumPy's state out and back takes over 100 µs, so NumPy gets a spare bit
    generator instead, and the program's is left untouched.
    """

    def __init__(self, seed: int, device: torch.device) -> None:
        self._seed, self._device = seed, device

    def __enter__(self) -> None:
        self._torch = [(source, source.get_state()) for source in global_generators(self._device)]
        self._python = random.getstate()
        # Exchanging the bit generator discards the second normal deviate of a pair, which only the full state holds.
        self._numpy = np.random.get_state(legacy=False) if _numpy_holds_deviate() else None
        self._bits = get_bit_generator()
        self._spare = _SPARE_BITS.pop() if _SPARE_BITS else np.random.MT19937(0)
        with self._bits.lock:  # another thread of the program may be filling an array without the GIL
            set_bit_generator(self._spare)
            seed_global_generators(self._seed, self._device)

    def __exit__(self, *_: object) -> None:
        with self._spare.lock:
            set_bit_generator(self._bits)
        _SPARE_BITS.append(self._spare)
        if self._numpy is not None:
            np.random.set_state(self._numpy)
        random.setstate(self._python)
        for source, state in self._torch:
            source.set_state(state)


_SPARE_BITS: list[np.random.MT19937] = []  # reused, because creating one is slow
_SMALL_BITS = np.random.SFC64(0)


def _numpy_holds_deviate() -> bool:
    """Return whether NumPy's global RNG may hold a cached Gaussian sample.

    This avoids copying the 624 words of the generator's state.
    """
    bits = get_bit_generator()
    try:
        generator: Any = np.random.mtrand._rand
        generator._bit_generator = _SMALL_BITS  # `get_state` reads this attribute; drawing does not
    except AttributeError:  # private in NumPy; the slow path is always correct
        return True
    try:
        return bool(generator.get_state(legacy=False)["has_gauss"])
    finally:
        generator._bit_generator = bits


def derive_item_seeds(start: int | np.ndarray[Any, Any], rows: np.ndarray[Any, Any]) -> np.ndarray[Any, Any]:
    """Derive a random seed for each dataset index in `rows` from the base seed `start`.

    This uses vectorized SplitMix64 (Steele, Lea & Flood 2014), because every epoch needs thousands of seeds. `start`
    may also be a uint64 array [n], which broadcasts against `rows` [k, 1].
    """
    z = np.asarray(start, np.uint64) + rows.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)  # modulo 2^64
    z = (z ^ (z >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    z = (z ^ (z >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return np.asarray(z ^ (z >> np.uint64(31)))
