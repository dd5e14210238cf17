"""The seed of each process of a job's command. It differs between a script's children, and is equal at all sites.

    the command, a line of a shell script      the job's seed
    a rank, or the child of an installed tool  its parent's, since `torchrun` and the like only start the script
    a child of `multiprocessing` or `os.fork`  one that follows from its parent's and its place among the children
    any other child of the script              one that follows from its parent's and its arguments

`sitecustomize.py` imports this, so it uses only the standard library too.
"""

from __future__ import annotations

import itertools
import json
import os
import random
import sys
import zlib
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from types import ModuleType
from typing import Any

_VARIABLE = "ANABRANCH_SEED"  # `HostedSite.process_seed` reads it too.


class _Seeds:
    """The `seed` of this process. The folder of `receipts` is shared by all processes of its command."""

    def __init__(self, seed: int, receipts: str) -> None:
        self._receipts = receipts
        self._children: Counter[int] = Counter()
        self._numpy_state: object = None
        self._forked_seed = 0
        self.seed = seed

    def adopt(self, seed: int) -> None:
        """Take that `seed`. A generator that the script has seeded before a fork keeps its state."""
        numpy, torch = map(sys.modules.get, ("numpy.random", "torch"))
        has_untouched_numpy = self._numpy_state is not None and _read_state(numpy) == self._numpy_state
        has_unseeded_torch = torch and hasattr(torch, "initial_seed") and torch.initial_seed() == self.seed
        self.seed = seed
        self._children.clear()
        os.environ[_VARIABLE] = json.dumps([seed, _runs_users_code(), os.environ.get("LOCAL_RANK", "0")])
        random.seed(seed)
        if has_untouched_numpy:
            self.seed_numpy(numpy)
        if has_unseeded_torch:
            self.seed_torch(torch)

    def seed_numpy(self, module: Any) -> None:
        module.seed(self.seed)
        self._numpy_state = _read_state(module)

    def seed_torch(self, module: Any) -> None:
        module.manual_seed(self.seed)

    def choose_for_child(self) -> int:
        # The sites start unequal numbers of workers within a training, so the count begins again after each.
        training = next(n for n in itertools.count(1) if not os.path.exists(os.path.join(self._receipts, f"ended-{n}")))
        self._children[training] += 1
        return _derive(self.seed, training, self._children[training])

    def prepare_fork(self) -> None:
        self._forked_seed = self.choose_for_child()

    def follow_fork(self) -> None:
        self.adopt(self._forked_seed)


_seeds = _Seeds(0, "")


def seed_process(job_seed: int, receipts: str) -> dict[str, Callable[[ModuleType], None]]:
    """Seed Python's generator, and return the patches for the other modules, by their names."""
    global _seeds
    _seeds = _Seeds(_choose_seed(job_seed, receipts), receipts)
    _seeds.adopt(_seeds.seed)
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_seeds.prepare_fork, after_in_child=_seeds.follow_fork)
    return {"torch": _seeds.seed_torch, "numpy.random": _seeds.seed_numpy, "multiprocessing.spawn": _patch_spawning}


def _choose_seed(job_seed: int, receipts: str) -> int:
    if _VARIABLE not in os.environ:
        return job_seed
    seed, is_of_script, rank = json.loads(os.environ[_VARIABLE])
    words = getattr(sys, "orig_argv", sys.argv)[1:]
    gets_seed_later = any("from multiprocessing" in word for word in words)
    if not is_of_script or gets_seed_later or os.environ.get("LOCAL_RANK", "0") != rank:
        return int(seed)
    # Paths differ between the sites. Children with the same other arguments can stand in for each other.
    kind = _derive(seed, *(word for word in words if not os.path.isabs(word)))
    for number in itertools.count():
        with suppress(FileExistsError):
            os.makedirs(os.path.join(receipts, "children", f"{rank}-{kind}-{number}"))
            break
    return _derive(kind, number)


def _runs_users_code() -> bool:
    """Return whether this process runs a script or a module that is not installed."""
    words = getattr(sys, "orig_argv", sys.argv)
    if "-m" in words[: len(words) - len(sys.argv) + 1]:
        package = words[words.index("-m") + 1].partition(".")[0]
        return os.path.isdir(package) or os.path.isfile(f"{package}.py")
    return sys.argv[0] == "-c" or (sys.argv[0].endswith(".py") and "-packages" not in sys.argv[0])


def _patch_spawning(module: Any) -> None:
    """Send each child of `multiprocessing` its seed, which it takes before it imports the script."""
    describe = module.get_preparation_data

    @wraps(describe)
    def describe_with_seed(name: str) -> Any:
        is_fork_server = name == "ignore"
        return {**describe(name), **({} if is_fork_server else {"seed": _Message(_seeds.choose_for_child())})}

    module.get_preparation_data = describe_with_seed


class _Message:
    """A `seed` that the process adopts which unpickles it."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def __reduce__(self) -> tuple[Callable[[int], None], tuple[int]]:
        return _adopt, (self._seed,)


def _adopt(seed: int) -> None:
    _seeds.adopt(seed)


def _derive(*parts: object) -> int:
    return zlib.crc32(repr(parts).encode())


def _read_state(numpy: Any) -> object:
    state = numpy.get_bit_generator().state["state"]
    return {name: x.tobytes() if hasattr(x, "tobytes") else x for name, x in state.items()}
